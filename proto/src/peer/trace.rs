//! Test packets of `weave trace`: what an agent is asked to send, and what came back.
//!
//! These are the content of [`Query::Send`](super::Query::Send) and [`Query::Watch`](super::Query::Watch),
//! and their answers. Later versions only add fields, with `#[serde(default)]`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// A packet that an agent sends to test a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracePacket {
    /// The address of the pod that it seems to come from. `None` for the node's own address in the overlay.
    pub from: Option<IpAddr>,
    /// The destination. The source has the same family. Agents without IPv6 refuse an IPv6 address.
    pub to: IpAddr,
    /// The content.
    pub content: PacketContent,
    /// Packets with the same number have the same source port, by which nodes recognise them. With `None`,
    /// the port is random.
    pub flow: Option<u64>,
}

/// What a [`TracePacket`] contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PacketContent {
    /// An ICMP echo request.
    Ping,
    /// A request for a TCP connection to this port (SYN). The sender's kernel ends the connection at once.
    Tcp(u16),
    /// An empty UDP datagram to this port.
    Udp(u16),
}

impl fmt::Display for PacketContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ping => f.write_str("ping"),
            Self::Tcp(port) => write!(f, "TCP {port}"),
            Self::Udp(port) => write!(f, "UDP {port}"),
        }
    }
}

/// What happened to a [`TracePacket`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceReport {
    /// What came back.
    pub answer: TraceAnswer,
    /// The time until the answer, in microseconds. `None` if there was none.
    pub round_trip_us: Option<u64>,
    /// The network device to which the route of the (translated) destination leads. `None` if there is no
    /// route.
    pub device: Option<String>,
    /// The address and port to which the node has translated the destination, such as a pod behind a Service.
    pub translated: Option<SocketAddr>,
    /// The source of the packet. For pings, the port is their identifier.
    pub source: Option<SocketAddr>,
    /// The packet was accepted, but the pod's own packets to this destination do not leave by weave's
    /// interface.
    pub is_routed_elsewhere: bool,
}

/// The answer to a [`TracePacket`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TraceAnswer {
    /// The destination answered. A TCP port accepts connections.
    Accepted,
    /// The destination answered that nothing uses the port.
    Refused,
    /// The machine with this address reported that it cannot or must not deliver the packet.
    Rejected(IpAddr),
    /// There was no answer in time.
    Missing,
}

/// What a node's firewalls did with a [`TracePacket`] and with the reply to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct FirewallReport {
    pub packet: PacketOutcome,
    pub reply: PacketOutcome,
    /// The packet's destination after all translations. Pings have port 0. `None` if the packet was not seen.
    pub destination: Option<SocketAddr>,
}

/// What happened to a packet on one node. The order of the variants matters: if the packet was sent several
/// times, the outcome that is declared last is reported.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PacketOutcome {
    /// It did not arrive.
    #[default]
    Unseen,
    /// It arrived and did not leave, but nftables did not drop it.
    Lost,
    /// It passed all firewalls.
    Passed,
    /// nftables dropped or rejected it.
    Dropped(FirewallRule),
}

/// A rule of nftables or iptables-nft, or the policy of a chain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct FirewallRule {
    /// The table family, such as `inet`.
    pub family: String,
    pub table: String,
    pub chain: String,
    /// The number that `nft --handle list` shows. `None` for the chain's policy.
    pub handle: Option<u64>,
}
