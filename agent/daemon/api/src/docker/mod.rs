//! The network driver and the IPAM driver `weave` for Docker: JSON over HTTP on a unix socket.
//!
//! ```text
//!   docker network create ── RequestPool, CreateNetwork ──> checks only: all networks share the range of the agents
//!   docker run ───────────── RequestAddress, CreateEndpoint, Join ──> weave_cni_server::endpoints
//!                       <─── which container has this endpoint? ───── weave_controllers::identity::docker
//! ```
//! The calls are those of libnetwork's `remote.md` and `ipam.md`. The drivers have local scope, so they need no swarm.
//!
//! Docker calls a container's interface in one network an *endpoint*, and the container's network namespace a *sandbox*.
//! A *pool* is the subnet from which a network gets its addresses.

mod requester;
mod response;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use axum::body::Bytes;
use axum::extract::State;
use http::{StatusCode, Uri, header};
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::{Mutex, Notify};
use weave_cni_server::{AddressAllocator, BridgeInfo, Cni, IPV4_GROUPS, PortManager};
use weave_controllers::identity::docker::describe_leaving;
use weave_proto::Cidr;
use weave_proto::local::cni::{CniError, mac_from_text};
use weave_proto::ports::DNS_ADDRESS;
use weave_settings::DOCKER_SOCKET;
use weave_settings::table::{IPV6_PREFIX, MULTICAST};

use self::response::{EndpointInfo, InterfaceName, Joined, PoolData, Response, StaticRoute};

/// The name of both drivers, and of their address space.
const NAME: &str = "weave";
/// The ID of the pool with IPv6 addresses. The IPv4 pool has the ID [`NAME`].
const IPV6_POOL: &str = "weave-ipv6";
/// The option of Weave Net's plugin for multicast. It needs `--multicast`, and has no other effect.
const MULTICAST_OPTION: &str = "works.weave.multicast";

pub struct DockerPlugin<A, P> {
    cni: Arc<Cni<A, P>>,
    /// Notified when a container has joined, so that its names are looked up.
    joined: Arc<Notify>,
    /// The socket of Docker's API. `None` if the agent must not ask it.
    engine: Option<PathBuf>,
    requester: requester::RequesterSearch,
    /// The endpoints that have joined since the agent started.
    endpoints: Mutex<BTreeSet<String>>,
}

impl<A: AddressAllocator, P: PortManager> DockerPlugin<A, P> {
    /// Opens the socket, for root only. Returns a task that serves it.
    pub fn bind(
        cni: Arc<Cni<A, P>>,
        run_dir: &Path,
        joined: Arc<Notify>,
        engine: Option<PathBuf>,
    ) -> io::Result<impl Future<Output = ()> + use<A, P>> {
        let listener = weave_files::listen(&run_dir.join(DOCKER_SOCKET))?;
        listener.set_nonblocking(true)?;
        let listener = UnixListener::from_std(listener)?;
        let plugin = Arc::new(Self {
            cni,
            joined,
            engine,
            requester: Default::default(),
            endpoints: Mutex::default(),
        });
        let routes = axum::Router::new().fallback(Self::respond).with_state(plugin);
        Ok(async move { drop(axum::serve(listener, routes).await) })
    }

    async fn respond(
        State(plugin): State<Arc<Self>>,
        uri: Uri,
        body: Bytes,
    ) -> impl axum::response::IntoResponse {
        let call = uri.path().trim_start_matches('/');
        // Some calls have no body.
        let request = serde_json::from_slice(&body).unwrap_or(Value::Null);
        let answer = match call.split_once('.') {
            Some(("Plugin", "Activate")) => {
                Ok(Some(Response::Activated { implements: ["NetworkDriver", "IpamDriver"] }))
            }
            Some(("IpamDriver", method)) => plugin.ipam_call(method, &request).await,
            Some(("NetworkDriver", method)) => plugin.network_call(method, &request).await,
            Some(_) | None => Ok(None),
        };
        let (status, answer) = match answer {
            Ok(Some(answer)) => (StatusCode::OK, answer),
            Ok(None) => (StatusCode::NOT_FOUND, Response::Error { err: format!("weave has no call {call}") }),
            Err(error) => {
                tracing::warn!(call, %error, "refusing a call of Docker");
                (StatusCode::INTERNAL_SERVER_ERROR, Response::Error { err: format!("{error:#}") })
            }
        };
        // A response has only strings as keys, so encoding cannot fail.
        let body = serde_json::to_string(&answer).unwrap_or_default();
        (status, [(header::CONTENT_TYPE, "application/vnd.docker.plugins.v1+json")], body)
    }

    /// Performs a call of the IPAM driver. `None` if it is unknown.
    async fn ipam_call(&self, method: &str, request: &Value) -> Result<Option<Response>> {
        Ok(Some(match method {
            "GetCapabilities" => {
                Response::IpamCapabilities { requires_mac_address: true, requires_request_replay: false }
            }
            "GetDefaultAddressSpaces" => Response::AddressSpaces {
                global_default_address_space: NAME,
                local_default_address_space: NAME,
            },
            "RequestPool" => {
                let (bridge, gateway) = self.cni.ready_bridge().await.map_err(refusal)?;
                pool(request, &bridge, gateway)?
            }
            "RequestAddress" => {
                Response::Address { address: self.request_address(request).await?.to_string() }
            }
            "ReleaseAddress" => {
                self.cni.release_address(address(&request["Address"])?).await.map_err(refusal)?;
                Response::Empty {}
            }
            "ReleasePool" => Response::Empty {},
            _ => return Ok(None),
        }))
    }

    /// Answers `RequestAddress`. Docker calls it once per family.
    async fn request_address(&self, request: &Value) -> Result<Cidr> {
        // Only the request for a container has a MAC address.
        let mac =
            request["Options"]["com.docker.network.endpoint.macaddress"].as_str().and_then(mac_from_text);
        let mac = mac.context(
            "weave does not support --gateway and --aux-address: the gateway is the node's own address",
        )?;
        let wanted = if is_unset(&request["Address"]) { None } else { Some(address(&request["Address"])?) };
        let (bridge, _) = self.cni.ready_bridge().await.map_err(refusal)?;
        if request["PoolID"] != IPV6_POOL {
            let name = self.requester.name(request, self.engine.as_deref(), &self.cni.former_holders()).await;
            return self
                .cni
                .request_address(mac, wanted, name.as_deref())
                .await
                .map(Cidr::host)
                .map_err(refusal);
        }
        let assigned = ipv6_twin(&bridge, self.cni.request_ipv6(mac).await.map_err(refusal)?)?;
        ensure!(
            wanted.is_none_or(|it| it == assigned),
            "a container's IPv6 address ends with its IPv4 address: use only --ip"
        );
        Ok(Cidr::host(assigned))
    }

    /// Answers `Join` with the interface that Docker moves into the container, and with the container's routes.
    async fn join(&self, request: &Value) -> Result<Response> {
        let (bridge, gateway) = self.cni.ready_bridge().await.map_err(refusal)?;
        let id = endpoint_id(request)?;
        let sandbox = request["SandboxKey"].as_str().unwrap_or_default();
        let interface = self.cni.join_endpoint(id, sandbox).await.map_err(refusal)?;
        self.endpoints.lock().await.insert(id.to_owned());
        self.joined.notify_one();
        let Some((interface, has_ipv6)) = interface else { return Ok(Response::Empty {}) };

        let ipv6_gateway =
            if has_ipv6 && bridge.ipv6.is_some() { Some(ipv6_twin(&bridge, gateway)?) } else { None };
        let mut joined = Joined {
            gateway: None,
            gateway_ipv6: None,
            interface_name: InterfaceName { dst_prefix: "eth", src_name: interface },
            static_routes: routes(&bridge, gateway, ipv6_gateway),
        };
        // A container that publishes ports gets no gateway. Docker then also connects it to Docker's own
        // bridge, and publishes the ports there.
        if is_unset(&request["Options"]["com.docker.network.portmap"]) {
            joined.gateway = Some(gateway);
            joined.gateway_ipv6 = ipv6_gateway;
        }
        Ok(Response::Joined(joined))
    }

    async fn leave(&self, id: &str) {
        let has_joined = self.endpoints.lock().await.remove(id);
        if has_joined
            && let Some(engine) = &self.engine
            && let Err(error) = describe_leaving(&self.cni, engine, id).await
        {
            // If the container has flows, the flow log reports that they lack labels.
            tracing::debug!(id, %error, "cannot describe a container that leaves");
        }
    }

    /// Performs a call of the network driver. `None` if it is unknown.
    async fn network_call(&self, method: &str, request: &Value) -> Result<Option<Response>> {
        let id = || endpoint_id(request);
        match method {
            "GetCapabilities" => {
                return Ok(Some(Response::NetworkCapabilities {
                    connectivity_scope: "global",
                    scope: "local",
                }));
            }
            "EndpointOperInfo" => return Ok(Some(Response::EndpointInfo { value: EndpointInfo {} })),
            "Join" => return self.join(request).await.map(Some),
            "CreateNetwork" => {
                let (bridge, _gateway) = self.cni.ready_bridge().await.map_err(refusal)?;
                check_network(request, &bridge)?;
            }
            "CreateEndpoint" => {
                let interface = &request["Interface"];
                let mac = interface["MacAddress"].as_str().and_then(mac_from_text);
                let mac = mac.context("the request has no MacAddress")?;
                let created = self.cni.create_endpoint(id()?, address(&interface["Address"])?, mac).await;
                created.map_err(refusal)?;
            }
            "Leave" => self.leave(id()?).await,
            "DeleteEndpoint" => {
                self.endpoints.lock().await.remove(id()?);
                self.cni.delete_endpoint(id()?).await.map_err(refusal)?;
            }
            "DeleteNetwork" | "DiscoverNew" | "DiscoverDelete" => {}
            "ProgramExternalConnectivity" | "RevokeExternalConnectivity" => {}
            _ => return Ok(None),
        }
        Ok(Some(Response::Empty {}))
    }
}

fn pool(request: &Value, bridge: &BridgeInfo, gateway: IpAddr) -> Result<Response> {
    ensure!(
        is_unset(&request["SubPool"]),
        "weave does not support --ip-range: each node has its own share of the range"
    );
    let is_ipv6 = request["V6"] == true;
    let (id, range, gateway) = if is_ipv6 {
        (IPV6_POOL, bridge.ipv6.with_context(no_ipv6)?.cidr(), ipv6_twin(bridge, gateway)?)
    } else {
        (NAME, bridge.range, gateway)
    };
    let pool = match request["Pool"].as_str().filter(|pool| !pool.is_empty()) {
        Some(subnet) if subnet.parse().ok() == Some(range) => range.to_string(),
        Some(subnet) => {
            bail!("cannot use the subnet {subnet}: all containers are in {range} and reach each other")
        }
        None if is_ipv6 => range.to_string(),
        // The range overlaps a route of the node. Docker would reject such a pool and ask again without end.
        // It skips that check for 0.0.0.0/0.
        None => "0.0.0.0/0".to_owned(),
    };
    Ok(Response::Pool { data: PoolData { gateway: Cidr::host(gateway).to_string() }, pool, pool_id: id })
}

/// Refuses a network whose addresses or options the driver cannot honour.
fn check_network(request: &Value, bridge: &BridgeInfo) -> Result<()> {
    ensure!(
        request["IPv4Data"][0]["AddressSpace"] == NAME,
        "the agents choose the IPv4 addresses: add --ipam-driver {NAME}, or in Compose `ipam: {{driver: {NAME}}}`"
    );
    let options = &request["Options"];
    ensure!(
        is_unset(&options["com.docker.network.internal"]),
        "weave does not support --internal: all its containers reach each other"
    );
    let generic = &options["com.docker.network.generic"];
    ensure!(
        bridge.has_multicast || generic.get(MULTICAST_OPTION).is_none_or(|value| value == "false"),
        "containers of this node have no multicast: {}; in a locked mesh, {}",
        MULTICAST.advice_for_all("true", false),
        MULTICAST.advice("true", true)
    );
    for (name, _) in generic.as_object().into_iter().flatten() {
        ensure!(name == MULTICAST_OPTION, "a network of weave has no option {name:?}");
    }
    Ok(())
}

/// Returns the routes for `Join`.
fn routes(bridge: &BridgeInfo, gateway: IpAddr, ipv6_gateway: Option<IpAddr>) -> Vec<StaticRoute> {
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

fn endpoint_id(request: &Value) -> Result<&str> {
    request["EndpointID"].as_str().filter(|id| !id.is_empty()).context("the request has no EndpointID")
}

/// Returns the IPv6 address that belongs to an IPv4 address of the range.
fn ipv6_twin(bridge: &BridgeInfo, address: IpAddr) -> Result<IpAddr> {
    Ok(bridge.ipv6.and_then(|range| range.address(address)).with_context(no_ipv6)?.into())
}

fn no_ipv6() -> String {
    format!(
        "containers of this node have no IPv6: {}; in a locked mesh, {}",
        IPV6_PREFIX.advice_for_all("auto", false),
        IPV6_PREFIX.advice("auto", true)
    )
}

/// Parses an address, with or without a prefix length.
fn address(value: &Value) -> Result<IpAddr> {
    let text = value.as_str().and_then(|text| text.split('/').next());
    text.and_then(|text| text.parse().ok()).with_context(|| format!("{value} is not an address"))
}

fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Number(_) | Value::Object(_) => false,
    }
}

fn refusal(error: CniError) -> anyhow::Error {
    anyhow::anyhow!("{error}")
}
