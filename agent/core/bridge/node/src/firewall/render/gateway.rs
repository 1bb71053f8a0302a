//! The rules for packets that other hosts route into the mesh's range through this node.
//!
//! A *closed* node refuses them, unless they come from a network of `--gateway-clients`. A *gateway* admits all hosts.
//! Admitted hosts reach containers, but no port of a node. This node must decide that for all nodes, because the others see
//! its clients with its own address. The same holds for its external pods, whose addresses are outside the range.
//!
//! The chain comes after DNAT, to recognise published ports and Services. It comes before routing, so it also
//! closes the node's own addresses in the range, with the DNS server. Unlike a nat chain, it sees every
//! packet. So it also drops invalid packets, and ends older connections. The flow cache cannot skip it,
//! because that forwards only packets from pods and tunnels. IPVS needs no rule: the address of its Service is outside the
//! range, and it sends the packet on as one of the node.
//!
//! Routing rules keep the node closed while the table is missing (`net::fail_closed`). So an admitted packet between a pod
//! and another network has a mark while it is routed. A pod's own packets need it for the check of their reverse path.

use weave_kernel::names::DEVICE_PREFIX;
use weave_nftables::packet_path::{CLOSED_NODE, CLOSED_NODE_FORWARD, CLOSED_NODE_MARK, FOREIGN_MARKS};
use weave_nftables::uapi::{PACKET_HOST, RTN_LOCAL};
use weave_nftables::{Chain, Field, IpFamily, Rule, Table};

use super::common::{chain, echo_request, equals_network, is_reply, rule, with_dnat};
use super::inputs::{PodFamily, SkeletonInputs};
use super::refusals;
use crate::firewall::Refusal;
use crate::firewall::elements::device;

const FROM_CLIENT: &str = "from_client";
const MARK_ADMITTED: &str = "mark_admitted";

/// Extends the table `inet weave`.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs) {
    table.chains.extend([CLOSED_NODE.chain(first_rules(inputs)), from_client(inputs)]);
    refusals::extend(table, inputs, Refusal::GatewayToNode);
    if !inputs.is_gateway {
        refusals::extend(table, inputs, Refusal::NoGateway);
        table.chains.extend(marking_chains(&inputs.families()));
    }
}

fn first_rules(inputs: &SkeletonInputs) -> Vec<Rule> {
    let from_overlay = rule().has_prefix(Field::INPUT_NAME, DEVICE_PREFIX);
    let from_device = |name| rule().equals(Field::INPUT_NAME, device(name));
    let families = inputs.families();
    let between_pods = families.iter().map(|family| {
        equals_network(family.sent_from_range(from_overlay.clone()), family.ip.destination(), family.range)
            .accept()
    });
    let mut rules: Vec<_> = between_pods.collect();

    rules.extend([is_reply(), with_dnat(rule())].map(|rule| admit(rule, inputs)));
    for family in &families {
        // Only external pods get here from the bridge with such a destination.
        rules.push(to_other_node(from_device(inputs.names.bridge), family).goto(FROM_CLIENT));
    }
    rules.push(admit(from_overlay, inputs));
    // During a migration, the pods of the old network must still reach those of the mesh.
    if let Some(old) = inputs.old_network {
        rules.extend(old.devices().iter().map(|name| admit(from_device(name), inputs)));
    }
    rules.push(from_device("lo").accept());

    for family in &families {
        let to_range = family.sent_to_range(rule());
        if inputs.is_gateway {
            rules.push(to_range.goto(FROM_CLIENT));
            continue;
        }
        for &network in inputs.gateway_clients.iter().filter(|it| IpFamily::of(it.first()) == family.ip) {
            rules.push(equals_network(to_range.clone(), family.ip.source(), network).goto(FROM_CLIENT));
        }
        rules.push(refusals::refuse(to_range, Refusal::NoGateway));
    }
    rules
}

/// Returns the chain for the hosts that may enter. They can ping the nodes, to test their route.
fn from_client(inputs: &SkeletonInputs) -> Chain {
    let mut rules = Vec::new();
    for family in inputs.families() {
        rules.push(admit(echo_request(family.ip), inputs));
        rules.push(refusals::refuse(to_other_node(rule(), &family), Refusal::GatewayToNode));
    }
    let to_this_node = rule().equals(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes());
    rules.extend([refusals::refuse(to_this_node, Refusal::GatewayToNode), admit(rule(), inputs)]);
    chain(FROM_CLIENT, rules)
}

/// Returns the chains that set and clear the mark of a closed node.
fn marking_chains(families: &[PodFamily]) -> [Chain; 2] {
    let bit = CLOSED_NODE_MARK.mask;
    let mut marks = vec![rule().differs(Field::PACKET_TYPE, [PACKET_HOST]).accept()];
    for family in families {
        for of_pod in [family.sent_to_range(rule()), family.sent_from_range(rule())] {
            // Packets for the node need no mark, so no chain in `input` has to clear it.
            let forwarded = of_pod.differs(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes());
            marks.push(forwarded.has_mark(FOREIGN_MARKS, 0).set_mark(bit, bit));
        }
    }
    let clear = rule().has_mark(bit | FOREIGN_MARKS, bit).set_mark(bit, 0);
    [chain(MARK_ADMITTED, marks), CLOSED_NODE_FORWARD.chain(vec![clear])]
}

/// Lets the matching packets pass. A gateway has no routing rule that asks for a mark.
fn admit(rule: Rule, inputs: &SkeletonInputs) -> Rule {
    if inputs.is_gateway { rule.accept() } else { rule.goto(MARK_ADMITTED) }
}

fn to_other_node(rule: Rule, family: &PodFamily) -> Rule {
    rule.ip(family.ip).within([family.ip.destination()], family.nodes.name())
}
