//! Protocols, and sets of ports.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The protocol of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    /// SCTP.
    Sctp,
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// A protocol without ports, such as ICMP. Only rules without ports match it.
    Other,
}

impl Protocol {
    /// The protocols that have ports.
    pub const WITH_PORTS: [Self; 3] = [Self::Sctp, Self::Tcp, Self::Udp];

    /// Returns the protocol with this name in Kubernetes.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::WITH_PORTS.into_iter().find(|protocol| protocol.to_string() == name)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sctp => "SCTP",
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Other => "other protocols",
        })
    }
}

/// A set of ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ports {
    /// Protocol, first and last port. Sorted, with gaps between ranges of the same protocol.
    ranges: Vec<(Protocol, u16, u16)>,
}

impl Ports {
    /// Adds ranges of ports.
    pub(crate) fn extend(&mut self, ranges: impl IntoIterator<Item = (Protocol, u16, u16)>) {
        self.ranges.extend(ranges);
        self.ranges.sort_unstable();
        self.ranges.dedup_by(|(next_protocol, next_first, next_last), (protocol, _, last)| {
            let is_joined = next_protocol == protocol && *next_first <= last.saturating_add(1);
            if is_joined {
                *last = (*last).max(*next_last);
            }
            is_joined
        });
    }

    /// Returns protocol, first and last port of each range.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (Protocol, u16, u16)> {
        self.ranges.iter().copied()
    }

    /// Returns whether the set has no ports.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns whether the set has this port.
    #[cfg(test)]
    pub(crate) fn contains(&self, protocol: Protocol, port: u16) -> bool {
        self.ranges.iter().any(|&(its, first, last)| its == protocol && (first..=last).contains(&port))
    }
}

/// Writes the set as `TCP 80,8080-8090,UDP 53`, or `All Connections`.
impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.ranges == Protocol::WITH_PORTS.map(|protocol| (protocol, 1, u16::MAX)) {
            return f.write_str("All Connections");
        }
        let mut previous = None;
        for &(protocol, first, last) in &self.ranges {
            match previous {
                Some(previous) if previous == protocol => f.write_str(",")?,
                Some(_) => write!(f, ",{protocol} ")?,
                None => write!(f, "{protocol} ")?,
            }
            previous = Some(protocol);
            if first == last { write!(f, "{first}")? } else { write!(f, "{first}-{last}")? }
        }
        Ok(())
    }
}
