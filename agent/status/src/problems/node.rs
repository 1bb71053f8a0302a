//! Finds the problems of this node itself: its addresses, its configuration and its containers.

use std::collections::BTreeSet;

use weave_node::firewall::DropReason;
use weave_proto::Names;
use weave_proto::local::status::Status;
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::text::abridged;
use weave_reporting::notes::ProblemKind;
use weave_settings::advice::removal_command;

use super::model::{Affected, MAX_NAMED, Problem, if_affected};
use crate::peers::locked_membership;

/// Free addresses are few below 1/20 of the range. New pods then soon wait for donations of other peers.
const FEW_ADDRESSES_RATIO: u128 = 20;

/// Returns why the allocator gives out no address, or that the node still lacks its own.
pub(super) fn no_address(names: &Names, status: &Status) -> Option<Problem> {
    let ipam = status.ipam.as_ref()?;
    if ipam.ready {
        if status.node.address.is_some() {
            return None;
        }
        return Some(Problem::new(ProblemKind::Starting, "waiting for the bridge and the node's address"));
    }

    // The pod CIDR counts as exhausted only if it has been divided, and every owner can be asked for addresses.
    let awaits_initial_allocation = ipam.entries.is_empty();
    let has_unreachable_owner = ipam.shares.iter().any(|share| share.addresses > 0 && !share.reachable);
    let kind = if ipam.removed.iter().any(|removed| removed.peer == status.name) {
        ProblemKind::Removed
    } else if awaits_initial_allocation || has_unreachable_owner {
        ProblemKind::NoQuorum
    } else {
        ProblemKind::RangeExhausted
    };

    let mut problem = Problem::new(kind, &ipam.state);
    if let Some(UnansweredDials { cause, remedy }) = unanswered_dials(names, status) {
        problem.affected.push(Affected::this_node(cause));
        problem.remedy = Some(remedy);
    }
    Some(problem)
}

struct UnansweredDials {
    cause: String,
    remedy: String,
}

/// Returns the cause and the remedy if dials get no answer, which can explain why the node has no addresses.
fn unanswered_dials(names: &Names, status: &Status) -> Option<UnansweredDials> {
    let ipam = status.ipam.as_ref()?;
    // A machine outside the Kubernetes cluster that owns addresses needs to reach only one Node of it. Its
    // token may name other Nodes that no longer exist.
    let is_outside = ipam.shares.iter().any(|share| share.peer == status.name && share.outside);
    let reaches_node = ipam.shares.iter().any(|share| share.reachable && !share.outside);
    if is_outside && reaches_node {
        return None;
    }

    let mut hosts = BTreeSet::new();
    let mut ports = BTreeSet::new();
    for connection in &status.router.connections {
        if connection.outbound && connection.unanswered {
            hosts.insert(connection.address.ip());
            ports.insert(connection.address.port());
        }
    }
    if hosts.is_empty() {
        return None;
    }

    let named = abridged(hosts.iter().map(ToString::to_string), MAX_NAMED);
    let ports = ports.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let remedy = format!(
        "open UDP {ports} between the nodes, and {} and {SLEEVE_PORT} for packets of pods; check that an agent runs on each node",
        names.vxlan_port
    );
    Some(UnansweredDials { cause: format!("no answer on UDP {ports} from {named}"), remedy })
}

pub(super) fn node_not_configured(status: &Status) -> Option<Problem> {
    let affected = status.node.problems.iter().map(Affected::failed_step).collect();
    let remedy = "the agent tries again; if this stays, look for other programs that change the same objects";
    if_affected(ProblemKind::NodeNotConfigured, "the node is not fully configured", affected, Some(remedy))
}

pub(super) fn lost_containers(status: &Status) -> Option<Problem> {
    let lost = status.ipam.iter().flat_map(|ipam| &ipam.lost);
    let affected = lost
        .map(|lost| Affected::new(lost.pod.as_ref().unwrap_or(&lost.container), lost.address.to_string()));
    let summary = "containers have no connectivity, because their addresses now belong to another peer";
    if_affected(ProblemKind::LostContainers, summary, affected.collect(), Some("restart them"))
}

pub(super) fn few_addresses(status: &Status) -> Option<Problem> {
    let ipam = status.ipam.as_ref().filter(|ipam| ipam.ready)?;
    let free = ipam.free?;
    let all = ipam.range.len();
    if u128::from(free) * FEW_ADDRESSES_RATIO >= all {
        return None;
    }

    let reason = format!("{free} of {all} on the reachable peers");
    let affected = vec![Affected::this_node(reason)];
    let command = removal_command(locked_membership(status).is_some());
    let remedy =
        format!("delete pods that are not needed, and remove peers that will never return with {command}");
    if_affected(ProblemKind::FewAddresses, "few addresses are free", affected, Some(&remedy))
}

/// Reports the pods that have announced an address other than their own by ARP. Unlike other drops, a single
/// packet counts, because a pod rarely repeats the announcement.
pub(super) fn claimed_addresses(status: &Status) -> Option<Problem> {
    let pods = status.node.dropped_pods.get(DropReason::ForgedArp.name())?;
    let affected = pods.iter().map(Affected::without_reason);
    let summary =
        "a pod has announced an IP address that is not its own, and other pods do not reach it there";
    let remedy = "a virtual address (VRRP, keepalived) cannot move between pods; use a Service or a DNS name";
    if_affected(ProblemKind::DroppedPackets, summary, affected.collect(), Some(remedy))
}
