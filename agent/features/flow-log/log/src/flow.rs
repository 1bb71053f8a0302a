//! Flows as the operator sees them.
//!
//! A *flow* is all connections with the same [`FlowKey`]. A *remainder* is a flow that sums the connections
//! which did not fit into the log. Times are seconds since 1970.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_nftables::uapi::{IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP};

use crate::end::End;

/// What the operator sees as [`FlowKey::denied_by`] if the names of the policies are not known.
const UNKNOWN_POLICIES: &str = "network policies";

/// The protocol of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
    /// ICMP of either family.
    Icmp,
    /// Another protocol without ports.
    Other,
    /// The unknown protocols of a remainder.
    Any,
}

impl Protocol {
    /// Returns the protocol with this number in the IP header.
    pub const fn from_number(number: u8) -> Self {
        match number {
            IPPROTO_TCP => Self::Tcp,
            IPPROTO_UDP => Self::Udp,
            IPPROTO_SCTP => Self::Sctp,
            IPPROTO_ICMP | IPPROTO_ICMPV6 => Self::Icmp,
            _ => Self::Other,
        }
    }

    /// Returns the protocol as network policies know it.
    pub const fn for_policies(self) -> weave_policy::Protocol {
        match self {
            Self::Tcp => weave_policy::Protocol::Tcp,
            Self::Udp => weave_policy::Protocol::Udp,
            Self::Sctp => weave_policy::Protocol::Sctp,
            Self::Icmp | Self::Other | Self::Any => weave_policy::Protocol::Other,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
            Self::Icmp => "ICMP",
            Self::Other => "other",
            Self::Any => "any",
        })
    }
}

/// Whether connections may pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// They pass, and the firewall's table counts them.
    Allowed,
    /// The table of the network policies counts and drops them.
    Denied,
}

/// What all connections of a flow have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct FlowKey {
    /// The end that opens the connections.
    pub source: Arc<End>,
    /// The end that accepts them. For a Service, this is the pod behind it.
    pub destination: Arc<End>,
    /// The protocol.
    pub protocol: Protocol,
    /// The destination port. 0 for a protocol without ports, and if the protocol is unknown.
    pub port: u16,
    /// The policies or the rule that denied the connections. `None` if they were allowed.
    pub denied_by: Option<String>,
}

impl FlowKey {
    /// Returns a key without a protocol, a port and the name of a policy. If an end is [`End::Many`], it is
    /// that of a remainder.
    pub fn between(source: Arc<End>, destination: Arc<End>, verdict: Verdict) -> Self {
        let denied_by = match verdict {
            Verdict::Allowed => None,
            Verdict::Denied => Some(UNKNOWN_POLICIES.to_owned()),
        };
        Self { source, destination, protocol: Protocol::Any, port: 0, denied_by }
    }

    pub(crate) const fn verdict(&self) -> Verdict {
        if self.denied_by.is_some() { Verdict::Denied } else { Verdict::Allowed }
    }

    /// Returns whether the flow is the sum of connections that did not fit into the log.
    pub fn is_remainder(&self) -> bool {
        *self.source == End::Many || *self.destination == End::Many
    }

    /// Returns whether an end stands for many addresses, as a remainder or as a group of outside hosts.
    pub fn has_many_addresses(&self) -> bool {
        self.is_remainder()
            || matches!(*self.source, End::Hosts { .. })
            || matches!(*self.destination, End::Hosts { .. })
    }

    /// Returns whether the flow is a remainder of all protocols and ports.
    pub(crate) fn is_plain_remainder(&self) -> bool {
        self.protocol == Protocol::Any && self.is_remainder()
    }
}

/// The connections of a flow in a period.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Flow {
    /// What they have in common.
    #[serde(flatten)]
    pub key: FlowKey,
    /// Number of connections that began in the period. 0 if only older ones were in use.
    pub connections: u64,
    /// When the flow entered the log. This can be before the period.
    pub first: u64,
    /// When a connection last began or was in use.
    pub last: u64,
    /// The nodes that have counted the connections, up to a limit. Further nodes are not named.
    pub nodes: BTreeSet<String>,
    /// Whether a UDP reply came after the kernel had forgotten its request. Network policies take it for a
    /// new connection.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_late_replies: bool,
}
