//! Derives from the control plane's forwarding table how the kernel reaches each peer, and with which MTU.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use weave_kernel::names;
use weave_node::net::mtu;
use weave_node::spec::PeerSpec;
use weave_paths::{ForwardingTable, PeerRoute, Vtep};
use weave_proto::{Names, PeerName};

/// Bytes that an encrypted record adds to a packet, beyond those of VXLAN.
pub(super) const ENCRYPTION_OVERHEAD: u32 = weave_dataplane::driver::SLEEVE_EXTRA_OVERHEAD;

/// Returns the peers' addresses in the network between the nodes.
pub(super) fn underlay_addresses(table: &ForwardingTable) -> Vec<IpAddr> {
    table.routes.iter().filter_map(|route| route.underlay).collect()
}

/// Returns how the kernel reaches the peers of the forwarding table.
pub(super) fn peer_specs(names: &Names, table: &ForwardingTable) -> Vec<PeerSpec> {
    // A VTEP is the address at which a peer receives VXLAN. It is accepted if traffic from it need not be
    // encrypted.
    let accepted = table.vteps.iter().filter(|vtep| vtep.is_accepted);
    let mut vteps: BTreeMap<PeerName, &Vtep> = accepted.map(|vtep| (vtep.peer, vtep)).collect();
    // In a large mesh, most peers get a session only on demand. The kernel is asked once for the MTU towards
    // all of them.
    let on_demand_mtu = LazyCell::new(|| {
        let on_demand = table.routes.iter().filter(|route| route.is_on_demand);
        derived_mtu(names, &on_demand.filter_map(|route| route.underlay).collect::<Vec<_>>())
    });
    // The MTU of a tunnel follows from the node's devices until its path is measured.
    let unmeasured_mtu = |route: &PeerRoute| {
        let underlay = route.underlay?;
        let mtu = if route.is_on_demand { *on_demand_mtu } else { derived_mtu(names, &[underlay]) };
        Some(mtu - ENCRYPTION_OVERHEAD)
    };

    let mut peers = Vec::with_capacity(table.routes.len());
    for route in &table.routes {
        let vtep = vteps.remove(&route.peer);
        let uses_tun = route.path.is_encrypted();
        // A peer with an encrypted path keeps a VXLAN address only if unencrypted traffic is accepted.
        let (underlay, mtu) = if uses_tun {
            (vtep.map(|vtep| vtep.underlay), route.mtu.or_else(|| unmeasured_mtu(route)))
        } else {
            (route.underlay, route.mtu)
        };
        let ranges = Arc::clone(&route.ranges);
        peers.push(PeerSpec { peer: route.peer, underlay, overlay: route.overlay, ranges, uses_tun, mtu });
    }

    // The remaining peers have no route. An example is a relay that owns no addresses. Probes must still
    // reach them by VXLAN.
    for &Vtep { peer, underlay, overlay, .. } in vteps.into_values() {
        let ranges = Arc::default();
        peers.push(PeerSpec { peer, underlay: Some(underlay), overlay, ranges, uses_tun: false, mtu: None });
    }
    peers
}

/// Returns the largest packet that fits through the tunnels to all of these addresses. Assumes Ethernet if
/// the kernel cannot be asked.
///
/// [`mtu::underlay`] has a lower limit far above [`ENCRYPTION_OVERHEAD`], so callers can subtract that.
pub(super) fn derived_mtu(names: &Names, towards: &[IpAddr]) -> u32 {
    match mtu::underlay(names, towards) {
        Ok(underlay) => underlay.overlay_mtu,
        Err(error) => {
            tracing::warn!(%error, "cannot determine the MTU between the nodes; using that of Ethernet");
            mtu::ETHERNET_MTU - names::VXLAN_OVERHEAD
        }
    }
}
