//! This node's end of the paths that `weave check` tests, and the pings that it sends from there.

use std::net::{IpAddr, Ipv4Addr};

use weave_proto::Ipv6Range;
use weave_proto::ipv6::IPV6_MIN_MTU;

use super::outcome::Pings;
use super::ping::{self, Pinger, TestPacket};

/// What all tests of a check have in common.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) address: Ipv4Addr,
    /// The largest packet that a pod of this node can send, in bytes. `None` while that is unknown.
    pub(super) mtu: Option<u32>,
    pub(super) packet: TestPacket,
    pub(super) ipv6: Option<Ipv6Range>,
    /// Where peers send the packets that test this node's firewall.
    pub(super) unused_address: Option<Ipv4Addr>,
}

impl Source {
    /// Returns the largest size of packets that this node is known to send. While its MTU is unknown, the
    /// loss of a large packet would prove no fault, so this is the size of a small one.
    pub(super) fn largest_safe_size(&self) -> u32 {
        self.mtu.unwrap_or(ping::SMALL)
    }

    /// Sends a small packet, and after its reply one of `size` bytes. `number` identifies the test in both.
    pub(super) async fn ping(
        &self,
        from: IpAddr,
        to: IpAddr,
        number: usize,
        size: u32,
    ) -> std::io::Result<Pings> {
        let pinger = Pinger::open(from, to)?;
        if !pinger.ping(&self.packet, number, ping::SMALL).await {
            return Ok(Pings::AllLost);
        }
        Ok(if pinger.ping(&self.packet, number, size).await { Pings::AllAnswered } else { Pings::LargeLost })
    }

    /// Pings the IPv6 address that corresponds to `to`, and describes a failure for the operator. The text
    /// applies only if the IPv4 pings are answered.
    ///
    /// Returns `None` if there is nothing to report: all pings are answered, or either end has no IPv6
    /// address.
    pub(super) async fn ping_ipv6_for_loss(&self, to: Ipv4Addr, number: usize, size: u32) -> Option<String> {
        let range = self.ipv6?;
        // Every IPv6 link must carry packets of this size (RFC 8200, section 5).
        let size = size.max(IPV6_MIN_MTU);
        let from = range.address(self.address)?;
        let to = range.address(to)?;
        match self.ping(from.into(), to.into(), number, size).await {
            Ok(Pings::AllAnswered) => None,
            Ok(Pings::LargeLost) => Some(format!("packets of {size} bytes are lost, smaller ones arrive")),
            Ok(Pings::AllLost) => Some(format!("no reply in {range}, although IPv4 works")),
            Err(error) => Some(format!("cannot send: {error}")),
        }
    }
}
