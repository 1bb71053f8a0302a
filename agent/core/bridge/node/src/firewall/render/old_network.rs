//! The rules that `--migrate-from` adds, so that pods of two networks reach each other with their own
//! addresses.
//!
//! The *old* network is the one the cluster migrates from. Both networks run on all nodes. A packet crosses
//! to the receiver's network on its sender's node, and then follows the routes of that network:
//!
//! ```text
//!   old pod ── old bridge ──┐   ┌── weave's tunnel ── bridge ── new pod
//!                           ├───┤
//!   new pod ── bridge ──────┘   └── old tunnel ── old bridge ── old pod
//! ```

use weave_nftables::{Field, Rule, Table, Verdict};
use weave_proto::local::migration::OldNetwork;
use weave_proto::{Cidr, Names};

use super::common::{
    COUNT_LEAVING, DESTINATION, FixedChain, INTO_OVERLAY, SOURCE, TUNNEL_PREFIX, count_and_drop,
    differs_network, equals_network, leaving_overlay, not_marked_for_masquerade, prepend, prepend_if_present,
    rule, to_agent_port,
};
use crate::firewall::drop_reason::DropReason;
use crate::firewall::elements::device;

/// Extends the table `inet weave`.
pub(super) fn extend(table: &mut Table, names: &Names, old: OldNetwork, mesh_range: Cidr) {
    // Crossing packets have a source that the usual checks would take for forged on these devices.
    let to_old_range = from_devices(old).map(|rule| between(rule, mesh_range, old.range).accept());
    prepend(table, FixedChain::Prerouting, to_old_range);
    prepend(table, FixedChain::FromTunnel, [between(rule(), old.range, mesh_range).accept()]);

    // A peer could announce an old address as its underlay address. Its inner packets must not pass as VXLAN
    // from a peer. This rule is prepended last, so it precedes the exceptions above.
    let from_tunnel = rule().has_prefix(Field::INPUT_NAME, TUNNEL_PREFIX).ipv4();
    let to_other_network = differs_network(from_tunnel, DESTINATION, mesh_range);
    prepend(table, FixedChain::Prerouting, [count_and_drop(to_other_network, DropReason::OutsideRange)]);

    // The old network would give these packets the node's address, from which other nodes accept VXLAN.
    let from_old_pods = to_agent_port(equals_network(rule().ipv4(), SOURCE, old.range));
    let to_agents = leaving_overlay(names, differs_network(from_old_pods, DESTINATION, old.range));
    prepend(table, FixedChain::ToOtherAgents, [count_and_drop(to_agents, DropReason::PodToAgent)]);

    // Old pods keep their address, so the node of the destination counts their connections.
    let to_other_node = between(rule().has_prefix(Field::OUTPUT_NAME, TUNNEL_PREFIX), old.range, mesh_range);
    prepend_if_present(table, COUNT_LEAVING, [to_other_node.verdict(Verdict::Return)]);

    prepend_if_present(table, INTO_OVERLAY, keep_sources(old, mesh_range));
}

/// Returns the rules that keep the source of connections between the two networks.
///
/// Both networks would masquerade these connections. Only the first source NAT applies, so these rules add
/// one without an effect.
fn keep_sources(old: OldNetwork, mesh_range: Cidr) -> Vec<Rule> {
    let mut rules = Vec::new();
    for from_device in from_devices(old) {
        rules.push(keep_source(between(from_device, old.range, mesh_range)));
    }
    let from_tunnel = rule().has_prefix(Field::INPUT_NAME, TUNNEL_PREFIX);
    rules.push(keep_source(between(from_tunnel, old.range, mesh_range)));
    rules.push(keep_source(between(rule(), mesh_range, old.range)));
    rules
}

/// Keeps the source of the matching packets, unless kube-proxy has marked them for masquerading.
fn keep_source(rule: Rule) -> Rule {
    not_marked_for_masquerade(rule).keep_source(weave_nftables::IpFamily::V4)
}

/// Returns one match for each device by which packets of the old network arrive.
fn from_devices(old: OldNetwork) -> impl Iterator<Item = Rule> {
    old.devices().iter().map(|name| rule().equals(Field::INPUT_NAME, device(name)))
}

fn between(rule: Rule, from: Cidr, to: Cidr) -> Rule {
    equals_network(equals_network(rule.ipv4(), SOURCE, from), DESTINATION, to)
}
