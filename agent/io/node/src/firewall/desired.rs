//! Derives the elements of the firewall's sets from a `NodeSpec`: those of pods, of peers, and a few fixed ones.
//!
//! `elements.rs` describes each set. A *block* is one of 256 equal parts of the mesh's range.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_kernel::names::{Mac, VXLAN, VXLAN6};
use weave_nftables::Element as RawElement;
use weave_proto::ipv6::IPV6_GATEWAY;
use weave_proto::local::cni::PodPort;
use weave_proto::{AddressRange, Ipv6Range};

use super::elements::{Element, Set};
use super::render::SkeletonInputs;
use super::ruleset::Ruleset;
use super::sources::{merged, source_elements, whole_blocks};
use crate::spec::NodeSpec;

/// Most elements of the set `blocks`: twice the number of blocks of the mesh's range, and half of the set's size.
const MAX_BLOCKS: usize = 512;

pub(crate) fn desired(spec: &NodeSpec) -> Ruleset {
    let inputs = SkeletonInputs::new(spec);
    let mut sets: BTreeMap<Set, BTreeSet<Element>> = Set::ALL.map(|set| (set, BTreeSet::new())).into();
    let external_pods = spec.pods.iter().filter(|pod| !spec.mesh_range.contains(pod.address));
    let pods = spec.pods.iter().flat_map(|pod| pod_elements(pod, inputs.mac));
    let translations = spec.options.translations.iter().flatten();
    let elements = pods
        .chain(external_pods.filter_map(external_pod_element))
        .chain(peer_elements(spec))
        .chain(spec.vxlan_from.iter().copied().map(Element::peer))
        .chain(spec.options.masqueraded_peers.iter().copied().map(Element::Masqueraded))
        .chain(
            translations.flat_map(|(&from, &to)| [Element::Translation { from, to }, Element::Hairpin(to)]),
        )
        .chain(hiding_elements(spec))
        .chain(listener_elements(spec))
        .chain(fixed_elements(&inputs));
    for element in with_ipv6(elements, inputs.ipv6) {
        sets.entry(element.set()).or_default().insert(element);
    }
    for (_, blocks) in sets.iter_mut().filter(|(set, _)| matches!(set, Set::Blocks | Set::Blocks6)) {
        // There can be more blocks while peers announce the same ranges. The surplus is safe to omit: `sources` covers it.
        if let Some(first_surplus) = blocks.iter().nth(MAX_BLOCKS).cloned() {
            drop(blocks.split_off(&first_surplus));
        }
    }
    Ruleset { inputs, sets }
}

/// Returns the elements that close the node's overlay address to pods after `weave hide`. Other nodes can still reach it, for
/// `weave check` and `weave trace`.
fn hiding_elements(spec: &NodeSpec) -> Vec<Element> {
    let mut elements = Vec::new();
    if spec.options.is_hidden
        && let Some(own) = spec.address
    {
        elements.push(Element::Hidden(own));
        elements.extend(spec.options.ipv6.map(|_| Element::Hidden(IPV6_GATEWAY.into())));
        elements.extend(spec.peers.iter().map(|peer| Element::Node(peer.overlay)));
    }
    elements
}

/// Returns the elements that close the TCP ports of other agents to pods, in the families that pods have.
fn listener_elements(spec: &NodeSpec) -> impl Iterator<Item = Element> + '_ {
    let listeners = spec.options.tcp_listeners.iter().copied();
    listeners.filter(|addr| addr.is_ipv4() || spec.options.ipv6.is_some()).map(Element::Listener)
}

/// Returns the elements, and those for the same pods and peers in IPv6 if pods have it.
fn with_ipv6(
    elements: impl Iterator<Item = Element>,
    ipv6: Option<Ipv6Range>,
) -> impl Iterator<Item = Element> {
    elements.flat_map(move |element| {
        let twin = ipv6.and_then(|range| element.ipv6_twin(range));
        std::iter::once(element).chain(twin)
    })
}

/// Returns the elements that do not depend on pods and peers.
fn fixed_elements(inputs: &SkeletonInputs) -> impl Iterator<Item = Element> + use<'_> {
    let fixed = [
        Element::Origin { device: inputs.names.bridge, chain: "from_bridge" },
        Element::Origin { device: VXLAN, chain: "from_tunnel" },
        Element::Origin { device: VXLAN6, chain: "from_tunnel" },
        Element::Receiver(inputs.mac),
        Element::Receiver(Mac([0xff; 6])),
    ];
    let agent_ports = inputs.agent_ports().into_iter().map(Element::AgentPort);
    fixed.into_iter().chain(agent_ports).chain(inputs.http_ports.iter().copied().map(Element::HttpPort))
}

/// Returns the elements by which the guard accepts the packets of these pods, as the kernel stores them.
pub(crate) fn guard_elements(
    pods: &[PodPort],
    gateway: Mac,
    ipv6: Option<Ipv6Range>,
) -> BTreeSet<(Set, RawElement)> {
    let elements = pods.iter().flat_map(|pod| pod_elements(pod, gateway));
    with_ipv6(elements, ipv6).map(|element| (element.set(), element.encode())).collect()
}

/// Returns the elements by which the guard accepts a pod's packets. `gateway` is the bridge's MAC address.
pub(super) fn pod_elements(pod: &PodPort, gateway: Mac) -> Vec<Element> {
    let port = pod.host_interface.clone();
    let mac = Mac(pod.mac);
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

/// Returns the elements by which VXLAN packets of peers are accepted: underlay addresses for the outer header, ranges
/// for the inner one.
fn peer_elements(spec: &NodeSpec) -> impl Iterator<Item = Element> + '_ {
    let vxlan_peers = spec.peers.iter().filter_map(|peer| Some((peer, peer.underlay?)));
    vxlan_peers.flat_map(|(peer, underlay)| {
        let mac = Mac(peer.peer.mac());
        let mut ranges: Vec<AddressRange> = peer.ranges.iter().copied().map(AddressRange::from).collect();
        // After a donation, the peer's own address may be outside its ranges.
        ranges.extend(AddressRange::new(peer.overlay, peer.overlay));
        let ranges = merged(ranges);
        let blocks: Vec<_> = ranges.iter().flat_map(|&range| whole_blocks(spec.mesh_range, range)).collect();
        ranges
            .into_iter()
            .flat_map(AddressRange::cidrs)
            .flat_map(move |network| source_elements(mac, network))
            .chain(blocks.into_iter().map(move |first| Element::Block { mac, first }))
            .chain([Element::peer(underlay), Element::Sender(mac)])
    })
}
