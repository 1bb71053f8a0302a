//! The nat chain in `postrouting` that comes before those of other programs. It leads a connection's first packet to three
//! chains, which close other agents' ports to pods, count it for the flow log, and translate its source.
//!
//! Its first rules spare those chains the TCP connections between pods of two nodes.

use weave_kernel::names::{BRIDGE_GROUP, PORT_GROUP, TUNNEL_GROUP};
use weave_nftables::flow_counters::{self, CHAIN};
use weave_nftables::{Field, Rule, Table, Verdict, packet_path};

use super::common::{
    COUNT_LEAVING, DESTINATION_PORT, FixedChain, INTO_OVERLAY, equals_network, not_marked_for_masquerade,
    rule,
};
use super::inputs::{PodFamily, SkeletonInputs};

/// Extends the table `inet weave`, which must have all its other chains.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs) {
    let mut rules = Vec::new();
    for family in inputs.families() {
        let leaving = between_pods(BRIDGE_GROUP, TUNNEL_GROUP, &family);
        let to_no_agent =
            leaving.outside([family.ip.destination(), DESTINATION_PORT], family.listeners.name());
        // The other node counts this connection.
        rules.push(flow_counters::unlike_test_packet(to_no_agent, family.ip).accept());

        let arriving = between_pods(TUNNEL_GROUP, PORT_GROUP, &family);
        rules.push(if inputs.has_flow_log { arriving.goto(CHAIN) } else { arriving.accept() });
    }
    for name in [FixedChain::ToOtherAgents.name(), COUNT_LEAVING, INTO_OVERLAY] {
        if table.chains.iter().any(|chain| chain.name == name) {
            rules.push(rule().verdict(Verdict::Jump(name.to_owned())));
        }
    }
    table.chains.push(packet_path::NEW_CONNECTIONS.chain(rules));
}

/// Matches TCP within the range, from one group of devices to another, that keeps its source address.
fn between_pods(input: u32, output: u32, family: &PodFamily) -> Rule {
    let devices = rule()
        .equals(Field::INPUT_GROUP, input.to_ne_bytes())
        .equals(Field::OUTPUT_GROUP, output.to_ne_bytes());
    let from_pod = family.sent_from_range(not_marked_for_masquerade(devices));
    equals_network(from_pod, family.ip.destination(), family.range).tcp()
}
