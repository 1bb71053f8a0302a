//! Finds the problems of the paths to other peers: an unreachable peer, no path, a slow one, or a narrow one.
//!
//! A *method* is the transport that carries packets to a peer.

use std::collections::BTreeSet;

use weave_proto::local::status::{MethodName, MethodStatus, Status};
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::{Names, PeerName};
use weave_reporting::notes::ProblemKind;
use weave_settings::advice::removal_command;

use super::model::{Affected, Problem, if_affected};
use super::other_peers::{OtherPeers, Role};
use crate::absence::excused;
use crate::peers::locked_membership;

/// Returns the methods from the best to the worst, with their UDP ports.
pub const fn methods(names: &Names) -> [(MethodName, u16); 3] {
    [
        (MethodName::FastDp, names.vxlan_port),
        (MethodName::Sleeve, SLEEVE_PORT),
        (MethodName::Quic, names.control_port),
    ]
}

pub(super) fn no_path(peers: &OtherPeers<'_>) -> Option<Problem> {
    let mut affected = Vec::new();
    for peer in peers.values().filter(|peer| peer.is_reachable && peer.owns_addresses()) {
        if let Some(method) = peer.method
            && !method.has_path()
        {
            affected.push(Affected::new(&peer.label, &method.reason));
        }
    }

    let summary = format!("packets do not reach the pods of {} of {} peers", affected.len(), peers.len());
    if_affected(
        ProblemKind::NoPath,
        summary,
        affected,
        Some("run `weave check`, which tests these paths and gives the next step"),
    )
}

pub(super) fn unreachable_peers(names: &Names, status: &Status, peers: &OtherPeers<'_>) -> Option<Problem> {
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    let outside: BTreeSet<_> = shares.filter(|share| share.outside).map(|share| share.peer).collect();
    let excused = excused(status);

    let mut affected = Vec::new();
    for (name, peer) in peers {
        if peer.is_reachable || excused.contains_key(name) {
            continue;
        }
        if let Some(error) = last_error(status, *name) {
            affected.push(Affected::new(&peer.label, format!("last error: {error}")));
            continue;
        }

        let mut facts = Vec::new();
        if outside.contains(name) {
            facts.push("outside the cluster, keeps its addresses");
        }
        if peer.role == Role::UnprovedOwner {
            facts.push("has never proved its key to this agent");
        }
        affected.push(Affected::new(&peer.label, facts.join("; ")));
    }

    let summary = format!("{} of {} peers unreachable", affected.len(), peers.len());
    if_affected(ProblemKind::UnreachablePeers, summary, affected, Some(&unreachable_remedy(names, status)))
}

fn unreachable_remedy(names: &Names, status: &Status) -> String {
    let command = removal_command(locked_membership(status).is_some());
    format!(
        "check that an agent runs there and that UDP {} is open; remove peers that will never return with {command}",
        names.control_port
    )
}

/// Returns why a connection to an unreachable peer has failed. Of several connections, the first one counts.
fn last_error(status: &Status, peer: PeerName) -> Option<&str> {
    let mut connections = status.router.connections.iter();
    let failed =
        connections.find(|connection| connection.peer == Some(peer) && !connection.info.is_empty())?;
    Some(&failed.info)
}

/// How packets to a peer take a slower path than they should.
enum Detour {
    /// This peer relays them.
    Relay(PeerName),
    /// They go directly, but these faster methods get no reply.
    Blocked(Vec<MethodName>),
}

impl Detour {
    /// Returns `None` if the path is as fast as can be expected.
    fn find(method: &MethodStatus, status: &Status) -> Option<Self> {
        // Without discovery, the operator chooses which peers are connected directly. A relay alone is then
        // no problem.
        let is_relay_unexpected =
            method.via.is_some() && status.router.discovery && !method.is_silence_expected(MethodName::Quic);
        let blocked =
            Vec::from_iter(method.blocked.iter().copied().filter(|&name| !method.is_silence_expected(name)));
        if blocked.is_empty() && !is_relay_unexpected {
            return None;
        }

        Some(match method.via {
            Some(relay) => Self::Relay(relay),
            None => Self::Blocked(blocked),
        })
    }

    /// Returns whether the port of a method may be closed.
    fn suspects_port_of(&self, name: MethodName) -> bool {
        match self {
            // A relayed peer may never have been probed directly, so all methods count as blocked for it.
            Self::Relay(_) => true,
            Self::Blocked(blocked) => blocked.contains(&name),
        }
    }

    fn describe(&self, used: &MethodStatus, peers: &OtherPeers<'_>) -> String {
        match self {
            Self::Relay(relay) => {
                let label = peers.get(relay).map_or_else(|| relay.to_string(), |relay| relay.label.clone());
                format!("relayed by {label}")
            }
            Self::Blocked(blocked) => {
                let silent = Vec::from_iter(blocked.iter().map(|name| name.as_str()));
                format!("{}, no reply on {}", used.name, silent.join(" and "))
            }
        }
    }
}

pub(super) fn slow_path(names: &Names, status: &Status, peers: &OtherPeers<'_>) -> Option<Problem> {
    // VXLAN gets no reply until this node has an address, even if its port is open.
    status.node.address?;

    let mut affected = Vec::new();
    let mut blocked_ports = BTreeSet::new();
    for peer in peers.values().filter(|peer| peer.is_reachable) {
        let Some(method) = peer.method else { continue };
        let Some(detour) = Detour::find(method, status) else { continue };
        affected.push(Affected::new(&peer.label, detour.describe(method, peers)));
        for (name, port) in methods(names) {
            if detour.suspects_port_of(name) {
                blocked_ports.insert(port.to_string());
            }
        }
    }

    let summary = format!("packets to {} of {} peers take a slower path", affected.len(), peers.len());
    let remedy = format!(
        "open UDP {} in both directions between these nodes and this one; `weave doctor` on each names its firewall",
        Vec::from_iter(blocked_ports).join(", ")
    );
    if_affected(ProblemKind::SlowPath, summary, affected, Some(&remedy))
}

/// Reports the paths whose MTU is too small for a new control connection. They work until an agent restarts.
pub(super) fn narrow_path(status: &Status, peers: &OtherPeers<'_>) -> Option<Problem> {
    let pod_mtu = status.node.mtu?;
    let mut affected = Vec::new();
    for peer in peers.values().filter(|peer| peer.is_reachable) {
        if let Some(method) = peer.method
            && let Some(mtu) = method.mtu
            && method.is_too_narrow_for_links(pod_mtu)
        {
            affected.push(Affected::new(&peer.label, format!("carries pods' packets of {mtu} bytes")));
        }
    }

    let summary = "a path's MTU is so small that its agents may not connect again after a restart";
    let remedy =
        "raise the MTU of the network between the nodes to at least 1280 bytes, and restart no agent before";
    if_affected(ProblemKind::NarrowPath, summary, affected, Some(remedy))
}

/// Returns the paths with a sustained packet loss.
pub(super) fn packet_loss(peers: &OtherPeers<'_>) -> Option<Problem> {
    let mut affected = Vec::new();
    for peer in peers.values().filter(|peer| peer.is_reachable) {
        let Some(method) = peer.method else { continue };
        let Some(loss) = method.sustained_loss() else { continue };
        let reason = match method.via.and_then(|relay| peers.get(&relay)) {
            Some(relay) => format!("{loss} through {}", relay.label),
            None => loss.to_string(),
        };
        affected.push(Affected::new(&peer.label, reason));
    }

    let summary = "packet loss between this node and others";
    let remedy = "compare the column LOSS of `weave nodes` on both nodes: one that loses packets to all others \
        probably has a faulty uplink. `mtr` to the other node's underlay address shows where packets are lost";
    if_affected(ProblemKind::PacketLoss, summary, affected, Some(remedy))
}
