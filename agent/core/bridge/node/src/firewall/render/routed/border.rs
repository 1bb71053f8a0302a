//! The chains for packets that cross the border of the overlay, after routing.
//!
//! A packet to the mesh's range may leave the node only by a device of the overlay. A packet that enters the overlay
//! from another network gets the node's overlay address as its source.

use std::net::Ipv4Addr;

use weave_kernel::names::{BRIDGE_GROUP, DEVICE_PREFIX};
use weave_nftables::{Chain, Field, IpFamily, Rule, packet_path};

use super::GROUPS_MASK;
use crate::firewall::drop_reason::DropReason;
use crate::firewall::elements::device;
use crate::firewall::render::common::{
    INTO_OVERLAY, TUNNEL_PREFIX, chain, count_and_drop, differs_network, leaving_overlay,
    marked_for_masquerade, not_marked_for_masquerade, rule, without_dnat,
};
use crate::firewall::render::inputs::{PodFamily, SkeletonInputs};
use crate::firewall::render::{icmp, masquerade};
use crate::spec::KeptClients;

/// The length of the prefix 127.0.0.0/8.
const LOOPBACK_BITS: u8 = 8;

/// Returns the chain for packets that leave by a device outside the overlay. It lowers their MSS, and drops:
///
/// - packets to the mesh's range,
/// - pods' ICMP errors about the MTU between nodes,
/// - invalid packets of pods, which NAT skips, so that they would leak a pod's address.
///
/// The hook `output` would be too early: a local packet to a Service gets its destination and its new route only
/// there.
pub(super) fn containment(inputs: &SkeletonInputs) -> Chain {
    let output_group = Field::OUTPUT_GROUP.masked(GROUPS_MASK.to_ne_bytes());
    let mut rules = vec![
        // With the mask, the groups of the bridge, its ports and the VXLAN devices all equal `BRIDGE_GROUP`.
        rule().equals(output_group, BRIDGE_GROUP.to_ne_bytes()).accept(),
        // A container inside a pod assumes an MTU of 1,500, and many servers never get the ICMP error about their
        // large packets. So segments that leave the overlay announce no larger MSS than their pod can receive.
        rule().has_prefix(Field::INPUT_NAME, DEVICE_PREFIX).clamp_mss(),
    ];
    for family in inputs.families() {
        let around_overlay = leaving_overlay(inputs.names, family.sent_to_range(rule()));
        rules.push(count_and_drop(around_overlay, DropReason::AroundOverlay));
        rules.push(icmp::too_big_to_peers(&family));
    }
    rules.push(masquerade::check_invalid());
    packet_path::CONTAINMENT.chain(rules)
}

/// Gives packets that enter the overlay the node's overlay address, to which all peers have a route. `None` until
/// the node has such an address in each of its families.
///
/// The chain also translates the packets that kube-proxy has marked for MASQUERADE. It uses SNAT instead, for two reasons:
///
/// - MASQUERADE takes an address of the output device. A pod's port has none, so it could take the underlay's.
/// - The kernel deletes masqueraded connections when their output device changes, as it does with the path to a peer.
pub(super) fn entering_overlay(inputs: &SkeletonInputs) -> Option<Chain> {
    let mut rules = Vec::new();
    for family in inputs.families() {
        let address = family.address?;
        // Packets of pods keep their address, unless kube-proxy has marked them.
        rules.push(not_marked_for_masquerade(family.sent_from_range(rule())).accept());

        // A pod of another node must reply through this node, so it never sees a client's own address.
        let to_tunnel = family.sent_to_range(rule().has_prefix(Field::OUTPUT_NAME, TUNNEL_PREFIX));
        rules.push(from_outside(to_tunnel.clone(), &family).source_nat(address));
        rules.push(marked_for_masquerade(to_tunnel).source_nat(address));

        // The replies of a local pod pass this node anyway, so the operator can choose.
        let to_bridge = rule().equals(Field::OUTPUT_NAME, device(inputs.names.bridge));
        let to_port = rule().has_prefix(Field::OUTPUT_NAME, inputs.names.port_prefix);
        for to_device in [to_bridge, to_port] {
            let to_local_pod = family.sent_to_range(to_device);
            let hidden = hidden_clients(to_local_pod.clone(), &family, inputs.kept_clients);
            rules.extend(hidden.into_iter().map(|client| client.source_nat(address)));
            rules.push(marked_for_masquerade(to_local_pod).source_nat(address));
        }
    }
    Some(chain(INTO_OVERLAY, rules))
}

/// Returns the matches for the outside clients that a local pod sees with the node's address.
fn hidden_clients(to_local_pod: Rule, family: &PodFamily, kept: KeptClients) -> Vec<Rule> {
    match kept {
        KeptClients::All => Vec::new(),
        KeptClients::Nobody => vec![from_outside(to_local_pod, family)],
        KeptClients::OfPublishedPorts => {
            let mut hidden = vec![without_dnat(from_outside(to_local_pod.clone(), family))];
            // A pod cannot reply to the node's loopback address.
            if family.ip == IpFamily::V4 {
                let (source, loopback) =
                    Field::IPV4_SOURCE.leading(&Ipv4Addr::LOCALHOST.octets(), LOOPBACK_BITS);
                hidden.push(to_local_pod.equals(source, loopback));
            }
            hidden
        }
    }
}

/// Matches packets whose source is outside the mesh's range.
fn from_outside(rule: Rule, family: &PodFamily) -> Rule {
    differs_network(rule, family.ip.source(), family.range)
}
