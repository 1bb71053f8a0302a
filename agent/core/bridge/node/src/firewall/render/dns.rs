//! The rules that lead DNS queries to the agent, which leaves port 53 to the host's own DNS server.
//!
//! ```text
//!   query for 169.254.67.83:53 ── DNAT ──> node:53 ── firewalls, policies, flow log ── set port ──> node:253
//! ```
//! No device has [`DNS_ADDRESS`], so the node does not answer ARP for it, and other hosts cannot reach it. Network policies,
//! `weave hide` and other firewalls see the translated packets. So their rules for the node's address apply to both addresses.
//!
//! DNAT changes only the address, because those rules also name port 53. The last chain before the socket writes the
//! agent's port into each query, and responses get port 53 back before connection tracking. So no other chain and no
//! conntrack entry has the agent's port. The listener of `--host-dns` gets its queries in the same way.

use std::net::{IpAddr, SocketAddr};

use rustix::io::Errno;
use weave_kernel::names::HOST_DNS_ADDRESS;
use weave_kernel::{errno, nftables};
use weave_nftables::{Batch, Element, Field, Layer, Rule, Table, TableFamily, Verdict, octets, packet_path};
use weave_proto::Names;
use weave_proto::ports::{DNS_ADDRESS, DNS_PORT};

use super::common::{DESTINATION, DESTINATION_PORT, FixedChain, SOURCE, SOURCE_PORT, chain, prepend, rule};
use super::icmp::{ICMP_DEST_UNREACH, QUOTE_AT, TYPE_AND_CODE};
use crate::firewall::elements::device;
use crate::spec::DNS_LISTEN_PORT;

const TO_SERVER: &str = "to_dns_server";
const FROM_SERVER: &str = "from_dns_server";
/// The offsets of the ports in the headers of UDP and TCP.
const SOURCE_PORT_AT: u32 = 0;
const DESTINATION_PORT_AT: u32 = 2;

/// Returns the port at which the agent must listen for DNS queries.
///
/// That is 53 only if the kernel forbids rules that write to packets, as recent ones do in a user namespace.
pub fn dns_listen_port() -> u16 {
    let chains = vec![chain(TO_SERVER, to_server())];
    let name = packet_path::PROBE_TABLE;
    let table =
        Table { table_family: TableFamily::Inet, name, counters: Vec::new(), sets: Vec::new(), chains };
    let mut batch = Batch::new();
    batch.extend_table(&table, |_| std::iter::empty::<&Element>());
    match nftables::check_batch(batch) {
        Err(error) if errno(&error) == Some(Errno::PERM) => {
            tracing::info!(%error, "the DNS server takes port 53, because nftables may not change packets");
            DNS_PORT
        }
        // Any other error recurs with the real table, and is reported then.
        Ok(()) | Err(_) => DNS_LISTEN_PORT,
    }
}

/// Extends the table `inet weave`. `server` is the node's own address, with the port at which the agent listens.
pub(super) fn extend(table: &mut Table, names: &Names, server: SocketAddr) {
    let (node, listener) = (server.ip(), IpAddr::V4(HOST_DNS_ADDRESS));
    let to = |address| rule().ipv4().equals(DESTINATION, octets(address));

    // The translation of an address to itself keeps its queries from a container that publishes port 53.
    let mut from_pods = Vec::new();
    let mut from_node = Vec::new();
    for address in [DNS_ADDRESS.into(), node] {
        from_pods.extend(translate(to(address).equals(Field::INPUT_NAME, device(names.bridge)), node));
        from_node.extend(translate(to(address), node));
    }
    from_node.extend(translate(to(listener), listener));
    prepend(table, FixedChain::BeforeDnat, from_pods);
    table.chains.push(packet_path::DNS_OF_NODE.chain(from_node));

    if server.port() == DNS_LISTEN_PORT {
        let queries = [node, listener].map(|address| to(address).goto(TO_SERVER));
        let responses = [node, listener].map(|address| {
            rule().ipv4().equals(SOURCE, octets(address)).verdict(Verdict::Jump(FROM_SERVER.to_owned()))
        });
        prepend(table, FixedChain::Output, responses);
        table.chains.extend([
            packet_path::TO_DNS_PORT.chain(queries.into()),
            chain(TO_SERVER, to_server()),
            chain(FROM_SERVER, from_server()),
        ]);
    }
}

/// Returns the rules that lead the matching queries to `server`: one for UDP, and one for TCP.
fn translate(queries: Rule, server: IpAddr) -> Vec<Rule> {
    let port = DNS_PORT.to_be_bytes();
    vec![
        queries.clone().udp().equals(DESTINATION_PORT, port).destination_nat(server),
        queries.tcp().equals(DESTINATION_PORT, port).destination_nat(server),
    ]
}

/// Returns the rules that change port 53 to [`DNS_LISTEN_PORT`]. A query that is sent to that port itself is dropped,
/// because it would evade a policy that denies port 53.
fn to_server() -> Vec<Rule> {
    let to_port = |rule: Rule, port: u16| rule.equals(DESTINATION_PORT, port.to_be_bytes());
    vec![
        to_port(rule().udp(), DNS_LISTEN_PORT).drop(),
        to_port(rule().tcp(), DNS_LISTEN_PORT).drop(),
        to_port(rule().udp(), DNS_PORT).set_udp_port(DESTINATION_PORT_AT, DNS_LISTEN_PORT),
        to_port(rule().tcp(), DNS_PORT).set_tcp_port(DESTINATION_PORT_AT, DNS_LISTEN_PORT),
    ]
}

/// Returns the rules that change [`DNS_LISTEN_PORT`] back to 53.
fn from_server() -> Vec<Rule> {
    vec![
        rule()
            .udp()
            .equals(SOURCE_PORT, DNS_LISTEN_PORT.to_be_bytes())
            .set_udp_port(SOURCE_PORT_AT, DNS_PORT),
        rule()
            .tcp()
            .equals(SOURCE_PORT, DNS_LISTEN_PORT.to_be_bytes())
            .set_tcp_port(SOURCE_PORT_AT, DNS_PORT),
        restore_quoted_port(),
    ]
}

/// Returns the rule that changes the port back to 53 in the ICMP error with which the kernel refuses a query while the
/// agent is stopped. The client then recognises the error, and asks its next server at once.
///
/// nft's language cannot update the checksum for a quoted field, so a saved ruleset would lose such an update. Instead,
/// the last byte of the ICMP header, which is unused and zero, gains what the port loses.
fn restore_quoted_port() -> Rule {
    const ICMP_PORT_UNREACH: u8 = 3;
    /// The first byte of an IPv4 header without options, which has 20 bytes.
    const PLAIN_IPV4: u8 = 0x45;
    const QUOTED_PORT_AT: u32 = QUOTE_AT + 20 + DESTINATION_PORT_AT;
    const _: () = assert!(DNS_LISTEN_PORT - DNS_PORT <= 0xff, "the difference must fit into that byte");

    let [_, difference] = (DNS_LISTEN_PORT - DNS_PORT).to_be_bytes();
    rule()
        .ipv4()
        .icmp()
        .equals(TYPE_AND_CODE, [ICMP_DEST_UNREACH, ICMP_PORT_UNREACH])
        .equals(Field::payload(Layer::Transport, QUOTE_AT, 1), [PLAIN_IPV4])
        .equals(Field::payload(Layer::Transport, QUOTED_PORT_AT, 2), DNS_LISTEN_PORT.to_be_bytes())
        .set_transport_bytes(QUOTED_PORT_AT, DNS_PORT.to_be_bytes())
        .set_transport_bytes(QUOTE_AT - 1, [difference, PLAIN_IPV4])
}
