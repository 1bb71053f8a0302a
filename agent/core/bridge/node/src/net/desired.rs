//! Derives the complete desired kernel state from a [`NodeSpec`].
//!
//! Objects have the same keys as in the kernel: a route its destination and metric, a neighbour its device
//! and address. So each difference is a missing, a changed or an obsolete object.
//!
//! Below, `own` and `peer` are the nodes' addresses in the overlay.
//!
//! ```text
//!                                 route   mesh's range        unreachable, highest metric
//!   pod A ── vethwe…A ─┐          route   own range           dev weave        src own
//!                      ├─ weave   route   a peer's range      dev weave-vx     src own  via peer, onlink
//!   pod B ── vethwe…B ─┘          route   or, if encrypted    dev weave-tun    src own
//!                                 neigh   peer     -> MAC of peer      on weave-vx
//!                                 fdb     MAC of peer -> underlay      on weave-vx, and another one for probes
//!                                 route   a pod               dev vethwe…      src own
//!                                 neigh   pod      -> MAC of pod       on vethwe… and on weave
//!                                 fdb     MAC of pod -> its port       on weave
//! ```
//! Packets to a pod go directly to its port, because the bridge would only look up the same port again
//! (docs/adr/0011). Packets from a pod pass the bridge, where nftables checks them. If a pod's route is
//! deleted, the route for the node's own range and the bridge's forwarding entry lead to the same port.
//!
//! All these routes but the first have a gate ([`super::gates`]).
//!
//! An external pod has an address of another IPAM plugin, outside the mesh's range. Only this node has a
//! route to it. Other nodes see this node's address instead of the pod's.
//!
//! [`ipv6`] adds the objects for IPv6.

use std::collections::{BTreeMap, BTreeSet};

use weave_kernel::names::{Mac, TUN, VXLAN, VXLAN6, probe_mac};

use super::error::{NetError, Problem};
use super::routes::{routes, vxlan_device};
use super::state::{DesiredState, Device, DeviceKind, PodAddresses};
use super::validate::{check_node, check_peer, check_pod, is_valid_underlay};
use super::{ipv6, sysctl};
use crate::firewall;
use crate::spec::NodeSpec;

/// Returns the complete desired state.
///
/// # Errors
/// Returns an error if the node's own part of the spec is invalid. Invalid peers and pods are skipped.
pub(crate) fn desired(spec: &NodeSpec) -> Result<DesiredState, NetError> {
    check_node(spec)?;
    let (spec, skipped) = without_invalid(spec);
    let spec = &spec;
    let names = spec.options.names;

    let devices = devices(spec);
    let mut addresses = BTreeSet::new();
    if let Some(own) = spec.address {
        addresses.extend(devices.keys().map(|&device| (device, own)));
    }
    addresses.extend(spec.extra_addresses.iter().map(|&address| (names.bridge, address)));

    let mut neighbours = BTreeMap::new();
    let mut tunnels = BTreeMap::new();
    for peer in &spec.peers {
        let Some(underlay) = peer.underlay else { continue };
        let device = vxlan_device(underlay);
        let mac = Mac(peer.peer.mac());
        neighbours.insert((device, peer.overlay), mac);
        tunnels.insert((device, mac), underlay);
        tunnels.insert((device, probe_mac(peer.peer)), underlay);
    }

    let mut ports = BTreeMap::new();
    for pod in &spec.pods {
        neighbours.insert((names.bridge, pod.address), Mac(pod.mac));
        ports.insert(pod.host_interface.clone(), PodAddresses::from(pod));
    }

    let mut state = DesiredState {
        names,
        sysctls: sysctl::desired(&spec.options, devices.keys().copied()),
        ipv6: spec.options.ipv6,
        devices,
        addresses,
        mesh_range: spec.mesh_range,
        routes: routes(spec),
        neighbours,
        tunnels,
        ports,
        firewall: firewall::desired(spec),
        skipped,
    };
    if let Some(range) = state.ipv6 {
        ipv6::add_twins(&mut state, range);
    }
    Ok(state)
}

/// Returns the spec without invalid peers and pods, and why these are left out.
fn without_invalid(spec: &NodeSpec) -> (NodeSpec, Vec<Problem>) {
    let mut usable = spec.clone();
    let mut skipped = Vec::new();
    // Encrypted packets need no underlay address, so such a peer stays even if its address is invalid.
    for peer in usable.peers.iter_mut().filter(|peer| peer.uses_tun) {
        peer.underlay = peer.underlay.filter(|&address| is_valid_underlay(spec, address));
    }

    for peer in std::mem::take(&mut usable.peers) {
        match check_peer(spec, &peer) {
            Ok(()) => usable.peers.push(peer),
            Err(error) => skipped.push(Problem::of_node(&error)),
        }
    }
    for pod in std::mem::take(&mut usable.pods) {
        match check_pod(spec, &pod) {
            Ok(()) => usable.pods.push(pod),
            Err(error) => skipped.push(Problem { port: Some(pod.host_interface), text: error.to_string() }),
        }
    }
    // Any process of this node can send from a loopback address, and could pose as a peer.
    usable.vxlan_from.retain(|&address| is_valid_underlay(spec, address) && !address.is_loopback());
    (usable, skipped)
}

fn devices(spec: &NodeSpec) -> BTreeMap<&'static str, Device> {
    let device = |kind| Device { kind, mac: Some(Mac(spec.name.mac())), mtu: spec.mtu, has_multicast: false };
    let has_multicast = spec.options.multicast_rate.is_some();
    let bridge = Device { mac: Some(spec.bridge_mac), has_multicast, ..device(DeviceKind::Bridge) };

    let mut devices =
        BTreeMap::from([(spec.options.names.bridge, bridge), (VXLAN, device(DeviceKind::Vxlan))]);
    if spec.peers.iter().filter_map(|peer| peer.underlay).any(|underlay| underlay.is_ipv6()) {
        devices.insert(VXLAN6, device(DeviceKind::Vxlan6));
    }
    if spec.has_tun {
        devices.insert(TUN, Device { mac: None, ..device(DeviceKind::Tun) });
    }
    devices
}

#[cfg(test)]
mod tests;
