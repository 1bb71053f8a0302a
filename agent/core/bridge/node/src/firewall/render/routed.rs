//! The rules of the table `inet weave`, which sees routed packets.
//!
//! | module | purpose |
//! |---|---|
//! | [`arriving`] | checks the source and the destination of each packet, before connection tracking |
//! | [`closed_ports`] | keeps pods away from the agents' ports, and from the node's loopback addresses |
//! | [`border`] | decides how packets enter and leave the overlay |
//! | [`masquerade`] | gives the node's address to packets from pods to other networks |
//!
//! This file has the chains for the node's own packets.
//!
//! Every packet of the node passes this table. The cost depends less on the number of comparisons than on the
//! number of chains, because each chain is in different memory. So rules in the first chain of a hook accept the
//! common cases. They match devices by group, which is one number. Other packets pass further rules, which match
//! devices by name. So if another program changes a device's group, packets take longer, but no other packets are
//! accepted.

mod arriving;
mod border;
mod closed_ports;

use std::net::Ipv6Addr;

use weave_nftables::{Chain, Field, Icmpv6, packet_path};
use weave_proto::Names;

use super::common::{
    DESTINATION, DESTINATION6, ICMP_REDIRECT, ICMP_TYPE, TUNNEL_PREFIX, chain, equals_prefix, rule, to_vxlan,
};
use super::inputs::SkeletonInputs;
use super::masquerade;
use crate::firewall::elements::{Set, device};

/// Matches the device groups of the bridge, the VXLAN devices and the pods' ports. They differ in the last
/// two bits.
const GROUPS_MASK: u32 = !3;
/// The multicast addresses of IPv6, ff00::/8.
const MULTICAST6: Ipv6Addr = Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0);
const MULTICAST6_BITS: u8 = 8;

impl SkeletonInputs {
    pub(super) fn routed_chains(&self) -> Vec<Chain> {
        let mut chains = vec![arriving::first_chain(self)];
        chains.extend(arriving::by_origin(self));
        chains.extend([
            outgoing(self.names, self.ipv6.is_some()),
            redirects(self.names),
            closed_ports::incoming(self.names),
            closed_ports::to_agent(self),
            border::containment(self),
            closed_ports::to_other_agents(self),
            closed_ports::loopback(),
        ]);
        chains.extend(border::entering_overlay(self));
        chains.extend(masquerade::chains(self));
        chains
    }
}

/// Exempts the node's own VXLAN packets from connection tracking. Drops its redirects to pods, and its IPv6
/// multicast into tunnels.
fn outgoing(names: &Names, has_ipv6: bool) -> Chain {
    // Pods of one node must send to each other through the bridge's address; see the sysctl `send_redirects`.
    let redirect = rule().ipv4().icmp().equals(ICMP_TYPE, [ICMP_REDIRECT]);
    let mut rules = vec![
        to_vxlan(names, rule()).ipv4().within([DESTINATION], Set::Peers4.name()).untrack().accept(),
        to_vxlan(names, rule()).ipv6().within([DESTINATION6], Set::Peers6.name()).untrack().accept(),
        redirect.goto("redirects"),
    ];
    if has_ipv6 {
        let redirect6 = rule().ipv6().icmpv6(Icmpv6::Redirect);
        rules.push(redirect6.equals(Field::OUTPUT_NAME, device(names.bridge)).drop());
        // The kernel reports its multicast groups on each device. No tunnel leads to a multicast address.
        let to_multicast = equals_prefix(rule().ipv6(), DESTINATION6, MULTICAST6, MULTICAST6_BITS);
        rules.push(to_multicast.has_prefix(Field::OUTPUT_NAME, TUNNEL_PREFIX).drop());
    }
    packet_path::FROM_NODE.chain(rules)
}

fn redirects(names: &Names) -> Chain {
    let rules = vec![
        rule().equals(Field::OUTPUT_NAME, device(names.bridge)).drop(),
        rule().has_prefix(Field::OUTPUT_NAME, names.port_prefix).drop(),
    ];
    chain("redirects", rules)
}
