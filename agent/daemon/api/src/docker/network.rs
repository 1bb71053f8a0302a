//! Maps the mesh's one range to Docker's networks: their pools, their options and the routes of their
//! containers.

use std::net::IpAddr;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use weave_cni_server::{BridgeInfo, IPV4_GROUPS};
use weave_containers::docker::NetworkOptions;
use weave_proto::Cidr;
use weave_proto::ports::DNS_ADDRESS;
use weave_settings::table::{IPV6_PREFIX, MULTICAST, Setting};
use weave_settings::values::parse_switch;

use super::request::Request;
use super::response::{PoolData, Response, StaticRoute};

/// The name of both drivers, and of their address space.
pub(super) const NAME: &str = "weave";
/// The ID of the pool with IPv6 addresses. The IPv4 pool has the ID [`NAME`].
pub(super) const IPV6_POOL: &str = "weave-ipv6";
/// The option of Weave Net's plugin for multicast. It needs `--multicast`, and has no other effect.
const MULTICAST_OPTION: &str = "works.weave.multicast";
/// The option that says who publishes the ports of containers: `agent` or `docker`.
const PORTS_OPTION: &str = "works.weave.ports";

/// Answers `RequestPool`. All networks get the same pool, so a requested subnet must be the mesh's range.
pub(super) fn pool(request: &Request, bridge: &BridgeInfo, gateway: IpAddr) -> Result<Response> {
    ensure!(
        !request.has_ip_range(),
        "weave does not support --ip-range: each node has its own share of the range"
    );

    let is_ipv6 = request.is_for_ipv6();
    let pool_id = if is_ipv6 { IPV6_POOL } else { NAME };
    let range = if is_ipv6 { bridge.ipv6.with_context(no_ipv6)?.cidr() } else { bridge.range };
    let gateway = if is_ipv6 { ipv6_twin(bridge, gateway)? } else { gateway };

    let pool = match request.subnet() {
        Some(subnet) if subnet.parse().ok() == Some(range) => range.to_string(),
        Some(subnet) => {
            bail!("cannot use the subnet {subnet}: all containers are in {range}")
        }
        None if is_ipv6 => range.to_string(),
        // The range overlaps a route of the node. Docker would reject such a pool and ask again without end.
        // It skips that check for 0.0.0.0/0.
        None => "0.0.0.0/0".to_owned(),
    };
    Ok(Response::Pool { data: PoolData { gateway: Cidr::host(gateway).to_string() }, pool, pool_id })
}

/// Returns the options of a new network. Refuses one whose addresses or options the driver cannot honour.
pub(super) fn check_network(request: &Request, bridge: &BridgeInfo) -> Result<NetworkOptions> {
    ensure!(
        request.address_space() == Some(NAME),
        "the agents choose the IPv4 addresses: add --ipam-driver {NAME}, or in Compose `ipam: {{driver: {NAME}}}`"
    );

    let mut checked = NetworkOptions { is_internal: request.is_internal(), ..NetworkOptions::default() };
    let Some(options) = request.driver_options() else { return Ok(checked) };
    let wants_multicast = options.get(MULTICAST_OPTION).is_some_and(|value| !is_off(value));
    if wants_multicast && !bridge.has_multicast {
        bail!("containers of this node have no multicast: {}", how_to_set(&MULTICAST, "true"));
    }
    for (name, value) in options {
        match (name.as_str(), value.as_str()) {
            (MULTICAST_OPTION, _) | (PORTS_OPTION, Some("agent")) => {}
            (PORTS_OPTION, Some("docker")) => checked.leaves_ports_to_docker = true,
            (PORTS_OPTION, _) => bail!("the option {PORTS_OPTION} must be `agent` or `docker`, not {value}"),
            _ => bail!("a network of weave has no option {name:?}"),
        }
    }
    Ok(checked)
}

/// Returns whether the value of an option is a word such as `false`, `off` or `0`.
fn is_off(value: &Value) -> bool {
    value.as_str().map(parse_switch) == Some(Ok(false))
}

/// Returns the routes for `Join`.
pub(super) fn routes(bridge: &BridgeInfo, gateway: IpAddr, ipv6_gateway: Option<IpAddr>) -> Vec<StaticRoute> {
    let mut routes = vec![
        StaticRoute::connected(Cidr::host(gateway).to_string()),
        StaticRoute::via(bridge.range.to_string(), gateway),
    ];
    if let (Some(range), Some(gateway)) = (bridge.ipv6, ipv6_gateway) {
        routes.push(StaticRoute::connected(Cidr::host(gateway).to_string()));
        routes.push(StaticRoute::via(range.cidr().to_string(), gateway));
    }
    if bridge.has_dns {
        // Another network of the container may have the default route.
        routes.push(StaticRoute::via(Cidr::host(DNS_ADDRESS.into()).to_string(), gateway));
    }
    if bridge.has_multicast {
        for groups in IPV4_GROUPS {
            routes.push(StaticRoute::connected(groups.to_owned()));
        }
    }
    routes
}

/// Returns the IPv6 address that belongs to an IPv4 address of the range.
pub(super) fn ipv6_twin(bridge: &BridgeInfo, address: IpAddr) -> Result<IpAddr> {
    let range = bridge.ipv6.with_context(no_ipv6)?;
    let twin = range.address(address).with_context(|| format!("{address} has no IPv6 address"))?;
    Ok(twin.into())
}

fn no_ipv6() -> String {
    format!("containers of this node have no IPv6: {}", how_to_set(&IPV6_PREFIX, "auto"))
}

/// Returns the steps that change a setting on all nodes. They differ in a locked mesh, whose admin node
/// distributes the settings. The driver does not know the kind of mesh, so the text covers both.
fn how_to_set(setting: &Setting, value: &str) -> String {
    let is_locked = false;
    let usual_steps = setting.advice_for_all(value, is_locked);
    format!("{usual_steps}; in a locked mesh, {}", setting.advice_for_locked_mesh(value))
}
