//! The table `inet weave_ports`. For one TCP port and IPv4, nft shows it like this:
//!
//! ```text
//! map tcp4 { 8080 : 10.32.0.5 . 80 }
//! set pods4 { 10.32.0.5 . 10.32.0.5 }
//! chain arriving, chain from_node: fib daddr type local goto host_ports
//! chain host_ports: dnat ip to tcp dport map @tcp4
//! chain to_pod: ip saddr . ip daddr @pods4 masquerade
//!               ip saddr 127.0.0.0/8 ip daddr . ip daddr @pods4 masquerade
//! ```
//! A client keeps its address, except for two to which the pod could not reply: the pod itself, and the node's
//! loopback address. Network policies see the translated destination.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use weave_nftables::uapi::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP, RTN_LOCAL};
use weave_nftables::{
    Chain, Element, Field, FilledTable, IpFamily, KeyField, MapValue, Rule, Set, SourcePorts, Table,
    TableFamily, octets, packet_path,
};
use weave_proto::local::cni::PortProtocol;

use super::targets::{NodePort, Targets};
use crate::firewall::elements::{PORTS_TABLE, join};

const HOST_PORTS: &str = "host_ports";
const LOOPBACK_BITS: u8 = 8;

/// Who gets a port that the rules of another program translate, too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precedence {
    /// The pod. So the rules that a removed `portmap` has left behind cannot block its port.
    Pods,
    /// The other program. As with `portmap`, a Service keeps its node port, and an external address that is the node's.
    KubeProxy,
}

/// A map from ports of the node to pods. Those that have the node's address in their keys sort first, and so
/// take precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PortMap {
    is_for_all_addresses: bool,
    family: IpFamily,
    protocol: PortProtocol,
}

/// Returns the table that leads the ports of the node to their `targets`.
pub(super) fn table(targets: &Targets, precedence: Precedence) -> FilledTable {
    let mut maps: BTreeMap<PortMap, BTreeSet<Element>> = BTreeMap::new();
    let mut pods: BTreeMap<IpFamily, BTreeSet<Element>> = BTreeMap::new();
    for (node_port, target) in targets.iter() {
        let NodePort { family, protocol, address, .. } = node_port;
        let map = PortMap { is_for_all_addresses: address.is_none(), family, protocol };
        maps.entry(map).or_default().insert(map_element(node_port, target));
        // A rule can compare two fields only by a set that has each value twice.
        pods.entry(family).or_default().insert(Element::new(octets(target.ip()).repeat(2)));
    }

    let mut sets = Vec::new();
    let mut elements = BTreeMap::new();
    // The kernel cannot route a packet from ::1 to a pod. It refuses the connection, so that a client of
    // `localhost` tries 127.0.0.1 at once.
    let mut translations =
        vec![Rule::new().ipv6().equals(Field::IPV6_DESTINATION, Ipv6Addr::LOCALHOST.octets()).accept()];
    for (map, content) in maps {
        sets.push(map.description());
        translations.push(map.rule());
        elements.insert(map.name(), content);
    }
    let mut masquerades = Vec::new();
    for (family, content) in pods {
        let name = format!("pods{}", digit(family));
        sets.push(Set::new(name.clone(), vec![KeyField::address(family); 2]));
        masquerades.extend(masquerade_rules(family, &name));
        elements.insert(name, content);
    }

    let chains = chains(translations, masquerades, precedence);
    let skeleton =
        Table { table_family: TableFamily::Inet, name: PORTS_TABLE, counters: Vec::new(), sets, chains };
    FilledTable { skeleton, elements }
}

impl PortMap {
    fn name(self) -> String {
        let suffix = if self.is_for_all_addresses { "" } else { "_by_address" };
        format!("{}{}{suffix}", self.protocol.name(), digit(self.family))
    }

    fn description(self) -> Set {
        let address = (!self.is_for_all_addresses).then(|| KeyField::address(self.family));
        let key = address.into_iter().chain([KeyField::Port]).collect();
        Set { value: Some(MapValue::Endpoint(self.family)), ..Set::new(self.name(), key) }
    }

    fn rule(self) -> Rule {
        let protocol = match self.protocol {
            PortProtocol::Tcp => IPPROTO_TCP,
            PortProtocol::Udp => IPPROTO_UDP,
            PortProtocol::Sctp => IPPROTO_SCTP,
        };
        let address = (!self.is_for_all_addresses).then(|| self.family.destination());
        let key = address.into_iter().chain([Field::DESTINATION_PORT]);
        let packets = Rule::new().ip(self.family).equals(Field::PROTOCOL, [protocol]);
        packets.destination_nat_to_endpoint(key, self.family, &self.name())
    }
}

fn map_element(node_port: NodePort, target: SocketAddr) -> Element {
    let port = node_port.port.to_be_bytes();
    let key = match node_port.address {
        Some(address) => join(&[&octets(address), &port]),
        None => port.to_vec(),
    };
    let value = join(&[&octets(target.ip()), &target.port().to_be_bytes()]);
    Element { value: Some(value.into()), ..Element::new(key) }
}

/// Returns the rules for the clients to which a pod could not reply. `pods` is the set with each pod's address twice.
fn masquerade_rules(family: IpFamily, pods: &str) -> Vec<Rule> {
    let mut clients = vec![Rule::new().ip(family).within([family.source(), family.destination()], pods)];
    if family == IpFamily::V4 {
        let (source, loopback) = Field::IPV4_SOURCE.leading(&Ipv4Addr::LOCALHOST.octets(), LOOPBACK_BITS);
        let from_loopback = Rule::new().ipv4().equals(source, loopback);
        clients.push(from_loopback.within([family.destination(), family.destination()], pods));
    }
    clients.into_iter().map(|client| client.masquerade(SourcePorts::Keep)).collect()
}

fn chains(translations: Vec<Rule>, masquerades: Vec<Rule>, precedence: Precedence) -> Vec<Chain> {
    let (arriving, from_node) = match precedence {
        Precedence::Pods => (packet_path::HOST_PORTS, packet_path::HOST_PORTS_FROM_NODE),
        Precedence::KubeProxy => {
            (packet_path::HOST_PORTS_IN_CLUSTER, packet_path::HOST_PORTS_FROM_NODE_IN_CLUSTER)
        }
    };
    let to_node = Rule::new().equals(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes()).goto(HOST_PORTS);
    vec![
        arriving.chain(vec![to_node.clone()]),
        from_node.chain(vec![to_node]),
        Chain { name: HOST_PORTS.into(), hook: None, rules: translations },
        packet_path::HOST_PORT_CLIENTS.chain(masquerades),
    ]
}

const fn digit(family: IpFamily) -> char {
    match family {
        IpFamily::V4 => '4',
        IpFamily::V6 => '6',
    }
}
