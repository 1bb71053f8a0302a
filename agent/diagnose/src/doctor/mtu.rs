//! The check of `weave doctor` for a network between the nodes that loses large packets.

use weave_settings::table::MTU;
use weave_status::peers::locked_membership;

use super::{Finding, Node};
use crate::check::outcome::MTU_TOLERANCE;

const CHECK: &str = "mtu";

/// Looks for nodes to which large packets are lost. The agent sends smaller ones there, but only after a
/// delay.
pub(super) fn check(node: &Node) -> Vec<Finding> {
    let Some((status, Some(mtu))) = node.agent.status().map(|status| (status, status.node.mtu)) else {
        return vec![Finding::skipped(CHECK, "only a running agent knows what the network carries")];
    };

    let mut paths = Vec::new();
    for peer in &status.router.peers {
        if let Some(path) = &peer.method {
            paths.push((&peer.nickname, path));
        }
    }
    if paths.iter().all(|(_, path)| path.round_trip_us.is_none()) {
        return vec![Finding::skipped(CHECK, "no other node has answered a probe")];
    }
    if paths.iter().any(|(_, path)| path.measuring_mtu) {
        return vec![Finding::skipped(CHECK, "the agent is measuring a path that has shrunk: check again")];
    }

    let mut narrow_paths = Vec::new();
    let mut lossy_paths = Vec::new();
    for (name, path) in &paths {
        if let Some(path_mtu) = path.mtu
            && path.name.has_full_mtu()
            && path_mtu + MTU_TOLERANCE < mtu
        {
            match path.sustained_loss() {
                Some(loss) => lossy_paths.push(format!("{name} ({loss})")),
                None => narrow_paths.push((path_mtu, name)),
            }
        }
    }
    if narrow_paths.is_empty() && !lossy_paths.is_empty() {
        let reason = format!("packet loss makes the measurement unreliable: {}", lossy_paths.join(", "));
        return vec![Finding::skipped(CHECK, reason)];
    }
    let Some((smallest, name)) = narrow_paths.into_iter().min() else {
        return vec![Finding::ok(CHECK, format!("the network carries the pods' packets of {mtu} bytes"))];
    };
    let text = format!(
        "pods send packets of {mtu} bytes, but the network carries only {smallest} to {name}. Connections may stall for \
         seconds. Random packet loss can cause the same measurement, which `weave check` rules out"
    );

    let remedy = if paths.iter().any(|(_, path)| path.is_too_narrow_for_links(mtu)) {
        // Changing weave's MTU would restart the agents, which could not connect again: QUIC's handshake
        // needs 1200 bytes, and 28 for the headers of UDP and IPv4.
        "raise the MTU of the network between the nodes to at least 1280 bytes, and do not restart agents before: they \
         cannot connect over less than 1228"
            .to_owned()
    } else {
        let is_mesh_locked = locked_membership(status).is_some();
        let set_mtu = MTU.advice_for_all(&smallest.to_string(), is_mesh_locked);
        format!("raise the MTU of the network between the nodes, or {set_mtu}")
    };
    vec![Finding::warning(CHECK, text, remedy)]
}
