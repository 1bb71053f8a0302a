//! Logs what the control plane reports for the operator: events such as a new link or a changed path, and addresses
//! that pods have lost.

use weave_control_plane::Notice;
use weave_proto::local::cni::AttachmentKey;
use weave_topology::Notice as TopologyNotice;

/// Logs a notice with the target of the crate that has raised it, so that the operator can filter by it.
pub(super) fn notice(notice: &Notice) {
    match notice {
        Notice::Ipam(notice) => tracing::info!(target: "weave_ipam", "{notice}"),
        Notice::Overlay(moved, nickname) => {
            let nickname = nickname.as_ref().map_or_else(String::new, |nickname| format!("({nickname})"));
            tracing::info!(target: "weave_paths", "to {}{nickname}, {moved}", moved.peer);
        }
        Notice::Topology(
            mesh @ (TopologyNotice::NameCollision { .. }
            | TopologyNotice::NodeKey { .. }
            | TopologyNotice::DuplicateIdentity(_)
            | TopologyNotice::Refused { .. }),
        ) => tracing::warn!(target: "weave_topology", "{mesh}"),
        Notice::Topology(
            mesh @ (TopologyNotice::LinkUp { .. }
            | TopologyNotice::LinkDown { .. }
            | TopologyNotice::DialFailed { .. }
            | TopologyNotice::TcpDialFailed { .. }
            | TopologyNotice::Unresolved { .. }
            | TopologyNotice::DuplicateIdentityGone
            | TopologyNotice::PeerDeparted { .. }),
        ) => tracing::info!(target: "weave_topology", "{mesh}"),
    }
}

/// Logs the addresses that now belong to another node: this node's extra addresses, and those of its pods.
pub(super) fn lost(allocations: &[weave_ipam::Allocation]) {
    for extra in allocations.iter().filter(|lost| lost.key == AttachmentKey::extra(lost.address)) {
        tracing::error!(
            target: "weave_ipam",
            address = %extra.address,
            "node lost an extra address, because this peer was removed from the mesh: add it again with `weave expose`"
        );
    }

    // Reserved keys belong to the node itself. Its main address is not logged: `weave status` shows it.
    for allocation in allocations.iter().filter(|allocation| !allocation.key.is_reserved()) {
        let pod = allocation.port.as_ref().and_then(|port| port.pod.as_deref()).unwrap_or("no pod known");
        tracing::error!(
            target: "weave_ipam",
            address = %allocation.address,
            attachment = %allocation.key,
            pod,
            "container lost its address and its network, because this peer was removed from the mesh: restart the container"
        );
    }
}
