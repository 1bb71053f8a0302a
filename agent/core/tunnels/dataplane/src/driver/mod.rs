//! Connects the control plane, which selects the path to each peer, to the userspace tunnels.
//!
//! ```text
//!   links up, down ──> ┌────────┐ ── sessions, peers ──> engine (sleeve) <── records ──> UDP 6785
//!   handshakes     <─> │ driver │ ── probes, answers ─> engine, prober  <── frames  ──> weave-vx
//!   probes, table  ──> │        │
//!   events         <── └────────┘
//! ```
//!
//! The *engine* is the threads that encrypt and move packets. The *prober* sends and receives probes on the
//! VXLAN device. An *on-demand* peer gets a session only while it has traffic.
//!
//! [`weave_sessions::manager`] decides which sessions exist, and which one to send with ([`sessions`]). The control plane
//! passes its messages on. The driver answers probes at once, without the control plane.
//!
//! **One task** runs [`Driver::run`]. It can be cancelled at any `await`: the engine stops with it, and the
//! next agent reports everything again. When idle, the task wakes at each [`TICK`] if there are sessions,
//! whose epochs can expire, or VXLAN peers, whose traffic is sampled ([`traffic`]). Otherwise it does not
//! wake.

mod engine_peers;
mod messages;
mod offload_rounds;
mod offload_test;
mod offloads;
mod probes;
mod publish;
mod quic;
mod received_probes;
mod sessions;
mod stats;
mod suspensions;
mod traffic;
mod transport_state;
mod tunnel;
mod underlay_mtu;
mod vxlan_prober;
mod vxlan_state;
mod vxlan_traffic;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc;
use weave_kernel::names;
use weave_links::{DataConnectionEvent, MeshTrust};
use weave_node::net::UnderlayWatch;
use weave_os::tick::{TICK, align};
use weave_paths::{ForwardingTable, Transport, TransportEvent};
use weave_probes::frame::ReceivedProbe;
use weave_proto::PeerName;
use weave_proto::peer::{Features, MeshHandshake};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_sessions::Channel;
pub use weave_sessions::LinkEnd;
use weave_sessions::links::KeyLink;
use weave_sessions::manager::{NewLink, SessionManager};
use weave_sessions::quic_connector::{ControlLink, QuicConnector};
use weave_sessions::sessions::CONFIRM_INTERVAL;
use weave_sleeve::keys::Role;
use weave_topology::Direction;

pub use self::messages::{DataplaneStats, DriverCommand, DriverEvent};
use self::offload_test::OffloadTests;
use self::probes::PendingProbe;
pub use self::quic::QuicDialer;
use self::quic::TunnelConnection;
use self::sessions::Handshake;
use self::stats::StatsReporter;
pub use self::stats::tunnel_status;
use self::suspensions::Suspensions;
use self::traffic::Traffic;
pub use self::tunnel::{Tunnel, TunnelError};
pub use self::underlay_mtu::SLEEVE_EXTRA_OVERHEAD;
use self::underlay_mtu::UnderlayMtu;
use self::vxlan_prober::VxlanProbers;
use self::vxlan_state::ReportedVxlan;
use self::vxlan_traffic::VxlanTraffic;
use super::sleeve::{Event, PeerConfig};

/// Maximum number of commands that are handled after the first one, before changes are published.
const COMMANDS_PER_TURN: usize = 64;

/// The settings of this node's data plane.
#[derive(Debug, Clone)]
pub struct DriverSettings {
    /// This peer.
    pub name: PeerName,
    /// The address to receive records on. `None` for all addresses.
    pub host: Option<IpAddr>,
    /// Whether this node receives records over UDP.
    pub accepts_udp: bool,
    /// Source addresses that all peers may use: those of the network from which the cluster migrates.
    pub old_range: Option<weave_proto::Cidr>,
    /// The routes through other nodes.
    pub forwarding: tokio::sync::watch::Receiver<weave_exit_routes::forwarding::Forwarding>,
    /// Whether to add a queue for flows with few and small packets. See [`Tunnel::steering`].
    pub has_express_queue: bool,
    /// The UDP port for VXLAN.
    pub vxlan_port: u16,
    /// The directory for files that last until a reboot.
    pub run_dir: std::path::PathBuf,
}

/// What the driver needs of the crate [`links`](weave_links).
pub struct PeerServices {
    /// The address of the links' socket.
    pub link_address: SocketAddr,
    /// Runs the handshakes that give sessions their keys.
    pub trust: MeshTrust,
    /// Opens QUIC connections for packets. `None` if the method `quic` is disabled.
    pub quic: Option<QuicDialer>,
}

/// The driver of the userspace tunnels.
pub struct Driver {
    settings: DriverSettings,
    /// The error says why encrypted tunnels are disabled.
    tunnel: Result<Tunnel, Arc<TunnelError>>,
    link_address: SocketAddr,
    trust: MeshTrust,
    commands: mpsc::UnboundedReceiver<DriverCommand>,
    events: mpsc::UnboundedSender<DriverEvent>,
    sessions: SessionManager<Handshake>,
    /// `None` if the method `quic` is disabled.
    quic: Option<QuicDialer>,
    quic_connector: QuicConnector<TunnelConnection>,
    probers: VxlanProbers,
    table: Arc<ForwardingTable>,
    /// The probes without a reply by their nonce.
    pending_probes: BTreeMap<u64, PendingProbe>,
    offload_tests: OffloadTests,
    /// How many tests have turned UDP segmentation off, and have not reverted that.
    udp_turn_offs: u32,
    reported_transports: BTreeMap<(PeerName, Transport), TransportEvent>,
    reported_vxlan: ReportedVxlan,
    engine_peers: Vec<PeerConfig>,
    /// Whether changes have to be published.
    is_dirty: bool,
    underlay: UnderlayMtu,
    underlay_checked: Instant,
    last_tick: Instant,
    suspensions: Suspensions,
    traffic: Traffic,
    vxlan_traffic: VxlanTraffic,
    stats_reporter: StatsReporter,
}

/// What woke the task.
enum Wake {
    Command(DriverCommand),
    CommandsClosed,
    Engine(Event),
    EngineEnded,
    VxlanProbe(ReceivedProbe),
    UnderlayChanged,
    Traffic(Vec<PeerName>),
    QuicConnection(DataConnectionEvent),
    QuicListenerEnded,
    SecretsChanged,
    OffloadRound,
    Tick,
}

impl Driver {
    /// Creates a driver. If `tunnel` is an error, only VXLAN is available, and the error is reported for all
    /// other methods.
    pub fn new(
        settings: DriverSettings,
        tunnel: Result<Tunnel, Arc<TunnelError>>,
        services: PeerServices,
        commands: mpsc::UnboundedReceiver<DriverCommand>,
        events: mpsc::UnboundedSender<DriverEvent>,
    ) -> Self {
        let PeerServices { link_address, trust, quic } = services;
        let tunnel =
            tunnel.and_then(|tunnel| tunnel.with_link_port(&settings, link_address).map_err(Arc::new));
        let probers = VxlanProbers::new(settings.name);
        let sessions = SessionManager::new(settings.name);
        let first_nonce = u64::from_ne_bytes(weave_os::random::random_bytes());

        Self {
            underlay: UnderlayMtu::new(settings.vxlan_port),
            settings,
            tunnel,
            link_address,
            trust,
            commands,
            events,
            sessions,
            quic,
            quic_connector: QuicConnector::default(),
            probers,
            table: Arc::default(),
            pending_probes: BTreeMap::new(),
            offload_tests: OffloadTests::new(first_nonce, Instant::now()),
            udp_turn_offs: 0,
            reported_transports: BTreeMap::new(),
            reported_vxlan: ReportedVxlan::default(),
            engine_peers: Vec::new(),
            is_dirty: false,
            underlay_checked: Instant::now(),
            last_tick: Instant::now(),
            suspensions: Suspensions::new(),
            traffic: Traffic::default(),
            vxlan_traffic: VxlanTraffic::default(),
            stats_reporter: StatsReporter::default(),
        }
    }

    /// Runs until the channel of commands is closed. `notes` gets the warnings.
    pub async fn run(mut self, notes: Notes) {
        let mut underlay_watch = open_underlay_watch(&notes).await;
        let mut offload_fixes = self.start_offload_fixes(&notes);
        loop {
            match self.wait(&mut underlay_watch, &notes).await {
                Wake::CommandsClosed => return,
                Wake::Command(command) => self.handle_commands(command),
                Wake::Engine(event) => self.on_engine_event(event),
                Wake::EngineEnded => self.on_device_lost(),
                Wake::VxlanProbe(probe) => self.on_vxlan_probe(probe),
                Wake::UnderlayChanged => {
                    self.underlay.invalidate();
                    self.mark_dirty();
                }
                Wake::Traffic(peers) => self.report_traffic(peers),
                Wake::QuicConnection(event) => self.on_connection_event(event),
                Wake::QuicListenerEnded => self.on_quic_listener_ended(),
                Wake::SecretsChanged => self.on_secrets_changed(),
                Wake::OffloadRound => self.offload_tests.handle_timeout(Instant::now()),
                Wake::Tick => self.on_tick(),
            }

            self.run_offload_actions(&mut offload_fixes);
            if self.is_dirty {
                self.is_dirty = false;
                self.publish_changes();
            }
        }
    }

    async fn wait(&mut self, underlay_watch: &mut Option<UnderlayWatch>, notes: &Notes) -> Wake {
        // The tick is a point in time, not a duration, so that frequent events do not postpone it.
        let tick = sleep_until(self.next_tick());
        let round = sleep_until(self.offload_tests.next_timeout());
        let engine_event = or_pending(self.tunnel.as_mut().ok().map(Tunnel::event));
        let quic_event = or_pending(self.quic.as_mut().map(|quic| quic.events.recv()));
        let underlay_change = or_pending(underlay_watch.as_mut().map(UnderlayWatch::changed));

        tokio::select! {
            command = self.commands.recv() => command.map_or(Wake::CommandsClosed, Wake::Command),
            event = engine_event => event.map_or(Wake::EngineEnded, Wake::Engine),
            probe = self.probers.ipv4.recv() => Wake::VxlanProbe(probe),
            probe = self.probers.ipv6.recv() => Wake::VxlanProbe(probe),
            () = underlay_change => Wake::UnderlayChanged,
            peers = self.vxlan_traffic.next_sample(notes) => Wake::Traffic(peers),
            event = quic_event => event.map_or(Wake::QuicListenerEnded, Wake::QuicConnection),
            () = self.trust.changed() => Wake::SecretsChanged,
            () = round => Wake::OffloadRound,
            () = tick => Wake::Tick,
        }
    }

    /// Returns when [`Self::on_tick`] is due. `None` if there is nothing to check.
    fn next_tick(&self) -> Option<Instant> {
        let is_idle = self.tunnel.is_err() || self.sessions.is_idle();
        if is_idle && self.table.vteps.is_empty() {
            return None;
        }
        let tick = if self.sessions.open_sessions().has_unconfirmed() {
            self.last_tick + CONFIRM_INTERVAL
        } else {
            align(self.last_tick + TICK)
        };
        match self.sessions.next_handshake() {
            Some(handshake) if self.tunnel.is_ok() => Some(tick.min(handshake)),
            Some(_) | None => Some(tick),
        }
    }

    /// Handles `first` and the commands that wait behind it, so that their changes are published together.
    fn handle_commands(&mut self, first: DriverCommand) {
        self.handle_command(first);
        for _ in 0..COMMANDS_PER_TURN {
            // If the channel is closed, the next wait reports that.
            let Ok(command) = self.commands.try_recv() else { break };
            self.handle_command(command);
        }
    }

    fn handle_command(&mut self, command: DriverCommand) {
        let now = Instant::now();
        match command {
            DriverCommand::LinkUp { link: id, direction, addr, is_tcp, peer, key, features } => {
                let role = role(direction);
                let udp_port = if is_tcp { None } else { Some(addr.port()) };
                self.quic_connector.link_up(id, peer, ControlLink { addr, key, role, since: now });
                self.underlay.invalidate_one(addr.ip());
                let link = KeyLink { peer, role, address: addr.ip(), udp_port };
                let new = NewLink { id, link, key, has_tunnels: features.has(Features::RENEWAL) };
                self.update_sessions(|sessions, env, now| sessions.handle_link_up(new, env, now));
                self.mark_dirty();
            }
            DriverCommand::LinkDown { link, end } => {
                self.sessions.handle_link_down(link, end, now);
                self.quic_connector.link_down(link, end, now);
                self.run_quic_actions(now);
                self.mark_dirty();
            }
            DriverCommand::UnlinkedPeers(peers) => {
                self.update_sessions(|sessions, env, now| sessions.handle_unlinked_peers(peers, env, now));
                self.mark_dirty();
            }
            DriverCommand::CloseSessions(peer) => {
                self.update_sessions(|sessions, _, _| sessions.handle_peer_removed(peer));
            }
            DriverCommand::Handshake { from, message } => self.on_handshake(Channel::Mesh(from), &message),
            DriverCommand::LinkHandshake { link, message } => {
                self.on_handshake(Channel::Link(link), &message)
            }
            DriverCommand::Probe(probe) => self.send_probe(probe),
            DriverCommand::Table(table) => {
                self.table = table;
                self.update_wanted_quic(now);
                self.mark_dirty();
            }
        }
    }

    fn on_handshake(&mut self, channel: Channel, message: &MeshHandshake) {
        self.update_sessions(|sessions, env, now| sessions.handle_handshake(channel, message, env, now));
    }

    fn on_secrets_changed(&mut self) {
        let table = Arc::clone(&self.table);
        self.update_sessions(|sessions, env, now| {
            sessions.handle_secrets_changed(|peer| table.is_on_demand(peer), env, now);
        });
        self.mark_dirty();
    }

    fn on_engine_event(&mut self, event: Event) {
        match event {
            Event::Probe { peer, session, from, content } => {
                self.on_session_probe(peer, session, from, &content)
            }
            Event::Demand(peer) => {
                // The control plane then adds the peer to those that negotiate keys through the mesh.
                self.emit(DriverEvent::Traffic(vec![peer]));
                self.sessions.handle_demand(peer, Instant::now());
            }
            Event::Roamed { peer, to } => {
                tracing::info!(%peer, %to, "peer has changed its address");
                self.emit(DriverEvent::Roamed(peer, to.ip().to_canonical()));
            }
            Event::QuicMaxDatagram(_) => self.mark_dirty(),
            Event::QuicLost { quic, reason } => self.on_quic_lost(&quic, &reason),
            Event::DeviceLost => self.on_device_lost(),
        }
    }

    /// Does the periodic work: epochs, sessions, QUIC connections, the underlay's MTU.
    fn on_tick(&mut self) {
        let now = Instant::now();
        self.last_tick = now;
        if let Some(duration) = self.suspensions.take() {
            self.sessions.handle_suspension(duration);
        }
        self.sample_traffic(now);
        self.report_stats(now);
        if let Ok(Tunnel { engine, .. }) = &self.tunnel {
            engine.on_tick(now);
        }
        self.update_sessions(|sessions, env, now| sessions.handle_tick(env, now));
        self.run_quic_actions(now);

        self.refresh_underlay_if_due(now);
        self.mark_dirty();
    }

    /// Forgets the cached MTUs from time to time, and the offload tests of peers without a route.
    fn refresh_underlay_if_due(&mut self, now: Instant) {
        if now < self.underlay_checked + self.underlay.refresh_interval() {
            return;
        }
        self.underlay_checked = now;
        self.offload_tests.retain_peers(|peer| self.table.route(peer).is_some());
        self.probers.ipv4.retain_peers(|peer| self.table.route(peer).is_some());
        self.underlay.invalidate();
    }

    /// Creates the device and the engine again after the device was removed. Until then no packet leaves
    /// unencrypted, because the device's routes are gone, too.
    fn on_device_lost(&mut self) {
        tracing::warn!(device = names::TUN, "tunnel device was removed; creating it again");
        self.quic_connector.clear();
        self.engine_peers.clear();
        self.restart_tunnel();

        self.apply_udp_offload();
        self.update_sessions(|sessions, env, now| sessions.handle_keys_lost(env, now));
        self.run_quic_actions(Instant::now());
        self.mark_dirty();
    }

    fn restart_tunnel(&mut self) {
        let steering = self.tunnel.as_mut().ok().and_then(|tunnel| tunnel.steering.take());

        // Drop the old engine first, because it uses the UDP port.
        self.tunnel = Err(Arc::new(TunnelError::DeviceRemoved));
        self.tunnel = Tunnel::start_with(&self.settings, steering)
            .and_then(|tunnel| tunnel.with_link_port(&self.settings, self.link_address))
            .map_err(Arc::new);
        if let Err(error) = &self.tunnel {
            tracing::error!(reason = error.to_string(), "encrypted tunnels are disabled");
        }
    }
}

/// Starts to watch the MTU of the node's devices. Returns `None` if that fails. An error of the kernel
/// becomes a warning.
async fn open_underlay_watch(notes: &Notes) -> Option<UnderlayWatch> {
    // Opening the watch lists the devices, and so waits while other programs change any.
    match tokio::task::spawn_blocking(UnderlayWatch::open).await {
        Ok(Ok(watch)) => Some(watch),
        Ok(Err(error)) => {
            let warning = format!("a new MTU of the node's devices is noticed late: {error}");
            notes.set(ProblemKind::UnderlayMtu, Some(warning));
            None
        }
        Err(error) => {
            tracing::debug!(%error, "the thread that opens the underlay watch has not finished");
            None
        }
    }
}

/// Returns the role of this peer in a connection that it has dialled or accepted.
const fn role(direction: Direction) -> Role {
    match direction {
        Direction::Outbound => Role::Initiator,
        Direction::Inbound => Role::Responder,
    }
}

/// Waits until a time, or forever if there is none.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

/// Waits for a future, or forever if there is none.
async fn or_pending<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
