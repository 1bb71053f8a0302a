//! Accepts and dials QUIC connections, and runs one task per link.
//!
//! `PeerNet` sends the commands. A connection becomes a link after the TLS handshake and the *hellos*, the first messages, in
//! which the peers introduce themselves. Connections for pods' packets are passed to the module `data`.
//! The module `tcp` gives a TCP connection its own QUIC endpoint, after which it takes the same steps.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quinn::{Connecting, ConnectionError, Incoming, TransportErrorCode};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use weave_os::sync::lock;
use weave_os::task::TaskGroup;
use weave_proto::PeerKey;
use weave_proto::peer::Hello;
use weave_topology::{DialId, Direction, LinkId, LinkUp, Reason, Target};

use super::admission::{Admission, Verdict};
use super::data::{self, DataAttempt, DataConfig};
use super::endpoint::{self, Protocol};
use super::event::PeerEvent;
use super::link::{self, EstablishedLink, HELLO_TIMEOUT, LinkHandle};
use super::proxy::ProxySettings;
use super::reason::{Stage, explain, for_protocol, is_abandoned};
use super::tcp::{self, Carrier};
use super::tls::Trust;
use super::watchdog::{self, Purpose, Watchdog};

/// Pause after the TCP listener has failed to accept a connection, for example because the agent has too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A request to the connection manager.
pub(super) enum Command {
    /// Dial a peer and make a link.
    Dial { dial: DialId, addr: SocketAddr },
    /// Dial a TCP target and make a link.
    DialTcp { dial: DialId, target: Target },
    /// Accept connections on this socket, and dial TCP targets with these settings.
    UseTcp { listener: Option<TcpListener>, proxy: ProxySettings },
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
    pub(super) tcp_links: Mutex<BTreeMap<LinkId, TcpLink>>,
    pub(super) hello: watch::Receiver<Hello>,
    pub(super) events: mpsc::Sender<PeerEvent>,
    pub(super) data: Option<DataConfig>,
    /// The address of the endpoint.
    pub(super) listen: SocketAddr,
}

/// A link that this peer has dialled by TCP. The connection for pods' packets goes to the same target.
#[derive(Debug, Clone)]
pub(super) struct TcpLink {
    target: Target,
    addr: SocketAddr,
    key: PeerKey,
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
    tcp_listener: Option<TcpListener>,
    proxy: ProxySettings,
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
            tcp_listener: None,
            proxy: ProxySettings::default(),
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
                (stream, addr) = accept_tcp(self.tcp_listener.as_ref()) => self.on_tcp_connection(stream, addr),
                command = self.commands.recv() => match command {
                    Some(Command::DialTcp { dial, target }) => self.on_dial_tcp(dial, target),
                    Some(Command::UseTcp { listener, proxy }) => (self.tcp_listener, self.proxy) = (listener, proxy),
                    Some(Command::Dial { dial, addr }) => self.on_dial(dial, addr),
                    Some(Command::DialData { addr, key }) => self.on_dial_data(addr, key),
                    Some(Command::SetTrust(trust)) => self.trust = *trust,
                    Some(Command::Stop) | None => break,
                },
                Some(()) = self.tasks.next() => {}
            }
        }
        self.tcp_listener = None;
        while !lock(&self.shared.links).is_empty() && self.tasks.next().await.is_some() {}
    }

    fn on_incoming(&mut self, incoming: Incoming) {
        let source = incoming.remote_address().ip().to_canonical();
        let handshakes = self.handshakes.load(Ordering::Relaxed);
        let validated = incoming.remote_address_validated();
        match self.admission.handle_attempt(source, validated, handshakes, Instant::now()) {
            Verdict::Admit => {
                let handshake = HandshakeGuard::new(&self.handshakes);
                self.tasks.spawn(self.attempt(Protocol::Udp).accept(incoming, handshake));
            }
            // QUIC forbids a second Retry. This verdict is given only for addresses that are not validated.
            Verdict::Retry => {
                let _ = incoming.retry().map_err(|error| error.into_incoming().ignore());
            }
            Verdict::Ignore => incoming.ignore(),
        }
    }

    /// Gives a TCP connection the limits of a source that has proved its address. Beyond them, closes it.
    fn on_tcp_connection(&mut self, stream: TcpStream, addr: SocketAddr) {
        let handshakes = self.handshakes.load(Ordering::Relaxed);
        if self.admission.handle_attempt(addr.ip(), true, handshakes, Instant::now()) == Verdict::Admit {
            let handshake = HandshakeGuard::new(&self.handshakes);
            self.tasks.spawn(self.attempt(Protocol::Tcp).accept_tcp(stream, addr, handshake));
        }
    }

    fn on_dial(&mut self, dial: DialId, addr: SocketAddr) {
        let attempt = self.attempt(Protocol::Udp);
        let endpoint = self.endpoint.clone();
        self.tasks.spawn(attempt.dial(dial, endpoint, addr, None));
    }

    fn on_dial_tcp(&mut self, dial: DialId, target: Target) {
        let attempt = self.attempt(Protocol::Tcp);
        let proxy = self.proxy.clone();
        self.tasks.spawn(async move {
            match dial_tcp(&target, &proxy, &attempt.trust).await {
                Ok((endpoint, carrier, addr)) => {
                    carrier.run_beside(attempt.dial(dial, endpoint, addr, Some(target))).await
                }
                Err(reason) => attempt.shared.send(PeerEvent::DialFailed { dial, reason }).await,
            }
        });
    }

    /// Dials a connection for pods' packets on the same way as the link with this address and key.
    fn on_dial_data(&mut self, addr: SocketAddr, key: PeerKey) {
        let tcp_link =
            lock(&self.shared.tcp_links).values().find(|link| (link.addr, link.key) == (addr, key)).cloned();
        let protocol = if tcp_link.is_some() { Protocol::Tcp } else { Protocol::Udp };
        let Some(attempt) = self.attempt(protocol).for_data() else { return };
        let udp = self.endpoint.clone();
        let proxy = self.proxy.clone();
        self.tasks.spawn(async move {
            let Some(TcpLink { target, .. }) = tcp_link else { return attempt.dial(&udp, addr, key).await };
            match dial_tcp(&target, &proxy, &attempt.trust).await {
                Ok((endpoint, carrier, addr)) => carrier.run_beside(attempt.dial(&endpoint, addr, key)).await,
                Err(reason) => attempt.report_failure(key, reason),
            }
        });
    }

    fn attempt(&self, protocol: Protocol) -> ConnectionAttempt {
        let shared = Arc::clone(&self.shared);
        let next_link = Arc::clone(&self.next_link);
        ConnectionAttempt { shared, next_link, trust: self.trust.clone(), protocol }
    }
}

/// Waits for the next TCP connection, or forever without a listener. Cancel-safe.
async fn accept_tcp(listener: Option<&TcpListener>) -> (TcpStream, SocketAddr) {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        match listener.accept().await {
            Ok((stream, addr)) => return (stream, endpoint::canonical(addr)),
            Err(error) => tracing::debug!(%error, "cannot accept a TCP connection"),
        }
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }
}

/// Connects to a TCP target. Returns the QUIC endpoint on that connection, its carrier, and the address to dial with it.
async fn dial_tcp(
    target: &Target,
    proxy: &ProxySettings,
    trust: &Trust,
) -> Result<(quinn::Endpoint, Carrier, SocketAddr), Reason> {
    let stream = tcp::dial(target, proxy, trust).await?;
    let addr = stream.remote;
    let (endpoint, carrier) = stream.into_endpoint(None).map_err(|error| error.to_string())?;
    Ok((endpoint, carrier, addr))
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
    trust: Trust,
    protocol: Protocol,
}

impl ConnectionAttempt {
    /// Returns the same attempt for pods' packets. `None` if this agent does not support such connections.
    fn for_data(&self) -> Option<DataAttempt> {
        Some(DataAttempt {
            config: self.shared.data.clone()?,
            trust: self.trust.clone(),
            protocol: self.protocol,
        })
    }

    async fn accept_tcp(self, stream: TcpStream, addr: SocketAddr, handshake: HandshakeGuard) {
        let opened = tcp::accept(stream, &self.trust).await.and_then(|stream| {
            stream.into_endpoint(Some(&self.trust)).map_err(|error| Reason::from(error.to_string()))
        });
        match opened {
            Ok((endpoint, carrier)) => {
                let accept = async move {
                    if let Ok(Some(incoming)) = tokio::time::timeout(HELLO_TIMEOUT, endpoint.accept()).await {
                        self.accept(incoming, handshake).await;
                    }
                };
                carrier.run_beside(accept).await;
            }
            Err(reason) if reason.other_secret => self.shared.send(PeerEvent::Refused { addr, reason }).await,
            // Scanners and browsers connect to a public port all the time.
            Err(reason) => tracing::debug!(%addr, %reason, "inbound TCP connection failed"),
        }
    }

    async fn accept(self, incoming: Incoming, handshake: HandshakeGuard) {
        if data::is_data_connection(&incoming)
            && let Some(attempt) = self.for_data()
        {
            return attempt.accept(incoming).await;
        }
        let addr = endpoint::canonical(incoming.remote_address());
        let established = match incoming.accept() {
            Ok(connecting) => self.establish(connecting, false).await,
            // The packet cannot be decrypted. It is garbage, or a late one of a handshake that has timed out here.
            Err(ConnectionError::TransportError(error))
                if error.code == TransportErrorCode::PROTOCOL_VIOLATION =>
            {
                return tracing::debug!(%addr, %error, "first packet of a handshake is invalid");
            }
            Err(error) => Err(Failure::Handshake(error)),
        };
        drop(handshake);
        match established {
            Ok(link) => self.run(link, None, None).await,
            // Port scanners and forged packets start handshakes that never continue.
            Err(Failure::Handshake(ConnectionError::TimedOut)) => {
                tracing::debug!(%addr, "inbound handshake timed out");
            }
            Err(failure) => match for_protocol(failure.into_reason(), self.protocol) {
                reason if is_abandoned(&reason) => tracing::debug!(%addr, "inbound handshake was abandoned"),
                reason => self.shared.send(PeerEvent::Refused { addr, reason }).await,
            },
        }
    }

    /// Dials `addr`, and runs the link. If the endpoint is on a TCP connection, `target` is the other end of that.
    async fn dial(self, dial: DialId, endpoint: quinn::Endpoint, addr: SocketAddr, target: Option<Target>) {
        let config = endpoint::client_config(Arc::clone(&self.trust.client));
        let established = match endpoint::connect(&endpoint, config, addr) {
            Ok(connecting) => self.establish(connecting, true).await.map_err(Failure::into_reason),
            Err(error) => Err(Reason::from(error.to_string())),
        };
        match established.map_err(|reason| for_protocol(reason, self.protocol)) {
            Ok(link) => self.run(link, Some(dial), target).await,
            Err(reason) => self.shared.send(PeerEvent::DialFailed { dial, reason }).await,
        }
    }

    /// Completes the TLS handshake and exchanges hellos.
    async fn establish(&self, connecting: Connecting, dialled: bool) -> Result<EstablishedLink, Failure> {
        let establish = async {
            let connection =
                watchdog::handshake(connecting, self.protocol).await.map_err(Failure::Handshake)?;
            let watchdog = Arc::new(Watchdog::new(connection.clone(), self.protocol, Purpose::Link));
            let link = tokio::select! {
                link = link::exchange_hellos(connection, Arc::clone(&watchdog), dialled, &self.shared.hello) => link,
                _ = watchdog.run() => Err(explain(&ConnectionError::TimedOut, Stage::Connecting)),
            };
            link.map_err(Failure::Hello)
        };
        tokio::time::timeout(HELLO_TIMEOUT, establish).await.unwrap_or_else(|_| {
            let text = "the other side holds the mesh secret, but sent no hello within 10 seconds";
            Err(Failure::Hello(Reason::from(text)))
        })
    }

    /// Reports the link, runs it, and reports its end. `dial` is `None` if the other peer dialled.
    async fn run(self, established: EstablishedLink, dial: Option<DialId>, target: Option<Target>) {
        let Self { shared, next_link, protocol, .. } = self;
        let link = LinkId(next_link.fetch_add(1, Ordering::Relaxed));
        let addr = established.remote_addr();
        let key = established.key;
        let dialled_addr = established.dialled_ip().map(|ip| SocketAddr::new(ip, shared.listen.port()));
        let up = LinkUp {
            link,
            dial,
            direction: if dial.is_some() { Direction::Outbound } else { Direction::Inbound },
            addr,
            local: dialled_addr.or_else(|| endpoint::source(shared.listen, addr)),
            is_tcp: protocol == Protocol::Tcp,
            key,
            hello: established.hello.clone(),
            nonce: established.nonce,
        };
        // Register the link before the event is sent, because the receiver may use it at once.
        lock(&shared.links).insert(link, Arc::clone(&established.handle));
        lock(&shared.tcp_links).extend(target.map(|target| (link, TcpLink { target, addr, key })));
        let registration = LinkRegistration { shared: &shared, link };
        if shared.events.send(PeerEvent::LinkUp(Box::new(up))).await.is_err() {
            return;
        }
        let reason = for_protocol(established.run(link, shared.listen, &shared.events).await, protocol);
        drop(registration);
        shared.send(PeerEvent::LinkDown { link, reason }).await;
    }
}

/// Removes a link from the tables when its task ends or is cancelled.
struct LinkRegistration<'a> {
    shared: &'a Shared,
    link: LinkId,
}

impl Drop for LinkRegistration<'_> {
    fn drop(&mut self) {
        lock(&self.shared.links).remove(&self.link);
        lock(&self.shared.tcp_links).remove(&self.link);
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
