//! Protocols, and sets of ports.

use std::fmt;

use serde::{Deserialize, Serialize, Serializer};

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
    /// The first protocol in sort order.
    pub(crate) const MIN: Self = Self::Sctp;
    /// The last protocol in sort order.
    pub(crate) const MAX: Self = Self::Other;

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

/// Consecutive ports of one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortRange {
    /// The protocol of all these ports.
    pub protocol: Protocol,
    /// The lowest port.
    pub first: u16,
    /// The highest port. It belongs to the range.
    pub last: u16,
}

impl PortRange {
    pub(crate) const fn all(protocol: Protocol) -> Self {
        Self { protocol, first: 1, last: u16::MAX }
    }

    pub(crate) const fn single(protocol: Protocol, port: u16) -> Self {
        Self { protocol, first: port, last: port }
    }

    pub(crate) fn contains(self, protocol: Protocol, port: u16) -> bool {
        self.protocol == protocol && (self.first..=self.last).contains(&port)
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.protocol == other.protocol && self.first <= other.last && other.first <= self.last
    }
}

// The name of a kernel set is a hash of its ranges as JSON tuples. The derived form, with the names of the
// fields, would rename the sets at an upgrade.
impl Serialize for PortRange {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.protocol, self.first, self.last).serialize(serializer)
    }
}

/// A set of ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ports {
    /// Sorted, with gaps between ranges of the same protocol.
    ranges: Vec<PortRange>,
}

impl Ports {
    /// Adds ranges of ports, and merges those that overlap or touch.
    pub(crate) fn extend(&mut self, ranges: impl IntoIterator<Item = PortRange>) {
        self.ranges.extend(ranges);
        self.ranges.sort_unstable();
        // `dedup_by` removes `next` if the closure returns true, after `previous` has absorbed it.
        self.ranges.dedup_by(|next, previous| {
            let is_joined =
                next.protocol == previous.protocol && next.first <= previous.last.saturating_add(1);
            if is_joined {
                previous.last = previous.last.max(next.last);
            }
            is_joined
        });
    }

    /// Returns the ranges in ascending order.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = PortRange> {
        self.ranges.iter().copied()
    }

    /// Returns whether the set has no ports.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns whether the set has this port.
    #[cfg(test)]
    pub(crate) fn contains(&self, protocol: Protocol, port: u16) -> bool {
        self.ranges.iter().any(|range| range.contains(protocol, port))
    }
}

/// Writes the set as `TCP 80,8080-8090,UDP 53`, or `All Connections`.
impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.ranges == Protocol::WITH_PORTS.map(PortRange::all) {
            return f.write_str("All Connections");
        }

        let mut previous = None;
        for &PortRange { protocol, first, last } in &self.ranges {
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
