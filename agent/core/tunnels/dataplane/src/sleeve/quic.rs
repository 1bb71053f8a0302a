//! Sends and receives records as datagrams of a QUIC connection, for networks that block all other
//! transports.
//!
//! The connection is separate from the link, so that pods' packets do not delay gossip (docs/adr/0007).
//! [`super::Engine::attach_quic`] returns a [`QuicConnection`], which the tables use to send, and a task that
//! sends and receives.
//!
//! **Sending.** The packet threads encrypt a batch as for UDP, and put it into the connection's
//! [`super::backlog`]. If its queue is full, the batch is dropped and counted. The pods' flows notice the
//! loss and slow down. The task passes the batches to quinn, whose own queue is short.
//!
//! **Receiving.** The task joins datagrams in one buffer, a *run*, as the kernel does for UDP (GRO). So the
//! same code decrypts, coalesces and forwards them.
//!
//! The receiving task can be cancelled at any `await`. All packets that it has received by then are written.

mod congestion;
mod delay_control;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etherparse::{Ipv4Header, UdpHeader};
use futures_util::FutureExt as _;
use quinn::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig, VarInt};
use weave_links::{Protocol, Watchdog};

use super::endpoint::RecordSource;
use super::quic_connection::QuicConnection;
use super::record_receiver::{RecordReceiver, RunInfo};
use super::shared::{Event, Shared};

/// Maximum size of quinn's send queue in bytes: what two system calls send. All flows wait in it together.
const SEND_BUFFER: usize = 128 << 10;

/// Replaces [`SEND_BUFFER`] over TCP, which is for slower networks.
const SEND_BUFFER_OVER_TCP: usize = SEND_BUFFER / 2;

/// Maximum size of a connection's receive queue in bytes. It must hold the bursts that arrive while the task
/// is not running.
const RECEIVE_BUFFER: usize = 8 << 20;

/// The usual MTU of Ethernet with jumbo frames.
const JUMBO_MTU: u16 = 9000;

/// Upper bound of path MTU discovery: the UDP payload of a jumbo frame over IPv4.
pub const MAX_UDP_PAYLOAD: u16 = JUMBO_MTU - (Ipv4Header::MIN_LEN + UdpHeader::LEN) as u16;

/// Delay before path MTU discovery starts again after the MTU has dropped. Loss by congestion looks like a
/// lower MTU, and must not reduce it for a minute.
const MTU_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Time between two searches for a larger path MTU, as in RFC 8899. An idle connection searches too, with
/// large packets.
const MTU_SEARCH_INTERVAL: Duration = Duration::from_secs(600);

/// Number of packets that the peer may receive before it sends an acknowledgement: as many as one call sends.
/// By default, QUIC acknowledges every second packet.
const ACKNOWLEDGE_EVERY: u32 = 20;

/// Maximum length of a run in bytes, as for UDP.
const RUN_LEN: usize = 65_536;

/// Maximum number of datagrams that are received before other tasks can run.
pub(super) const DATAGRAMS_PER_TURN: usize = 256;

/// Time between two checks of the path MTU while no datagram arrives.
const MTU_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Configures a connection for records. The idle timeout is not changed.
pub fn configure_transport(config: &mut TransportConfig, protocol: Protocol) {
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(Some(RECEIVE_BUFFER));
    match protocol {
        Protocol::Udp => configure_for_udp(config),
        Protocol::Tcp => configure_for_tcp(config),
    }
}

/// TCP carries datagrams of any length and loses none. So there is no MTU to find, and only the delay shows a
/// full path.
fn configure_for_tcp(config: &mut TransportConfig) {
    config
        .datagram_send_buffer_size(SEND_BUFFER_OVER_TCP)
        .initial_mtu(MAX_UDP_PAYLOAD)
        .min_mtu(MAX_UDP_PAYLOAD)
        .mtu_discovery_config(None)
        .congestion_controller_factory(Arc::new(delay_control::DelayControllerFactory));
}

fn configure_for_udp(config: &mut TransportConfig) {
    let mut search = MtuDiscoveryConfig::default();
    search.upper_bound(MAX_UDP_PAYLOAD).interval(MTU_SEARCH_INTERVAL).black_hole_cooldown(MTU_RETRY_INTERVAL);
    let mut acknowledge = AckFrequencyConfig::default();
    acknowledge.ack_eliciting_threshold(VarInt::from_u32(ACKNOWLEDGE_EVERY));
    config
        .datagram_send_buffer_size(SEND_BUFFER)
        .mtu_discovery_config(Some(search))
        .ack_frequency_config(Some(acknowledge))
        .congestion_controller_factory(Arc::new(congestion::TunnelControllerFactory));
}

/// Sends and receives datagrams until the connection ends.
pub(super) async fn run(
    quic: QuicConnection,
    protocol: Protocol,
    shared: Arc<Shared>,
    receiver: RecordReceiver,
) {
    // The connection can be quiet, because the overlay probes its path.
    let watchdog = Watchdog::new(quic.connection().clone(), protocol, weave_links::Purpose::Packets);
    tokio::select! {
        reason = watchdog.run() => shared.emit(Event::QuicLost { quic: quic.clone(), reason: reason.text }),
        () = quic.send_backlog(&shared.count) => {}
        () = read(quic.clone(), &shared, receiver) => {}
    }
}

async fn read(quic: QuicConnection, shared: &Shared, mut receiver: RecordReceiver) {
    let mut run =
        Run { bytes: Vec::with_capacity(RUN_LEN), segment: 0, source: RecordSource::Quic(quic.peer()) };
    let mut mtu_poll = tokio::time::interval(MTU_POLL_INTERVAL);
    shared.emit(Event::QuicMaxDatagram(quic.max_datagram()));
    loop {
        let first = tokio::select! {
            first = quic.connection().read_datagram() => Some(first),
            _ = mtu_poll.tick() => None,
        };
        if let Some(max_datagram) = quic.update_max_datagram() {
            shared.emit(Event::QuicMaxDatagram(max_datagram));
        }
        match first {
            None => {}
            Some(Ok(first)) => receive_turn(&quic, &mut run, &mut receiver, &first).await,
            Some(Err(error)) => {
                return shared.emit(Event::QuicLost { quic, reason: error.to_string() });
            }
        }
    }
}

/// Handles `first` and the datagrams that wait behind it, at most [`DATAGRAMS_PER_TURN`] in all.
async fn receive_turn(quic: &QuicConnection, run: &mut Run, receiver: &mut RecordReceiver, first: &Bytes) {
    run.push(first, receiver);
    for _ in 1..DATAGRAMS_PER_TURN {
        match quic.connection().read_datagram().now_or_never() {
            Some(Ok(datagram)) => run.push(&datagram, receiver),
            // An error is returned again by the next call.
            Some(Err(_)) | None => return run.finish(receiver),
        }
    }
    run.finish(receiver);
    tokio::task::yield_now().await;
}

/// A run: consecutive datagrams of the same length. The last one may be shorter.
struct Run {
    bytes: Vec<u8>,
    segment: usize,
    source: RecordSource,
}

impl Run {
    fn push(&mut self, datagram: &Bytes, receiver: &mut RecordReceiver) {
        // A shorter datagram ends the run.
        let is_open = !self.bytes.is_empty() && self.bytes.len().is_multiple_of(self.segment);
        let fits = datagram.len() <= self.segment && self.bytes.len() + datagram.len() <= RUN_LEN;
        if !is_open || !fits {
            self.deliver(receiver);
            // An empty datagram must not cause a segment length of 0.
            self.segment = datagram.len().max(1);
        }
        self.bytes.extend_from_slice(datagram);
    }

    /// Delivers the run, and the packet that is being coalesced. That must not wait for another datagram.
    fn finish(&mut self, receiver: &mut RecordReceiver) {
        self.deliver(receiver);
        receiver.flush();
    }

    fn deliver(&mut self, receiver: &mut RecordReceiver) {
        if !self.bytes.is_empty() {
            let info = RunInfo { source: self.source, segment: self.segment, traffic_class: 0 };
            receiver.receive_run(&mut self.bytes, &info);
            self.bytes.clear();
        }
    }
}
