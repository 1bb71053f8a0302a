//! The parts of the status document that the router knows.
//!
//! A *method* is the transport of the pods' packets to a peer. The fastest is `fastdp`, the kernel's VXLAN.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use weave_ipam::{Ipam, RequestError};
use weave_paths::{Method, Path, PathReport, Via};
use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, IpamStatus, MethodName, MethodStatus, NatStatus, Obstacle, PeerStatus,
    TargetStatus,
};
use weave_proto::peer::Features;
use weave_proto::{Names, Nickname, PeerName};
use weave_topology::Topology;

use super::Router;

/// Replaces the error of a dial without a response, if other links lead to the peer.
const UNANSWERED_BUT_REACHABLE: &str =
    "no answer at this address, but the peer is reachable: a NAT or a firewall is in between";

impl Router {
    /// Returns the nicknames of all nodes by their own addresses. An unreachable peer is left out if a
    /// reachable one has its address or its nickname, because that is usually its successor.
    pub fn nicknames_by_address(&self) -> BTreeMap<IpAddr, Nickname> {
        let taken: BTreeSet<&str> = self.reachable_peers().map(|peer| peer.nickname.as_str()).collect();
        let all = self.topology.peers().map(|peer| peer.advertisement);
        let unreachable = all.filter(|peer| !taken.contains(peer.nickname.as_str()));

        // Reachable peers come last, so they replace others with the same address.
        let mut nicknames = BTreeMap::new();
        for peer in unreachable.chain(self.reachable_peers()) {
            if let Some(address) = peer.overlay {
                nicknames.insert(address, peer.nickname.clone());
            }
        }
        nicknames
    }

    /// Returns the peers to which control connections lead, directly or through others.
    pub fn reachable_names(&self) -> BTreeSet<PeerName> {
        self.reachable_peers().map(|peer| peer.name).collect()
    }

    /// Returns the nickname that each known peer advertises.
    pub fn nicknames(&self) -> impl Iterator<Item = (PeerName, &Nickname)> {
        self.topology.peers().map(|peer| (peer.advertisement.name, &peer.advertisement.nickname))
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

    /// Returns the method to a peer. Its reason names the obstacle, if that may keep the packets from
    /// `fastdp`.
    fn method(&self, peer: PeerName, mtu: Option<u32>, now: Instant) -> Option<MethodStatus> {
        let report = self.overlay.report(peer, now)?;
        let is_fastest = report.path == Some(Path::direct(Method::FastDp));
        let mut status = method_status(report, mtu);
        status.obstacle = if is_fastest { None } else { self.topology.obstacle(peer) };
        if let Some(obstacle) = status.obstacle {
            for end in [self.me, peer] {
                if let Some(sentence) = self.describe_obstacle(end, obstacle) {
                    status.reason += &format!("; {sentence}");
                }
            }
        }
        Some(status)
    }

    /// Says how one end of a path causes its obstacle. `None` if it does not, or has no known nickname.
    fn describe_obstacle(&self, end: PeerName, obstacle: Obstacle) -> Option<String> {
        let nickname = self.nickname(end)?;
        match obstacle {
            Obstacle::Nat | Obstacle::TwoNats => match self.topology.nat(end) {
                Some(nat) => Some(format!("{nickname} is behind {}", nat.kind)),
                None if self.topology.has_feature(end, Features::BEHIND_FIREWALL) => {
                    Some(format!("{nickname} is behind a firewall"))
                }
                None if self.topology.has_feature(end, Features::BEHIND_NAT) => {
                    Some(format!("{nickname} is behind a NAT"))
                }
                None => None,
            },
            Obstacle::Tcp | Obstacle::NoUdp if self.topology.has_feature(end, Features::USES_TCP) => {
                Some(format!("{nickname} gets no answer by UDP"))
            }
            Obstacle::Tcp | Obstacle::NoUdp => None,
        }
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

    /// Returns a peer's nickname, from the first source that has one: its advertisement, the saved peers, the
    /// machines outside the cluster, or the revoked members.
    pub(crate) fn nickname(&self, peer: PeerName) -> Option<Nickname> {
        if let Some(view) = self.topology.peer(peer) {
            return Some(view.advertisement.nickname.clone());
        }
        if let Some(saved) = self.topology.known_peer(peer) {
            return Some(saved.nickname.clone());
        }
        if let Some(nickname) = self.outside.nickname(peer) {
            return Some(nickname);
        }
        let list = self.members().list.as_ref()?;
        list.revoked.iter().find(|revoked| revoked.name == peer)?.nickname.clone()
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

const fn method_name(method: Method) -> MethodName {
    match method {
        Method::FastDp => MethodName::FastDp,
        Method::Sleeve => MethodName::Sleeve,
        Method::Quic => MethodName::Quic,
    }
}

/// Returns the smaller of the two MTUs that are known.
fn effective_mtu(of_path: Option<u32>, of_node: Option<u32>) -> Option<u32> {
    of_path.into_iter().chain(of_node).min()
}

fn method_status(report: PathReport, mtu: Option<u32>) -> MethodStatus {
    let round_trip_us = report.round_trip.map(|trip| u64::try_from(trip.as_micros()).unwrap_or(u64::MAX));
    let mut status = MethodStatus {
        name: MethodName::None,
        reason: report.reason,
        mtu: None,
        measuring_mtu: report.is_measuring_mtu,
        encrypted: report.encrypted,
        encryption_required: report.encryption_required,
        via: None,
        by: None,
        blocked: report.blocked.iter().copied().map(method_name).collect(),
        round_trip_us,
        rejected: report.rejected,
        obstacle: None,
        // The agent adds it from the data plane.
        session: None,
    };

    let Some(path) = report.path else { return status };
    status.mtu = effective_mtu(report.mtu, mtu);
    match path.via {
        Via::Direct => status.name = method_name(path.method),
        Via::Relay(relay) => {
            status.name = MethodName::Relay;
            status.via = Some(relay);
            status.by = Some(path.method.to_string());
        }
    }
    status
}

#[cfg(test)]
pub(super) mod tests;
