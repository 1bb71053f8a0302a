//! Encodes the elements of the sets of `weave_policy` for the kernel.
//!
//! A key is the concatenation of its fields, each padded to four bytes. *Fixed* sets have constant names, and
//! *compiled* ones come from the policies. With IPv6, each set of addresses has a *twin* for that family.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_nftables::{Element, IpFamily, TableFamily, Verdict, octets};
use weave_proto::Ipv6Range;

use super::multicast_blocks::clip_block;
use super::{EGRESS, INGRESS, IPV6_RANGE, ITSELF, PROTOCOLS, PROTOCOLS_WITH_PORTS, families, set_name};
use crate::{Elements, PodPort, PortRange, Protocol, Ruleset};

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

/// Returns the elements of the map that accepts each restricted pod's allowed packets.
pub(super) fn allowed(ruleset: &Ruleset, family: IpFamily) -> Vec<Element> {
    let pods: BTreeSet<_> =
        ruleset.restricted_addresses().filter(|&pod| IpFamily::of(pod) == family).collect();
    let verdict = Some(Verdict::Accept);
    pods.into_iter().map(|pod| Element { verdict: verdict.clone(), ..Element::new(octets(pod)) }).collect()
}

/// Returns a pod's address in one family. `None` if it has none in that family.
fn pod_key(pod: Ipv4Addr, family: IpFamily, ipv6: Option<Ipv6Range>) -> Option<Vec<u8>> {
    match family {
        IpFamily::V4 => Some(pod.octets().to_vec()),
        IpFamily::V6 => Some(ipv6?.address(pod)?.octets().to_vec()),
    }
}

/// Encodes the elements of a ruleset's compiled sets for one of the two tables.
pub(super) struct SetEncoder<'a> {
    pub(super) ruleset: &'a Ruleset,
    pub(super) table_family: TableFamily,
}

impl SetEncoder<'_> {
    /// Returns the names and elements of the kernel's sets for `set`, except its twin.
    pub(super) fn encode(&self, name: &str, set: &Elements) -> Vec<(String, Vec<Element>)> {
        let elements = match set {
            Elements::Addresses(list) => list.iter().map(|&address| host(address.into())).collect(),
            Elements::Ports(list) => {
                let of_protocol = |protocol| {
                    let ranges = list.iter().filter(|range| range.protocol == protocol);
                    (port_set_name(name, protocol), ranges.map(ports).collect())
                };
                return protocols(set).into_iter().map(of_protocol).collect();
            }
            Elements::PodPorts(list) => {
                list.iter().filter_map(|port| self.pod_port(port, IpFamily::V4)).collect()
            }
            Elements::Blocks(list) => {
                list.iter().flat_map(|&(first, last)| self.block(first.into(), last.into())).collect()
            }
            // The elements of such a set come from DNS answers: see `Ruleset::openings`.
            Elements::Domains(_) => Vec::new(),
        };
        vec![(name.to_owned(), elements)]
    }

    /// Returns the kernel's elements for the IPv6 twin of `set`. The addresses of pods follow from their IPv4
    /// addresses. Nodes and blocks have IPv6 addresses of their own, which are in `ipv6`.
    pub(super) fn encode_twin<'r>(
        &self,
        set: &Elements,
        ipv6: impl Iterator<Item = &'r (Ipv6Addr, Ipv6Addr)>,
    ) -> Vec<Element> {
        match set {
            Elements::Addresses(list) => {
                let pods = list.iter().filter_map(|&pod| pod_key(pod, IpFamily::V6, self.ruleset.ipv6));
                // Each range of a node is a single address.
                let nodes = ipv6.map(|&(first, _last)| host(first.into()));
                pods.map(Element::new).chain(nodes).collect()
            }
            Elements::PodPorts(list) => {
                list.iter().filter_map(|port| self.pod_port(port, IpFamily::V6)).collect()
            }
            Elements::Blocks(_) => {
                ipv6.flat_map(|&(first, last)| self.block(first.into(), last.into())).collect()
            }
            Elements::Ports(_) | Elements::Domains(_) => Vec::new(),
        }
    }

    /// Returns `None` if the pod has no address in this family, or the protocol has no ports.
    fn pod_port(&self, &PodPort { address, protocol, port }: &PodPort, family: IpFamily) -> Option<Element> {
        let pod = pod_key(address, family, self.ruleset.ipv6)?;
        Some(Element::new([pod, vec![protocol_number(protocol)?, 0, 0, 0], port_key(port)].concat()))
    }

    /// Returns an element for each part of a block that this table has.
    fn block(&self, first: IpAddr, last: IpAddr) -> Vec<Element> {
        let (TableFamily::Bridge, Some(pods)) = (self.table_family, self.ruleset.multicast_range) else {
            return vec![address_range(first, last)];
        };
        clip_block(first, last, pods).into_iter().map(|(first, last)| address_range(first, last)).collect()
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

fn host(address: IpAddr) -> Element {
    Element::new(octets(address))
}

/// Returns the protocols that have ports in a set of [`Elements::Ports`]. Empty for other sets.
pub(super) fn protocols(set: &Elements) -> Vec<Protocol> {
    let Elements::Ports(ranges) = set else { return Vec::new() };
    let all = PROTOCOLS.into_iter().map(|(protocol, _)| protocol);
    all.filter(|&protocol| ranges.iter().any(|range| range.protocol == protocol)).collect()
}

/// Returns the name of the kernel's set with the ports that a compiled set has for one protocol.
pub(super) fn port_set_name(name: &str, protocol: Protocol) -> String {
    format!("{name}_{}", protocol.to_string().to_lowercase())
}

/// Returns the element for a range of destination ports, with all source ports.
fn ports(range: &PortRange) -> Element {
    let key = [port_key(0), port_key(range.first)].concat();
    let end = [port_key(u16::MAX), port_key(range.last)].concat();
    Element { end, ..Element::new(key) }
}

/// Returns the element for a range of addresses, with all ports.
fn address_range(first: IpAddr, last: IpAddr) -> Element {
    let key = [octets(first), port_key(0)].concat();
    let end = [octets(last), port_key(u16::MAX)].concat();
    Element { end, ..Element::new(key) }
}

/// Returns `None` for protocols without ports, because no element with a port matches them.
fn protocol_number(protocol: Protocol) -> Option<u8> {
    PROTOCOLS.iter().find(|(known, _)| *known == protocol).map(|&(_, number)| number)
}

fn port_key(port: u16) -> Vec<u8> {
    let [high, low] = port.to_be_bytes();
    vec![high, low, 0, 0]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn block_with_only_some_pods_loses_the_broadcast_address() {
        let ruleset = Ruleset { multicast_range: "10.32.0.0/12".parse().ok(), ..Ruleset::default() };
        let encode = |table_family, [first, last]: [[u8; 4]; 2]| {
            let set = Elements::Blocks(Arc::new(BTreeSet::from([(first.into(), last.into())])));
            SetEncoder { ruleset: &ruleset, table_family }.encode("blocks", &set).remove(0).1
        };
        let blocks = |ranges: &[[[u8; 4]; 2]]| -> Vec<Element> {
            ranges.iter().map(|&[first, last]| address_range(first.into(), last.into())).collect()
        };
        let (broadcast, before, after) = ([10, 47, 255, 255], [10, 47, 255, 254], [10, 48, 0, 0]);
        let (pod, far) = ([10, 40, 0, 0], [10, 255, 255, 255]);
        for range in [[[10, 32, 0, 0], broadcast], [broadcast, broadcast], [pod, before], [after, far]] {
            assert_eq!(encode(TableFamily::Bridge, range), blocks(&[range]));
        }
        for (range, parts) in [
            ([pod, broadcast], &[[pod, before]][..]),
            ([pod, far], &[[pod, before], [after, far]]),
            ([broadcast, far], &[[after, far]]),
        ] {
            assert_eq!(encode(TableFamily::Bridge, range), blocks(parts));
            assert_eq!(encode(TableFamily::Inet, range), blocks(&[range]));
        }
    }
}
