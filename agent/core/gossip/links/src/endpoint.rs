//! The QUIC endpoint: one UDP socket to dial and to listen, and the settings of all connections.
//!
//! Because the socket is shared, a peer dials from the port that it listens on. So the source address that a
//! listener sees is one that other peers can dial.
//!
//! A *link* is the control connection between two peers. The *topology* decides which links to dial.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{AckFrequencyConfig, ConnectionId, ConnectionIdGenerator, IdleTimeout, TransportConfig, VarInt};
use weave_os::random::random_bytes;
use weave_state_files::identity::Identity;
use weave_topology::Reason;

use super::admission::MAX_HANDSHAKES;
use super::tls::{SERVER_NAME, Trust};
use super::udp_socket::QuicSocket;

/// QUIC's own idle timeout. The module `watchdog` closes a dead connection sooner.
const IDLE_TIMEOUT_MILLIS: u32 = 60_000;

/// Maximum number of unacknowledged bytes per link and direction. The IPAM state of a thousand peers has 2 MB
/// and takes eight round trips. 200 links whose peers do not read use at most 100 MB.
pub(super) const WINDOW: u32 = 256 * 1024;

/// Maximum number of bytes that are stored for an attempt until it is accepted. A client first sends two
/// packets.
const INCOMING_BUFFER: u64 = 16 * 1024;
/// Maximum number of bytes that are stored for all attempts together.
const INCOMING_BUFFER_TOTAL: u64 = 1024 * 1024;

/// Size of the socket's receive buffer, as the kernel counts it. It must hold the packets of pods that arrive
/// while the agent gets no processor for some milliseconds. The system's default of 208 KiB is soon full, and
/// then gossip is lost, too.
const SOCKET_BUFFER: usize = 16 << 20;

/// Maximum number of bytes of unread datagrams on a link. They are the probes of the module `watchdog`.
const PROBE_BUFFER: usize = 1024;

/// Length of a connection id. Eight random bytes cannot be guessed by a host that does not see the packets.
const CONNECTION_ID_LEN: usize = 8;

/// What carries the datagrams of a QUIC connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// The agent's UDP socket.
    Udp,
    /// A TCP connection of its own, possibly through a proxy.
    Tcp,
}

/// Makes an endpoint from a [`socket`].
pub(super) fn open(
    socket: Arc<QuicSocket>,
    trust: &Trust,
    identity: &Identity,
    max_udp_payload: Option<u16>,
) -> std::io::Result<quinn::Endpoint> {
    // After a crash, a peer receives packets of connections that it does not know. Because it has the same
    // reset key as before, it can answer with a stateless reset that the other side accepts. The other side
    // then dials again at once and does not wait for the timeout.
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, &identity.derived("quic stateless reset"));
    let mut config = quinn::EndpointConfig::new(Arc::new(reset_key));
    config.cid_generator(|| Box::new(RandomIds));
    // Peers must not clear QUIC's fixed bit (RFC 9287). By this bit, the kernel tells their packets from
    // the data plane's encrypted packets on the same port.
    config.grease_quic_bit(false);
    if let Some(max) = max_udp_payload {
        config.max_udp_payload_size(max).map_err(std::io::Error::other)?;
    }
    let server = server_config(Arc::clone(&trust.server));
    quinn::Endpoint::new_with_abstract_socket(config, Some(server), socket, Arc::new(quinn::TokioRuntime))
}

/// Returns the settings for inbound links with these certificates.
pub(super) fn server_config(tls: Arc<QuicServerConfig>) -> quinn::ServerConfig {
    let mut config = quinn::ServerConfig::with_crypto(tls);
    let mut tokens = quinn::ValidationTokenConfig::default();
    // No client gets tokens by which its later connections could skip the proof of their address.
    tokens.sent(0);
    config
        .transport_config(Arc::new(link_transport_config()))
        .validation_token_config(tokens)
        // The topology publishes a link's address, so it must not change. A link whose address changes fails,
        // and is dialled again.
        .migration(false)
        .max_incoming(MAX_HANDSHAKES)
        .incoming_buffer_size(INCOMING_BUFFER)
        .incoming_buffer_size_total(INCOMING_BUFFER_TOTAL);
    config
}

/// Returns the settings for outbound links with these certificates.
pub(super) fn client_config(tls: Arc<QuicClientConfig>) -> quinn::ClientConfig {
    let mut config = quinn::ClientConfig::new(tls);
    config.transport_config(Arc::new(link_transport_config())).token_store(Arc::new(quinn::NoneTokenStore));
    config
}

pub(super) fn connect(
    endpoint: &quinn::Endpoint,
    config: quinn::ClientConfig,
    addr: SocketAddr,
) -> Result<quinn::Connecting, DialError> {
    let local = endpoint.local_addr()?;
    Ok(endpoint.connect_with(config, dialable(local, addr)?, SERVER_NAME)?)
}

/// Why a connection cannot begin.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error(
        "{addr} is an IPv6 address, but this agent uses IPv4 only (it listens on {local}): start it with \
         --host :: to use both"
    )]
    Ipv4Only { addr: SocketAddr, local: SocketAddr },
    #[error(transparent)]
    Socket(#[from] std::io::Error),
    #[error(transparent)]
    Quic(#[from] quinn::ConnectError),
}

/// The topology retries all of these alike, and only shows their text.
impl From<DialError> for Reason {
    fn from(error: DialError) -> Self {
        Self::from(error.to_string())
    }
}

/// Converts `addr` to the address family of the local socket.
///
/// # Errors
/// Returns an error if `addr` is an IPv6 address and the socket is for IPv4 only.
pub(super) fn dialable(local: SocketAddr, addr: SocketAddr) -> Result<SocketAddr, DialError> {
    match (local, addr.ip()) {
        (SocketAddr::V6(_), IpAddr::V4(v4)) => Ok(SocketAddr::new(v4.to_ipv6_mapped().into(), addr.port())),
        (SocketAddr::V4(_), IpAddr::V6(_)) => Err(DialError::Ipv4Only { addr, local }),
        _ => Ok(addr),
    }
}

/// Converts an IPv4-mapped IPv6 address to IPv4. Returns other addresses unchanged.
pub(super) fn canonical(addr: SocketAddr) -> SocketAddr {
    match addr.ip().to_canonical() {
        IpAddr::V4(v4) => SocketAddr::new(v4.into(), addr.port()),
        IpAddr::V6(_) => addr,
    }
}

/// Returns the address from which a socket at `listen` sends to `to`. Connecting a UDP socket sends no
/// packet.
pub(super) fn source_addr(listen: SocketAddr, to: SocketAddr) -> Result<SocketAddr, DialError> {
    let socket = std::net::UdpSocket::bind((listen.ip(), 0))?;
    socket.connect(dialable(listen, to)?)?;
    Ok(canonical(SocketAddr::new(socket.local_addr()?.ip(), listen.port())))
}

/// Opens the UDP socket with a large receive buffer.
pub(super) fn socket(listen: SocketAddr) -> std::io::Result<std::net::UdpSocket> {
    use rustix::net::{SocketType, sockopt};

    let fd = weave_os::listen::open(listen, SocketType::DGRAM)?;
    // The packet threads bind this port, too. The option is set after binding, so that a second agent still
    // finds the port in use.
    sockopt::set_socket_reuseport(&fd, true)?;
    // Only CAP_NET_ADMIN allows a size above the system's limit.
    if let Err(error) = sockopt::set_socket_recv_buffer_size_force(&fd, SOCKET_BUFFER) {
        tracing::debug!(%error, "the system's limit applies to the receive buffer");
        sockopt::set_socket_recv_buffer_size(&fd, SOCKET_BUFFER)?;
    }
    Ok(std::net::UdpSocket::from(fd))
}

/// Returns the transport settings of links. Each packet is acknowledged at once. A delayed acknowledgement
/// would save nothing on a link with few packets, and costs an idle agent one more timer wake-up, 25 ms after
/// each probe.
fn link_transport_config() -> TransportConfig {
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(VarInt::from_u32(0));
    let mut config = transport_config();
    config.ack_frequency_config(Some(acknowledgements)).datagram_receive_buffer_size(Some(PROBE_BUFFER));
    // A link must work before any test of the NIC's offloads, and sends too little to gain from them.
    config.enable_segmentation_offload(false);
    config
}

/// Returns the transport settings of all connections: timeout and flow control.
pub(super) fn transport_config() -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT_MILLIS))))
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(WINDOW))
        .receive_window(VarInt::from_u32(WINDOW))
        .send_window(u64::from(WINDOW));
    config
}

/// Generates random connection ids. quinn's own generator marks its ids with a key that changes at each
/// start. After a restart, quinn would therefore ignore the packets of earlier connections. But [`open`]
/// needs them answered with a stateless reset.
struct RandomIds;

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&random_bytes::<CONNECTION_ID_LEN>())
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
