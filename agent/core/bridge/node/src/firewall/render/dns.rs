//! The rules that lead queries for [`DNS_ADDRESS`] to the DNS server at the node's own address.
//!
//! No device has that address, so the node does not answer ARP for it, and other hosts cannot reach it. Network policies,
//! `weave hide` and other firewalls see the translated packets. So their rules for the node's address apply to both addresses.

use std::net::IpAddr;

use weave_nftables::{Field, Rule, Table, packet_path};
use weave_proto::Names;
use weave_proto::ports::{DNS_ADDRESS, DNS_PORT};

use super::common::{DESTINATION, DESTINATION_PORT, FixedChain, prepend, rule};
use crate::firewall::elements::device;

/// Extends the table `inet weave`. `server` is the node's own address.
pub(super) fn extend(table: &mut Table, names: &Names, server: IpAddr) {
    let to_address = rule().ipv4().equals(DESTINATION, DNS_ADDRESS.octets());
    let from_pods = to_address.clone().equals(Field::INPUT_NAME, device(names.bridge));
    prepend(table, FixedChain::BeforeDnat, translate(from_pods, server));
    table.chains.push(packet_path::DNS_OF_NODE.chain(translate(to_address, server)));
}

/// Returns the rules that lead the matching queries to `server`: one for UDP, and one for TCP.
fn translate(queries: Rule, server: IpAddr) -> Vec<Rule> {
    let port = DNS_PORT.to_be_bytes();
    vec![
        queries.clone().udp().equals(DESTINATION_PORT, port).destination_nat(server),
        queries.tcp().equals(DESTINATION_PORT, port).destination_nat(server),
    ]
}
