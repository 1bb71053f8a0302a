//! Connects the router, which selects the path to each peer, to the userspace tunnels.
//!
//! ```text
//!   links up, down ──> ┌────────┐ ── sessions, peers ──> engine (sleeve) <── records ──> UDP 6785
//!   offers         <─> │ driver │ ── probes, answers ─> engine, prober  <── frames  ──> weave-vx
//!   probes, table  ──> │        │
//!   events         <── └────────┘
//! ```
//!
//! The *engine* is the threads that encrypt and move packets. The *prober* sends and receives probes on the VXLAN device. An
//! *offer* has one peer's parameters for a session, and a session opens when both peers have sent one. An *on-demand* peer
//! gets a session only while it has traffic.
//!
//! Peers without a link negotiate keys through the mesh ([`mesh_handshakes`]). The router passes these messages on.
//!
//! If there are several sessions with one peer, the driver selects the one to send with ([`Sessions`]). It answers
//! probes at once, without the router.
//!
//! **One task** runs [`Driver::run`]. It can be cancelled at any `await`: the engine stops with it, and the next agent
//! reports everything again. When idle, the task wakes at each [`TICK`] if there are sessions, whose epochs can expire,
//! or VXLAN peers, whose traffic is sampled ([`traffic`]). Otherwise it does not wake.

mod mesh_handshakes;
mod mesh_sessions;
mod offload_test;
mod offloads;
mod probe_packet;
mod probes;
mod publish;
mod quic;
mod stats;
mod tcp_probe;
mod traffic;
mod tunnel;
mod underlay_mtu;
mod vxlan_prober;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc;
use weave_kernel::names;
use weave_node::net::UnderlayWatch;
use weave_os::tick::{TICK, align};
use weave_paths::{ForwardingTable, Method, Probe, ProbeReply, TransportEvent};
use weave_peer::{DataConnectionEvent, LinkKeys, MeshTrust};
use weave_proto::local::status::SessionStatus;
use weave_proto::peer::{MeshHandshake, Message, SessionOffer};
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::{PeerKey, PeerName};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_router::UnlinkedPeer;
use weave_sessions::offers::{LinkOffers, OfferParams, SessionInputs};
use weave_sessions::quic_connector::{ControlLink, QuicConnector};
use weave_sessions::sessions::{CONFIRM_INTERVAL, Sessions};
use weave_sleeve::header::OVERHEAD;
use weave_sleeve::keys::Suite;
use weave_topology::LinkId;

use self::mesh_handshakes::MeshHandshakes;
use self::offload_test::OffloadTests;
use self::probes::PendingProbe;
pub use self::quic::QuicDialer;
use self::quic::TunnelConnection;
pub use self::stats::DataplaneStats;
use self::stats::StatsReporter;
pub use self::stats::tunnel_status;
use self::traffic::{ActivePeers, Traffic};
pub use self::tunnel::{Tunnel, TunnelError};
pub use self::underlay_mtu::SLEEVE_EXTRA_OVERHEAD;
use self::underlay_mtu::UnderlayMtu;
use self::vxlan_prober::{ReceivedProbe, VxlanProber};
use super::sleeve::{Event, PeerConfig, SessionCounts};

/// Maximum number of commands that are handled before changes are published.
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
    /// Whether to add a queue for flows with few and small packets. See [`Tunnel::steering`].
    pub has_express_queue: bool,
    /// The UDP port for VXLAN.
    pub vxlan_port: u16,
    /// The directory for files that last until a reboot.
    pub run_dir: std::path::PathBuf,
}

/// What the driver needs of the module [`peer`](weave_peer).
pub struct PeerServices {
    /// The address of the links' socket.
    pub link_address: SocketAddr,
    /// Exports secrets from the TLS sessions of links.
    pub keys: LinkKeys,
    /// Authenticates peers without a link.
    pub trust: MeshTrust,
    /// Opens QUIC connections for packets. `None` if the method `quic` is disabled.
    pub quic: Option<QuicDialer>,
}

/// A command to the driver.
#[derive(Debug)]
pub enum DriverCommand {
    /// A link with a peer is up.
    LinkUp {
        /// The link.
        link: LinkId,
        /// Whether this peer dialled the link.
        dialled: bool,
        /// The peer's address.
        addr: SocketAddr,
        /// Whether the link uses TCP. Its address then receives no UDP.
        is_tcp: bool,
        /// The peer at the other end.
        peer: PeerName,
        /// The peer's authenticated key.
        key: PeerKey,
    },
    /// A link is down.
    LinkDown {
        /// The link.
        link: LinkId,
        /// Whether the secret that admitted the peer is no longer valid.
        withdrawn: bool,
    },
    /// A peer has sent an offer for a session with the keys of a link.
    Offer {
        /// The link.
        link: LinkId,
        /// The sender.
        peer: PeerName,
        /// The offer.
        offer: SessionOffer,
    },
    /// Replaces the list of peers without a link. Keys with them are negotiated through the mesh.
    UnlinkedPeers(Vec<UnlinkedPeer>),
    /// Closes the sessions with a peer at once, because another key may get its name.
    CloseSessions(PeerName),
    /// The data plane of a peer has sent a message through the mesh.
    Handshake {
        /// The sender. Not authenticated.
        from: PeerName,
        /// A step of the handshake.
        message: MeshHandshake,
    },
    /// Sends a probe.
    Probe(Probe),
    /// Replaces the forwarding table.
    Table(Arc<ForwardingTable>),
}

/// An event from the driver.
#[derive(Debug)]
pub enum DriverEvent {
    /// A message to send on a link.
    Link(LinkId, Message),
    /// A message to send to a peer through the mesh.
    Handshake(PeerName, MeshHandshake),
    /// A peer without a link sends its VXLAN packets from this address.
    VxlanSource(PeerName, IpAddr),
    /// Authentic records of a peer come from a new address.
    Roamed(PeerName, IpAddr),
    /// A transport to a peer is up or down. A transport is what carries records or VXLAN packets to the peer.
    Transport(TransportEvent),
    /// A peer has answered a probe.
    ProbeReply(ProbeReply),
    /// Pods have recently sent packets to these peers, or received packets from a remote or on-demand peer.
    Traffic(Vec<PeerName>),
    /// This peer has sent an urgent probe: packets from its pods to this node may be lost.
    UrgentProbe(PeerName),
    /// One of [`ForwardingTable::remote_peers`] has sent a probe or a key confirmation directly, by this method.
    Contact(PeerName, Method),
    /// This node has recently relayed packets to these peers.
    Relayed(Vec<PeerName>),
    /// New statistics.
    Stats(Box<DataplaneStats>),
}

/// The driver of the userspace tunnels.
pub struct Driver {
    settings: DriverSettings,
    /// The error says why encrypted tunnels are disabled.
    tunnel: Result<Tunnel, TunnelError>,
    link_address: SocketAddr,
    keys: LinkKeys,
    commands: mpsc::UnboundedReceiver<DriverCommand>,
    events: mpsc::UnboundedSender<DriverEvent>,
    links: LinkOffers,
    mesh_handshakes: MeshHandshakes,
    sessions: Sessions,
    /// `None` if the method `quic` is disabled.
    quic: Option<QuicDialer>,
    quic_connector: QuicConnector<TunnelConnection>,
    /// The probers for IPv4 and IPv6.
    probers: [VxlanProber; 2],
    table: Arc<ForwardingTable>,
    /// The probes without a reply by their nonce.
    pending_probes: BTreeMap<u64, PendingProbe>,
    offload_tests: OffloadTests,
    /// How many tests have turned UDP segmentation off, and have not reverted that.
    udp_turn_offs: u32,
    reported_transports: BTreeMap<(PeerName, weave_paths::Transport), TransportEvent>,
    reported_vxlan: publish::ReportedVxlan,
    engine_peers: Vec<PeerConfig>,
    /// Whether changes have to be published.
    is_dirty: bool,
    underlay: UnderlayMtu,
    underlay_checked: Instant,
    last_tick: Instant,
    traffic: Traffic,
    stats_reporter: StatsReporter,
}

/// What woke the task.
enum Wake {
    Command(Option<DriverCommand>),
    Engine(Option<Event>),
    VxlanProbe(ReceivedProbe),
    UnderlayChanged,
    Traffic(Vec<PeerName>),
    QuicConnection(Option<DataConnectionEvent>),
    SecretsChanged,
    OffloadRound,
    Tick,
}

impl Driver {
    /// Creates a driver. If `tunnel` is an error, only VXLAN is available, and the error is reported for all other
    /// methods.
    pub fn new(
        settings: DriverSettings,
        tunnel: Result<Tunnel, TunnelError>,
        services: PeerServices,
        commands: mpsc::UnboundedReceiver<DriverCommand>,
        events: mpsc::UnboundedSender<DriverEvent>,
    ) -> Self {
        let PeerServices { link_address, keys, trust, quic } = services;
        let tunnel = tunnel.and_then(|tunnel| tunnel.with_link_port(&settings, link_address));
        let probers =
            [VxlanProber::new(names::VXLAN, settings.name), VxlanProber::new(names::VXLAN6, settings.name)];
        let mesh_handshakes = MeshHandshakes::new(settings.name, trust);
        Self {
            underlay: UnderlayMtu::new(settings.vxlan_port),
            settings,
            tunnel,
            link_address,
            keys,
            commands,
            events,
            links: LinkOffers::default(),
            mesh_handshakes,
            sessions: Sessions::default(),
            quic,
            quic_connector: QuicConnector::default(),
            probers,
            table: Arc::default(),
            pending_probes: BTreeMap::new(),
            offload_tests: OffloadTests::new(
                u64::from_ne_bytes(weave_os::random::random_bytes()),
                Instant::now(),
            ),
            udp_turn_offs: 0,
            reported_transports: BTreeMap::new(),
            reported_vxlan: publish::ReportedVxlan::default(),
            engine_peers: Vec::new(),
            is_dirty: false,
            underlay_checked: Instant::now(),
            last_tick: Instant::now(),
            traffic: Traffic::default(),
            stats_reporter: StatsReporter::default(),
        }
    }

    /// Runs until the channel of commands is closed. `notes` gets the warnings.
    pub async fn run(mut self, notes: Notes) {
        // Opening the watch lists the devices, and so waits while other programs change any.
        let mut underlay_watch = None;
        match tokio::task::spawn_blocking(UnderlayWatch::open).await {
            Ok(Ok(watch)) => underlay_watch = Some(watch),
            Ok(Err(error)) => {
                let warning = format!("a new MTU of the node's devices is noticed late: {error}");
                notes.set(ProblemKind::UnderlayMtu, Some(warning));
            }
            Err(_cancelled) => {}
        }
        let mut offload_fixes = self.start_offload_fixes(&notes);
        loop {
            match self.wait(&mut underlay_watch, &notes).await {
                Wake::Command(None) => return,
                Wake::Command(Some(command)) => {
                    self.handle_command(command);
                    // Handle all waiting commands before the changes are published.
                    for _ in 0..COMMANDS_PER_TURN {
                        let Ok(command) = self.commands.try_recv() else { break };
                        self.handle_command(command);
                    }
                }
                Wake::Engine(Some(event)) => self.on_engine_event(event),
                Wake::Engine(None) => self.on_device_lost(),
                Wake::VxlanProbe(probe) => self.on_vxlan_probe(probe),
                Wake::UnderlayChanged => {
                    self.underlay.invalidate();
                    self.mark_dirty();
                }
                Wake::Traffic(peers) => self.report_traffic(peers),
                Wake::QuicConnection(event) => self.on_connection_event(event),
                Wake::SecretsChanged => self.on_secrets(),
                Wake::OffloadRound => self.offload_tests.handle_timeout(Instant::now()),
                Wake::Tick => self.on_tick(),
            }
            self.run_offload_actions(&mut offload_fixes);
            if std::mem::take(&mut self.is_dirty) {
                self.publish_changes();
            }
        }
    }

    async fn wait(&mut self, underlay_watch: &mut Option<UnderlayWatch>, notes: &Notes) -> Wake {
        // The tick is a point in time, not a duration, so that frequent events do not postpone it.
        let next = self.next_tick();
        let [ipv4_prober, ipv6_prober] = &mut self.probers;
        let engine_event = or_pending(self.tunnel.as_mut().ok().map(Tunnel::event));
        let quic_event = or_pending(self.quic.as_mut().map(|quic| quic.events.recv()));
        let tick = or_pending(next.map(|next| tokio::time::sleep_until(next.into())));
        let round =
            or_pending(self.offload_tests.next_timeout().map(|next| tokio::time::sleep_until(next.into())));
        let underlay_change = or_pending(underlay_watch.as_mut().map(UnderlayWatch::changed));
        tokio::select! {
            command = self.commands.recv() => Wake::Command(command),
            event = engine_event => Wake::Engine(event),
            probe = ipv4_prober.recv() => Wake::VxlanProbe(probe),
            probe = ipv6_prober.recv() => Wake::VxlanProbe(probe),
            () = underlay_change => Wake::UnderlayChanged,
            peers = self.traffic.kernel_sample(notes) => Wake::Traffic(peers),
            event = quic_event => Wake::QuicConnection(event),
            () = self.mesh_handshakes.trust_changed() => Wake::SecretsChanged,
            () = round => Wake::OffloadRound,
            () = tick => Wake::Tick,
        }
    }

    /// Returns when [`Self::on_tick`] is due. `None` if there is nothing to check.
    fn next_tick(&self) -> Option<Instant> {
        let is_idle = self.tunnel.is_err() || (self.sessions.is_empty() && self.links.is_empty());
        if is_idle && self.table.vteps.is_empty() {
            return None;
        }
        let tick = if self.sessions.has_unconfirmed() {
            self.last_tick + CONFIRM_INTERVAL
        } else {
            align(self.last_tick + TICK)
        };
        match self.mesh_handshakes.next_due() {
            Some(handshake) if self.tunnel.is_ok() => Some(tick.min(handshake)),
            Some(_) | None => Some(tick),
        }
    }

    fn handle_command(&mut self, command: DriverCommand) {
        let now = Instant::now();
        match command {
            DriverCommand::LinkUp { link, dialled, addr, is_tcp, peer, key } => {
                self.quic_connector.link_up(link, peer, ControlLink { addr, key, dialled, since: now });
                self.underlay.invalidate_one(addr.ip());
                self.links.up(link, peer, dialled, if is_tcp { SocketAddr::new(addr.ip(), 0) } else { addr });
                self.links.assign_index(link, &self.sessions, random_index, now);
                self.send_offers(now);
                self.mark_dirty();
            }
            DriverCommand::LinkDown { link, withdrawn } => {
                self.links.down(link);
                self.sessions.link_down(link, withdrawn, now);
                self.quic_connector.link_down(link, withdrawn, now);
                self.run_quic_actions(now);
                self.mark_dirty();
            }
            DriverCommand::Offer { link, peer, offer } => match self.links.on_peer_offer(link, peer, offer) {
                // The peer repeats its offer, so it has not received a record yet.
                Some(index) => self.send_key_confirmation(index),
                None => self.open_negotiated_session(link),
            },
            DriverCommand::UnlinkedPeers(unlinked) => self.on_unlinked_peers(unlinked),
            DriverCommand::CloseSessions(peer) => self.close_sessions(peer),
            DriverCommand::Handshake { from, message } => self.on_handshake(from, &message),
            DriverCommand::Probe(probe) => self.send_probe(probe),
            DriverCommand::Table(table) => {
                self.table = table;
                self.update_wanted_quic(now);
                self.mark_dirty();
            }
        }
    }

    fn close_sessions(&mut self, peer: PeerName) {
        let Ok(tunnel) = &self.tunnel else { return };
        for index in self.sessions.remove_peer(peer) {
            tunnel.engine.close_session(index);
        }
        self.mark_dirty();
    }

    fn send_offers(&mut self, now: Instant) {
        let Ok(tunnel) = &self.tunnel else { return };
        for (link, offer) in self.links.offers(self.offer_params(tunnel), &self.sessions, now) {
            self.emit(DriverEvent::Link(link, Message::Offer(offer)));
        }
    }

    /// Opens the session of a link if both peers have sent an offer.
    fn open_negotiated_session(&mut self, link: LinkId) {
        let Ok(tunnel) = &self.tunnel else { return };
        let Some(remote) = self.links.remote_address(link) else { return };
        let now = Instant::now();
        let inputs = SessionInputs {
            params: self.offer_params(tunnel),
            record_len: self.underlay.max_packet(remote.ip()) as usize + OVERHEAD,
            export: |context: &[u8]| self.keys.export(link, context),
        };
        if let Some((settings, secret)) = self.links.negotiate(link, inputs, now) {
            if self.sessions.contains(settings.index) {
                tunnel.engine.close_session(settings.index);
            }
            tunnel.engine.open_session(settings, &secret[..], now);
            tunnel.engine.set_remote_link_port(settings.index, remote.port());
            self.sessions.open(settings, Some(link), now);
            self.on_tick();
        } else {
            self.mark_dirty();
        }
    }

    fn offer_params(&self, tunnel: &Tunnel) -> OfferParams {
        let port = if self.settings.accepts_udp { SLEEVE_PORT } else { 0 };
        OfferParams { suites: suites(), queues: tunnel.queues, port }
    }

    fn on_engine_event(&mut self, event: Event) {
        match event {
            Event::Probe { peer, session, from, content } => {
                self.on_session_probe(peer, session, from, &content)
            }
            Event::Demand(peer) => self.on_demand(peer),
            Event::Roamed { peer, to } => {
                tracing::info!(%peer, %to, "peer has changed its address");
                self.emit(DriverEvent::Roamed(peer, to.ip().to_canonical()));
            }
            Event::QuicMaxDatagram(_) => self.mark_dirty(),
            Event::QuicLost { quic, reason } => self.on_quic_lost(&quic, &reason),
            Event::DeviceLost => self.on_device_lost(),
        }
    }

    /// Does the periodic work: epochs, idle sessions, repeated offers and key confirmations, the underlay's MTU.
    fn on_tick(&mut self) {
        let now = Instant::now();
        self.last_tick = now;
        self.sample_traffic(now);
        self.report_stats(now);
        if let Ok(tunnel) = &self.tunnel {
            tunnel.engine.on_tick(now);
            let received = |index| Some(tunnel.engine.session_counts(index)?.opened_records);
            for index in self.sessions.expire(received, now) {
                tunnel.engine.close_session(index);
            }
        }
        for index in self.sessions.due_confirmations(now) {
            self.send_key_confirmation(index);
        }
        self.send_offers(now);
        self.run_quic_actions(now);
        self.start_handshakes(now);
        if now >= self.underlay_checked + self.underlay.refresh_interval() {
            self.underlay_checked = now;
            self.offload_tests.retain_peers(|peer| self.table.route(peer).is_some());
            self.underlay.invalidate();
        }
        self.mark_dirty();
    }

    fn sample_traffic(&mut self, now: Instant) {
        let engine = self.tunnel.as_ref().ok().map(|tunnel| &tunnel.engine);
        let with_counts = |(index, peer)| Some((index, peer, engine?.session_counts(index)?));
        let sessions = self.sessions.all().filter_map(with_counts);
        let ActivePeers { mut sent, received, relayed } =
            self.traffic.sample(sessions, self.table.vteps.len(), now);
        // Both peers must keep a session on demand, even if only one of them sends. A NAT that has forgotten a flow opens
        // again only for a packet from inside, so a site that only receives must probe, too.
        sent.extend(
            received
                .into_iter()
                .filter(|&peer| self.table.is_on_demand(peer) || self.table.remote_peers.contains(&peer)),
        );
        self.report_traffic(sent);
        if !relayed.is_empty() {
            self.emit(DriverEvent::Relayed(relayed));
        }
    }

    fn report_traffic(&mut self, peers: Vec<PeerName>) {
        self.offload_tests.handle_traffic(&peers, Instant::now());
        if !peers.is_empty() {
            self.emit(DriverEvent::Traffic(peers));
        }
    }

    /// Creates the device and the engine again after the device was removed. Until then no packet leaves unencrypted,
    /// because the device's routes are gone, too.
    fn on_device_lost(&mut self) {
        tracing::warn!(device = names::TUN, "tunnel device was removed; creating it again");
        self.sessions.clear();
        self.quic_connector.clear();
        self.engine_peers.clear();
        self.mesh_handshakes.reset(Instant::now());
        let steering = self.tunnel.as_mut().ok().and_then(|tunnel| tunnel.steering.take());
        // Drop the old engine first, because it uses the UDP port.
        self.tunnel = Err(TunnelError::DeviceRemoved);
        self.tunnel = Tunnel::start_with(&self.settings, steering)
            .and_then(|tunnel| tunnel.with_link_port(&self.settings, self.link_address));
        if let Err(error) = &self.tunnel {
            tracing::error!(reason = error.to_string(), "encrypted tunnels are disabled");
        }
        self.apply_udp_offload();
        let now = Instant::now();
        for link in self.links.ids() {
            self.links.assign_index(link, &self.sessions, random_index, now);
            self.open_negotiated_session(link);
        }
        self.send_offers(now);
        self.run_quic_actions(now);
        self.mark_dirty();
    }

    fn report_stats(&mut self, now: Instant) {
        let Ok(Tunnel { engine, .. }) = &self.tunnel else { return };
        if !self.stats_reporter.is_due(now) {
            return;
        }

        let mut sessions = BTreeMap::new();
        for peer in self.sessions.peers() {
            let Some((session, _)) = self.sessions.session_for(peer) else { continue };
            let Some(counts) = engine.session_counts(session) else { continue };
            let SessionCounts { sealed_records, opened_records, sending_epoch, .. } = counts;
            sessions.insert(peer, SessionStatus { sealed_records, opened_records, rekeys: sending_epoch });
        }

        let tunnels = tunnel_status(&engine.counters(), &engine.peer_counters());
        let counted = DataplaneStats { tunnels, sessions };
        if let Some(report) = self.stats_reporter.next_report(counted, now) {
            self.emit(DriverEvent::Stats(Box::new(report)));
        }
    }
}

/// Waits for a future, or forever if there is none.
async fn or_pending<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

fn random_index() -> u32 {
    u32::from_ne_bytes(weave_os::random::random_bytes())
}

/// Returns the ciphers that this processor supports well, fastest first.
fn suites() -> &'static [Suite] {
    #[cfg(any(target_arch = "x86_64", target_arch = "x86"))]
    let has_aes = std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "x86", target_arch = "aarch64")))]
    let has_aes = false;
    Suite::offered(has_aes)
}
