//! Tests whether a pod's own routes lead to a destination through weave.
//!
//! A test packet starts behind the pod's interface, so it skips these routes. The agent cannot read them,
//! because it cannot enter the pod's network namespace. So it watches the pod's port for a packet that the
//! pod's kernel sends to the destination:
//!
//! 1. The pod rejects the unexpected answer to a test packet, with a TCP reset or an ICMP error.
//! 2. If none appears, the agent sends the pod a ping that seems to come from the destination. This comes
//!    second, because the policies may count the pod's reply as a denied packet.
//! 3. If that reply does not appear either, a ping from the gateway shows whether the pod answers pings at
//!    all. If it does not, its routes remain unknown.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::time::timeout;
use weave_proto::ipv6::IPV6_GATEWAY;
use weave_proto::peer::trace::PacketContent;

use super::ANSWER_TIMEOUT;
use super::packet::TestPacket;
use super::sockets::{Receiver, send_to_pod};

/// Time to wait for the pod's rejection. Its kernel sends that as soon as the answer arrives.
const REJECTION_TIMEOUT: Duration = Duration::from_millis(50);

/// The test of the route for one test packet.
pub(super) struct RouteTest<'a> {
    /// The pod's host interface.
    interface: &'a str,
    sent: &'a TestPacket,
    /// The answer to `sent`, as the pod receives it.
    answer: TestPacket,
    receivers: Vec<Receiver>,
}

impl<'a> RouteTest<'a> {
    /// Starts to watch the pod's port. Call it before the test packet is sent.
    pub(super) fn start(interface: &'a str, sent: &'a TestPacket) -> io::Result<Self> {
        let content = match sent.content {
            PacketContent::Ping => PacketContent::Ping,
            PacketContent::Tcp(_) => PacketContent::Tcp(sent.source.port()),
            PacketContent::Udp(_) => PacketContent::Udp(sent.source.port()),
        };
        let answer = TestPacket { source: sent.destination(), to: sent.source.ip(), content };
        Ok(Self { interface, sent, answer, receivers: Receiver::for_pod(interface, &answer)? })
    }

    /// Returns true if the pod replies to its gateway through weave, but not to the destination. Call it after
    /// the test packet was answered. `node_address` is the node's IPv4 address in the overlay.
    pub(super) async fn is_routed_elsewhere(&self, node_address: Option<IpAddr>) -> io::Result<bool> {
        let destination = self.sent.to;
        let gateway = if destination.is_ipv6() { Some(IPV6_GATEWAY.into()) } else { node_address };
        let Some(gateway) = gateway else { return Ok(false) };
        // A pod needs no route to itself, and ignores packets from its own address.
        if destination == self.sent.source.ip() {
            return Ok(false);
        }

        if self.has_reply(&self.answer, REJECTION_TIMEOUT).await || self.answers_ping(destination).await? {
            return Ok(false);
        }
        // The second attempt is for a pod that was too busy for the first.
        Ok(self.answers_ping(gateway).await? && !self.answers_ping(destination).await?)
    }

    /// Returns whether the pod's reply to a ping from this address appears on its port.
    async fn answers_ping(&self, from: IpAddr) -> io::Result<bool> {
        let source = SocketAddr::new(from, self.sent.source.port());
        let ping = TestPacket { source, to: self.sent.source.ip(), content: PacketContent::Ping };
        send_to_pod(self.interface, &ping)?;
        Ok(self.has_reply(&ping, ANSWER_TIMEOUT).await)
    }

    async fn has_reply(&self, packet: &TestPacket, limit: Duration) -> bool {
        let replies = self.receivers.iter().map(|receiver| Box::pin(receiver.answer_to(packet)));
        timeout(limit, select_all(replies)).await.is_ok()
    }
}
