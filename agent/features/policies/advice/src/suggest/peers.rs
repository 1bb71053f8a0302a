//! The peers and ports in the rules of a suggested policy, and the reasons to doubt a rule.
//!
//! A *peer* is the other end of a connection. A *doubt* is a comment in the policy: it marks a rule that
//! allows more than the log has, or may not last.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_policy::Protocol;
use weave_proto::Cidr;

use super::Mark;
use super::applications::ApplicationId;
use crate::cluster::NodeId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    pub(super) protocol: Protocol,
    pub(super) number: u16,
}

/// The other end of an application's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peer {
    Application(ApplicationId),
    /// The pods that serve DNS in most clusters.
    UsualDnsServer,
    /// A node of a mesh without Kubernetes.
    Node(NodeId),
    Address(IpAddr),
    Network(Cidr),
    Anyone,
}

/// Why a rule is in doubt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    ChangingClients,
    PrivateClients,
    NodesAsServers,
    ManyServers,
    UnnamedServers,
    GuessedDns,
    LateReplies,
}

impl Reason {
    pub(super) const fn doubt(self) -> (Mark, &'static str) {
        match self {
            Self::ChangingClients => (
                Mark::Widened,
                "open to all, because nodes or the public connect here, and their addresses change",
            ),
            Self::PrivateClients => (
                Mark::Unsure,
                "other outside clients are denied, and so are these if another node forwards them",
            ),
            Self::NodesAsServers => (
                Mark::Widened,
                "the destinations are nodes, so this allows their whole network, for new nodes",
            ),
            Self::ManyServers => {
                (Mark::Widened, "the destinations are too many to list, so this allows all outside hosts")
            }
            Self::UnnamedServers => {
                (Mark::Unsure, "these addresses may change. If they have domain names, allow those instead")
            }
            Self::LateReplies => (
                Mark::Unsure,
                "some replies come too late for this rule. They need rules for the client's ports at both ends",
            ),
            Self::GuessedDns => (
                Mark::Unsure,
                "the log has no DNS lookup, so these are the usual servers. Compare the nameserver of a pod",
            ),
        }
    }
}

/// A peer in a rule. Peers with different doubts get different rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RulePeer {
    pub(super) doubt: Option<Reason>,
    pub(super) peer: Peer,
}

impl RulePeer {
    /// All clients. This also stands for nodes that no rule can name: they connect from addresses in the pods' range, so an
    /// `ipBlock` for all future nodes would admit all pods anyway.
    pub(super) const ANY_CLIENT: Self = Self::doubtful(Peer::Anyone, Reason::ChangingClients);

    pub(super) const fn certain(peer: Peer) -> Self {
        Self { doubt: None, peer }
    }

    pub(super) const fn doubtful(peer: Peer, reason: Reason) -> Self {
        Self { doubt: Some(reason), peer }
    }

    pub(super) fn networks(networks: impl IntoIterator<Item = Cidr>, reason: Reason) -> Vec<Self> {
        networks.into_iter().map(|network| Self::doubtful(Peer::Network(network), reason)).collect()
    }
}

/// The destination ports that are used with each peer.
pub(super) type PortsByPeer = BTreeMap<RulePeer, BTreeSet<Port>>;
