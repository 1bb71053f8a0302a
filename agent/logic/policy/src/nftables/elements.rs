//! Encodes the elements of the sets of `weave_policy` for the kernel.
//!
//! A key is the concatenation of its fields, each padded to four bytes. *Fixed* sets have constant names, and
//! *compiled* ones come from the policies. With IPv6, each set of addresses has a *twin* for that family.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_nftables::{Element, IpFamily, Verdict, address_from, octets};
use weave_proto::Ipv6Range;

use super::{EGRESS, INGRESS, IPV6_RANGE, ITSELF, PROTOCOLS, PROTOCOLS_WITH_PORTS, families, set_name};
use crate::{Elements, PodPort, PortRange, Protocol, Ruleset};

/// The length of a protocol and a port in a key.
const PORT_KEY_LEN: usize = 8;

/// Returns the names and elements of the fixed sets that both tables have and that the agent fills.
pub(super) fn of_fixed_sets(ruleset: &Ruleset) -> Vec<(String, Vec<Element>)> {
    let protocols = PROTOCOLS.iter().map(|&(_, number)| Element::new(vec![number])).collect();
    let mut sets = vec![(PROTOCOLS_WITH_PORTS.to_owned(), protocols)];

    let pods: BTreeSet<&Ipv4Addr> = ruleset.egress.keys().chain(ruleset.ingress.keys()).collect();
    for &family in families(ruleset) {
        let mut egress = Vec::new();
        let mut ingress = Vec::new();
        let mut itself = Vec::new();
        for &pod in &pods {
            let Some(key) = pod_key(*pod, family, ruleset.ipv6) else { continue };
            if let Some(chain) = ruleset.egress.get(pod) {
                egress.push(jump(key.clone(), chain));
            }
            if let Some(chain) = ruleset.ingress.get(pod) {
                ingress.push(jump(key.clone(), chain));
            }
            // The pod's address is both the source and the destination.
            itself.push(Element::new(key.repeat(2)));
        }
        sets.push((set_name(EGRESS, family), egress));
        sets.push((set_name(INGRESS, family), ingress));
        sets.push((set_name(ITSELF, family), itself));
    }

    if let Some(range) = ruleset.ipv6 {
        sets.push((IPV6_RANGE.to_owned(), vec![range_element(range)]));
    }
    sets
}

/// Returns a pod's address in one family. `None` if it has none in that family.
fn pod_key(pod: Ipv4Addr, family: IpFamily, ipv6: Option<Ipv6Range>) -> Option<Vec<u8>> {
    match family {
        IpFamily::V4 => Some(pod.octets().to_vec()),
        IpFamily::V6 => Some(ipv6?.address(pod)?.octets().to_vec()),
    }
}

/// Returns the elements of a compiled set.
pub(super) fn of_compiled_set(set: &Elements) -> Vec<Element> {
    match set {
        Elements::Addresses(list) => list.iter().map(address).collect(),
        Elements::Ports(list) => list.iter().filter_map(ports).collect(),
        Elements::PodPorts(list) => list.iter().filter_map(pod_port).collect(),
        Elements::Blocks(list) => list.iter().map(block).collect(),
        // The elements of such a set come from DNS answers: see `Ruleset::openings`.
        Elements::Domains(_) => Vec::new(),
    }
}

/// Returns elements for the IPv6 twin of the compiled `set`. Those of pods follow from the elements `ipv4`.
/// Nodes and blocks have IPv6 addresses of their own, which are in `ipv6`.
pub(super) fn of_twin<'a>(
    set: &Elements,
    range: Ipv6Range,
    ipv4: &[Element],
    ipv6: impl Iterator<Item = &'a (Ipv6Addr, Ipv6Addr)>,
) -> Vec<Element> {
    // These keys begin with an IPv4 address. Only one in the pod network has an IPv6 address in `range`.
    let translate = |element: &Element| {
        let (address, other_fields) = element.key.split_first_chunk::<4>()?;
        Some(Element::new([&range.address(*address)?.octets(), other_fields].concat()))
    };
    match set {
        Elements::Addresses(_) | Elements::PodPorts(_) => {
            // Each range of a node is a single address. A set of pods or of their ports has no ranges.
            let nodes = ipv6.map(|(first, _last)| address(first));
            ipv4.iter().filter_map(translate).chain(nodes).collect()
        }
        Elements::Blocks(_) => ipv6.map(block).collect(),
        Elements::Ports(_) | Elements::Domains(_) => Vec::new(),
    }
}

/// Returns the element of the set [`IPV6_RANGE`].
pub fn range_element(range: Ipv6Range) -> Element {
    Element::new([octets(range.cidr().first()), octets(range.cidr().last())].concat())
}

/// Returns the element of a map that sends the packets with this key to a chain.
pub(super) fn jump(key: Vec<u8>, chain: &str) -> Element {
    Element { verdict: Some(Verdict::Jump(chain.to_owned())), ..Element::new(key) }
}

pub(super) fn address<A: Into<IpAddr> + Copy>(address: &A) -> Element {
    Element::new(octets((*address).into()))
}

pub(super) fn ports(&PortRange { protocol, first, last }: &PortRange) -> Option<Element> {
    let protocol = protocol_number(protocol)?;
    Some(Element { end: port_key(protocol, last), ..Element::new(port_key(protocol, first)) })
}

pub(super) fn pod_port(&PodPort { address, protocol, port }: &PodPort) -> Option<Element> {
    Some(Element::new([address.octets().to_vec(), port_key(protocol_number(protocol)?, port)].concat()))
}

/// Returns the element for a range of addresses, with all ports of all protocols.
pub(super) fn block<A: Into<IpAddr> + Copy>(&(first, last): &(A, A)) -> Element {
    let key = [octets(first.into()), port_key(0, 0)].concat();
    let end = [octets(last.into()), port_key(u8::MAX, u16::MAX)].concat();
    Element { end, ..Element::new(key) }
}

/// Returns the first and the last address of an element that [`block`] has made. `None` for other elements.
pub(super) fn block_bounds(element: &Element) -> Option<(IpAddr, IpAddr)> {
    // Even a block of one address is a range, because it spans all ports.
    if element.key == element.end {
        return None;
    }
    let address = |key: &[u8]| address_from(key.split_last_chunk::<PORT_KEY_LEN>()?.0);
    Some((address(&element.key)?, address(&element.end)?))
}

/// Returns `None` for protocols without ports, because no element with a port matches them.
fn protocol_number(protocol: Protocol) -> Option<u8> {
    PROTOCOLS.iter().find(|(known, _)| *known == protocol).map(|&(_, number)| number)
}

fn port_key(protocol: u8, port: u16) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    vec![protocol, 0, 0, 0, high, low, 0, 0]
}
