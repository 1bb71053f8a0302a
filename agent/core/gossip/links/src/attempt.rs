//! The task of one connection: completes the handshake, exchanges hellos, runs the link, and reports each
//! result.
//!
//! A *hello* is the first message of each side. After both, the connection is a *link*: the control
//! connection between two peers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quinn::{Connecting, ConnectionError, Incoming, TransportErrorCode};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use weave_os::sync::lock;
use weave_proto::peer::{Refusal, RefusalCode};
use weave_topology::{DialId, Direction, LinkId, LinkUp, Reason, Target};

use super::admission::HandshakeGuard;
use super::data::{self, DataAttempt};
use super::endpoint::{self, DialError, Protocol};
use super::event::PeerEvent;
use super::link::{self, EstablishedLink, HELLO_TIMEOUT};
use super::reason::{Stage, explain, for_protocol, is_abandoned};
use super::shared::{Shared, TcpLink};
use super::tcp::{self, Carrier};
use super::tls::Trust;
use super::watchdog::{self, Purpose, Watchdog};

/// How this peer reaches the one that it dials.
pub(super) enum DialRoute {
    /// By a TCP connection with this target.
    Tcp(Target),
    Udp,
}

/// Which peer has opened a connection, and how.
enum Origin {
    /// The other peer has dialled.
    Accepted,
    /// This peer has dialled.
    Dialled { dial: DialId, route: DialRoute },
}

impl Origin {
    /// Returns the event for a connection with `addr` that has not become a link.
    const fn failure_event(&self, addr: SocketAddr, reason: Reason) -> PeerEvent {
        match *self {
            Self::Accepted => PeerEvent::Refused { addr, reason },
            Self::Dialled { dial, .. } => PeerEvent::DialFailed { dial, reason },
        }
    }
}

/// A connection that may become a link.
pub(super) struct ConnectionAttempt {
    pub(super) shared: Arc<Shared>,
    pub(super) next_link: Arc<AtomicU64>,
    /// The TLS settings from the start of the attempt.
    pub(super) trust: Trust,
    /// Follows the changes of the secrets since then.
    pub(super) latest_trust: watch::Receiver<Trust>,
    pub(super) protocol: Protocol,
}

impl ConnectionAttempt {
    /// Returns the same attempt for pods' packets. `None` if this agent does not support such connections.
    pub(super) fn for_data(&self) -> Option<DataAttempt> {
        Some(DataAttempt {
            config: self.shared.data.clone()?,
            trust: self.trust.clone(),
            protocol: self.protocol,
        })
    }

    pub(super) async fn accept_tcp(self, stream: TcpStream, addr: SocketAddr, handshake: HandshakeGuard) {
        match self.open_tcp_endpoint(stream).await {
            Ok((endpoint, carrier)) => {
                let accept = async move {
                    // A caller that starts no QUIC handshake has asked for nothing, so there is no failure to
                    // report.
                    if let Ok(Some(incoming)) = timeout(HELLO_TIMEOUT, endpoint.accept()).await {
                        self.accept(incoming, handshake).await;
                    }
                };
                carrier.run_beside(accept).await;
            }
            Err(reason) if reason.is_other_secret() => {
                self.shared.send(PeerEvent::Refused { addr, reason }).await
            }
            // Scanners and browsers connect to a public port all the time.
            Err(reason) => tracing::debug!(%addr, %reason, "inbound TCP connection failed"),
        }
    }

    async fn open_tcp_endpoint(&self, stream: TcpStream) -> Result<(quinn::Endpoint, Carrier), Reason> {
        let stream = tcp::accept(stream, &self.trust).await?;
        stream.into_server_endpoint(&self.trust).map_err(|error| Reason::from(error.to_string()))
    }

    /// Accepts a connection, and runs it as a link unless it is for pods' packets.
    pub(super) async fn accept(self, incoming: Incoming, handshake: HandshakeGuard) {
        if data::is_data_connection(&incoming)
            && let Some(attempt) = self.for_data()
        {
            return attempt.accept(incoming).await;
        }

        let addr = endpoint::canonical(incoming.remote_address());
        let established = match incoming.accept() {
            Ok(connecting) => self.establish(connecting, Direction::Inbound).await,
            // The packet cannot be decrypted. It is garbage, or a late one of a handshake that has timed out
            // here.
            Err(ConnectionError::TransportError(error))
                if error.code == TransportErrorCode::PROTOCOL_VIOLATION =>
            {
                tracing::debug!(%addr, %error, "first packet of a handshake is invalid");
                return;
            }
            Err(error) => Err(Failure::Handshake(error)),
        };
        drop(handshake);

        match established {
            Ok(link) => self.run(link, Origin::Accepted).await,
            // Port scanners and forged packets start handshakes that never continue.
            Err(Failure::Handshake(ConnectionError::TimedOut)) => {
                tracing::debug!(%addr, "inbound handshake timed out");
            }
            Err(failure) => match failure.into_reason(self.protocol) {
                reason if is_abandoned(&reason) => tracing::debug!(%addr, "inbound handshake was abandoned"),
                reason => self.shared.send(PeerEvent::Refused { addr, reason }).await,
            },
        }
    }

    /// Dials `addr`, and runs the link. `endpoint` must be the one for `route`.
    pub(super) async fn dial(
        self,
        dial: DialId,
        endpoint: quinn::Endpoint,
        addr: SocketAddr,
        route: DialRoute,
    ) {
        let config = endpoint::client_config(Arc::clone(&self.trust.client));
        let established = match endpoint::connect(&endpoint, config, addr) {
            Ok(connecting) => self.establish(connecting, Direction::Outbound).await,
            Err(error) => Err(Failure::Dial(error)),
        };
        match established.map_err(|failure| failure.into_reason(self.protocol)) {
            Ok(link) => self.run(link, Origin::Dialled { dial, route }).await,
            Err(reason) => self.shared.send(PeerEvent::DialFailed { dial, reason }).await,
        }
    }

    /// Completes the TLS handshake and exchanges hellos, within [`HELLO_TIMEOUT`].
    async fn establish(
        &self,
        connecting: Connecting,
        direction: Direction,
    ) -> Result<EstablishedLink, Failure> {
        match timeout(HELLO_TIMEOUT, self.handshake_and_hellos(connecting, direction)).await {
            Ok(result) => result,
            Err(_elapsed) => {
                let seconds = HELLO_TIMEOUT.as_secs();
                let text = format!(
                    "the other side holds the mesh secret, but sent no hello within {seconds} seconds"
                );
                Err(Failure::Hello(Reason::from(text)))
            }
        }
    }

    async fn handshake_and_hellos(
        &self,
        connecting: Connecting,
        direction: Direction,
    ) -> Result<EstablishedLink, Failure> {
        let connection = watchdog::handshake(connecting, self.protocol).await.map_err(Failure::Handshake)?;
        let watchdog = Arc::new(Watchdog::new(connection.clone(), self.protocol, Purpose::Link));

        let hellos = link::exchange_hellos(connection, Arc::clone(&watchdog), direction, &self.shared.hello);
        let link = tokio::select! {
            link = hellos => link,
            // The watchdog's own reason is worded for an established link.
            _ = watchdog.run() => Err(explain(&ConnectionError::TimedOut, Stage::Connecting)),
        };
        link.map_err(Failure::Hello)
    }

    /// Describes a new link for the topology.
    fn describe(&self, link: LinkId, established: &EstablishedLink, origin: &Origin) -> LinkUp {
        let (direction, dial) = match *origin {
            Origin::Accepted => (Direction::Inbound, None),
            Origin::Dialled { dial, .. } => (Direction::Outbound, Some(dial)),
        };
        let listen = self.shared.listen;
        let addr = established.remote_addr();
        let local = match established.dialled_ip() {
            Some(ip) => Some(SocketAddr::new(ip, listen.port())),
            // The address only serves to detect NAT, so the link works without it.
            None => endpoint::source_addr(listen, addr)
                .inspect_err(|error| tracing::debug!(%addr, %error, "cannot find a link's source address"))
                .ok(),
        };
        LinkUp {
            link,
            dial,
            direction,
            addr,
            local,
            is_tcp: self.protocol == Protocol::Tcp,
            key: established.key,
            hello: established.peer_hello.clone(),
            nonce: established.own_nonce,
        }
    }

    /// Reports the link, runs it, and reports its end. Refuses it if its secret has been withdrawn meanwhile.
    async fn run(self, established: EstablishedLink, origin: Origin) {
        let link = LinkId(self.next_link.fetch_add(1, Ordering::Relaxed));
        let up = self.describe(link, &established, &origin);
        let Self { shared, protocol, latest_trust, .. } = self;

        // Register the link before the event is sent, because the receiver may use it at once.
        lock(&shared.links).insert(link, Arc::clone(&established.handle));
        let registration = LinkRegistration { shared: &shared, link };

        // A change of the secrets checks only registered links. This covers the changes before that.
        let is_trusted = latest_trust.borrow().is_trusted(established.handle.certificate());
        if !is_trusted {
            drop(registration);
            let refusal = Refusal { code: RefusalCode::SecretWithdrawn, text: String::new() };
            let reason = established.refuse(refusal).await;
            return shared.send(origin.failure_event(up.addr, reason)).await;
        }

        if let Origin::Dialled { route: DialRoute::Tcp(target), .. } = origin {
            lock(&shared.tcp_links).insert(link, TcpLink { target, addr: up.addr, key: up.key });
        }
        let sent = shared.events.send(PeerEvent::LinkUp(Box::new(up))).await;
        if sent.is_err() {
            // The event loop has ended, so nobody can use the link.
            return;
        }

        let reason = established.run(link, shared.listen, &shared.events).await;
        let reason = for_protocol(reason, protocol);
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
    Dial(DialError),
    Handshake(ConnectionError),
    Hello(Reason),
}

impl Failure {
    fn into_reason(self, protocol: Protocol) -> Reason {
        let reason = match self {
            Self::Dial(error) => error.into(),
            Self::Handshake(error) => explain(&error, Stage::Connecting),
            Self::Hello(reason) => reason,
        };
        for_protocol(reason, protocol)
    }
}
