//! The rules that lead queries for [`DNS_ADDRESS`] to the DNS server at the node's own address.
//!
//! No device has that address, so the node does not answer ARP for it, and other hosts cannot reach it. Network policies,
//! `weave hide` and other firewalls see the translated packets. So their rules for the node's address apply to both addresses.

use std::net::IpAddr;

use weave_nftables::uapi::NF_IP_PRI_NAT_DST;
use weave_nftables::{BaseHook, Field, Hook, Rule, Table};
use weave_proto::Names;
use weave_proto::ports::{DNS_ADDRESS, DNS_PORT};

use super::common::{DESTINATION, DESTINATION_PORT, FixedChain, base_chain, prepend, rule};
use crate::firewall::elements::device;

/// Before the rules of other programs, such as those for a container that publishes port 53.
const PRIORITY: i32 = NF_IP_PRI_NAT_DST - 5;

/// Extends the table `inet weave`. `server` is the node's own address.
pub(super) fn extend(table: &mut Table, names: &Names, server: IpAddr) {
    let to_address = rule().ipv4().equals(DESTINATION, DNS_ADDRESS.octets());
    let from_pods = to_address.clone().equals(Field::INPUT_NAME, device(names.bridge));
    prepend(table, FixedChain::BeforeDnat, translate(from_pods, server));
    table.chains.push(base_chain(
        "dns_of_node",
        BaseHook::nat(Hook::Output, PRIORITY),
        translate(to_address, server),
    ));
}

/// Returns the rules that lead the matching queries to `server`: one for UDP, and one for TCP.
fn translate(queries: Rule, server: IpAddr) -> Vec<Rule> {
    let port = DNS_PORT.to_be_bytes();
    vec![
        queries.clone().udp().equals(DESTINATION_PORT, port).destination_nat(server),
        queries.tcp().equals(DESTINATION_PORT, port).destination_nat(server),
    ]
}
