//! Creates the channels between the agent's parts, and starts their tasks. [`start`] has the order.
//!
//! Each submodule starts the tasks of one area. The parts themselves get only the settings that they use.

mod event_loop;
mod flow_log;
mod host_dns;
mod host_policies;
mod identity;
mod kubernetes;
mod membership;
mod mesh;
mod node;
mod policy_engine;
mod routes;
mod services;
mod sockets;
mod tasks;
mod watches;

use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::sync::{mpsc, watch};
use weave_api::control::ControlSocket;
use weave_api::http::{BindError, HttpServer, MapSource};
use weave_cni_server::Paths;
use weave_cni_server::attachments::AttachmentFiles;
use weave_containers::{ContainerUpdates, Identities, UpdateRequests};
use weave_control_plane::{ControlPlane, NodeSnapshot};
use weave_controllers::attachment::lost_pods;
use weave_controllers::attachment::standing::Membership;
use weave_controllers::membership::invitation::Inviter;
use weave_controllers::membership::trust::TrustPlan;
use weave_controllers::mesh_settings::published::PublishedSettings;
use weave_controllers::mesh_settings::start::StartSettings;
use weave_controllers::migration::old_network::OldNetworkFindings;
use weave_controllers::network::exposure::ExposureSetting;
use weave_dataplane::driver::TunnelError;
use weave_diagnose::weave_net;
use weave_dns::NameRegistry;
use weave_event_loop::status_publisher::{StaticStatus, StatusPublisher};
use weave_event_loop::{Allocations, EventLoop, EventLoopHandle, Inbox, Input, MembersReceiver};
use weave_exit_nodes::ExitsHandle;
use weave_exit_nodes::RouteFeed;
use weave_flow_collector::{FlowLogHandle, LogAccess};
use weave_links::Secrets;
use weave_node::net::NodeNetwork;
use weave_policy_engine::PolicyHandle;
use weave_proto::PeerName;
use weave_proto::local::status::NodeStatus;
use weave_proto::peer::directory::Directory;
use weave_proto::peer::exits::ExitListing;
use weave_reporting::holds::Holds;
use weave_reporting::notes::{Notes, NotesReader, ProblemKind};
use weave_settings::resolve::Resolved;
use weave_settings::{PathSettings, Settings};
use weave_state_files::data_dir::expire_damage_warnings;
use weave_state_files::identity::Identity;
use weave_status::StatusReceiver;
use weave_status::applied::AppliedHandle;
use weave_status::last_seen::LastSeen;
use weave_store::{Loaded, Store};

use self::event_loop::Core;
pub(super) use self::host_policies::PolicySources;
use self::kubernetes::ClusterParts;
use self::membership::FollowerParts;
use self::mesh::{Credentials, MeshChannels, Tunnels};
use self::node::NodeParts;
use self::policy_engine::{EngineAccess, PodChannels};
use self::sockets::ContainerParts;
use super::agent::Agent;
use super::derived;
use super::join_cluster::ClusterMembership;
use super::tcp_port::TcpPortError;

/// Capacity of the event loop's queue. It holds a burst of a few hundred requests. Further senders wait.
const INPUTS: usize = 1024;

/// Capacity of the executor's queue, in batches. If it is full, the event loop waits.
const EFFECTS: usize = 256;

/// Capacity of the queue of link events, and of the queue from there to the event loop. A message can have
/// several megabytes. If a queue is full, the sender waits.
const PEER_EVENTS: usize = 32;

/// Capacity of the queue of other nodes' new pods. It holds those that the control plane accepts within a second.
const POD_ADDRESSES: usize = 1024;

/// What the agent has opened and found out before its tasks start.
pub(super) struct Prepared {
    pub(super) store: Arc<Store>,
    pub(super) loaded: Loaded,
    pub(super) secrets: Secrets,
    pub(super) control: ControlSocket,
    /// The servers that do not run yet. In Kubernetes, they have run since the agent began to wait for its cluster.
    pub(super) http_servers: Vec<Result<HttpServer, BindError>>,
    /// `None` without `--tcp-port`. After an error, the agent warns and runs without the port.
    pub(super) tcp_listener: Result<Option<tokio::net::TcpListener>, TcpPortError>,
    pub(super) trust: TrustPlan,
    pub(super) node: NodeNetwork,
    /// `None` outside Kubernetes.
    pub(super) cluster: Option<ClusterMembership>,
    /// The peer that this node was before it lost its state, if pods still have addresses of that peer.
    pub(super) former_peer: Option<PeerName>,
    /// Whether this start creates a new mesh.
    pub(super) founds_mesh: bool,
    /// Whether the agent ends if a locked mesh refuses it.
    pub(super) must_join: bool,
    pub(super) policy_sources: PolicySources,
    pub(super) start: StartSettings,
    pub(super) published: PublishedSettings,
}

/// Starts all tasks.
pub(super) async fn start(settings: &Settings, prepared: Prepared, map_source: MapSource) -> Result<Agent> {
    let Prepared { store, loaded, secrets, cluster, former_peer, trust, start, mut published, .. } = prepared;
    let identity = loaded.identity.clone();
    let name = identity.name();
    tracing::info!(%name, nickname = %settings.nickname(), uid = %identity.uid(), "starting this peer");

    let tunnels = Tunnels::open(&settings.tunnels, derived::driver_settings(settings, name, &prepared.node));
    let tcp_error = prepared.tcp_listener.as_ref().err();
    derived::log_start_warnings(&trust, tcp_error);
    let tunnel_error = tunnels.opened.as_ref().err().cloned();
    let static_status =
        derived::static_status(settings, &secrets, &trust, tcp_error, tunnel_error.as_deref());
    let has_tun = tunnels.opened.is_ok();
    let steering = tunnels.opened.as_ref().ok().and_then(|tunnel| tunnel.steering.clone());

    let founding = cluster.as_ref().and_then(|cluster| cluster.founding.clone());
    let mut control_plane = derived::control_plane(settings, &trust, loaded, founding, has_tun)?;
    for warning in control_plane.warnings() {
        tracing::warn!("{warning}");
    }

    let (notes, notes_reader) = Notes::with_reader();
    published.log_saved_values();
    published.publish(&start.resolved, &notes);
    identity::prepare_control_plane(&mut control_plane, settings, static_status.tcp_port, &notes);

    let shared = SharedHandles { settings: published.subscribe(), node: prepared.node, notes, notes_reader };
    let (mut wiring, channels) = Wiring::new(settings, control_plane, &identity, static_status, shared);
    let hidden_peer = derived::hidden_peer_warning(settings, &trust.targets);
    let would_hide_peer = hidden_peer.is_some();
    wiring.report_obstacles(settings, hidden_peer, tunnel_error.as_deref());
    if let Some(cluster) = &cluster {
        wiring.restore_cluster_state(cluster);
    }

    let credentials = Credentials { identity, secrets, secret_file: trust.secret_file };
    let inviter = wiring.inviter(settings, &credentials);
    let members = wiring.member_commands(settings, &credentials.identity, &inviter, &store);
    wiring.spawn_membership(&members, prepared.must_join);
    let peers =
        wiring.spawn_mesh(settings.mesh.listen_addresses(), credentials, tunnels, channels.mesh).await?;
    // The status has the error of the listener already.
    peers.use_tcp(prepared.tcp_listener.ok().flatten(), settings.tcp.proxy());
    wiring.watch_retired_secrets(settings, peers.mesh_trust());

    remove_weave_net_bridge(settings)?;
    weave_node::net::remove_obsolete_rules()?;
    let EngineAccess { policies, changes: policy_changes } =
        wiring.spawn_policy_engine(settings, channels.pods)?;
    let flow_log = wiring.spawn_flow_log(settings, &policies);
    let traffic = TrafficHandles { policies, flow_log, exits: wiring.spawn_exits(settings, name) };
    let node_parts =
        NodeParts { name, has_tun, steering, presence: store.presence(), status: channels.node_status };
    wiring.spawn_event_loop(store, peers, channels.core, &traffic);
    wiring.spawn_node_sync(settings, node_parts, &traffic)?;

    let directory = wiring.spawn_directory(settings)?;
    wiring.spawn_host_dns(settings, &directory, would_hide_peer);
    if settings.kubernetes.kubernetes {
        wiring.serve_pods(settings, &traffic)?;
    } else {
        // The port has opened, so later starts keep it.
        if wiring.tcp_port.is_some() {
            published.confirm_tcp_port(&start.resolved, &wiring.notes);
        }
        let parts = ContainerParts {
            policy_sources: prepared.policy_sources,
            policy_requests: channels.policy_requests,
            follower: FollowerParts { start, published, tunnel_error },
            dns_services: directory.dns.as_ref().map(|dns| dns.services.clone()),
        };
        wiring.serve_containers(settings, parts, &traffic)?;
    }

    wiring.spawn_once("the warnings of damaged files", expire_damage_warnings(wiring.notes.clone()));
    wiring.watch_differences();
    wiring.watch_own_subnets(settings);
    wiring.watch_networks(settings.kubernetes.cni_conf_dir.clone());
    wiring.spawn_migration_tasks(settings);
    wiring.watch_tcp_port(settings);

    // Both servers can report that the node is ready, so they start when the sockets for runtimes exist.
    // In Kubernetes, the HTTP servers run already. They report "not ready" until `spawn_cluster` below.
    wiring.spawn_http(prepared.http_servers, &map_source, &traffic.policies);
    let adapter = wiring.control_adapter(settings, members, directory, &traffic.policies);
    wiring.spawn_control_socket(prepared.control, adapter);

    if let Some(cluster) = cluster {
        // In Kubernetes, a new peer knows only the initial allocation of addresses, which may be outdated. So
        // the cluster's tasks decide when the former peer can be removed.
        wiring.spawn_cluster(
            settings,
            ClusterParts { joined: cluster, former_peer, policy_changes },
            &traffic,
        );
        wiring.watch_kube_proxy(settings.network.range, traffic.policies);
    } else if let Some(former_peer) = former_peer {
        let takeover =
            lost_pods::take_over_addresses(former_peer, wiring.event_loop.clone(), wiring.status.clone());
        wiring.spawn_once("the removal of the former peer", takeover);
    }
    if prepared.founds_mesh {
        inviter.announce().await?;
    }
    Ok(wiring.agent)
}

/// Removes the bridge that Weave Net has left, unless the agent runs next to Weave Net.
fn remove_weave_net_bridge(settings: &Settings) -> Result<()> {
    if settings.names.are_second() {
        return Ok(());
    }
    let is_removed = weave_net::remove_bridge().context("cannot remove the bridge of Weave Net")?;
    if is_removed {
        tracing::info!("removed the bridge of Weave Net");
    }
    Ok(())
}

/// The agent while its tasks are started, and the handles that several of them share.
struct Wiring {
    agent: Agent,
    settings: watch::Receiver<Resolved>,
    /// `None` unless the port of `--tcp-port` is open.
    tcp_port: Option<u16>,
    /// The port of the DNS sockets. The node's firewall leads queries there.
    dns_port: u16,
    paths: Paths,
    attachments: AttachmentFiles,
    allocations: Allocations,
    node: NodeNetwork,
    notes: Notes,
    inputs: mpsc::Sender<Input>,
    event_loop: EventLoopHandle,
    status: StatusReceiver,
    members: MembersReceiver,
    routes: RouteFeed,
    /// The receiver is created together with the sender, so that it misses no snapshot.
    snapshots: watch::Receiver<Option<NodeSnapshot>>,
    directory: watch::Receiver<Directory>,
    exit_listings: watch::Receiver<Directory<ExitListing>>,
    label_changes: watch::Receiver<()>,
    shutdown: watch::Receiver<bool>,
    exposure: ExposureSetting,
    holds: Holds,
    applied: AppliedHandle,
    /// `None` in Kubernetes, which has its own DNS.
    dns_names: Option<NameRegistry>,
    identities: Identities,
    /// Has no receiver in Kubernetes.
    policy_updates: ContainerUpdates,
    log_access: LogAccess,
    membership: watch::Sender<Membership>,
    /// Whether the IPv6 range of pods contains Services. Always false outside Kubernetes.
    ipv6_overlaps_services: watch::Sender<bool>,
    /// Stays empty unless the cluster migrates.
    old_network: watch::Sender<OldNetworkFindings>,
}

/// The handles of [`Wiring`] that exist before it.
struct SharedHandles {
    settings: watch::Receiver<Resolved>,
    node: NodeNetwork,
    notes: Notes,
    notes_reader: NotesReader,
}

/// The handles of the tasks that filter, route and record the connections of pods.
struct TrafficHandles {
    policies: PolicyHandle,
    flow_log: FlowLogHandle,
    exits: ExitsHandle,
}

/// The senders and receivers that only one task has, grouped by the function that starts that task.
struct Channels {
    core: Core,
    mesh: MeshChannels,
    pods: PodChannels,
    policy_requests: UpdateRequests,
    node_status: watch::Sender<NodeStatus>,
}

impl Wiring {
    /// Creates all channels, and the event loop around the control plane.
    fn new(
        settings: &Settings,
        control_plane: ControlPlane,
        identity: &Identity,
        static_status: StaticStatus,
        shared: SharedHandles,
    ) -> (Self, Channels) {
        let SharedHandles { settings: published_settings, node, notes, notes_reader } = shared;
        let tcp_port = static_status.tcp_port;
        let PathSettings { run_dir, data_dir, .. } = settings.paths.clone();

        let dns_names = if settings.kubernetes.kubernetes {
            None
        } else {
            Some(NameRegistry::open(&data_dir, settings.network.dns_domain.clone(), notes.clone()))
        };
        let identities = Identities::new(identity.name(), settings.kubernetes.kubernetes);
        let (policy_updates, policy_requests) =
            ContainerUpdates::new("the network policies are not in force yet");

        let (node_status, node_reader) = watch::channel(NodeStatus::default());
        let first_status = derived::first_status(settings, identity);
        let (publisher, status) =
            StatusPublisher::new(first_status, static_status, node_reader, notes_reader);

        let (inputs, input_queue) = mpsc::channel(INPUTS);
        let (events, event_queue) = mpsc::channel(PEER_EVENTS);
        // These two are unbounded, because the driver and the event loop must never wait for each other. Both
        // send little.
        let (reports, report_queue) = mpsc::unbounded_channel();
        let (commands, command_queue) = mpsc::unbounded_channel();
        let (new_pods, pod_queue) = mpsc::channel(INPUTS);
        let (announce, announced) = mpsc::channel(POD_ADDRESSES);
        let (effect_sender, effects) = mpsc::channel(EFFECTS);
        let (hello, hello_reader) = watch::channel(control_plane.topology().hello().clone());
        let members = watch::Sender::new(control_plane.members().clone());
        let holds = Holds::new(notes.clone());
        let routes = routes::first_routes(settings, control_plane.members(), &holds, &notes);
        let (snapshots, snapshot_reader) = watch::channel(None);
        let (stop, stop_requests) = mpsc::channel(1);
        let (rejoin, rejoin_requests) = mpsc::channel(1);

        let inbox =
            Inbox { inputs: input_queue, events: event_queue, reports: report_queue, new_pods: pod_queue };
        let publisher = publisher.with_names(identity::namer(dns_names.clone(), identities.clone()));
        let publisher = publisher.with_last_seen(LastSeen::open(&data_dir, &notes));
        let event_loop = EventLoop::new(control_plane, inbox, effect_sender, announce, publisher);

        let agent = Agent::new(stop_requests, rejoin_requests);
        let wiring = Self {
            shutdown: agent.shutdown.subscribe(),
            agent,
            settings: published_settings,
            tcp_port,
            dns_port: derived::dns_port(settings),
            exposure: ExposureSetting::load(&data_dir, settings.kubernetes.kubernetes),
            applied: AppliedHandle::new(holds.clone()),
            holds,
            attachments: AttachmentFiles::new(&data_dir).reporting_to(&notes),
            allocations: event_loop.allocations(),
            paths: Paths { run_dir, data_dir, names: settings.names },
            node,
            notes,
            event_loop: EventLoopHandle::new(inputs.clone(), stop),
            inputs,
            status,
            members: members.subscribe(),
            routes,
            snapshots: snapshot_reader,
            directory: event_loop.directory(),
            exit_listings: event_loop.exit_listings(),
            label_changes: event_loop.label_changes(),
            dns_names,
            log_access: LogAccess::new(identity.clone(), members.subscribe()),
            identities,
            policy_updates,
            membership: watch::Sender::new(Membership::Confirmed),
            ipv6_overlaps_services: watch::Sender::new(false),
            old_network: watch::Sender::default(),
        };
        let channels = Channels {
            core: Core {
                event_loop,
                effects,
                hello,
                members,
                snapshots,
                commands: commands.clone(),
                rejoin,
                default_port: settings.mesh.port.get(),
            },
            mesh: MeshChannels { hello: hello_reader, loop_events: events, reports, commands, command_queue },
            pods: PodChannels { announced, new_pods },
            node_status,
            policy_requests,
        };
        (wiring, channels)
    }

    /// Shows the settings that cannot have their effect on this node.
    fn report_obstacles(
        &self,
        settings: &Settings,
        hidden_peer: Option<String>,
        tunnel_error: Option<&TunnelError>,
    ) {
        self.notes.set(ProblemKind::HiddenPeerName, hidden_peer);
        if let Some(error) = tunnel_error
            && derived::always_carries_packets(settings)
        {
            let note = format!("this node cannot encrypt: {error}; correct that, and restart the agent");
            self.notes.set(ProblemKind::NoTunnels, Some(note));
        }
    }

    fn inviter(&self, settings: &Settings, credentials: &Credentials) -> Inviter {
        Inviter {
            names: settings.names,
            host: settings.mesh.host,
            port: settings.mesh.port.get(),
            is_cluster: settings.kubernetes.kubernetes || settings.kubernetes.is_outside(),
            settings: self.settings.clone(),
            secrets: credentials.secrets.clone(),
            secret_file: credentials.secret_file.clone(),
            status: self.status.clone(),
        }
    }
}
