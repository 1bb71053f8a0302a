//! The rules for packets that other hosts route into the mesh's range through this node.
//!
//! A *closed* node refuses them, unless they come from a network of `--gateway-clients`. A *gateway* admits all hosts.
//! Admitted hosts reach containers, but no port of a node. This node must decide that for all nodes, because the others see
//! its clients with its own address. The same holds for its external pods, whose addresses are outside the range.
//!
//! The chain comes after DNAT, to recognise published ports and Services. The hook `input` also leads to it, which
//! closes the node's own addresses in the range, with the DNS server. Unlike a nat chain, it sees every
//! packet. So it also drops invalid packets, and ends older connections. The flow cache cannot skip it,
//! because that forwards only packets from pods and tunnels. IPVS needs no rule: the address of its Service is outside the
//! range, and it sends the packet on as one of the node.

use weave_kernel::names::DEVICE_PREFIX;
use weave_nftables::uapi::RTN_LOCAL;
use weave_nftables::{Chain, Field, IpFamily, Rule, Table, Verdict, packet_path};

use super::common::{
    SOURCE, chain, differs_network, echo_request, equals_network, is_reply, rule, with_dnat,
};
use super::inputs::{PodFamily, SkeletonInputs};
use super::refusals;
use crate::firewall::Refusal;
use crate::firewall::elements::device;

const NO_GATEWAY: &str = "no_gateway";
const FROM_CLIENT: &str = "from_client";

/// Extends the table `inet weave`.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs) {
    let to_own_address = inputs.families().into_iter().map(|family| check(family.sent_to_range(rule())));
    let from_other_host = rule().lacks_prefix(Field::INPUT_NAME, DEVICE_PREFIX);
    let from_bridge = rule().equals(Field::INPUT_NAME, device(inputs.names.bridge));
    let from_external_pod = differs_network(from_bridge.ipv4(), SOURCE, inputs.mesh_range);
    table.chains.extend([
        packet_path::CLOSED_NODE.chain(vec![check(from_other_host), check(from_external_pod)]),
        packet_path::OWN_PROGRAMS.chain(to_own_address.collect()),
        chain(NO_GATEWAY, first_rules(inputs)),
        from_client(inputs),
    ]);
    refusals::extend(table, inputs, Refusal::GatewayToNode);
    if !inputs.is_gateway {
        refusals::extend(table, inputs, Refusal::NoGateway);
    }
}

/// Drops the matching packets unless the node admits them.
fn check(rule: Rule) -> Rule {
    rule.verdict(Verdict::Jump(NO_GATEWAY.to_owned()))
}

fn first_rules(inputs: &SkeletonInputs) -> Vec<Rule> {
    let from_overlay = rule().has_prefix(Field::INPUT_NAME, DEVICE_PREFIX);
    let from_device = |name| rule().equals(Field::INPUT_NAME, device(name));
    let families = inputs.families();
    let from_pods = families.iter().map(|family| family.sent_from_range(from_overlay.clone()));
    let mut rules: Vec<_> = from_pods.chain([is_reply(), with_dnat(rule())]).map(admit).collect();

    for family in &families {
        // Only external pods get here from the bridge.
        rules.push(to_other_node(from_device(inputs.names.bridge), family).goto(FROM_CLIENT));
    }
    rules.push(admit(from_overlay));
    // During a migration, the pods of the old network must still reach those of the mesh.
    if let Some(old) = inputs.old_network {
        rules.extend(old.devices().iter().map(|name| admit(from_device(name))));
    }
    rules.push(admit(from_device("lo")));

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
        rules.push(admit(echo_request(family.ip)));
        rules.push(refusals::refuse(to_other_node(rule(), &family), Refusal::GatewayToNode));
    }
    let to_this_node = rule().equals(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes());
    rules.push(refusals::refuse(to_this_node, Refusal::GatewayToNode));
    chain(FROM_CLIENT, rules)
}

/// Lets the matching packets go on in the base chain.
fn admit(rule: Rule) -> Rule {
    rule.verdict(Verdict::Return)
}

fn to_other_node(rule: Rule, family: &PodFamily) -> Rule {
    rule.ip(family.ip).within([family.ip.destination()], family.nodes.name())
}
