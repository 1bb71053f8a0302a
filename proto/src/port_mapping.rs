//! Ports of a node that lead to a container.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Consecutive ports of the node, and those of the pod to which they lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PortMapping {
    /// The protocol.
    pub protocol: PortProtocol,
    /// The node's address. `None` means all of them, and `0.0.0.0` or `::` all of that family.
    pub host_address: Option<IpAddr>,
    /// The node's first port.
    pub host_port: u16,
    /// The pod's first port.
    pub container_port: u16,
    /// The number of ports.
    pub count: u16,
}

impl PortMapping {
    /// Returns each port of the node with that of the pod. A range that would exceed port 65535 ends there.
    pub fn port_pairs(&self) -> impl Iterator<Item = (u16, u16)> + use<> {
        (self.host_port..=u16::MAX).zip(self.container_port..=u16::MAX).take(self.count.into())
    }
}

/// The notation of `docker ps`, such as `127.0.0.1:8080->80/tcp`. A mapping at all addresses has no address.
impl fmt::Display for PortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host_address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None => {}
        }
        let range = |first: u16| match self.count {
            0 | 1 => first.to_string(),
            count => format!("{first}-{}", first.saturating_add(count - 1)),
        };
        write!(f, "{}->{}/{}", range(self.host_port), range(self.container_port), self.protocol.name())
    }
}

/// A protocol that has ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the names explain the variants")]
pub enum PortProtocol {
    Tcp,
    Udp,
    Sctp,
}

impl PortProtocol {
    /// Returns the name in lower case.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }

    /// Returns the protocol with this name, in any case.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|known| known.name().eq_ignore_ascii_case(name))
    }
}
