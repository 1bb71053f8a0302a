//! The parts of the status document that the router knows.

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

#[expect(missing_docs, reason = "the names explain the other methods")]
impl Router {
    /// Returns the nicknames of all nodes by their own addresses. An unreachable peer is left out if a reachable one has its
    /// address or its nickname, because that is usually its successor.
    pub fn nicknames_by_address(&self) -> BTreeMap<IpAddr, Nickname> {
        let reachable = || self.topology.peers().filter(|peer| peer.reachable);
        let taken: BTreeSet<_> = reachable().map(|peer| peer.advertisement.nickname.as_str()).collect();
        let others =
            self.topology.peers().filter(|peer| !taken.contains(peer.advertisement.nickname.as_str()));
        let all = others.chain(reachable()).map(|peer| peer.advertisement);
        all.filter_map(|peer| Some((peer.overlay?, peer.nickname.clone()))).collect()
    }

    /// Returns the peers to which control connections lead, directly or through others.
    pub fn reachable_names(&self) -> BTreeSet<PeerName> {
        self.topology.peers().filter(|peer| peer.reachable).map(|peer| peer.advertisement.name).collect()
    }

    /// Returns the nickname that each known peer advertises.
    pub fn nicknames(&self) -> impl Iterator<Item = (PeerName, &Nickname)> {
        self.topology.peers().map(|peer| (peer.advertisement.name, &peer.advertisement.nickname))
    }

    /// Sets the port numbers that appear in the status's advice. Without this call, they are the usual ones.
    #[must_use]
    pub const fn with_names(mut self, names: &'static Names) -> Self {
        self.overlay.set_names(names);
        self
    }

    /// Returns connections and attempts, with the methods to their peers. `mtu` is the largest packet on this node.
    pub fn connections(&self, mtu: Option<u32>, now: Instant) -> Vec<ConnectionStatus> {
        let mut connections = self.topology.connections(now);
        for connection in &mut connections {
            connection.method = connection.peer.and_then(|peer| self.method(peer, mtu, now));
            let no_path = connection.method.as_ref().is_none_or(|method| !method.has_path());
            let is_reachable = connection.peer.is_some_and(|peer| self.topology.is_reachable(peer));
            if connection.unanswered && is_reachable {
                "no answer at this address, but the peer is reachable: a NAT or a firewall is in between"
                    .clone_into(&mut connection.info);
            }
            // The status calls a link established only once the packets of pods have a path, too.
            if connection.state == ConnectionState::Established && no_path {
                connection.state = ConnectionState::Pending;
            }
        }
        connections
    }

    /// Returns all known peers with their methods, this one first. `mtu` is the largest packet on this node. The lists of
    /// their links are left empty: see [`Topology::peers_status`].
    pub fn peers(&self, mtu: Option<u32>, now: Instant) -> Vec<PeerStatus> {
        let mut peers = self.topology.peers_status();
        for peer in &mut peers {
            peer.method = self.method(peer.name, mtu, now);
        }
        peers
    }

    /// Returns the method to a peer. Its reason names the obstacle, if that may keep the packets from `fastdp`.
    fn method(&self, peer: PeerName, mtu: Option<u32>, now: Instant) -> Option<MethodStatus> {
        let report = self.overlay.report(peer, now)?;
        let is_fastest = report.path == Some(Path::direct(Method::FastDp));
        let mut status = method_status(report, mtu);
        status.obstacle = if is_fastest { None } else { self.topology.obstacle(peer) };
        if let Some(obstacle) = status.obstacle {
            for sentence in
                [self.me, peer].into_iter().filter_map(|end| self.describe_obstacle(end, obstacle))
            {
                status.reason += &format!("; {sentence}");
            }
        }
        Some(status)
    }

    /// Says how one end of a path causes its obstacle. `None` if only the other end does.
    fn describe_obstacle(&self, end: PeerName, obstacle: Obstacle) -> Option<String> {
        let nickname = self.nickname(end)?;
        match obstacle {
            Obstacle::Nat | Obstacle::TwoNats => match self.topology.nat(end) {
                Some(nat) => Some(format!("{nickname} is behind {}", nat.kind)),
                None if self.topology.has_feature(end, Features::BEHIND_FIREWALL) => {
                    Some(format!("{nickname} is behind a firewall"))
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

    pub const fn ipam(&self) -> &Ipam {
        &self.ipam
    }

    pub const fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns how many established links have ended.
    pub const fn terminations(&self) -> u64 {
        self.terminations
    }

    /// Returns the number of rejected messages by reason.
    pub fn refused(&self) -> BTreeMap<String, u64> {
        self.refused.by_reason()
    }

    /// Returns the host name of a known peer.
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

    /// Returns what is wrong with the list of founders, with the ring, and with the keys of other agents.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.rival_warnings());
        warnings.extend(self.release_warning());
        warnings.extend(self.lockout_warning());
        warnings.extend(self.revoked_owners_warning());
        warnings.extend(self.unlisted_owners_warning());
        if !self.seeds.is_empty() && !self.seeds.contains(&self.me) {
            warnings.push(format!(
                "the list --ipalloc-init seed=… does not contain this peer, {}, so it only has the addresses that others \
                 give it: if it belongs there, run `weave reset` on every peer and start all with the complete list; if \
                 not, start it with --ipalloc-init observer",
                self.me
            ));
        }
        let ranges = if self.seeds.is_empty() { BTreeMap::new() } else { self.ipam.ranges() };
        let is_unknown = |peer: &&PeerName| ranges.contains_key(peer) && self.nickname(**peer).is_none();
        for peer in self.seeds.iter().filter(is_unknown) {
            warnings.push(format!(
                "the list --ipalloc-init seed=… contains {peer}, which owns a share of the range, but this peer has never \
                 seen it: start it, or if the name is wrong, run `weave rmpeer {peer}` to take over its share"
            ));
        }
        warnings.extend(self.ipam.conflict().map(|conflict| {
            format!(
                "{conflict}: if `weave rmpeer` has removed peers that were only cut off, stop all their agents and start them \
                 again, and they join as new peers; otherwise see docs/tasks/recover.md, because a new node has taken the range alone or a \
                 member is malicious (SECURITY.md)"
            )
        }));
        warnings
    }

    fn revoked_owners_warning(&self) -> Option<String> {
        let revoked = self.describe(&self.ipam.revoked_owners())?;
        let awaited = self.describe(&self.ipam.awaited_for_freeing())?;
        Some(format!(
            "the addresses of the revoked {revoked} are not freed yet, because this node cannot reach {awaited}: reconnect \
             these nodes, or run `weave revoke` on the admin node for those that are gone for good"
        ))
    }

    fn unlisted_owners_warning(&self) -> Option<String> {
        let owners = self.describe(&self.ipam.unlisted_owners())?;
        Some(format!(
            "the member list lacks these owners of addresses: {owners}; if they are not your nodes or are gone for good, run \
             `weave revoke` with their names on the admin node, which frees the addresses"
        ))
    }

    /// Warns of agents that this one refuses as too old. They can stay in the mesh through a neighbour of 0.2.0.
    fn release_warning(&self) -> Option<String> {
        let mut peers = self.topology.peers().filter(|peer| peer.reachable).map(|peer| peer.advertisement);
        let old = peers.find(|peer| !peer.features.has(Features::REQUIRED))?;
        Some(format!(
            "{} runs weave 0.1.0, which does not work in one mesh with this version: update all such nodes to 0.2.0",
            old.nickname
        ))
    }

    pub fn ipam_status(&self, now: Instant) -> IpamStatus {
        let mut status = self.ipam.status(now);
        for share in &mut status.shares {
            share.nickname = self.nickname(share.peer);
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

fn method_status(report: PathReport, mtu: Option<u32>) -> MethodStatus {
    // For a relay, `by` is the method of the first hop.
    let (name, via, by) = match report.path {
        None => (MethodName::None, None, None),
        Some(Path { method, via: Via::Direct }) => (method_name(method), None, None),
        Some(Path { method, via: Via::Relay(relay) }) => {
            (MethodName::Relay, Some(relay), Some(method.to_string()))
        }
    };
    MethodStatus {
        name,
        reason: report.reason,
        mtu: report.path.and_then(|_| [report.mtu, mtu].into_iter().flatten().min()),
        encrypted: report.encrypted,
        encryption_required: report.encryption_required,
        via,
        by,
        blocked: report.blocked.iter().copied().map(method_name).collect(),
        round_trip_us: report.round_trip.map(|trip| u64::try_from(trip.as_micros()).unwrap_or(u64::MAX)),
        rejected: report.rejected,
        obstacle: None,
        // The agent adds it from the data plane.
        session: None,
    }
}

#[cfg(test)]
pub(super) mod tests;
