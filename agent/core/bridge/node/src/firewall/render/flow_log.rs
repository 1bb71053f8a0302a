//! The rules that count allowed connections for the flow log. The table of network policies counts the denied
//! ones.
//!
//! They are in nat chains, which see only the first packet of a connection. So all other packets
//! cost nothing. They come after every filter and after DNAT, and before the source is translated. So they
//! see the same addresses as policies do.
//!
//! One node counts a connection: that of its destination, or that of its source if the connection leaves the
//! overlay. A node that hides the source behind its own address counts the connection, too.
//!
//! A *late reply* is a UDP reply that arrives after connection tracking has forgotten its request. It looks
//! like a new connection, but must not be counted as one. So the nodes of both ends remember *requests* for
//! longer: packets from a port of at least [`FIRST_CLIENT_PORT`] to a port below it. Between other ports, either
//! end may be the client. Flows with late replies are marked, because network policies judge such a reply as a
//! new connection.
//!
//! No nat chain sees untracked packets, such as those of node-local DNS. If the node itself is the server,
//! its answers are counted.

use std::time::Duration;

use weave_kernel::names::{BRIDGE_GROUP, DEVICE_PREFIX};
use weave_nftables::flow_counters::{self, CHAIN, CounterSet, Packets, set_name};
use weave_nftables::{Field, IpFamily, KeyField, Rule, Set, Table, Verdict, packet_path};
use weave_proto::Names;

use super::common::{
    COUNT_LEAVING, DESTINATION_PORT, FixedChain, SOURCE_PORT, TUNNEL_PREFIX, append, chain,
    not_marked_for_masquerade, rule, without_dnat,
};
use crate::firewall::elements::device;

/// The set of requests by UDP: client, server, and the server's port.
pub const FLOW_REQUESTS: &str = "flow_requests";
const REQUEST_LIFETIME: Duration = Duration::from_secs(3600);
/// Limits that set. The late replies to further requests count as connections.
const MAX_REQUESTS: u32 = 4096;
/// The first of the source ports that the kernel gives to clients. It is also the bit that all of them have.
pub const FIRST_CLIENT_PORT: u16 = 0x8000;
const NOTE_REQUESTS: &str = "note_requests";
const UNTRACKED_OUTPUT: &str = "untracked_output";
const COUNT_ANSWER: &str = "count_answer";

/// Adds the sets and chains to the table `inet weave`.
pub(super) fn extend(table: &mut Table, names: &Names, families: &[IpFamily]) {
    let leaving = leaving_rules(names, families);
    let to_node = to_node_rules(names, families);
    table.sets.extend(flow_counters::sets(families, Packets::First));
    table.chains.push(chain(COUNT_LEAVING, leaving));
    table.chains.push(packet_path::COUNT_TO_NODE.chain(to_node));
    table.chains.extend(flow_counters::chains(families, Packets::First));

    note_requests(table, families);
    count_untracked_answers(table, names, families);
}

/// Returns the rules that choose which of the connections that leave by a device this node counts.
/// [`CHAIN`] counts a connection, and `return` lets it pass uncounted.
fn leaving_rules(names: &Names, families: &[IpFamily]) -> Vec<Rule> {
    let bridge = device(names.bridge);
    let mut rules = skip_replies(families);
    rules.extend([
        rule().has_prefix(Field::OUTPUT_NAME, names.port_prefix).goto(CHAIN),
        rule().equals(Field::OUTPUT_NAME, bridge).goto(CHAIN),
    ]);

    // Any pod can send with the TTL of test packets. The other node would not count that connection, so this
    // one does.
    for &family in families {
        let imitation = flow_counters::resembles_test_packet(family);
        rules.push(imitation.has_prefix(Field::OUTPUT_NAME, TUNNEL_PREFIX).goto(CHAIN));
    }

    // The node's own packets have no input device, so they fail each comparison of its group.
    let from_other_host = rule()
        .lacks_prefix(Field::INPUT_NAME, DEVICE_PREFIX)
        .differs(Field::INPUT_GROUP, BRIDGE_GROUP.to_ne_bytes());
    rules.extend([
        // This node replaces an outside host's address, so no other node sees it. Clients of Services are
        // left out, because they would fill the log of every node.
        without_dnat(from_other_host.has_prefix(Field::OUTPUT_NAME, TUNNEL_PREFIX)).goto(CHAIN),
        // Of the remaining connections, only those that a local pod has opened count.
        rule().differs(Field::INPUT_NAME, bridge).verdict(Verdict::Return),
        // The other node counts it. But if kube-proxy has it masqueraded, only this node knows which pod has
        // opened it.
        not_marked_for_masquerade(rule().has_prefix(Field::OUTPUT_NAME, TUNNEL_PREFIX))
            .verdict(Verdict::Return),
        rule().goto(CHAIN),
    ]);
    rules
}

/// Returns the rules that count the connections from the overlay to this node.
fn to_node_rules(names: &Names, families: &[IpFamily]) -> Vec<Rule> {
    let mut rules = skip_replies(families);
    rules.extend([
        rule().equals(Field::INPUT_NAME, device(names.bridge)).goto(CHAIN),
        rule().has_prefix(Field::INPUT_NAME, TUNNEL_PREFIX).goto(CHAIN),
    ]);
    rules
}

/// Returns the rules that note requests, and end their chain for late replies.
fn skip_replies(families: &[IpFamily]) -> Vec<Rule> {
    let mut rules = vec![rule().udp().verdict(Verdict::Jump(NOTE_REQUESTS.to_owned()))];
    rules.extend(families.iter().map(|&family| late_reply(rule().udp(), family).verdict(Verdict::Return)));
    rules
}

/// Matches the replies to the noted requests.
fn late_reply(rule: Rule, family: IpFamily) -> Rule {
    let key_of_request = [family.destination(), family.source(), SOURCE_PORT];
    with_client_port(rule, DESTINATION_PORT)
        .ip(family)
        .within(key_of_request, &set_name(FLOW_REQUESTS, family))
}

/// Adds the chain that notes requests, and their late replies.
fn note_requests(table: &mut Table, families: &[IpFamily]) {
    let mut rules = Vec::new();
    for &family in families {
        let name = set_name(FLOW_REQUESTS, family);
        let address = KeyField::address(family);
        let from_overlay = rule().has_prefix(Field::INPUT_NAME, DEVICE_PREFIX);
        let request =
            with_server_port(with_client_port(from_overlay, SOURCE_PORT), DESTINATION_PORT).ip(family);
        rules.push(request.add_to_set([family.source(), family.destination(), DESTINATION_PORT], &name));

        let late_replies = CounterSet::LateReplies.name(family);
        rules.push(late_reply(rule(), family).add_to_set(flow_of_reply(family), &late_replies));

        let set = Set::new(name, vec![address, address, KeyField::Port]);
        table.sets.push(Set { size: Some(MAX_REQUESTS), lifetime: Some(REQUEST_LIFETIME), ..set });
    }
    table.chains.push(chain(NOTE_REQUESTS, rules));
}

/// Adds the chains that count each untracked answer of the node as a connection of the pod that gets it.
fn count_untracked_answers(table: &mut Table, names: &Names, families: &[IpFamily]) {
    append(table, FixedChain::Output, flow_counters::untracked().goto(UNTRACKED_OUTPUT));

    let answers = vec![
        rule()
            .lacks_prefix(Field::OUTPUT_NAME, names.port_prefix)
            .differs(Field::OUTPUT_NAME, device(names.bridge))
            .accept(),
        with_server_port(rule().udp(), SOURCE_PORT).goto(COUNT_ANSWER),
        flow_counters::accepts_connection().goto(COUNT_ANSWER),
    ];
    table.chains.push(chain(UNTRACKED_OUTPUT, answers));

    let mut count = Vec::new();
    for &family in families {
        count.push(rule().ip(family).add_to_set(flow_of_reply(family), &CounterSet::Keys.name(family)));
    }
    table.chains.push(chain(COUNT_ANSWER, count));
}

/// Returns the fields of a reply that make up the key of its connection: client, server, protocol and the server's port.
const fn flow_of_reply(family: IpFamily) -> [Field; 4] {
    [family.destination(), family.source(), Field::PROTOCOL, SOURCE_PORT]
}

/// Matches packets whose `port` is at least [`FIRST_CLIENT_PORT`].
fn with_client_port(rule: Rule, port: Field) -> Rule {
    rule.differs(port.masked(FIRST_CLIENT_PORT.to_be_bytes()), [0; 2])
}

/// Matches packets whose `port` is below [`FIRST_CLIENT_PORT`].
fn with_server_port(rule: Rule, port: Field) -> Rule {
    rule.equals(port.masked(FIRST_CLIENT_PORT.to_be_bytes()), [0; 2])
}
