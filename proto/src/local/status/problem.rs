//! What is wrong on a node, or between it and its peers.

use serde::{Deserialize, Serialize};

/// Something that is wrong now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Problem"))]
pub struct ProblemStatus {
    /// The kind, for alerts.
    #[serde(rename = "kind")]
    pub category: ProblemCategory,
    /// The severity of this kind.
    pub severity: Severity,
    /// When it began, in seconds since 1970. It may be older if this is the time when the agent started.
    pub since: u64,
    /// What is wrong, for example `1 of 5 peers unreachable`.
    pub summary: String,
    /// The affected objects and the reasons, if the summary does not name them.
    pub detail: Option<String>,
    /// What the operator can do, if the other texts do not say it.
    pub remedy: Option<String>,
}

/// How bad a problem is. The worst comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Pods of this node cannot start, or cannot reach others.
    Error,
    /// The network of pods works, but something needs attention.
    Warning,
}

impl Severity {
    /// Returns the severity as in the JSON document.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

/// The categories under which the status and the metrics show problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ProblemKind"))]
#[serde(rename_all = "snake_case")]
pub enum ProblemCategory {
    /// No pod can be attached.
    NotReady,
    /// The agent could not configure devices, routes or firewall rules of the node.
    NodeNotConfigured,
    /// Containers have lost their addresses to another peer.
    LostContainers,
    /// Peers are connected, but their pods cannot be reached.
    NoPath,
    /// Servers behind a Service see the address of a node in place of that of their client.
    HiddenClients,
    /// A route through other nodes has no working exit node, or fails on this node.
    BrokenRoute,
    /// Known peers cannot be reached, directly or through others.
    UnreachablePeers,
    /// Attempts to connect fail, or the agent refuses connections.
    FailedConnections,
    /// Packets take a slow path because a faster one gets no reply.
    SlowPath,
    /// A path keeps losing packets.
    PacketLoss,
    /// Few addresses are free.
    FewAddresses,
    /// Packets are dropped repeatedly, for a reason that points at a fault.
    DroppedPackets,
    /// A route works, but one of its exit nodes does not.
    FailedExitNode,
    /// Any other warning.
    Warning,
    /// A kind of a later version.
    #[serde(other)]
    Other,
}

impl ProblemCategory {
    /// Every category that this version reports.
    pub const ALL: [Self; 14] = [
        Self::NotReady,
        Self::NodeNotConfigured,
        Self::LostContainers,
        Self::NoPath,
        Self::HiddenClients,
        Self::BrokenRoute,
        Self::UnreachablePeers,
        Self::FailedConnections,
        Self::SlowPath,
        Self::PacketLoss,
        Self::FewAddresses,
        Self::DroppedPackets,
        Self::FailedExitNode,
        Self::Warning,
    ];

    /// Returns the category as in the JSON document.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NotReady => "not_ready",
            Self::NodeNotConfigured => "node_not_configured",
            Self::LostContainers => "lost_containers",
            Self::NoPath => "no_path",
            Self::HiddenClients => "hidden_clients",
            Self::BrokenRoute => "broken_route",
            Self::UnreachablePeers => "unreachable_peers",
            Self::FailedConnections => "failed_connections",
            Self::SlowPath => "slow_path",
            Self::PacketLoss => "packet_loss",
            Self::FewAddresses => "few_addresses",
            Self::DroppedPackets => "dropped_packets",
            Self::FailedExitNode => "failed_exit_node",
            Self::Warning => "warning",
            Self::Other => "other",
        }
    }

    /// Returns whether the node is not ready while it has such a problem.
    pub const fn blocks_pods(self) -> bool {
        matches!(self, Self::NotReady | Self::NodeNotConfigured)
    }

    /// Returns how bad problems of this category are.
    pub const fn severity(self) -> Severity {
        match self {
            Self::NotReady
            | Self::NodeNotConfigured
            | Self::LostContainers
            | Self::NoPath
            | Self::HiddenClients
            | Self::BrokenRoute => Severity::Error,
            Self::UnreachablePeers
            | Self::FailedConnections
            | Self::SlowPath
            | Self::PacketLoss
            | Self::FewAddresses
            | Self::DroppedPackets
            | Self::FailedExitNode
            | Self::Warning
            | Self::Other => Severity::Warning,
        }
    }
}
