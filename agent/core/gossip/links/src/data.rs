//! QUIC connections for pods' packets.
//!
//! The transport `quic` uses such a *data connection*. It exists in addition to the *link*, the control
//! connection of two peers, between the same UDP sockets and with the same certificates. If the link uses
//! TCP, it has a second TCP connection instead. This module makes it and hands it to the data plane, which
//! sends datagrams on it. docs/adr/0007 explains why the packets do not use the link itself.
//!
//! The dialer starts the connection id of its first packet with [`CID_PREFIX`]. So the listener can choose
//! the settings before the TLS handshake. ALPN then confirms the kind of connection: the handshake fails if
//! the prefix has suggested the other kind.

use std::net::SocketAddr;
use std::sync::Arc;

use quinn::{Connection, ConnectionId, Incoming, TransportConfig, VarInt};
use tokio::sync::mpsc;
use weave_os::random::random_bytes;
use weave_proto::{PeerKey, PeerName};
use weave_state_files::identity;
use weave_topology::{Direction, Reason};

use super::endpoint::{self, Protocol};
use super::reason::{Stage, explain, for_protocol};
use super::tls::{self, Trust};
use super::watchdog::handshake;

/// The first bytes of the initial destination connection id. A link's random id begins like this once in 2^64
/// dials. TLS then refuses the connection, and the topology dials again.
const CID_PREFIX: [u8; 8] = *b"pod data";

/// Number of random bytes after the prefix. RFC 9000, section 7.2, requires at least eight.
const RANDOM_LEN: usize = 12;

/// The code for closing a connection to the wrong peer. The text next to it gives the reason.
const CLOSE_CODE: VarInt = VarInt::from_u32(0);

/// Settings of connections for pods' packets.
#[derive(Clone, Debug)]
pub struct DataConfig {
    /// Changes the transport settings of a link into those of a connection for packets.
    pub tune: fn(&mut TransportConfig, Protocol),
    /// The longest UDP payload that this peer accepts.
    pub max_udp_payload: u16,
    /// Receives the connections. Only peers can add to this queue, and each has few connections.
    pub events: mpsc::UnboundedSender<DataConnectionEvent>,
}

/// The result of an attempt to connect.
#[derive(Debug)]
pub enum DataConnectionEvent {
    /// The connection is up. It closes when all its clones are dropped. Run a [`Watchdog`](crate::Watchdog)
    /// for it.
    Up {
        /// The peer at the other end.
        peer: PeerName,
        /// The key in its certificate.
        key: PeerKey,
        /// Which peer has dialled.
        direction: Direction,
        /// What carries it.
        protocol: Protocol,
        /// The connection.
        connection: Connection,
    },
    /// The dial failed.
    Failed {
        /// The dialled peer.
        peer: PeerName,
        /// The reason, for `weave status`.
        reason: Reason,
    },
}

/// Returns true if the dialer requests a connection for pods' packets.
pub(super) fn is_data_connection(incoming: &Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(&CID_PREFIX)
}

/// Makes one connection for pods' packets, and reports it.
pub(super) struct DataAttempt {
    pub(super) config: DataConfig,
    pub(super) trust: Trust,
    pub(super) protocol: Protocol,
}

impl DataAttempt {
    /// Accepts a connection if its certificate and ALPN are right.
    pub(super) async fn accept(&self, incoming: Incoming) {
        let mut config = endpoint::server_config(Arc::clone(&self.trust.data_server));
        config.transport_config(self.transport_config());
        let addr = endpoint::canonical(incoming.remote_address());

        let connection = match incoming.accept_with(Arc::new(config)) {
            Ok(connecting) => handshake(connecting, self.protocol).await,
            Err(error) => Err(error),
        };
        match connection {
            Ok(connection) => match tls::peer_certificate(&connection) {
                Some((_, key)) => self.report_up(key, Direction::Inbound, connection),
                // Dropping the connection closes it.
                None => tracing::debug!(%addr, "inbound data connection has no Ed25519 key"),
            },
            Err(error) => tracing::debug!(%addr, %error, "inbound data connection failed"),
        }
    }

    /// Dials `addr` and checks that the peer there has this key.
    pub(super) async fn dial(&self, endpoint: &quinn::Endpoint, addr: SocketAddr, key: PeerKey) {
        match self.connect(endpoint, addr).await {
            Ok(connection) if tls::peer_certificate(&connection).is_some_and(|(_, found)| found == key) => {
                self.report_up(key, Direction::Outbound, connection);
            }
            Ok(connection) => {
                connection.close(CLOSE_CODE, b"another peer was expected at this address");
                self.report_failure(key, Reason::from(format!("another peer answers at {addr}")));
            }
            Err(reason) => self.report_failure(key, reason),
        }
    }

    async fn connect(&self, endpoint: &quinn::Endpoint, addr: SocketAddr) -> Result<Connection, Reason> {
        let mut config = endpoint::client_config(Arc::clone(&self.trust.data_client));
        config
            .transport_config(self.transport_config())
            .initial_dst_cid_provider(Arc::new(data_connection_id));
        let connecting = endpoint::connect(endpoint, config, addr)?;
        handshake(connecting, self.protocol).await.map_err(|error| explain(&error, Stage::Connecting))
    }

    fn transport_config(&self) -> Arc<TransportConfig> {
        let mut config = endpoint::transport_config();
        (self.config.tune)(&mut config, self.protocol);
        Arc::new(config)
    }

    fn report_up(&self, key: PeerKey, direction: Direction, connection: Connection) {
        let peer = identity::name_of(&key);
        let protocol = self.protocol;
        self.report(DataConnectionEvent::Up { peer, key, direction, protocol, connection });
    }

    pub(super) fn report_failure(&self, key: PeerKey, reason: Reason) {
        let reason = for_protocol(reason, self.protocol);
        self.report(DataConnectionEvent::Failed { peer: identity::name_of(&key), reason });
    }

    fn report(&self, event: DataConnectionEvent) {
        // Fails only if the data plane has ended. The connection is then dropped and closes.
        let _ = self.config.events.send(event);
    }
}

fn data_connection_id() -> ConnectionId {
    ConnectionId::new(&[&CID_PREFIX[..], &random_bytes::<RANDOM_LEN>()].concat())
}
