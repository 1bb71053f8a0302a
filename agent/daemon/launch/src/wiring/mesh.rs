//! Starts what talks to other nodes: the links, and the driver of the encrypted tunnels.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, bail};
use tokio::sync::{mpsc, watch};
use weave_dataplane::driver::{
    Driver, DriverCommand, DriverEvent, DriverSettings, LinkEnd, PeerServices, QuicDialer, Tunnel,
    TunnelError,
};
use weave_dataplane::sleeve;
use weave_event_loop::{Input, MembersReceiver};
use weave_links::{DataConfig, DataConnectionEvent, MeshTrust, PeerEvent, PeerNet, Secrets};
use weave_members::MembersView;
use weave_paths::Method;
use weave_proto::peer::{Hello, RefusalCode};
use weave_proto::{PeerKey, PeerName};
use weave_settings::TunnelSettings;
use weave_state_files::identity::Identity;
use weave_topology::Direction;

use super::tasks::EarlyEnd;
use super::{PEER_EVENTS, Wiring};

/// How this peer proves itself to others.
pub(super) struct Credentials {
    pub(super) identity: Identity,
    pub(super) secrets: Secrets,
    /// The file that `secrets` come from. The agent follows its changes.
    pub(super) secret_file: Option<PathBuf>,
}

/// The channels that connect links and tunnels to the event loop and to its executor, which carries out the
/// control plane's outputs.
pub(super) struct MeshChannels {
    /// What this peer sends first on each new link.
    pub(super) hello: watch::Receiver<Hello>,
    /// Takes the events of links to the event loop, except `LinkUp`.
    pub(super) loop_events: mpsc::Sender<PeerEvent>,
    pub(super) reports: mpsc::UnboundedSender<DriverEvent>,
    /// Takes commands to the tunnel driver, which reads them from `command_queue`.
    pub(super) commands: mpsc::UnboundedSender<DriverCommand>,
    pub(super) command_queue: mpsc::UnboundedReceiver<DriverCommand>,
}

/// The tunnels in user space, before their driver runs.
pub(super) struct Tunnels {
    /// The device and the sockets, or the reason why there are none.
    pub(super) opened: Result<Tunnel, Arc<TunnelError>>,
    driver_settings: DriverSettings,
    /// `None` unless QUIC connections may carry packets.
    quic: Option<QuicChannel>,
}

/// The channel on which [`PeerNet`] reports the QUIC connections that carry packets.
struct QuicChannel {
    /// The settings of these connections, with the channel's sender.
    config: DataConfig,
    connections: mpsc::UnboundedReceiver<DataConnectionEvent>,
}

impl QuicChannel {
    fn new() -> Self {
        let (events, connections) = mpsc::unbounded_channel();
        let config = DataConfig {
            tune: sleeve::configure_transport,
            max_udp_payload: sleeve::MAX_UDP_PAYLOAD,
            events,
        };
        Self { config, connections }
    }
}

impl Tunnels {
    /// Opens the device and the sockets. If that fails, the agent runs without them.
    pub(super) fn open(settings: &TunnelSettings, driver_settings: DriverSettings) -> Self {
        let opened = if settings.allows_user_space() {
            Tunnel::start(&driver_settings).inspect_err(|error| {
                tracing::warn!(reason = error.to_string(), "encrypted tunnels are not available")
            })
        } else {
            Err(TunnelError::Disabled)
        };
        let uses_quic = opened.is_ok() && settings.allows(Method::Quic);
        let quic = if uses_quic { Some(QuicChannel::new()) } else { None };
        Self { opened: opened.map_err(Arc::new), driver_settings, quic }
    }
}

impl Wiring {
    /// Opens the socket for links on one of the addresses, and starts the tunnel driver.
    pub(super) async fn spawn_mesh(
        &mut self,
        addresses: Vec<SocketAddr>,
        credentials: Credentials,
        tunnels: Tunnels,
        channels: MeshChannels,
    ) -> Result<PeerNet> {
        let MeshChannels { hello, loop_events, reports, commands, command_queue } = channels;
        let link_events = self.spawn_event_distribution(loop_events, commands);
        let quic_config = tunnels.quic.as_ref().map(|quic| &quic.config);
        let peers = bind(&addresses, quic_config, &credentials, hello, link_events).await?;
        self.spawn_secret_tasks(&peers, credentials);
        let quic = tunnels.quic.map(|channel| self.spawn_quic_admission(&peers, channel));

        let link_address = peers.local_addr()?;
        let services = PeerServices { link_address, trust: peers.mesh_trust(), quic };
        let driver = Driver::new(tunnels.driver_settings, tunnels.opened, services, command_queue, reports);
        self.spawn_endless("the tunnel driver", EarlyEnd::EventLoopGone, driver.run(self.notes.clone()));
        Ok(peers)
    }

    /// Starts [`distribute_events`]. Returns the sender on which links report to it.
    fn spawn_event_distribution(
        &mut self,
        loop_events: mpsc::Sender<PeerEvent>,
        commands: mpsc::UnboundedSender<DriverCommand>,
    ) -> mpsc::Sender<PeerEvent> {
        let (sender, link_events) = mpsc::channel(PEER_EVENTS);
        let distribution = distribute_events(link_events, self.inputs.clone(), loop_events, commands);
        self.spawn_endless("the queue of peers' events", EarlyEnd::EventLoopGone, distribution);
        sender
    }

    /// Starts the tasks that follow the secret file, and that report the accepted secrets.
    fn spawn_secret_tasks(&mut self, peers: &PeerNet, credentials: Credentials) {
        if let Some(path) = credentials.secret_file {
            let watch = peers.watch_secrets(path, credentials.secrets, self.notes.clone());
            self.spawn_endless("the watch of the secret file", EarlyEnd::Unexpected, watch.finished());
        }
        let report = report_secrets(peers.mesh_trust(), self.inputs.clone());
        self.spawn_endless("the reports of secrets", EarlyEnd::EventLoopGone, report);
    }

    /// Starts [`admit_data_connections`]. Returns the tunnel driver's access to the admitted connections.
    fn spawn_quic_admission(&mut self, peers: &PeerNet, channel: QuicChannel) -> QuicDialer {
        let (sender, admitted) = mpsc::unbounded_channel();
        let admission = admit_data_connections(channel.connections, self.members.clone(), sender);
        self.spawn_endless("the admission of data connections", EarlyEnd::Unexpected, admission);
        QuicDialer { dialer: peers.data_dialer(), events: admitted }
    }
}

/// Listens on the first address that works. If none does, returns the error of the last, and logs the others.
async fn bind(
    addresses: &[SocketAddr],
    quic_config: Option<&DataConfig>,
    Credentials { identity, secrets, .. }: &Credentials,
    hello: watch::Receiver<Hello>,
    link_events: mpsc::Sender<PeerEvent>,
) -> Result<PeerNet> {
    let mut addresses = addresses.iter().copied().peekable();
    while let Some(listen) = addresses.next() {
        let settings = weave_links::Settings { listen, data: quic_config.cloned() };
        match PeerNet::bind(settings, identity.clone(), secrets.clone(), hello.clone(), link_events.clone())
            .await
        {
            Ok(peers) => {
                let address = peers.local_addr()?;
                tracing::info!("Listening for peers on UDP {address}");
                return Ok(peers);
            }
            // This is no warning, because it is normal on a machine without IPv6.
            Err(error) if addresses.peek().is_some() => {
                tracing::info!(%listen, %error, "cannot listen for peers; trying the next address");
            }
            Err(error) => return Err(error.into()),
        }
    }
    bail!("there is no address to listen on")
}

/// Reports the accepted secrets to the event loop, at once and after each change.
async fn report_secrets(mut trust: MeshTrust, inputs: mpsc::Sender<Input>) {
    while inputs.send(Input::Secrets(trust.fingerprints())).await.is_ok() {
        trust.changed().await;
    }
}

/// Passes the QUIC connections for packets to the tunnel driver. In a locked mesh, closes those that a
/// non-member has dialled.
async fn admit_data_connections(
    mut connections: mpsc::UnboundedReceiver<DataConnectionEvent>,
    members: MembersReceiver,
    admitted: mpsc::UnboundedSender<DataConnectionEvent>,
) {
    while let Some(event) = connections.recv().await {
        if let DataConnectionEvent::Up { peer, key, direction: Direction::Inbound, connection, .. } = &event
            && !is_admitted(&members.borrow(), *peer, key)
        {
            tracing::debug!(%peer, "closing a data connection of a peer that is no member");
            connection.close(
                u32::from(RefusalCode::NotMember).into(),
                b"this node is not a member of the locked mesh",
            );
            continue;
        }
        if admitted.send(event).is_err() {
            break;
        }
    }
}

/// Returns whether a peer may connect, by the rule for links: a locked mesh must list its whole key, and a node
/// that trusts an admin key admits no peer before it has a list.
fn is_admitted(members: &MembersView, peer: PeerName, key: &PeerKey) -> bool {
    match &members.list {
        Some(list) => list.admits(peer, key),
        None => members.admin_key.is_none(),
    }
}

/// Passes the events of links to the event loop. Also notifies the tunnel driver when a link comes up or goes
/// down.
async fn distribute_events(
    mut link_events: mpsc::Receiver<PeerEvent>,
    inputs: mpsc::Sender<Input>,
    loop_events: mpsc::Sender<PeerEvent>,
    commands: mpsc::UnboundedSender<DriverCommand>,
) {
    while let Some(event) = link_events.recv().await {
        let command = driver_command(&event);
        // The event loop reads `inputs` before `loop_events`, and must learn of a new link first.
        let is_queued = if matches!(event, PeerEvent::LinkUp(_)) {
            inputs.send(Input::Peer(event)).await.is_ok()
        } else {
            loop_events.send(event).await.is_ok()
        };
        if !is_queued {
            break;
        }
        // The driver comes second, because the control plane must know a link before the driver sends on it.
        if let Some(command) = command
            && commands.send(command).is_err()
        {
            break;
        }
    }
}

/// Returns the command that reports a change of links to the driver.
fn driver_command(event: &PeerEvent) -> Option<DriverCommand> {
    match event {
        PeerEvent::LinkUp(up) => Some(DriverCommand::LinkUp {
            link: up.link,
            direction: up.direction,
            addr: up.addr,
            is_tcp: up.is_tcp,
            peer: up.hello.name,
            key: up.key,
            features: up.hello.features,
        }),
        PeerEvent::LinkDown { link, reason } => {
            let is_withdrawn = reason.refusal_code() == Some(RefusalCode::SecretWithdrawn);
            let end = if is_withdrawn { LinkEnd::SecretWithdrawn } else { LinkEnd::Closed };
            Some(DriverCommand::LinkDown { link: *link, end })
        }
        PeerEvent::DialFailed { .. }
        | PeerEvent::Refused { .. }
        | PeerEvent::PortTested { .. }
        | PeerEvent::Message { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use weave_proto::Nickname;
    use weave_proto::peer::members::{Member, MemberList, SeenStamps, Stamp, Stamped};

    use super::*;

    const MEMBER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 7]);
    const REVOKED: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 8]);
    const KEY: PeerKey = PeerKey([7; 32]);
    const OTHER_KEY: PeerKey = PeerKey([8; 32]);
    const ADMIN_KEY: PeerKey = PeerKey([9; 32]);

    fn view_with_one_member(is_locked: bool) -> MembersView {
        let stamp = Stamp::default();
        let member = Member {
            stamp,
            generation: 0,
            name: MEMBER,
            key: KEY,
            nickname: Nickname::lossy("admin"),
            admitted_at: 0,
            invitation: None,
            predecessor: None,
            has_admin_key: true,
        };
        let list = MemberList {
            admin_key: ADMIN_KEY,
            seen: SeenStamps::default(),
            admin_node: Stamped { stamp, value: MEMBER },
            locked: Stamped { stamp, value: is_locked },
            members: vec![member],
            invitations: Vec::new(),
            ended: Vec::new(),
            revoked: Vec::new(),
            settings: Stamped::default(),
            policies: Stamped::default(),
        };
        MembersView { admin_key: Some(ADMIN_KEY), list: Some(Arc::new(list)), ..MembersView::default() }
    }

    #[test]
    fn data_connection_in_a_locked_mesh_needs_a_listed_key() {
        let locked = view_with_one_member(true);

        assert!(is_admitted(&locked, MEMBER, &KEY));
        assert!(!is_admitted(&locked, REVOKED, &OTHER_KEY));
        assert!(!is_admitted(&locked, MEMBER, &OTHER_KEY), "a second key with a member's name");
    }

    #[test]
    fn data_connection_is_refused_until_the_first_list_arrives() {
        let joining = MembersView { admin_key: Some(ADMIN_KEY), ..MembersView::default() };

        assert!(!is_admitted(&joining, MEMBER, &KEY));
    }

    #[test]
    fn data_connection_in_an_unlocked_mesh_needs_no_entry() {
        for view in [MembersView::default(), view_with_one_member(false)] {
            assert!(is_admitted(&view, REVOKED, &OTHER_KEY));
        }
    }
}
