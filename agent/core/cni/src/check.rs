//! CHECK: verifies that a pod can still use the network that ADD set up.
//!
//! Compares three sources: the stored attachment, the runtime's copy of ADD's result (`prevResult`), and the
//! kernel on both sides of the veth pair. Later plugins of the chain may have changed the pod since, and
//! CRI-O sends CHECK right after every ADD. So only what interrupts the pod's network is an error:
//!
//! | a later plugin | allowed | an error |
//! |---|---|---|
//! | `tuning` | a smaller MTU, another MAC address, sysctls, flags | a larger MTU, whose packets are lost |
//! | `sbr`, `vrf` | the pod's routes in another table | replies that leave by another interface |
//! | any | more addresses, routes and interfaces | missing ones |

mod difference;
mod pod_interface;

use std::net::IpAddr;
use std::sync::Arc;

use weave_proto::Cidr;
use weave_proto::addr::family_bits;
use weave_proto::ipv6::IPV6_GATEWAY;
use weave_proto::local::cni::{
    Address, AttachmentKey, Check, CniError, ErrorCode, ExpectedAttachment, PodPort, Route, Verify,
};

use self::difference::{difference, expect_index, expect_mac, expect_up};
use self::pod_interface::{PodInterface, read_interface};
use super::device::{FoundDevice, find_device};
use super::plan::default_destination;
use super::pod::PodNetns;
use super::{AddressAllocator, BridgeInfo, Cni, PortManager};

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Compares an attachment with what ADD created. The error names the first difference.
    pub(super) async fn check(&self, check: &Check, pod: Arc<PodNetns>) -> Result<(), CniError> {
        let key = &check.key;
        let _lock = self.locks.lock(key).await;
        let bridge =
            self.ports.bridge().map_err(|reason| CniError::new(ErrorCode::TryAgain, reason.to_string()))?;
        let Some(port) = self.stored_port(key).await? else {
            return Err(difference(&format!("{key} is not attached: it was never added, or was deleted")));
        };

        let reported = reported_address(&check.expected, &port, &bridge);
        let address = reported.map_or(port.address, |reported| reported.address);
        check_prev_result(&check.expected, &key.interface, &port, address)?;
        let gateway = reported.and_then(|reported| reported.gateway).or(bridge.address);

        let host_end = self.read_host_end(key, &port).await?;
        let pod_end = self.read_pod_end(Arc::clone(&pod), &key.interface, address, gateway).await?;
        check_host_end(&host_end, key, &bridge)?;
        check_veth_pair(&host_end, &pod_end)?;

        check_address(&pod_end, address)?;
        if let Some(gateway) = gateway {
            check_neighbour(&pod_end, &port, gateway, &bridge)?;
            check_routes(&pod_end, &check.expected.routes, gateway, &bridge)?;
        }
        self.check_ipv6(check, pod, &port, &bridge).await?;
        self.ports.check(port).await.map_err(|reason| difference(&reason.to_string()))
    }

    /// Checks the IPv6 address that ADD has reported. Pods from before `--ipv6-prefix` have none.
    async fn check_ipv6(
        &self,
        check: &Check,
        pod: Arc<PodNetns>,
        port: &PodPort,
        bridge: &BridgeInfo,
    ) -> Result<(), CniError> {
        let gateway = IpAddr::V6(IPV6_GATEWAY);
        let Some(reported) = check.expected.addresses.iter().find(|listed| listed.gateway == Some(gateway))
        else {
            return Ok(());
        };
        let pod_end = self.read_pod_end(pod, &check.key.interface, reported.address, Some(gateway)).await?;
        check_address(&pod_end, reported.address)?;
        check_neighbour(&pod_end, port, gateway, bridge)?;
        check_routes(&pod_end, &check.expected.routes, gateway, bridge)
    }

    async fn read_host_end(&self, key: &AttachmentKey, port: &PodPort) -> Result<FoundDevice, CniError> {
        let name = port.host_interface.clone();
        match self.with_netlink(move |host| find_device(host, &name)).await? {
            Some(device) if device.is_host_end_of(key) => Ok(device),
            Some(_) | None => Err(difference(&format!("device {} on the node is gone", port.host_interface))),
        }
    }

    async fn read_pod_end(
        &self,
        pod: Arc<PodNetns>,
        interface: &str,
        address: IpAddr,
        gateway: Option<IpAddr>,
    ) -> Result<PodInterface, CniError> {
        let name = interface.to_owned();
        let found = self.blocking(move || read_interface(pod.netlink(), &name, address, gateway)).await?;
        found.ok_or_else(|| difference(&format!("interface {interface} in the pod is gone")))
    }

    /// Checks that an attachment still has the address that `weave-ipam` assigned. If the runtime has passed
    /// no addresses to compare with, any address is accepted.
    pub(super) async fn verify(&self, verify: &Verify) -> Result<(), CniError> {
        let key = &verify.key;
        let Some(allocation) = self.addresses.lookup(key.clone()).await? else {
            return Err(difference(&format!("{key} has no address of this network")));
        };
        let address = allocation.address;
        if verify.addresses.is_empty() || verify.addresses.iter().any(|listed| listed.address == address) {
            return Ok(());
        }
        Err(difference(&format!("{key} has the address {address}, which the prevResult does not list")))
    }
}

/// Returns the pod's address in the result of ADD: that of IPv4, or with `--ipv6-only` that of IPv6.
fn reported_address<'a>(
    result: &'a ExpectedAttachment,
    port: &PodPort,
    bridge: &BridgeInfo,
) -> Option<&'a Address> {
    if let Some(ipv4) = result.addresses.iter().find(|listed| listed.address == port.address) {
        return Some(ipv4);
    }
    let ipv6 = bridge.ipv6?.address(port.address)?;
    result.addresses.iter().find(|listed| listed.address == ipv6)
}

/// Compares the runtime's copy of ADD's result with the stored attachment.
fn check_prev_result(
    expected: &ExpectedAttachment,
    interface: &str,
    port: &PodPort,
    address: IpAddr,
) -> Result<(), CniError> {
    let missing = if expected.pod.is_none() {
        format!("{interface} in the pod")
    } else if !expected.host.iter().any(|device| device.name == port.host_interface) {
        port.host_interface.clone()
    } else if !expected.addresses.iter().any(|listed| listed.address == address) {
        format!("the address {address}")
    } else {
        return Ok(());
    };
    Err(difference(&format!("the prevResult does not list {missing}")))
}

fn check_host_end(host_end: &FoundDevice, key: &AttachmentKey, bridge: &BridgeInfo) -> Result<(), CniError> {
    let host = &host_end.name;
    expect_index(&format!("the bridge of {host}"), host_end.bridge, bridge.index)?;
    expect_mac(&format!("the MAC address of {host}"), host_end.mac, key.host_mac())
}

/// Checks that the two ends are up, belong together, and pass all packets of the pod.
fn check_veth_pair(host_end: &FoundDevice, pod_interface: &PodInterface) -> Result<(), CniError> {
    let pod_end = &pod_interface.device;
    let host = &host_end.name;
    let pod = format!("{} in the pod", pod_end.name);
    expect_up(host, host_end)?;
    expect_index(&format!("the other end of {host}"), host_end.peer, pod_end.index)?;
    expect_index(&format!("the other end of {pod}"), pod_end.peer, host_end.index)?;
    expect_up(&pod, pod_end)?;
    if pod_end.mtu <= host_end.mtu {
        return Ok(());
    }
    Err(difference(&format!(
        "the MTU of {pod} is {}, and that of {host} only {}: larger packets are lost",
        pod_end.mtu, host_end.mtu
    )))
}

fn check_address(pod_end: &PodInterface, address: IpAddr) -> Result<(), CniError> {
    if pod_end.addresses.contains(&Cidr::host(address)) {
        return Ok(());
    }
    let found: Vec<_> = pod_end.addresses.iter().map(ToString::to_string).collect();
    let name = &pod_end.device.name;
    let prefix = family_bits(address);
    Err(difference(&format!("{name} in the pod lacks {address}/{prefix}, it has {found:?}")))
}

/// Checks the gateway's neighbour entry. The kernel removes it when the interface gets another MAC address.
/// The pod then uses ARP or neighbour discovery, which the bridge answers for its own address.
fn check_neighbour(
    pod_end: &PodInterface,
    port: &PodPort,
    gateway: IpAddr,
    bridge: &BridgeInfo,
) -> Result<(), CniError> {
    let is_bridge = bridge.address == Some(gateway) || gateway == IPV6_GATEWAY;
    let has_new_mac = pod_end.device.mac != Some(port.mac);
    if pod_end.gateway_mac.is_none() && has_new_mac && is_bridge {
        return Ok(());
    }
    let entry = format!("the permanent neighbour {gateway} of {} in the pod", pod_end.device.name);
    expect_mac(&entry, pod_end.gateway_mac, bridge.mac)
}

/// Checks the routes through the gateway, and that replies leave by the interface on which the requests
/// arrive.
fn check_routes(
    pod_end: &PodInterface,
    expected: &[Route],
    gateway: IpAddr,
    bridge: &BridgeInfo,
) -> Result<(), CniError> {
    let name = &pod_end.device.name;
    // Routes of other plugins in the chain have another gateway, or none.
    let mut routes = expected.iter().filter(|route| route.gw == Some(gateway));
    // `sbr` replaces the route to the pod CIDR with a default route in its own table.
    let has_default =
        pod_end.routes.contains(&Route { dst: default_destination(gateway), gw: Some(gateway) });
    let is_pod_cidr = |dst: Cidr| dst == bridge.range || bridge.ipv6.is_some_and(|range| range.cidr() == dst);
    let is_present =
        |route: &Route| pod_end.routes.contains(route) || (has_default && is_pod_cidr(route.dst));
    if let Some(route) = routes.find(|route| !is_present(route)) {
        return Err(difference(&format!("the pod lacks the route to {} via {gateway} on {name}", route.dst)));
    }
    if pod_end.reply_interface.is_some_and(|index| index != pod_end.device.index) {
        let msg = format!("replies from {name} leave the pod by another interface and are dropped");
        return Err(difference(&msg));
    }
    Ok(())
}
