//! The network driver and the IPAM driver `weave` for Docker: JSON over HTTP on a unix socket.
//!
//! ```text
//!   docker network create ── RequestPool, CreateNetwork ──> stores the options: all networks share the range of the agents
//!   docker run ───────────── RequestAddress, CreateEndpoint, Join ──> weave_cni_server::endpoints
//!   docker run --publish ─── ProgramExternalConnectivity ────────────> host ports of the endpoint
//!                       <─── which container has this endpoint? ───── weave_containers::docker
//! ```
//! The calls are those of libnetwork's `remote.md` and `ipam.md`. The drivers have local scope, so they need
//! no swarm.
//!
//! Docker calls a container's interface in one network an *endpoint*, and the container's network namespace a
//! *sandbox*. A *pool* is the subnet from which a network gets its addresses.

mod bindings;
mod call;
mod gateway;
mod network;
mod request;
mod requester;
mod response;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::IntoResponse as _;
use http::{StatusCode, Uri, header};
use tokio::net::UnixListener;
use tokio::sync::{Mutex, Notify};
use weave_cni_server::endpoints::EndpointInterface;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_containers::Images;
use weave_containers::docker::{DockerNetworks, NetworkOptions, describe_leaving};
use weave_os::task::{self, Task};
use weave_proto::Cidr;
use weave_settings::DOCKER_SOCKET;

use self::call::{Call, IpamCall, NetworkCall};
use self::gateway::{Exit, JoinedNetwork, Role};
use self::network::{IPV6_POOL, NAME, check_network, ipv6_twin, pool, routes};
use self::request::Request;
use self::response::{EndpointInfo, InterfaceName, Joined, Response, StaticRoute};

/// Limits a request. Docker lists each published port with about 110 bytes, so this suffices for all ports of TCP and UDP.
const MAX_REQUEST_BYTES: usize = 16 << 20;

/// What the agent keeps about Docker's objects.
pub struct DockerObjects {
    pub networks: DockerNetworks,
    pub images: Images,
}

/// Serves Docker's calls to both drivers.
pub struct DockerPlugin<A, P> {
    cni: Arc<Cni<A, P>>,
    networks: DockerNetworks,
    images: Images,
    /// Notified when a container has joined, so that its names are looked up.
    join_events: Arc<Notify>,
    /// The socket of Docker's API. `None` if the agent must not ask it.
    docker_api: Option<PathBuf>,
    requester: requester::RequesterSearch,
    /// The endpoints that have joined since the agent started.
    joined_endpoints: Mutex<BTreeSet<String>>,
    /// See [`Role::HiddenGateway`].
    late_publications: Mutex<Vec<Task>>,
}

impl<A: AddressAllocator, P: PortManager> DockerPlugin<A, P> {
    /// Opens the socket, for root only. Returns a task that serves it.
    pub fn bind(
        cni: Arc<Cni<A, P>>,
        DockerObjects { networks, images }: DockerObjects,
        run_dir: &Path,
        join_events: Arc<Notify>,
        docker_api: Option<PathBuf>,
    ) -> io::Result<impl Future<Output = ()> + use<A, P>> {
        let listener = weave_files::listen(&run_dir.join(DOCKER_SOCKET))?;
        listener.set_nonblocking(true)?;
        let listener = UnixListener::from_std(listener)?;

        let plugin = Arc::new(Self {
            cni,
            networks,
            images,
            join_events,
            docker_api,
            requester: Default::default(),
            joined_endpoints: Mutex::default(),
            late_publications: Mutex::default(),
        });
        let router = axum::Router::new()
            .fallback(Self::respond)
            .layer(DefaultBodyLimit::max(MAX_REQUEST_BYTES))
            .with_state(plugin);
        Ok(async move {
            if let Err(error) = axum::serve(listener, router).await {
                tracing::error!(%error, "server of the drivers for Docker failed");
            }
        })
    }

    async fn respond(State(plugin): State<Arc<Self>>, uri: Uri, body: Bytes) -> axum::response::Response {
        let call = uri.path().trim_start_matches('/');
        let (status, answer) = match Call::parse(call) {
            None => (StatusCode::NOT_FOUND, Response::Error { err: format!("weave has no call {call}") }),
            Some(known) => match plugin.perform(known, &body).await {
                Ok(answer) => (StatusCode::OK, answer),
                Err(error) => {
                    tracing::warn!(call, %error, "refusing a call of Docker");
                    (StatusCode::INTERNAL_SERVER_ERROR, Response::Error { err: format!("{error:#}") })
                }
            },
        };
        let headers = [(header::CONTENT_TYPE, "application/vnd.docker.plugins.v1+json")];
        match serde_json::to_string(&answer) {
            Ok(body) => (status, headers, body).into_response(),
            Err(error) => {
                tracing::error!(call, %error, "cannot encode a response to Docker");
                StatusCode::INTERNAL_SERVER_ERROR.into_response()
            }
        }
    }

    async fn perform(&self, call: Call, body: &[u8]) -> Result<Response> {
        let request = Request::parse(body)?;
        match call {
            Call::Activate => Ok(Response::Activated { implements: ["NetworkDriver", "IpamDriver"] }),
            Call::Ipam(call) => self.ipam_call(call, &request).await,
            Call::Network(call) => self.network_call(call, &request).await,
        }
    }

    async fn ipam_call(&self, call: IpamCall, request: &Request) -> Result<Response> {
        match call {
            IpamCall::GetCapabilities => {
                Ok(Response::IpamCapabilities { requires_mac_address: true, requires_request_replay: false })
            }
            IpamCall::GetDefaultAddressSpaces => Ok(Response::AddressSpaces {
                global_default_address_space: NAME,
                local_default_address_space: NAME,
            }),
            IpamCall::RequestPool => {
                let (bridge, gateway) = self.cni.ready_bridge().await?;
                pool(request, &bridge, gateway)
            }
            IpamCall::RequestAddress => {
                Ok(Response::Address { address: self.request_address(request).await?.to_string() })
            }
            IpamCall::ReleaseAddress => {
                self.cni.release_address(request.address()?).await?;
                Ok(Response::Empty {})
            }
            IpamCall::ReleasePool => Ok(Response::Empty {}),
        }
    }

    /// Answers `RequestAddress`. Docker calls it once per family.
    async fn request_address(&self, request: &Request) -> Result<Cidr> {
        // Only the request for a container has a MAC address. The others reserve an address for the network.
        let mac = request.requester_mac()?.context(
            "weave does not support --gateway and --aux-address: the gateway is the node's own address",
        )?;
        let wanted = request.wanted_address()?;
        let (bridge, _) = self.cni.ready_bridge().await?;

        if request.pool_id() != Some(IPV6_POOL) {
            let name = self
                .requester
                .find_name(request, self.docker_api.as_deref(), &self.cni.former_holders())
                .await;
            let address = self.cni.request_address(mac, wanted, name.as_deref()).await?;
            return Ok(Cidr::host(address));
        }

        // An IPv6 address is not allocated. It is derived from the container's IPv4 address.
        let ipv4 = self.cni.request_ipv6(mac).await?;
        let assigned = ipv6_twin(&bridge, ipv4)?;
        ensure!(
            wanted.is_none_or(|wanted| wanted == assigned),
            "a container's IPv6 address ends with its IPv4 address: use only --ip"
        );
        Ok(Cidr::host(assigned))
    }

    /// Answers `Join` with the interface that Docker moves into the container, and with the container's
    /// routes.
    async fn join(&self, request: &Request) -> Result<Response> {
        let (bridge, gateway) = self.cni.ready_bridge().await?;
        let id = request.endpoint_id()?;
        let network = self.networks.get(request.network_id()).await;
        let bindings = request.port_bindings()?;
        let interface = self.cni.join_endpoint(id, request.sandbox_key(), network.is_internal).await?;
        self.joined_endpoints.lock().await.insert(id.to_owned());
        self.join_events.notify_one();
        let (EndpointInterface::Own { has_ipv6, .. } | EndpointInterface::Shared { has_ipv6, .. }) =
            interface;
        let ipv6_gateway =
            if has_ipv6 && bridge.ipv6.is_some() { Some(ipv6_twin(&bridge, gateway)?) } else { None };
        let exit = |network: &NetworkOptions| match network {
            NetworkOptions { is_internal: true, .. } => Exit::None,
            NetworkOptions { leaves_ports_to_docker: true, .. } if !bindings.is_empty() => Exit::DockerBridge,
            NetworkOptions { .. } => Exit::Gateway,
        };

        match interface {
            EndpointInterface::Own { name, .. } => {
                // Without a gateway, Docker also connects the container to `docker_gwbridge`.
                let has_gateway = exit(&network) != Exit::DockerBridge;
                Ok(Response::Joined(Joined {
                    gateway: has_gateway.then_some(gateway),
                    gateway_ipv6: ipv6_gateway.filter(|_| has_gateway),
                    interface_name: InterfaceName { dst_prefix: "eth", src_name: name },
                    static_routes: routes(&bridge, gateway, ipv6_gateway),
                }))
            }
            EndpointInterface::Shared { network: first, is_in_container, .. } => {
                let own =
                    JoinedNetwork { name: network.name.as_deref().unwrap_or_default(), exit: exit(&network) };
                let first =
                    JoinedNetwork { name: &first.name, exit: exit(&self.networks.options_of(&first).await) };
                let role = gateway::role(own, first, is_in_container)?;
                if matches!(role, Role::HiddenGateway | Role::DefaultRoute) && !bindings.is_empty() {
                    self.cni.check_ports(id, bindings.clone()).await?;
                    let (cni, id) = (Arc::clone(&self.cni), id.to_owned());
                    let publish = async move { cni.publish_ports_after_start(&id, bindings).await };
                    let mut tasks = self.late_publications.lock().await;
                    tasks.retain(|task| !task.is_finished());
                    tasks.push(task::spawn("publishing ports", publish));
                }
                let static_routes = match role {
                    Role::HiddenGateway => vec![StaticRoute::connected("0.0.0.0/0".to_owned())],
                    Role::DefaultRoute => {
                        let ipv6 = ipv6_gateway.map(|gateway| StaticRoute::via("::/0".to_owned(), gateway));
                        [StaticRoute::via("0.0.0.0/0".to_owned(), gateway)].into_iter().chain(ipv6).collect()
                    }
                    Role::Nothing | Role::Gateway | Role::DockerBridge => Vec::new(),
                };
                Ok(Response::JoinedWithoutInterface {
                    gateway: (role == Role::Gateway).then_some(gateway),
                    gateway_ipv6: ipv6_gateway.filter(|_| role == Role::Gateway),
                    static_routes,
                    disable_gateway_service: matches!(role, Role::Nothing | Role::HiddenGateway),
                })
            }
        }
    }

    /// Publishes the ports of a request, unless its network is internal.
    async fn publish(&self, request: &Request) -> Result<()> {
        let bindings = request.port_bindings()?;
        if !bindings.is_empty() && !self.networks.get(request.network_id()).await.is_internal {
            self.cni.publish_ports(request.endpoint_id()?, bindings).await?;
        }
        Ok(())
    }

    /// Handles `Leave`. It is the last chance to get the labels of a short job.
    async fn leave(&self, id: &str) {
        let has_joined = self.joined_endpoints.lock().await.remove(id);
        let Some(docker_api) = &self.docker_api else { return };
        if !has_joined {
            return;
        }
        if let Err(error) = describe_leaving(&self.cni, docker_api, &self.images, id).await {
            // If the container has flows, the flow log reports that they lack labels.
            tracing::debug!(id, %error, "cannot describe a container that leaves");
        }
    }

    async fn network_call(&self, call: NetworkCall, request: &Request) -> Result<Response> {
        match call {
            NetworkCall::GetCapabilities => {
                Ok(Response::NetworkCapabilities { connectivity_scope: "global", scope: "local" })
            }
            NetworkCall::EndpointOperInfo => Ok(Response::EndpointInfo { value: EndpointInfo {} }),
            NetworkCall::Join => self.join(request).await,
            NetworkCall::CreateNetwork => {
                let (bridge, _gateway) = self.cni.ready_bridge().await?;
                self.networks.set(request.network_id(), check_network(request, &bridge)?).await?;
                Ok(Response::Empty {})
            }
            NetworkCall::DeleteNetwork => {
                self.networks.set(request.network_id(), NetworkOptions::default()).await?;
                Ok(Response::Empty {})
            }
            NetworkCall::ProgramExternalConnectivity => {
                self.publish(request).await?;
                Ok(Response::Empty {})
            }
            NetworkCall::RevokeExternalConnectivity => {
                self.cni.unpublish_ports(request.endpoint_id()?).await?;
                Ok(Response::Empty {})
            }
            NetworkCall::CreateEndpoint => {
                let mac = request.interface_mac()?;
                let network = self.networks.identify(request.network_id(), self.docker_api.as_deref()).await;
                self.cni
                    .create_endpoint(request.endpoint_id()?, request.interface_address()?, mac, network)
                    .await?;
                Ok(Response::Empty {})
            }
            NetworkCall::Leave => {
                let id = request.endpoint_id()?;
                // Docker revokes nothing after a failed start, and Docker 29 also not after a live restore.
                let unpublished = self.cni.unpublish_ports(id).await;
                self.leave(id).await;
                unpublished?;
                Ok(Response::Empty {})
            }
            NetworkCall::DeleteEndpoint => {
                let id = request.endpoint_id()?;
                self.joined_endpoints.lock().await.remove(id);
                self.cni.delete_endpoint(id).await?;
                Ok(Response::Empty {})
            }
            NetworkCall::Notification => Ok(Response::Empty {}),
        }
    }
}
