//! Describes where records are sent to and received from.
//!
//! The driver selects an `Egress` for each peer, and the engine resolves it to an `Endpoint`: a UDP address
//! or a QUIC connection. A *relay frame* is a record behind a header that names its final receiver. Each of
//! the two peers of a session has its own *index* for it, and received records and relay frames name the
//! session by the receiver's index.

use std::net::SocketAddr;

use weave_proto::PeerName;
use weave_sessions::ports::Port;
use weave_sleeve::encapsulate::{Batch, Transmit};
use weave_sleeve::header::OVERHEAD;
use weave_sleeve::relay::RELAYED_OVERHEAD;

use super::counters::Counters;
use super::quic_connection::QuicConnection;
use super::socket::{Destination, SendOutcome, Socket};

/// The transport for records to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Egress {
    /// UDP on the selected port, to the address of the peer's last authentic record there.
    Udp,
    /// UDP on this port, whether it is selected or not.
    UdpPort(Port),
    /// Datagrams of a QUIC connection with the peer.
    Quic(QuicConnection),
    /// Through this relay, which is reached as its [`PeerConfig::hop`](super::PeerConfig::hop) says.
    Relay(PeerName),
}

impl Egress {
    /// Returns how much longer a datagram is than the plaintext of its record.
    pub(crate) const fn overhead(&self) -> usize {
        if matches!(self, Self::Relay(_)) { RELAYED_OVERHEAD } else { OVERHEAD }
    }
}

/// The session and the transport for packets to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendVia {
    /// This node's index of the session.
    pub session: u32,
    /// The transport.
    pub egress: Egress,
}

/// The next hop of relay frames to a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextHop {
    /// The peer itself, over UDP. It accepts the frames by its index of this session.
    Udp {
        /// This node's index of the session.
        session: u32,
    },
    /// The peer itself, over a QUIC connection.
    Quic {
        /// This node's index of the session.
        session: u32,
        /// The connection.
        quic: QuicConnection,
    },
    /// Another peer, which this node reaches directly.
    Relay(PeerName),
}

/// Where a record was received from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordSource {
    /// UDP, on this port and from this address.
    Udp(Port, SocketAddr),
    /// A QUIC datagram from this peer.
    Quic(PeerName),
    /// A relay frame whose last hop was this peer.
    Relay(PeerName),
}

/// Where datagrams are sent to.
#[derive(Debug, Clone)]
pub(super) enum Endpoint {
    Udp(Destination),
    Quic(QuicConnection),
}

impl Endpoint {
    /// Returns the maximum length of a datagram, at most `len`. For QUIC, it depends on the connection's path
    /// MTU.
    #[inline]
    pub(super) fn max_datagram(&self, len: usize) -> usize {
        match self {
            Self::Udp(_) => len,
            Self::Quic(quic) => len.min(quic.max_datagram()),
        }
    }

    /// Sends batches in order.
    #[inline]
    pub(super) fn send(&self, socket: &Socket, batches: &[Batch<'_>], count: &Counters) -> SendOutcome {
        match self {
            Self::Udp(remote) => socket.send(remote, batches, count),
            Self::Quic(quic) => {
                let mut overall = SendOutcome::Accepted;
                for batch in batches {
                    let outcome = quic.send(socket.queue, batch, count);
                    overall = overall.and(outcome);
                }
                overall
            }
        }
    }
}

/// Sends the batches of an encapsulator to one endpoint.
pub(super) struct EndpointWriter<'a> {
    socket: &'a Socket,
    endpoint: &'a Endpoint,
    count: &'a Counters,
    outcome: SendOutcome,
}

impl<'a> EndpointWriter<'a> {
    #[inline]
    pub(super) const fn new(socket: &'a Socket, endpoint: &'a Endpoint, count: &'a Counters) -> Self {
        Self { socket, endpoint, count, outcome: SendOutcome::Accepted }
    }

    /// Returns the outcome of all batches so far.
    pub(super) const fn outcome(&self) -> SendOutcome {
        self.outcome
    }
}

impl Transmit for EndpointWriter<'_> {
    #[inline]
    fn transmit(&mut self, batches: &[Batch<'_>]) {
        let outcome = self.endpoint.send(self.socket, batches, self.count);
        self.outcome = self.outcome.and(outcome);
    }
}

/// Collects records of equal length, to send them as one batch.
#[derive(Default)]
pub(super) struct JoinedRecords(Vec<u8>);

impl JoinedRecords {
    pub(super) fn batch(&self, record_len: usize) -> Batch<'_> {
        Batch { datagrams: &self.0, segment: record_len, traffic_class: 0 }
    }
}

impl Transmit for JoinedRecords {
    fn transmit(&mut self, batches: &[Batch<'_>]) {
        for batch in batches {
            self.0.extend(batch.datagrams);
        }
    }
}
