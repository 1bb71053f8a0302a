//! The parts of the status document that the control plane knows.
//!
//! A *method* is the transport of the pods' packets to a peer. [`super::method_status`] describes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_ipam::{Ipam, RequestError};
use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, IpamStatus, NatStatus, PeerStatus, TargetStatus,
};
use weave_proto::{Names, PeerName};
use weave_topology::Topology;

use super::ControlPlane;

/// Replaces the error of a dial without a response, if other links lead to the peer.
const UNANSWERED_BUT_REACHABLE: &str =
    "no answer at this address, but the peer is reachable: a NAT or a firewall is in between";

impl ControlPlane {
    /// Returns the peers to which control connections lead, directly or through others.
    pub fn reachable_names(&self) -> BTreeSet<PeerName> {
        self.reachable_peers().map(|peer| peer.name).collect()
    }

    /// Sets the [`Names`] of this installation. They include its port numbers, which the status quotes in its
    /// advice. Without this call, it quotes the default ports.
    #[must_use]
    pub const fn with_names(mut self, names: &'static Names) -> Self {
        self.overlay.set_names(names);
        self
    }

    /// Returns connections and attempts, with the methods to their peers. `mtu` is the largest packet on this
    /// node.
    pub fn connections(&self, mtu: Option<u32>, now: Instant) -> Vec<ConnectionStatus> {
        let mut connections = self.topology.connections(now);
        for connection in &mut connections {
            connection.method = connection.peer.and_then(|peer| self.method(peer, mtu, now));
            let no_path = connection.method.as_ref().is_none_or(|method| !method.has_path());
            let is_reachable = connection.peer.is_some_and(|peer| self.topology.is_reachable(peer));
            if connection.unanswered && is_reachable {
                connection.info = UNANSWERED_BUT_REACHABLE.to_owned();
            }
            // The status calls a link established only once the packets of pods have a path, too.
            if connection.state == ConnectionState::Established && no_path {
                connection.state = ConnectionState::Pending;
            }
        }
        connections
    }

    /// Returns all known peers with their methods, this one first. `mtu` is the largest packet on this node.
    /// The lists of their links are left empty: see [`Topology::peers_status`].
    pub fn peers(&self, mtu: Option<u32>, now: Instant) -> Vec<PeerStatus> {
        let mut peers = self.topology.peers_status();
        for peer in &mut peers {
            peer.method = self.method(peer.name, mtu, now);
        }
        peers
    }

    /// Returns the NAT that this node is behind.
    pub fn nat(&self) -> Option<NatStatus> {
        self.topology.nat(self.me)
    }

    /// Returns the targets of the configuration and the operator.
    pub fn targets(&self) -> Vec<TargetStatus> {
        let mut statuses = Vec::new();
        for target in self.topology.targets().iter() {
            let problem =
                self.topology.lookup_error(target).map(|error| format!("cannot be looked up: {error}"));
            statuses.push(TargetStatus { target: target.to_string(), problem });
        }
        statuses
    }

    /// Returns the address allocator.
    pub const fn ipam(&self) -> &Ipam {
        &self.ipam
    }

    /// Returns this peer's view of the peers and their links.
    pub const fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns how many established links have ended.
    pub const fn terminations(&self) -> u64 {
        self.terminations
    }

    /// Returns the number of rejected messages by reason.
    pub fn refused(&self) -> BTreeMap<String, u64> {
        self.rejections.by_reason()
    }

    /// Returns the allocator's status, with what the topology knows of each owner. It is not ready while
    /// another agent has this peer's identity.
    pub fn ipam_status(&self, now: Instant) -> IpamStatus {
        let mut status = self.ipam.status(now);
        for share in &mut status.shares {
            share.nickname = self.nickname(share.peer);
            // The topology has the key of each peer that it knows. Of any other owner, it has seen no proof.
            share.key_unproved =
                self.topology.peer(share.peer).is_none() && self.topology.known_peer(share.peer).is_none();
        }
        if let Some(other) = self.topology.duplicate_identity(now) {
            status.ready = false;
            status.state = RequestError::DuplicateIdentity(other.to_owned()).to_string();
        }
        status
    }
}

#[cfg(test)]
pub(super) mod tests;
