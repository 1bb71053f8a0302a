//! Finds the control connections that fail, unless another problem or a departed peer explains the failure.

use std::collections::BTreeSet;

use weave_proto::PeerName;
use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, InvitationState, MembershipStatus, MethodName, Status,
};
use weave_reporting::notes::ProblemKind;

use super::model::{Affected, Problem, if_affected};
use super::other_peers::{OtherPeer, OtherPeers};
use crate::absence::excused;
use crate::peers::{lacks_live_share, locked_membership};

/// Where the targets that the agent dials come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetOrigin {
    /// The agent has had all since its start. They may come from an invitation.
    Start,
    /// Some were added later, for example by `weave connect`.
    AddedLater,
}

/// Reports the connections that fail without an explanation.
///
/// An invitation can have the addresses of nodes that have left since. Dials to these are tolerated while this
/// node reaches its mesh. A target that is added later ends that, because it may be mistyped.
pub(super) fn failed_connections(
    status: &Status,
    peers: &OtherPeers<'_>,
    origin: TargetOrigin,
) -> Option<Problem> {
    let is_connected = peers.values().any(|peer| peer.is_reachable);
    let tolerates_stale_dials =
        is_connected && origin == TargetOrigin::Start && absences_explain_dials(status);

    let mut affected = Vec::new();
    for connection in &status.router.connections {
        if !has_error(connection) || is_explained(connection, status, peers) {
            continue;
        }
        if tolerates_stale_dials && may_lead_to_former_member(connection, status) {
            continue;
        }
        affected.push(describe(connection));
    }
    if_affected(ProblemKind::FailedConnections, "connections fail", affected, Some(remedy(status)))
}

fn remedy(status: &Status) -> &'static str {
    let awaits_admission = status.membership.as_ref().is_some_and(|membership| membership.admin.is_none());
    let has_other_secret =
        status.router.connections.iter().any(|connection| connection.outbound && connection.other_secret);
    if awaits_admission && has_other_secret {
        "if the mesh secret has changed, this node needs a new invitation: run `weave invite` on the admin node"
    } else {
        "`weave status connections` lists all attempts; `weave forget` ends those to a wrong address"
    }
}

fn describe(connection: &ConnectionStatus) -> Affected {
    let ConnectionStatus { address, outbound, info, .. } = connection;
    if is_unresolved(connection) {
        // `info` has the host name.
        return Affected::without_reason(info);
    }
    let object = if *outbound { address.to_string() } else { format!("from {}", address.ip()) };
    Affected::new(object, info)
}

/// Returns whether the target's host name could not be resolved. The format of the status requires an address,
/// so such a connection has the unspecified one.
const fn is_unresolved(connection: &ConnectionStatus) -> bool {
    connection.address.ip().is_unspecified()
}

/// Reports the connections whose other end has a different mesh secret.
pub(super) fn secret_mismatch(status: &Status) -> Option<Problem> {
    let refused = status.router.connections.iter().filter(|connection| connection.other_secret);
    let texts: Vec<_> =
        refused.map(|connection| format!("{}: {}", connection.address.ip(), connection.info)).collect();
    if texts.is_empty() {
        return None;
    }
    Some(Problem::new(ProblemKind::SecretMismatch, texts.join("; ")))
}

/// Returns whether a connection is down, and its `info` has an error.
fn has_error(connection: &ConnectionStatus) -> bool {
    let is_up = matches!(connection.state, ConnectionState::Established | ConnectionState::Pending);
    // `Failed` means that no attempt follows. For a dial, that happens only if the address is this peer's
    // own.
    let is_own_address = connection.outbound && connection.state == ConnectionState::Failed;
    !is_up && !is_own_address && !connection.info.is_empty()
}

/// Returns whether a connection fails because its peer is unreachable, which is another problem, or has left
/// the mesh. NAT or a network without UDP also explains that a dial gets no answer.
fn is_explained(connection: &ConnectionStatus, status: &Status, peers: &OtherPeers<'_>) -> bool {
    let Some(name) = connection.peer else { return false };
    // The operator cannot stop a stolen node from dialling. It may have a new name, which no list has.
    let is_revoked =
        locked_membership(status).is_some_and(|mesh| mesh.revoked.iter().any(|peer| peer.name == name));
    if is_revoked || connection.revoked {
        return true;
    }

    match peers.get(&name) {
        Some(peer) => !peer.is_reachable || is_silence_expected(connection, peer),
        None => is_dial_to_departed(connection, name, status),
    }
}

/// Returns whether the connection is a dial by UDP that NAT or a network without UDP keeps from the peer.
fn is_silence_expected(connection: &ConnectionStatus, peer: &OtherPeer<'_>) -> bool {
    // The transport `quic` shares its UDP port with the control connections, so the same obstacles stop both.
    let cannot_answer = peer.method.is_some_and(|method| method.is_silence_expected(MethodName::Quic));
    let is_udp_dial = connection.outbound && !connection.tcp;
    // A peer with another secret has answered.
    cannot_answer && is_udp_dial && !connection.other_secret
}

fn is_dial_to_departed(connection: &ConnectionStatus, name: PeerName, status: &Status) -> bool {
    // After a peer has left, the agent still dials it for an hour. At first the peer is still listed, and
    // `info` is the error of the closed link. Later the dials get no answer, or reach the node in its next
    // mesh.
    let is_listed = status.router.peers.iter().any(|peer| peer.name == name);
    connection.outbound
        && lacks_live_share(status, name)
        && (is_listed || connection.other_secret || connection.unanswered)
}

/// Returns whether a dial to an unknown peer in a locked mesh gets no answer, or reaches a revoked node.
fn may_lead_to_former_member(connection: &ConnectionStatus, status: &Status) -> bool {
    let is_locked = locked_membership(status).is_some();
    if !is_locked || !connection.outbound || connection.peer.is_some() || !has_error(connection) {
        return false;
    }
    // `unanswered` is only about UDP, so every failed dial by TCP counts.
    connection.unanswered || connection.tcp || connection.revoked
}

/// Returns whether enough nodes are known to be absent to explain all dials of [`may_lead_to_former_member`].
///
/// Such a dial names no peer, so only the numbers can be compared. Each absent node explains one IP address.
fn absences_explain_dials(status: &Status) -> bool {
    let Some(mesh) = &status.membership else { return false };
    let failing = Vec::from_iter(
        status.router.connections.iter().filter(|connection| may_lead_to_former_member(connection, status)),
    );
    if all_targets_seem_to_fail(&failing, status) {
        return false;
    }

    let hosts = BTreeSet::from_iter(failing.iter().map(|connection| connection.address.ip()));
    let absent_nodes = excused(status).len() + count_reset_nodes(mesh);
    hosts.len() <= absent_nodes
}

/// Estimates whether this node has no working target left.
///
/// A connection does not name its target, so this assumes one dial per target. A target with several addresses
/// can make the estimate wrong, which only affects whether the dials are reported as a problem.
fn all_targets_seem_to_fail(failing_dials: &[&ConnectionStatus], status: &Status) -> bool {
    failing_dials.len() == status.router.targets.len()
}

/// Returns how many members have left by a reset. Of such a node, the list keeps only the used invitation.
fn count_reset_nodes(mesh: &MembershipStatus) -> usize {
    let of_members =
        BTreeSet::from_iter(mesh.members.iter().filter_map(|member| member.invitation.as_deref()));
    let used = mesh.invitations.iter().filter(|invitation| invitation.state == InvitationState::Used);
    let departed = used.filter(|invitation| !of_members.contains(invitation.id.as_str())).count();
    // A revoked node leaves a used invitation too, but `excused` counts it already.
    departed.saturating_sub(mesh.revoked.len())
}
