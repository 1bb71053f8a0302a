//! Links to other peers: QUIC on one UDP socket, with mutual TLS and one stream of messages per link.
//!
//! The topology (the crate `weave_topology`) decides whom to dial, and whether a peer may stay. This crate
//! dials these addresses, and accepts peers that have the cluster secret. It checks that a peer's name
//! belongs to its key, and converts between bytes and messages.
//!
//! ```text
//!   event loop --dial, send, close--> PeerNet --Command--> ConnectionManager --spawns--> link, link, link …
//!   event loop <------------------------ PeerEvent (bounded queue) -------------------------'
//! ```
//!
//! Two more kinds of connections use the same certificates: [`data`] makes QUIC connections for pods'
//! packets, and [`mesh_tls`] does TLS with peers that have no link with this one. Where UDP does not pass,
//! [`tcp`] carries QUIC in TCP.
//!
//! **Tasks.** `peer connections` accepts and dials. It owns one task `peer link` per connection.
//! `secret file` reads the secret file periodically, and belongs to the caller of [`PeerNet::watch_secrets`].
//! All may be cancelled at any `await`: a dropped QUIC connection closes, and new secrets are applied without
//! an `await` in between.

mod admission;
mod attempt;
mod connection_manager;
mod data;
mod endpoint;
mod event;
mod link;
mod mesh_tls;
mod port_test;
mod proxy;
mod punch;
mod reason;
mod secret;
mod secret_reload;
pub mod send_queue;
mod shared;
pub mod signed_query;
mod tcp;
mod tls;
mod token;
mod udp_socket;
mod watchdog;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use connection_manager::{Command, ConnectionManager};
pub use data::{DataConfig, DataConnectionEvent};
pub use endpoint::Protocol;
pub use event::PeerEvent;
#[cfg(any(test, feature = "testing"))]
pub use mesh_tls::MeshSecrets;
pub use mesh_tls::{
    HandshakeError, HandshakeState, MeshOffer, MeshTls, MeshTrust, PeerCertificate, VerifiedPeer,
};
pub use proxy::{ProxyError, ProxyLogins, ProxySettings, ProxyUrlError, TunnelError};
pub use secret::{SecretError, Secrets, random_secret};
pub use secret_reload::SECRETS_INTERVAL;
use shared::Shared;
use tls::Trust;
pub use tls::{TrustError, list_fingerprint};
pub use token::{InvitationKeys, JoinToken, PREFIXES as TOKEN_PREFIXES, TokenError};
use tokio::sync::{mpsc, watch};
use udp_socket::QuicSocket;
pub use watchdog::{Purpose, Watchdog};
use weave_os::sync::lock;
use weave_os::task::{self, Task};
use weave_proto::PeerKey;
use weave_proto::peer::{Hello, Message, Refusal, RefusalCode};
use weave_reporting::notes::Notes;
use weave_state_files::identity::Identity;
use weave_topology::{DialId, LinkId, Punch, Target, Watch};

/// Time that peers have to acknowledge the closing message.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the closing packets of QUIC after that. They are sent at once, but connections to peers that do
/// not answer would stay for up to three seconds.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// Settings of a [`PeerNet`].
#[derive(Debug, Clone)]
pub struct Settings {
    /// The address to listen on and to dial from. `[::]` means every address of both families.
    pub listen: SocketAddr,
    /// Settings of the connections for pods' packets. `None` if this agent does not support them.
    pub data: Option<DataConfig>,
}

/// Why [`PeerNet::bind`] or [`PeerNet::set_secrets`] failed.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The socket could not be opened.
    #[error(
        "cannot listen on UDP {listen}: {error}; is another agent running? --port and --host choose another address"
    )]
    Socket {
        /// The address to listen on.
        listen: SocketAddr,
        /// The system's error.
        error: std::io::Error,
    },
    /// TLS could not be set up.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The tokio runtime stopped before TLS was set up.
    #[error("the runtime is stopping")]
    Stopping,
}

/// Dials connections for pods' packets.
#[derive(Debug, Clone)]
pub struct DataDialer {
    commands: mpsc::UnboundedSender<Command>,
    socket: Arc<QuicSocket>,
}

impl DataDialer {
    /// Sets whether these connections leave the segmentation of their UDP packets to the kernel and the NIC.
    pub fn set_gso(&self, uses_gso: bool) {
        self.socket.set_gso(uses_gso);
    }

    /// Dials the peer with this key at the address of its link. One [`DataConnectionEvent`] reports the
    /// result. Does nothing if [`Settings::data`] is `None`.
    pub fn open(&self, addr: SocketAddr, key: PeerKey) {
        // Fails only during shutdown.
        let _ = self.commands.send(Command::DialData { addr, key });
    }
}

/// All links of this peer. Dropping it cuts them. [`shutdown`](Self::shutdown) notifies the peers first.
pub struct PeerNet {
    handle: PeerNetHandle,
    socket: Arc<QuicSocket>,
    manager: Task,
}

/// The part of a [`PeerNet`] that the task `secret file` needs, too.
#[derive(Clone)]
struct PeerNetHandle {
    shared: Arc<Shared>,
    identity: Identity,
    endpoint: quinn::Endpoint,
    commands: mpsc::UnboundedSender<Command>,
    trust: Arc<watch::Sender<Trust>>,
}

impl PeerNet {
    /// Opens the socket and starts to listen. Each new connection sends the current `hello` with a random
    /// nonce. Logs a warning for each weak secret. Takes about 100 ms per secret.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be opened or TLS cannot be set up.
    pub async fn bind(
        settings: Settings,
        identity: Identity,
        secrets: Secrets,
        hello: watch::Receiver<Hello>,
        events: mpsc::Sender<PeerEvent>,
    ) -> Result<Self, BindError> {
        let Settings { listen, data } = settings;
        let socket_error = |error| BindError::Socket { listen, error };
        // The socket comes before the slow derivation of keys, so that a port in use is reported at once.
        let socket = endpoint::socket(listen).and_then(QuicSocket::new).map_err(socket_error)?;
        let trust = derive_trust(secrets, identity.clone()).await?;
        let max_udp_payload = data.as_ref().map(|data| data.max_udp_payload);
        let endpoint =
            endpoint::open(Arc::clone(&socket), &trust, &identity, max_udp_payload).map_err(socket_error)?;

        let shared = Arc::new(Shared {
            links: Mutex::default(),
            tcp_links: Mutex::default(),
            hello,
            events,
            data,
            listen: endpoint.local_addr().map_err(socket_error)?,
        });

        // The topology limits the length of this queue: it has at most one dial per target.
        let (commands, inbox) = mpsc::unbounded_channel();
        let trust = Arc::new(watch::Sender::new(trust));
        let manager = ConnectionManager::new(endpoint.clone(), Arc::clone(&shared), trust.subscribe(), inbox);
        let handle = PeerNetHandle { shared, identity, endpoint, commands, trust };
        Ok(Self { handle, socket, manager: task::spawn("peer connections", manager.run()) })
    }

    /// Returns the address of the socket, with the port that the system chose if port 0 was requested.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.handle.endpoint.local_addr()
    }

    /// Returns the TLS settings for peers without a link. They follow changes of the secrets.
    pub fn mesh_trust(&self) -> MeshTrust {
        MeshTrust::new(self.handle.trust.subscribe())
    }

    /// Dials `addr`. One [`PeerEvent`] with the id `dial` reports the result.
    pub fn dial(&self, dial: DialId, addr: SocketAddr) {
        self.handle.command(Command::Dial { dial, addr });
    }

    /// Accepts connections on `listener`, if there is one, and dials later TCP targets with these settings.
    pub fn use_tcp(&self, listener: Option<tokio::net::TcpListener>, proxy: ProxySettings) {
        self.handle.command(Command::UseTcp { listener, proxy });
    }

    /// Dials a TCP target. One [`PeerEvent`] with the id `dial` reports the result.
    pub fn dial_tcp(&self, dial: DialId, target: Target) {
        self.handle.command(Command::DialTcp { dial, target });
    }

    /// Sends a datagram that opens this node's NAT. If that fails, the dial that follows may fail, and the
    /// status shows that.
    pub fn punch(&self, punch: Punch) {
        if let Err(error) = punch::send(self.handle.shared.listen.ip(), punch) {
            tracing::debug!(to = %punch.to, %error, "cannot send a datagram that opens the NAT");
        }
    }

    /// Returns the dialer of connections for pods' packets.
    pub fn data_dialer(&self) -> DataDialer {
        DataDialer { commands: self.handle.commands.clone(), socket: Arc::clone(&self.socket) }
    }

    /// Queues a message for a link and returns at once. A newer message replaces an older one that has not
    /// been sent yet (see [`send_queue`]). Does nothing if the link is gone.
    pub fn send(&self, link: LinkId, message: Message) {
        if let Some(link) = lock(&self.handle.shared.links).get(&link) {
            link.send(message);
        }
    }

    /// Changes how often a link is probed, or requests a test of it. Does nothing if the link is gone.
    pub fn watch_link(&self, link: LinkId, watch: Watch) {
        if let Some(link) = lock(&self.handle.shared.links).get(&link) {
            link.handle_watch(watch);
        }
    }

    /// Returns true if the link is up.
    pub fn has(&self, link: LinkId) -> bool {
        lock(&self.handle.shared.links).contains_key(&link)
    }

    /// Closes a link and sends the reason to the peer. Does nothing if the link is gone.
    pub fn close(&self, link: LinkId, refusal: Refusal) {
        if let Some(link) = lock(&self.handle.shared.links).get(&link) {
            link.close(refusal);
        }
    }

    /// Replaces the secrets. Closes links to peers whose certificate none of the new ones has signed. Such a
    /// peer's handshake in progress is refused at its end. It can connect again once it uses one of them.
    ///
    /// # Errors
    /// Returns an error if TLS cannot be set up. The old secrets then stay in use.
    pub async fn set_secrets(&self, secrets: Secrets) -> Result<(), BindError> {
        self.handle.set_secrets(secrets).await
    }

    /// Starts a task that applies changes of the secret file within [`SECRETS_INTERVAL`]. `in_use` is the
    /// file's content at the start. If the file is unreadable or has no secret, the task logs a warning and
    /// keeps the old secrets.
    pub fn watch_secrets(&self, path: PathBuf, in_use: Secrets, notes: Notes) -> Task {
        task::spawn("secret file", secret_reload::run(self.handle.clone(), path, in_use, notes))
    }

    /// Closes all links with code [`RefusalCode::Goodbye`], then the socket. Sends no more events after it
    /// returns. Takes at most [`SHUTDOWN_TIMEOUT`] and [`DRAIN_TIMEOUT`].
    pub async fn shutdown(self) {
        let goodbye = Refusal { code: RefusalCode::Goodbye, text: "the agent is stopping".to_owned() };
        let PeerNetHandle { shared, endpoint, .. } = &self.handle;
        endpoint.set_server_config(None);
        for link in lock(&shared.links).values() {
            link.close(goodbye.clone());
        }
        self.handle.command(Command::Stop);

        // Peers that have not acknowledged the refusal by then get the same reason from QUIC's closing
        // packet.
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.manager.finished()).await.is_err() {
            tracing::debug!("some peers have not acknowledged the shutdown");
        }
        endpoint.close(u32::from(goodbye.code).into(), goodbye.text.as_bytes());
        if tokio::time::timeout(DRAIN_TIMEOUT, endpoint.wait_idle()).await.is_err() {
            tracing::debug!("stopping while connections are still draining");
        }
    }
}

impl PeerNetHandle {
    fn command(&self, command: Command) {
        // Fails only during shutdown.
        let _ = self.commands.send(command);
    }

    async fn set_secrets(&self, secrets: Secrets) -> Result<(), BindError> {
        let trust = derive_trust(secrets, self.identity.clone()).await?;
        self.endpoint.set_server_config(Some(endpoint::server_config(Arc::clone(&trust.server))));
        // This precedes the check of the links. A link that is registered after that check then finds the
        // new secrets, and checks itself.
        self.trust.send_replace(trust.clone());
        for link in lock(&self.shared.links).values() {
            if !trust.is_trusted(link.certificate()) {
                link.close(Refusal { code: RefusalCode::SecretWithdrawn, text: String::new() });
            }
        }
        Ok(())
    }
}

/// Derives keys and certificates from the secrets, on a thread for blocking work. Logs a warning for each
/// weak secret.
async fn derive_trust(secrets: Secrets, identity: Identity) -> Result<Trust, BindError> {
    for warning in secrets.warnings() {
        tracing::warn!("{warning}");
    }
    let derived = tokio::task::spawn_blocking(move || Trust::new(&secrets, &identity)).await;
    match derived {
        Ok(trust) => Ok(trust?),
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_cancelled) => Err(BindError::Stopping),
    }
}

#[cfg(test)]
mod tests;
