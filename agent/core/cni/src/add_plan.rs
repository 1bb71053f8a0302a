//! Decides what an ADD creates, from its request and the bridge: the veth pair, the port, and the pod's
//! addresses and routes.
//!
//! The request's field `given` is set if another IPAM plugin has already assigned the pod's address.

use std::fmt;
use std::net::IpAddr;

use weave_ipam::PortPlan;
use weave_proto::addr::family_bits;
use weave_proto::ipv6::IPV6_GATEWAY;
use weave_proto::local::cni::{Add, AddResult, Address, CniError, Device, PodPort, Route};

use super::plan::{self, PodPlan};
use super::veth::VethPlan;
use super::{AddressAllocator, BridgeInfo, Cni, NO_IPV6, PortManager};

/// The settings of an ADD, complete and checked.
pub(super) struct AddPlan<'a> {
    pub(super) add: &'a Add,
    pub(super) bridge: BridgeInfo,
    pub(super) gateway: IpAddr,
    ipv4_routes: Vec<Route>,
    families: Families,
    mtu: u32,
}

/// Which addresses the pod's interface gets.
enum Families {
    Ipv4,
    Both {
        ipv6_routes: Vec<Route>,
    },
    /// With `--ipv6-only`.
    Ipv6 {
        routes: Vec<Route>,
    },
}

/// The addresses and routes of the pod's interface.
pub(super) struct InterfacePlan {
    pub(super) primary: PodPlan,
    /// Set if the pod gets both families.
    pub(super) additional_ipv6: Option<PodPlan>,
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Waits for the bridge, and checks the request against it.
    pub(super) async fn plan_add<'a>(&self, add: &'a Add) -> Result<AddPlan<'a>, CniError> {
        let bridge = self.ports.wait_for_bridge().await.map_err(|error| self.not_ready_to_add(error))?;
        plan::check_settings(&add.settings, &bridge)?;

        let Some(gateway) = plan::gateway(add.given.as_ref(), &bridge) else {
            return Err(self.not_ready_to_add(format!("the bridge {} has no address yet", bridge.name)));
        };
        let ipv4_routes = plan::routes(&add.settings, add.given.as_ref(), gateway, &bridge)?;
        let mtu = plan::mtu(&add.settings, &bridge);

        // `--ipv6-only` applies only to the pods of Kubernetes, whose addresses the agent assigns.
        let is_ipv6_only = bridge.is_ipv6_only && add.pod.is_some() && add.given.is_none();
        let families = match plan::ipv6_routes(&add.settings, add.given.as_ref(), &bridge)? {
            Some(routes) if is_ipv6_only => Families::Ipv6 { routes },
            None if is_ipv6_only => return Err(self.not_ready_to_add(NO_IPV6)),
            Some(ipv6_routes) => Families::Both { ipv6_routes },
            None => Families::Ipv4,
        };
        Ok(AddPlan { add, bridge, gateway, ipv4_routes, families, mtu })
    }

    fn not_ready_to_add(&self, reason: impl fmt::Display) -> CniError {
        self.not_ready(reason).with_details("the agent is starting, or `weave status` shows the reason")
    }
}

impl AddPlan<'_> {
    /// Returns the port to store, if the end on the node has this name.
    pub(super) fn port(&self, host_interface: &str) -> PortPlan {
        PortPlan {
            host_interface: host_interface.to_owned(),
            mac: self.add.key.pod_mac(),
            netns: self.add.netns.clone(),
            pod: self.add.pod.clone(),
        }
    }

    /// Returns the veth pair to create, if the end on the node has this name.
    pub(super) fn veth(&self, host_interface: &str) -> VethPlan {
        let Add { key, network, begun, .. } = self.add;
        VethPlan {
            key: key.clone(),
            network: network.clone(),
            begun: begun.clone(),
            host_interface: host_interface.to_owned(),
            pod_interface: key.interface.clone(),
            pod_mac: key.pod_mac(),
            bridge: self.bridge.index,
            mtu: self.mtu,
        }
    }

    /// Returns the configuration of the pod's interface, once the port has its address.
    pub(super) fn interface(&self, port: &PodPort) -> InterfacePlan {
        match &self.families {
            Families::Ipv4 => InterfacePlan { primary: self.ipv4(port), additional_ipv6: None },
            Families::Both { ipv6_routes } => {
                InterfacePlan { primary: self.ipv4(port), additional_ipv6: self.ipv6(port, ipv6_routes) }
            }
            Families::Ipv6 { routes } => {
                // The allocator assigns an IPv4 address here, too, and the IPv6 address is derived from it.
                // That fails only outside the pod CIDR, where the IPv4 address is the only one to use.
                let primary = self.ipv6(port, routes).unwrap_or_else(|| self.ipv4(port));
                InterfacePlan { primary, additional_ipv6: None }
            }
        }
    }

    fn ipv4(&self, port: &PodPort) -> PodPlan {
        PodPlan {
            interface: self.add.key.interface.clone(),
            address: port.address,
            gateway: self.gateway,
            gateway_mac: self.bridge.mac,
            subnet: plan::subnet(self.add.given.as_ref(), &self.bridge),
            broadcast: plan::broadcast(self.add.given.as_ref(), &self.bridge),
            routes: self.ipv4_routes.clone(),
            has_standby_routes: self.is_detachable(),
            mtu: self.mtu,
        }
    }

    /// Returns `None` if no IPv6 address follows from the port's address.
    fn ipv6(&self, port: &PodPort, routes: &[Route]) -> Option<PodPlan> {
        let range = self.bridge.ipv6?;
        Some(PodPlan {
            interface: self.add.key.interface.clone(),
            address: range.address(port.address)?.into(),
            gateway: IPV6_GATEWAY.into(),
            gateway_mac: self.bridge.mac,
            subnet: Some(range.cidr()),
            broadcast: None,
            routes: routes.to_vec(),
            has_standby_routes: self.is_detachable(),
            mtu: self.mtu,
        })
    }

    /// Returns whether `weave detach` or `podman network disconnect` can remove the container's interfaces.
    fn is_detachable(&self) -> bool {
        super::is_attached_interface(&self.add.key.interface) || self.add.member_of.is_some()
    }

    /// Returns whether the pod needs a route to the agent's DNS server. A default route is not enough, because a
    /// VPN client in the pod can override it. The result of ADD omits this route, so CHECK does not require it.
    pub(super) fn needs_dns_route(&self) -> bool {
        self.bridge.has_dns && self.may_use_dns()
    }

    /// The agent's DNS server answers only queries from IPv4 addresses that this node has assigned.
    fn may_use_dns(&self) -> bool {
        self.add.given.is_none() && !matches!(self.families, Families::Ipv6 { .. })
    }

    /// Returns the result with the pod's `primary` address, and without routes.
    pub(super) fn result(&self, port: &PodPort, primary: &PodPlan) -> AddResult {
        let Self { add, bridge, mtu, .. } = self;
        let prefix = add.given.as_ref().map_or_else(|| family_bits(primary.address), |given| given.prefix);
        AddResult {
            bridge: Device { name: bridge.name.clone(), mac: bridge.mac, mtu: None },
            host: Device { name: port.host_interface.clone(), mac: add.key.host_mac(), mtu: Some(*mtu) },
            pod: Device { name: add.key.interface.clone(), mac: port.mac, mtu: Some(*mtu) },
            addresses: vec![Address { address: primary.address, prefix, gateway: Some(primary.gateway) }],
            routes: Vec::new(),
            dns_domain: if self.may_use_dns() { bridge.dns_domain.clone() } else { None },
        }
    }
}
