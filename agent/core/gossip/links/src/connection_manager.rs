//! Accepts and dials QUIC connections, and starts one task per connection.
//!
//! `PeerNet` sends the commands. A connection becomes a link after the TLS handshake and the *hellos*, the
//! first messages, in which the peers introduce themselves. Connections for pods' packets are passed to the
//! module `data`. The module `tcp` gives a TCP connection its own QUIC endpoint, after which it takes the
//! same steps.

use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use quinn::Incoming;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use weave_os::sync::lock;
use weave_os::task::TaskGroup;
use weave_proto::PeerKey;
use weave_topology::{DialId, Reason, Target};

use super::admission::{Admission, Validation, Verdict};
use super::attempt::{ConnectionAttempt, DialRoute};
use super::data::DataAttempt;
use super::endpoint::{self, Protocol};
use super::event::PeerEvent;
use super::proxy::ProxySettings;
use super::shared::Shared;
use super::tcp::{self, Carrier};
use super::tls::Trust;

/// Pause after the TCP listener has failed to accept a connection, for example because the agent has too many
/// open files.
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
    /// Accept and dial no more. End when all links have ended.
    Stop,
}

/// Owns the listeners and the tasks of all connections.
pub(super) struct ConnectionManager {
    endpoint: quinn::Endpoint,
    shared: Arc<Shared>,
    trust: watch::Receiver<Trust>,
    tcp_listener: Option<TcpListener>,
    proxy: ProxySettings,
    commands: mpsc::UnboundedReceiver<Command>,
    admission: Admission,
    next_link: Arc<AtomicU64>,
    tasks: TaskGroup<()>,
}

impl ConnectionManager {
    pub(super) fn new(
        endpoint: quinn::Endpoint,
        shared: Arc<Shared>,
        trust: watch::Receiver<Trust>,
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
            next_link: Arc::default(),
            tasks: TaskGroup::new("peer link"),
        }
    }

    /// Serves until it is stopped, then until the last link has ended. Pending attempts are dropped, because
    /// an attempt to an address without a peer takes seconds to fail.
    pub(super) async fn run(mut self) {
        loop {
            tokio::select! {
                incoming = self.endpoint.accept() => match incoming {
                    Some(incoming) => self.on_incoming(incoming),
                    None => break,
                },
                (stream, addr) = accept_tcp(self.tcp_listener.as_ref()) => self.on_tcp_connection(stream, addr),
                command = self.commands.recv() => {
                    let Some(command) = command else { break };
                    if self.on_command(command).is_break() {
                        break;
                    }
                }
                Some(()) = self.tasks.next() => {}
            }
        }

        self.tcp_listener = None;
        // Each link's task removes its entry when it ends. The other tasks end when `self` is dropped.
        while !lock(&self.shared.links).is_empty() {
            if self.tasks.next().await.is_none() {
                break;
            }
        }
    }

    fn on_command(&mut self, command: Command) -> ControlFlow<()> {
        match command {
            Command::Dial { dial, addr } => self.on_dial(dial, addr),
            Command::DialTcp { dial, target } => self.on_dial_tcp(dial, target),
            Command::DialData { addr, key } => self.on_dial_data(addr, key),
            Command::UseTcp { listener, proxy } => {
                self.tcp_listener = listener;
                self.proxy = proxy;
            }
            Command::Stop => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    fn on_incoming(&mut self, incoming: Incoming) {
        let source = incoming.remote_address().ip().to_canonical();
        let validation =
            if incoming.remote_address_validated() { Validation::Validated } else { Validation::Unvalidated };

        match self.admission.handle_attempt(source, validation, Instant::now()) {
            Verdict::Admit => {
                let handshake = self.admission.start_handshake(source, validation);
                self.tasks.spawn(self.attempt(Protocol::Udp).accept(incoming, handshake));
            }
            Verdict::Retry => {
                // This fails only for an attempt that has had its Retry, because QUIC forbids a second one.
                if let Err(error) = incoming.retry() {
                    error.into_incoming().ignore();
                }
            }
            Verdict::Ignore => incoming.ignore(),
        }
    }

    /// Starts the handshake on a TCP connection, or closes it if its source is over the limits. TCP's own
    /// handshake has validated the address.
    fn on_tcp_connection(&mut self, stream: TcpStream, addr: SocketAddr) {
        let verdict = self.admission.handle_attempt(addr.ip(), Validation::Validated, Instant::now());
        if verdict == Verdict::Admit {
            let handshake = self.admission.start_handshake(addr.ip(), Validation::Validated);
            self.tasks.spawn(self.attempt(Protocol::Tcp).accept_tcp(stream, addr, handshake));
        }
    }

    fn on_dial(&mut self, dial: DialId, addr: SocketAddr) {
        let attempt = self.attempt(Protocol::Udp);
        let endpoint = self.endpoint.clone();
        self.tasks.spawn(attempt.dial(dial, endpoint, addr, DialRoute::Udp));
    }

    fn on_dial_tcp(&mut self, dial: DialId, target: Target) {
        let attempt = self.attempt(Protocol::Tcp);
        self.tasks.spawn(dial_link_by_tcp(attempt, dial, target, self.proxy.clone()));
    }

    /// Dials a connection for pods' packets with the same protocol as the link with this address and key.
    /// Does nothing if this agent does not support such connections.
    fn on_dial_data(&mut self, addr: SocketAddr, key: PeerKey) {
        let tcp_target = self.tcp_target_of_link(addr, key);
        let protocol = if tcp_target.is_some() { Protocol::Tcp } else { Protocol::Udp };
        let Some(attempt) = self.attempt(protocol).for_data() else { return };

        match tcp_target {
            Some(target) => self.tasks.spawn(dial_data_by_tcp(attempt, key, target, self.proxy.clone())),
            None => {
                let endpoint = self.endpoint.clone();
                self.tasks.spawn(async move { attempt.dial(&endpoint, addr, key).await });
            }
        }
    }

    /// Returns the target of the link with this address and key, if this peer has dialled it by TCP.
    fn tcp_target_of_link(&self, addr: SocketAddr, key: PeerKey) -> Option<Target> {
        let tcp_links = lock(&self.shared.tcp_links);
        let link = tcp_links.values().find(|link| link.addr == addr && link.key == key)?;
        Some(link.target.clone())
    }

    fn attempt(&self, protocol: Protocol) -> ConnectionAttempt {
        let shared = Arc::clone(&self.shared);
        let next_link = Arc::clone(&self.next_link);
        let trust = self.trust.borrow().clone();
        ConnectionAttempt { shared, next_link, trust, latest_trust: self.trust.clone(), protocol }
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

/// Dials a TCP target, and runs the link on that connection.
async fn dial_link_by_tcp(attempt: ConnectionAttempt, dial: DialId, target: Target, proxy: ProxySettings) {
    match dial_tcp(&target, &proxy, &attempt.trust).await {
        Ok(TcpEndpoint { endpoint, carrier, addr }) => {
            carrier.run_beside(attempt.dial(dial, endpoint, addr, DialRoute::Tcp(target))).await;
        }
        Err(reason) => attempt.shared.send(PeerEvent::DialFailed { dial, reason }).await,
    }
}

/// Dials a TCP target, and carries the connection for pods' packets until it is closed.
async fn dial_data_by_tcp(attempt: DataAttempt, key: PeerKey, target: Target, proxy: ProxySettings) {
    match dial_tcp(&target, &proxy, &attempt.trust).await {
        Ok(TcpEndpoint { endpoint, carrier, addr }) => {
            carrier.run_beside(attempt.dial(&endpoint, addr, key)).await;
        }
        Err(reason) => attempt.report_failure(key, reason),
    }
}

/// A QUIC endpoint on a TCP connection that this peer has dialled.
struct TcpEndpoint {
    endpoint: quinn::Endpoint,
    carrier: Carrier,
    /// The address to dial with the endpoint.
    addr: SocketAddr,
}

async fn dial_tcp(target: &Target, proxy: &ProxySettings, trust: &Trust) -> Result<TcpEndpoint, Reason> {
    let stream = tcp::dial(target, proxy, trust).await?;
    let addr = stream.remote_addr();
    let (endpoint, carrier) = stream.into_client_endpoint().map_err(|error| error.to_string())?;
    Ok(TcpEndpoint { endpoint, carrier, addr })
}
