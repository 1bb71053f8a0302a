//! Derives the elements of the firewall's sets from a `NodeSpec`: those of pods, of peers, and a few fixed
//! ones.
//!
//! [`Set`] describes each set. A *block* is one of 256 equal parts of the mesh's range. The *guard* is the
//! anti-spoofing filter at the pods' ports. An *external* pod has an address outside the mesh's range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_kernel::names::{Mac, TUN, VXLAN, VXLAN6};
use weave_nftables::Element as RawElement;
use weave_proto::ipv6::IPV6_GATEWAY;
use weave_proto::local::cni::PodPort;
use weave_proto::{AddressRange, Cidr, Ipv6Range};

use super::elements::{Element, Set};
use super::render::SkeletonInputs;
use super::ruleset::Ruleset;
use super::sources::{merged, source_elements, whole_blocks};
use crate::spec::{Exposure, NodeSpec, PeerSpec};

/// Most elements of the set `blocks`: twice the number of blocks of the mesh's range, and half of the set's
/// size.
const MAX_DESIRED_BLOCKS: usize = 512;
pub(super) const BROADCAST: Mac = Mac([0xff; 6]);

pub(crate) fn desired(spec: &NodeSpec) -> Ruleset {
    let inputs = SkeletonInputs::new(spec);

    let mut sets = BTreeMap::new();
    for set in Set::ALL {
        sets.insert(set, BTreeSet::new());
    }
    for element in with_ipv6(elements(spec, &inputs), inputs.ipv6) {
        sets.entry(element.set()).or_default().insert(element);
    }

    for set in [Set::Blocks, Set::Blocks6] {
        let blocks = sets.entry(set).or_default();
        // There can be more blocks while peers announce the same ranges. The surplus is safe to omit:
        // `sources` covers it.
        while blocks.len() > MAX_DESIRED_BLOCKS {
            blocks.pop_last();
        }
    }
    Ruleset { inputs, sets }
}

/// Returns all elements, except those that [`with_ipv6`] derives from them.
fn elements(spec: &NodeSpec, inputs: &SkeletonInputs) -> Vec<Element> {
    let mut elements = fixed_elements(inputs);
    for pod in &spec.pods {
        elements.extend(pod_elements(pod, inputs.mac));
        if !spec.mesh_range.contains(pod.address) {
            elements.extend(external_pod_element(pod));
        }
    }

    for peer in &spec.peers {
        elements.extend(peer_elements(peer, spec.mesh_range));
    }
    for &address in &spec.vxlan_from {
        elements.push(Element::peer(address));
    }
    for &address in &spec.options.masqueraded_peers {
        elements.push(Element::Masqueraded(address));
    }

    if let Some(translations) = &spec.options.translations {
        for (&from, &to) in translations {
            elements.push(Element::Translation { from, to });
            elements.push(Element::Hairpin(to));
        }
    }

    let other_nodes = spec.peers.iter().map(|peer| &peer.overlay).chain(&spec.options.peer_extra_addresses);
    elements.extend(other_nodes.copied().map(Element::Node));
    if inputs.filters_own_programs && spec.options.exposure == Exposure::Exposed {
        elements.extend([VXLAN, VXLAN6, TUN].map(Element::ExposedTo));
    }
    elements.extend(hiding_elements(spec));
    elements.extend(listener_elements(spec));
    elements
}

/// Returns the elements that close the node's overlay address to pods after `weave hide`. Other nodes can
/// still reach it, for `weave check` and `weave trace`.
fn hiding_elements(spec: &NodeSpec) -> Vec<Element> {
    let mut elements = Vec::new();
    if spec.options.exposure == Exposure::Hidden
        && let Some(own) = spec.address
    {
        elements.push(Element::Hidden(own));
        if spec.options.ipv6.is_some() {
            elements.push(Element::Hidden(IPV6_GATEWAY.into()));
        }
    }
    elements
}

/// Returns the elements that close the TCP ports of other agents to pods, in the families that pods have.
fn listener_elements(spec: &NodeSpec) -> impl Iterator<Item = Element> + '_ {
    let listeners = spec.options.tcp_listeners.iter().copied();
    listeners.filter(|addr| addr.is_ipv4() || spec.options.ipv6.is_some()).map(Element::Listener)
}

/// Returns the elements, and those for the same pods and peers in IPv6 if pods have it.
fn with_ipv6(mut elements: Vec<Element>, ipv6: Option<Ipv6Range>) -> Vec<Element> {
    if let Some(range) = ipv6 {
        let twins: Vec<_> = elements.iter().filter_map(|element| element.ipv6_twin(range)).collect();
        elements.extend(twins);
    }
    elements
}

/// Returns the elements that do not depend on pods and peers.
fn fixed_elements(inputs: &SkeletonInputs) -> Vec<Element> {
    let mut elements = vec![
        Element::Origin { device: inputs.names.bridge, chain: "from_bridge" },
        Element::Origin { device: VXLAN, chain: "from_tunnel" },
        Element::Origin { device: VXLAN6, chain: "from_tunnel" },
        Element::Receiver(inputs.mac),
        Element::Receiver(BROADCAST),
    ];
    elements.extend(inputs.agent_ports().into_iter().map(Element::AgentPort));
    elements.extend(inputs.http_ports.iter().copied().map(Element::HttpPort));
    elements
}

/// Returns the elements by which the guard accepts the packets of these pods, as the kernel stores them.
pub(crate) fn guard_elements(
    pods: &[PodPort],
    gateway: Mac,
    ipv6: Option<Ipv6Range>,
) -> BTreeSet<(Set, RawElement)> {
    let elements = pods.iter().flat_map(|pod| pod_elements(pod, gateway)).collect();
    with_ipv6(elements, ipv6).into_iter().map(|element| (element.set(), element.encode())).collect()
}

/// Returns the elements by which the guard accepts a pod's packets. `gateway` is the bridge's MAC address.
pub(super) fn pod_elements(pod: &PodPort, gateway: Mac) -> Vec<Element> {
    let port = pod.host_interface.clone();
    let mac = Mac(pod.mac);
    // A pod is known by its IPv4 address. `with_ipv6` derives the elements for its IPv6 address.
    let IpAddr::V4(address) = pod.address else { return Vec::new() };
    vec![
        Element::Frame { port: port.clone(), gateway, mac, address },
        Element::Pod { port: port.clone(), mac, address: pod.address },
        Element::PortMac { port: port.clone(), mac },
        Element::PortAddress { port: port.clone(), address },
        Element::Port { port },
        Element::OwnQuote(address),
    ]
}

/// Returns the element by which an external pod's packets are masqueraded.
pub(crate) fn external_pod_element(pod: &PodPort) -> Option<Element> {
    if let IpAddr::V4(address) = pod.address { Some(Element::ExternalPod(address)) } else { None }
}

/// Returns the elements by which VXLAN packets of a peer are accepted: its underlay address for the outer
/// header, its ranges for the inner one.
fn peer_elements(peer: &PeerSpec, mesh_range: Cidr) -> Vec<Element> {
    let Some(underlay) = peer.underlay else { return Vec::new() };
    let mac = Mac(peer.peer.mac());
    let mut elements = vec![Element::peer(underlay), Element::Sender(mac)];

    let mut ranges: Vec<AddressRange> = peer.ranges.iter().copied().map(AddressRange::from).collect();
    // The peer may have given the range with its own address to another peer.
    ranges.extend(AddressRange::new(peer.overlay, peer.overlay));
    for range in merged(ranges) {
        for network in range.cidrs() {
            elements.extend(source_elements(mac, network));
        }
        for first in whole_blocks(mesh_range, range) {
            elements.push(Element::Block { mac, first });
        }
    }
    elements
}
