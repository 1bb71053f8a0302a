//! Carries one QUIC connection in a TCP connection, for networks without UDP (docs/adr/0029).
//!
//! ```text
//!   link, or pods' packets ── QUIC ── datagrams with their lengths ── TLS ── TCP ── (HTTP proxy) ──> the listener
//! ```
//!
//! Each TCP connection gets its own QUIC endpoint, whose socket is a pair of queues. So links and connections
//! for pods' packets work as they do over UDP. The TLS around them is what firewalls expect on port 443. It
//! has the same certificates as QUIC, so a stranger never gets an endpoint.

mod carrier;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};
use weave_topology::{Reason, Target};

pub(super) use self::carrier::Carrier;
use self::carrier::{Role, StreamEnds};
use super::endpoint;
use super::proxy::ProxySettings;
use super::reason::explain_tls;
use super::tls::{SERVER_NAME, TCP_ALPN, Trust};

/// Time for a proxy to answer and for both handshakes, of TCP and of TLS.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an unknown host to complete the TLS handshake. QUIC closes a silent handshake after the same
/// time.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);

/// A TCP connection whose other end has the cluster secret.
pub(super) struct SecuredStream {
    stream: TlsStream<TcpStream>,
    ends: StreamEnds,
}

/// Connects to a TCP target.
pub(super) async fn dial(
    target: &Target,
    proxy: &ProxySettings,
    trust: &Trust,
) -> Result<SecuredStream, Reason> {
    match timeout(DIAL_TIMEOUT, connect(target, proxy, trust)).await {
        Ok(result) => result,
        Err(_elapsed) => {
            Err("no answer: does that agent have this --tcp-port, and does this node need HTTPS_PROXY?"
                .into())
        }
    }
}

async fn connect(target: &Target, proxy: &ProxySettings, trust: &Trust) -> Result<SecuredStream, Reason> {
    let stream = proxy.connect(target).await.map_err(|error| error.to_string())?;

    // Proxies and firewalls compare the server name with their lists of allowed hosts. The certificate's
    // check does not depend on it, so the fixed name serves for a target without a valid DNS name.
    let name = match target.name().map(|host| ServerName::try_from(host.to_owned())) {
        Some(Ok(host)) => host,
        Some(Err(_)) | None => ServerName::try_from(SERVER_NAME).map_err(|error| error.to_string())?,
    };
    let connector = TlsConnector::from(Arc::clone(&trust.tcp_client));
    let stream = connector.connect(name, stream).await.map_err(|error| explain_tls(&error))?;
    SecuredStream::new(stream.into())
        .map_err(|error| format!("cannot use the TCP connection: {error}").into())
}

/// Does the TLS handshake with a host that has connected. A client that does not ask for weave's protocol
/// gets no certificate.
pub(super) async fn accept(stream: TcpStream, trust: &Trust) -> Result<SecuredStream, Reason> {
    let accepted = match timeout(ACCEPT_TIMEOUT, accept_tls(stream, trust)).await {
        Ok(result) => result,
        Err(elapsed) => Err(elapsed.into()),
    };
    accepted.map_err(|error| explain_tls(&error))
}

async fn accept_tls(stream: TcpStream, trust: &Trust) -> io::Result<SecuredStream> {
    let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let is_agent = handshake
        .client_hello()
        .alpn()
        .is_some_and(|mut offered| offered.any(|protocol| protocol == TCP_ALPN));
    if !is_agent {
        return Err(io::Error::other("the client is no weave agent"));
    }

    let stream = handshake.into_stream(Arc::clone(&trust.tcp_server)).await?;
    SecuredStream::new(stream.into())
}

impl SecuredStream {
    fn new(stream: TlsStream<TcpStream>) -> io::Result<Self> {
        let (tcp, _) = stream.get_ref();
        tcp.set_nodelay(true)?;
        let local = endpoint::canonical(tcp.local_addr()?);
        let remote = endpoint::canonical(tcp.peer_addr()?);
        Ok(Self { stream, ends: StreamEnds { local, remote } })
    }

    /// Returns the other end of the TCP connection, which may be a proxy.
    pub(super) const fn remote_addr(&self) -> SocketAddr {
        self.ends.remote
    }

    /// Returns a QUIC endpoint on this stream that only dials, and the carrier that must run for it.
    pub(super) fn into_client_endpoint(self) -> io::Result<(quinn::Endpoint, Carrier)> {
        Carrier::open(self.stream, self.ends, Role::Client)
    }

    /// Returns a QUIC endpoint on this stream that accepts connections, and the carrier that must run for it.
    pub(super) fn into_server_endpoint(self, trust: &Trust) -> io::Result<(quinn::Endpoint, Carrier)> {
        let server = endpoint::server_config(Arc::clone(&trust.server));
        Carrier::open(self.stream, self.ends, Role::Server(Box::new(server)))
    }
}
