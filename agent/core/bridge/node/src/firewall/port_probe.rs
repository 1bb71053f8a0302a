//! Probes whether this node's firewalls accept UDP packets from its network, for `weave doctor`.
//!
//! Firewalls accept everything that a node sends to its own address, because it arrives by `lo`. But the
//! kernel delivers the node's own multicast as if it had arrived by the sending device. With a TTL of 0, it
//! never leaves the node.
//!
//! Rules for certain addresses can treat the packets of other nodes differently.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};

use etherparse::IpNumber;
use rustix::net::sockopt;
use weave_kernel::sys;
use weave_nftables::Field;

use super::hook_counters::{DOCTOR_TABLE, HookCounters, HookTest, PAYLOAD, Verdict, packets_to};

/// The group of which each device is a member (RFC 1112).
const ALL_HOSTS: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 1);

/// Lets one packet for each port arrive by `device`. Returns [`Verdict::Dropped`] if a firewall drops any.
///
/// # Errors
/// Returns an error if CAP_NET_ADMIN is missing, or if the device cannot send.
pub fn probe_ports(device: &str, ports: impl IntoIterator<Item = u16>) -> io::Result<Verdict> {
    let any = Ipv4Addr::UNSPECIFIED;
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_multicast_ttl_v4(0)?;
    sockopt::set_ip_multicast_if_with_ifindex(&socket, &any, &any, sys::device_index(device)?)?;

    let source_port = socket.local_addr()?.port().to_be_bytes();
    let packets = packets_to(ALL_HOSTS.into(), IpNumber::UDP.0).equals(Field::SOURCE_PORT, source_port);
    let counters = HookCounters::new(DOCTOR_TABLE, [HookTest::Input(packets)])?;

    for port in ports {
        socket.send_to(PAYLOAD, (ALL_HOSTS, port))?;
    }
    let [verdict] = counters.wait_for_verdicts()?;
    Ok(verdict)
}
