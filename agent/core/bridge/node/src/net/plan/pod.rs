//! Plans the steps for the port of a single pod. A *step* is one change of the kernel's state.
//!
//! A container runtime waits while its pod is attached or detached. So these steps do not depend on the kernel's
//! state, which takes long to read.

use std::net::IpAddr;

use weave_kernel::names::Mac;
use weave_proto::ipv6::to_ipv4;
use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, Ipv6Range};

use crate::firewall;
use crate::net::state::{DeviceKind, Route, RouteKey};
use crate::net::step::Step;
use crate::spec::HostOptions;

/// Returns the steps that configure one pod's port, if the rest of the state is applied. `source` is the
/// node's address.
pub(crate) fn attach_port(options: &HostOptions, pod: &PodPort, source: Option<IpAddr>) -> Vec<Step> {
    let port = &pod.host_interface;
    let mac = Mac(pod.mac);
    let address = pod.address;
    let bridge = options.names.bridge;
    let mut steps = vec![
        Step::EnslavePort { port: port.clone(), bridge },
        Step::SetPortFlags { port: port.clone(), has_multicast: options.multicast_rate.is_some() },
        Step::PutPortMac { port: port.clone(), mac },
        // The pod is a neighbour on two devices. Its own route leads to the port. If that route is deleted,
        // the route for the node's range leads to the bridge.
        Step::PutNeighbour { device: bridge.to_owned(), address, mac },
        Step::PutNeighbour { device: port.clone(), address, mac },
        Step::AddRoute { key: RouteKey::host(address), route: Route::on_device(port, source) },
    ];
    if let Some(twin) = options.ipv6.and_then(|range| range.address(address)) {
        steps.push(Step::PutNeighbour { device: bridge.to_owned(), address: twin.into(), mac });
    }
    steps
}

/// Returns the steps that remove what is left of a pod's port, except its elements in nftables sets. If
/// the interface is deleted, the kernel has removed most of it.
pub(crate) fn detach_port(options: &HostOptions, pod: &PodPort) -> Vec<Step> {
    let port = &pod.host_interface;
    let address = pod.address;
    let bridge = options.names.bridge;
    let mut steps = vec![
        // A deletion matches a route by its key and its device, so it needs no source address.
        Step::DeleteRoute { key: RouteKey::host(address), route: Route::on_device(port, None) },
        Step::DeleteNeighbour { device: bridge, address },
        Step::DeletePortMac { port: port.clone(), mac: Mac(pod.mac) },
    ];
    if let Some(twin) = options.ipv6.and_then(|range| range.address(address)) {
        steps.push(Step::DeleteNeighbour { device: bridge, address: twin.into() });
    }
    steps
}

/// Returns those steps of a plan that the pod's port needs. `gateway` is the bridge's MAC address.
pub(crate) fn steps_for_pod<'a>(
    steps: &'a [Step],
    pod: &PodPort,
    gateway: Mac,
    ipv6: Option<Ipv6Range>,
) -> Vec<&'a Step> {
    let mut elements = firewall::guard_elements(std::slice::from_ref(pod), gateway, ipv6);
    elements.extend(firewall::external_pod_element(pod).map(|element| (element.set(), element.encode())));
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other steps do not concern a pod's port")]
    let concerns = |step: &&Step| match step {
        Step::EnslavePort { port, .. } | Step::SetPortFlags { port, .. } | Step::PutPortMac { port, .. } => {
            *port == pod.host_interface
        }
        Step::PutNeighbour { address, .. } => to_ipv4(ipv6, *address) == pod.address,
        Step::AddRoute { key, .. } | Step::ReplaceRoute { key, .. } => {
            key.destination == Cidr::host(pod.address)
        }
        Step::CreateDevice { device, .. } => device.kind == DeviceKind::Bridge,
        Step::Firewall(firewall::Change::Replace { .. }) => true,
        Step::Firewall(firewall::Change::Elements { add, .. }) => !elements.is_disjoint(add),
        _ => false,
    };
    steps.iter().filter(concerns).collect()
}
