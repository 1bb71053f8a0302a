//! Probes whether this node's firewalls forward packets from other nodes to its pods, for `weave check`.
//!
//! Only another node can make a packet arrive by a tunnel device. So peers send test packets to an unused
//! address of this node. The *twin* of an IPv4 address is the IPv6 address that the same pod would have.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU32;

use rustix::net::{AddressFamily, Protocol, SendFlags, SocketFlags, SocketType, sockopt};
use weave_nftables::flow_counters::TEST_TTL;
use weave_nftables::{Field, IpFamily};
use weave_proto::Ipv6Range;

use super::elements::TUNNEL_PREFIX;
use super::foreign::FilterHook;
use super::hook_counters::{CHECK_TABLE, HookCounters, HookTest, PAYLOAD, PROTOCOL, Verdict, packets_to};

/// Counts the test packets of peers until it is dropped.
pub struct ArrivalProbe(HookCounters<2>);

impl ArrivalProbe {
    /// Starts to count the packets to `address` and to its IPv6 twin.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses the table.
    pub fn start(address: Ipv4Addr, ipv6: Option<Ipv6Range>) -> io::Result<Self> {
        // Without IPv6, the second test waits for an address to which no packet is forwarded.
        let twin = ipv6.and_then(|range| range.address(address)).unwrap_or(Ipv6Addr::UNSPECIFIED);
        let tests = [arrival_test(address.into()), arrival_test(twin.into())];
        HookCounters::new(CHECK_TABLE, tests).map(Self)
    }

    /// Returns the families in which a packet was dropped, each with the hook.
    ///
    /// # Errors
    /// Returns an error if the counters cannot be read.
    pub fn finish(self) -> io::Result<Vec<(IpFamily, FilterHook)>> {
        let mut dropped = Vec::new();
        for (family, verdict) in [IpFamily::V4, IpFamily::V6].into_iter().zip(self.0.verdicts()?) {
            if let Verdict::Dropped(hook) = verdict {
                dropped.push((family, hook));
            }
        }
        Ok(dropped)
    }
}

/// Returns the test for packets to `address` that arrive by a tunnel device.
fn arrival_test(address: IpAddr) -> HookTest {
    HookTest::ToPod(packets_to(address, PROTOCOL).has_prefix(Field::INPUT_NAME, TUNNEL_PREFIX))
}

/// Sends a test packet from this node's overlay address to an address of a peer, and another one between
/// their IPv6 twins.
///
/// # Errors
/// Returns an error if CAP_NET_RAW or a route is missing.
pub fn send(from: Ipv4Addr, to: Ipv4Addr, ipv6: Option<Ipv6Range>) -> io::Result<()> {
    send_packet(from.into(), to.into())?;
    if let Some(range) = ipv6
        && let Some(from) = range.address(from)
        && let Some(to) = range.address(to)
    {
        send_packet(from.into(), to.into())?;
    }
    Ok(())
}

fn send_packet(from: IpAddr, to: IpAddr) -> io::Result<()> {
    let domain = if from.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let protocol = NonZeroU32::new(PROTOCOL.into()).map(Protocol::from_raw);
    let socket = rustix::net::socket_with(domain, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    // The flow log recognises test packets by this TTL, and leaves them out.
    if from.is_ipv4() {
        sockopt::set_ip_ttl(&socket, TEST_TTL.into())?;
    } else {
        sockopt::set_ipv6_unicast_hops(&socket, Some(TEST_TTL))?;
    }
    rustix::net::bind(&socket, &SocketAddr::new(from, 0))?;
    rustix::net::sendto(&socket, PAYLOAD, SendFlags::DONTWAIT, &SocketAddr::new(to, 0))?;
    Ok(())
}
