//! Accepts and dials QUIC connections, and runs one task per link.
//!
//! `PeerNet` sends the commands. A connection becomes a link after the TLS handshake and the *hellos*, the first messages, in
//! which the peers introduce themselves. Connections for pods' packets are passed to the module `data`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use quinn::{Connecting, ConnectionError, Incoming};
use tokio::sync::{mpsc, watch};
use weave_base::task::TaskGroup;
use weave_proto::PeerKey;
use weave_proto::peer::Hello;
use weave_topology::{DialId, Direction, LinkId, LinkUp, Reason};

use super::admission::{Admission, Verdict};
use super::data::{self, DataConfig};
use super::endpoint;
use super::event::PeerEvent;
use super::link::{self, EstablishedLink, HELLO_TIMEOUT, LinkHandle, lock};
use super::reason::{Stage, explain, is_abandoned};
use super::tls::Trust;

/// A request to the connection manager.
pub(super) enum Command {
    /// Dial a peer and make a link.
    Dial { dial: DialId, addr: SocketAddr },
    /// Dial the peer with this key and make a connection for pods' packets.
    DialData { addr: SocketAddr, key: PeerKey },
    /// Use these certificates for new connections.
    SetTrust(Box<Trust>),
    /// Accept and dial no more. End when all links have ended.
    Stop,
}

/// State that [`super::PeerNet`], the connection manager and the tasks of the links share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) links: Mutex<BTreeMap<LinkId, Arc<LinkHandle>>>,
    pub(super) hello: watch::Receiver<Hello>,
    pub(super) events: mpsc::Sender<PeerEvent>,
    pub(super) data: Option<DataConfig>,
    /// The address of the endpoint.
    pub(super) listen: SocketAddr,
}

impl Shared {
    async fn send(&self, event: PeerEvent) {
        // Fails only if the event loop has ended.
        let _ = self.events.send(event).await;
    }
}

pub(super) struct ConnectionManager {
    endpoint: quinn::Endpoint,
    shared: Arc<Shared>,
    trust: Trust,
    commands: mpsc::UnboundedReceiver<Command>,
    admission: Admission,
    /// Number of inbound handshakes in progress.
    handshakes: Arc<AtomicUsize>,
    next_link: Arc<AtomicU64>,
    tasks: TaskGroup<()>,
}

impl ConnectionManager {
    pub(super) fn new(
        endpoint: quinn::Endpoint,
        shared: Arc<Shared>,
        trust: Trust,
        commands: mpsc::UnboundedReceiver<Command>,
    ) -> Self {
        Self {
            endpoint,
            shared,
            trust,
            commands,
            admission: Admission::default(),
            handshakes: Arc::default(),
            next_link: Arc::default(),
            tasks: TaskGroup::new("peer link"),
        }
    }

    /// Serves until it is stopped, then until the last link has ended. Pending attempts are dropped, because an attempt
    /// to an address without a peer takes seconds to fail.
    pub(super) async fn run(mut self) {
        loop {
            tokio::select! {
                incoming = self.endpoint.accept() => match incoming {
                    Some(incoming) => self.on_incoming(incoming),
                    None => break,
                },
                command = self.commands.recv() => match command {
                    Some(Command::Dial { dial, addr }) => self.on_dial(dial, addr),
                    Some(Command::DialData { addr, key }) => self.on_dial_data(addr, key),
                    Some(Command::SetTrust(trust)) => self.trust = *trust,
                    Some(Command::Stop) | None => break,
                },
                Some(()) = self.tasks.next() => {}
            }
        }
        while !lock(&self.shared.links).is_empty() && self.tasks.next().await.is_some() {}
    }

    fn on_incoming(&mut self, incoming: Incoming) {
        let source = incoming.remote_address().ip().to_canonical();
        let handshakes = self.handshakes.load(Ordering::Relaxed);
        let validated = incoming.remote_address_validated();
        match self.admission.handle_attempt(source, validated, handshakes, Instant::now()) {
            Verdict::Admit => self.accept(incoming),
            // QUIC forbids a second Retry. This verdict is given only for addresses that are not validated.
            Verdict::Retry => {
                let _ = incoming.retry().map_err(|error| error.into_incoming().ignore());
            }
            Verdict::Ignore => incoming.ignore(),
        }
    }

    fn accept(&mut self, incoming: Incoming) {
        let handshake = HandshakeGuard::new(&self.handshakes);
        if data::is_data_connection(&incoming)
            && let Some(data) = self.shared.data.clone()
        {
            let trust = self.trust.clone();
            self.tasks.spawn(async move {
                data::accept(incoming, data, trust).await;
                drop(handshake);
            });
        } else {
            self.tasks.spawn(self.attempt(None).accept(incoming, handshake));
        }
    }

    fn on_dial(&mut self, dial: DialId, addr: SocketAddr) {
        let config = endpoint::client_config(Arc::clone(&self.trust.client));
        let connecting = endpoint::connect(&self.endpoint, config, addr);
        self.tasks.spawn(self.attempt(Some(dial)).dial(dial, connecting));
    }

    fn on_dial_data(&mut self, addr: SocketAddr, key: PeerKey) {
        if let Some(data) = self.shared.data.clone() {
            self.tasks.spawn(data::dial(self.endpoint.clone(), addr, key, data, self.trust.clone()));
        }
    }

    fn attempt(&self, dial: Option<DialId>) -> ConnectionAttempt {
        ConnectionAttempt { shared: Arc::clone(&self.shared), next_link: Arc::clone(&self.next_link), dial }
    }
}

/// Counts an inbound handshake while it is in progress.
struct HandshakeGuard(Arc<AtomicUsize>);

impl HandshakeGuard {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for HandshakeGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection that may become a link.
struct ConnectionAttempt {
    shared: Arc<Shared>,
    next_link: Arc<AtomicU64>,
    /// `None` if the other peer dialled.
    dial: Option<DialId>,
}

impl ConnectionAttempt {
    async fn accept(self, incoming: Incoming, handshake: HandshakeGuard) {
        let addr = endpoint::canonical(incoming.remote_address());
        let established = match incoming.accept() {
            Ok(connecting) => self.establish(connecting).await,
            Err(error) => Err(Failure::Handshake(error)),
        };
        drop(handshake);
        match established {
            Ok(link) => self.run(link).await,
            // Port scanners and forged packets start handshakes that never continue.
            Err(Failure::Handshake(ConnectionError::TimedOut)) => {
                tracing::debug!(%addr, "inbound handshake timed out");
            }
            Err(failure) => match failure.into_reason() {
                reason if is_abandoned(&reason) => tracing::debug!(%addr, "inbound handshake was abandoned"),
                reason => self.shared.send(PeerEvent::Refused { addr, reason }).await,
            },
        }
    }

    async fn dial(self, dial: DialId, connecting: Result<Connecting, String>) {
        let established = match connecting {
            Ok(connecting) => self.establish(connecting).await.map_err(Failure::into_reason),
            Err(text) => Err(Reason::from(text)),
        };
        match established {
            Ok(link) => self.run(link).await,
            Err(reason) => self.shared.send(PeerEvent::DialFailed { dial, reason }).await,
        }
    }

    /// Completes the TLS handshake and exchanges hellos.
    async fn establish(&self, connecting: Connecting) -> Result<EstablishedLink, Failure> {
        let establish = async {
            let connection = connecting.await.map_err(Failure::Handshake)?;
            let link = link::exchange_hellos(connection, self.dial.is_some(), &self.shared.hello).await;
            link.map_err(Failure::Hello)
        };
        tokio::time::timeout(HELLO_TIMEOUT, establish).await.unwrap_or_else(|_| {
            let text = "the other side holds the cluster secret, but sent no hello within 10 seconds";
            Err(Failure::Hello(Reason::from(text)))
        })
    }

    /// Reports the link, runs it, and reports its end.
    async fn run(self, established: EstablishedLink) {
        let Self { shared, next_link, dial } = self;
        let link = LinkId(next_link.fetch_add(1, Ordering::Relaxed));
        let up = LinkUp {
            link,
            dial,
            direction: if dial.is_some() { Direction::Outbound } else { Direction::Inbound },
            addr: established.remote_addr(),
            local: endpoint::source(shared.listen, established.remote_addr()),
            key: established.key,
            hello: established.hello.clone(),
            nonce: established.nonce,
        };
        // Register the link before the event is sent, because the receiver may use it at once.
        lock(&shared.links).insert(link, Arc::clone(&established.handle));
        let registration = LinkRegistration { links: &shared.links, link };
        if shared.events.send(PeerEvent::LinkUp(Box::new(up))).await.is_err() {
            return;
        }
        let reason = established.run(link, &shared.events).await;
        drop(registration);
        shared.send(PeerEvent::LinkDown { link, reason }).await;
    }
}

/// Removes a link from the table when its task ends or is cancelled.
struct LinkRegistration<'a> {
    links: &'a Mutex<BTreeMap<LinkId, Arc<LinkHandle>>>,
    link: LinkId,
}

impl Drop for LinkRegistration<'_> {
    fn drop(&mut self) {
        lock(self.links).remove(&self.link);
    }
}

/// The step at which an attempt failed.
enum Failure {
    Handshake(ConnectionError),
    Hello(Reason),
}

impl Failure {
    fn into_reason(self) -> Reason {
        match self {
            Self::Handshake(error) => explain(&error, Stage::Connecting),
            Self::Hello(reason) => reason,
        }
    }
}
