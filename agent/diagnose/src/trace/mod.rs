//! Sends test packets for `weave trace`, and reports what came back.
//!
//! A packet of a pod takes the path of the pod's own packets ([`NodeNetwork::send_as_pod`]): it passes all
//! firewalls and network policies. The pod gets the answer, and ignores it, because it has not asked. The
//! agent sees the answer on the pod's port.
//!
//! If there is no answer, [`firewalls`] finds the rule that drops the packet. If there is one, [`pod_route`]
//! tests whether the pod itself would have sent the packet this way.

mod firewalls;
mod packet;
mod pod_route;
mod sender;
mod sockets;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use etherparse::IpNumber;
use futures_util::future::{Either, select, select_all};
use tokio::sync::Mutex;
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};
use weave_kernel::conntrack;
use weave_node::net::{NodeNetwork, mtu};
use weave_os::random::random_bytes;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::Status;
use weave_proto::peer::trace::{FirewallReport, PacketContent, TraceAnswer, TracePacket, TraceReport};
use weave_status::{StatusReceiver, complete_status};

use self::packet::TestPacket;
use self::pod_route::RouteTest;
use self::sender::{Sender, sender};
use self::sockets::{Receiver, send_from_node};

/// How often a packet is sent until it counts as lost.
const ATTEMPTS: usize = 3;
/// Time to wait for an answer after each attempt.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(700);
/// The first of the source ports that the kernel gives to clients.
const FIRST_SOURCE_PORT: u16 = 32_768;

/// Why no IPv6 packet is sent.
const NO_IPV6: &str = "the sender has no IPv6 address: see `weave status` on its node";

/// The minimum interval between packets of pods. For each, the thread that also connects new pods is busy for
/// some milliseconds.
const POD_INTERVAL: Duration = Duration::from_millis(100);

/// Sends test packets from this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Tracer {
    status: StatusReceiver,
    node: NodeNetwork,
    /// When the next packet of a pod may be sent. Locked until a packet is answered or lost.
    next_send: Arc<Mutex<Instant>>,
    /// The secret hash that turns a request's `flow` number into a source port. So a member cannot choose a
    /// real connection's port.
    port_hash: RandomState,
    /// Locked while the firewalls are watched.
    watching: Arc<Mutex<()>>,
}

/// What came back for a test packet.
#[derive(Debug, Clone, Copy)]
struct Answered {
    answer: TraceAnswer,
    round_trip: Duration,
}

impl Tracer {
    pub fn new(status: StatusReceiver, node: NodeNetwork) -> Self {
        let next_send = Arc::new(Mutex::new(Instant::now()));
        Self { status, node, next_send, port_hash: RandomState::new(), watching: Arc::default() }
    }

    /// Reports what this node's firewalls do with a test packet in the next seconds.
    pub async fn watch(&self, source: SocketAddr, content: PacketContent) -> Result<FirewallReport, Failure> {
        let lock = Arc::clone(&self.watching).lock_owned().await;
        // A cancelled query does not end the watch. So a member cannot make this node change its tables more
        // often.
        let watched = spawn_blocking(move || {
            let _held_until_the_end = lock;
            firewalls::watch(source, content)
        });
        watched.await.map_err(io::Error::other).flatten().map_err(|error| {
            Failure::new(FailureCode::Internal, format!("its agent cannot watch the firewalls: {error}"))
        })
    }

    /// Sends the test packet that `asker` has requested, until it is answered or counts as lost.
    pub async fn send(&self, asker: PeerName, mut request: TracePacket) -> Result<TraceReport, Failure> {
        let status = complete_status(&self.status).await;
        // If the node translates the requested source, use the address that the container's interface has.
        request.from =
            request.from.map(|from| self.node.translation(status.node.to_ipv4(from)).unwrap_or(from));
        let sender = sender(&status, asker, &request)?;
        let source = self.source(&status, &sender, &request)?;
        let node_address = status.node.address;
        drop(status);

        let packet = TestPacket { source, to: request.to, content: request.content };
        let failed = |error: io::Error| {
            Failure::new(FailureCode::Internal, format!("its agent cannot send a test packet: {error}"))
        };
        let receivers = match &sender {
            Sender::Pod { interface, .. } => Receiver::for_pod(interface, &packet),
            Sender::Node(_) => Receiver::for_node(&packet),
        };
        let receivers = receivers.map_err(failed)?;
        let route_test = match &sender {
            Sender::Pod { interface, .. } => Some(RouteTest::start(interface, &packet).map_err(failed)?),
            Sender::Node(_) => None,
        };
        let answered = self.exchange_until_answered(&sender, &packet, &receivers).await.map_err(failed)?;

        let is_accepted = answered.is_some_and(|answered| answered.answer == TraceAnswer::Accepted);
        let is_routed_elsewhere = match route_test {
            Some(test) if is_accepted => test.is_routed_elsewhere(node_address).await.map_err(failed)?,
            Some(_) | None => false,
        };
        // `report` makes blocking netlink requests.
        Ok(TraceReport { is_routed_elsewhere, ..block_in_place(|| report(&packet, answered)) })
    }

    /// Returns the sender's address in the family of the destination, and a port. Packets of one `flow` have
    /// the same port.
    fn source(&self, status: &Status, sender: &Sender, request: &TracePacket) -> Result<SocketAddr, Failure> {
        let (Sender::Node(ipv4) | Sender::Pod { address: ipv4, .. }) = *sender;
        let address = if request.to.is_ipv6() { status.node.ipv6_twin(ipv4) } else { Some(ipv4) };
        let address = address.ok_or_else(|| Failure::new(FailureCode::NotFound, NO_IPV6))?;
        let flow = request.flow.unwrap_or_else(|| u64::from_ne_bytes(random_bytes()));
        // `FIRST_SOURCE_PORT` is the highest bit, and the hash chooses the others.
        let [high, low, ..] = self.port_hash.hash_one((flow, address, request.to)).to_be_bytes();
        Ok(SocketAddr::new(address, FIRST_SOURCE_PORT | u16::from_be_bytes([high, low])))
    }

    /// Sends the packet up to [`ATTEMPTS`] times. `None` if it is lost.
    async fn exchange_until_answered(
        &self,
        sender: &Sender,
        packet: &TestPacket,
        receivers: &[Receiver],
    ) -> io::Result<Option<Answered>> {
        for _ in 0..ATTEMPTS {
            if let Some(answered) = self.exchange_once(sender, packet, receivers).await? {
                return Ok(Some(answered));
            }
        }
        Ok(None)
    }

    /// Sends the packet once, and waits for the answer. `None` if there was none in time.
    /// `receivers` must not be empty.
    async fn exchange_once(
        &self,
        sender: &Sender,
        packet: &TestPacket,
        receivers: &[Receiver],
    ) -> io::Result<Option<Answered>> {
        // The lock is held until the end, so that only one test packet is under way at a time.
        let mut next_send = self.next_send.lock().await;
        let answers = receivers.iter().map(|receiver| Box::pin(receiver.answer_to(packet)));
        let receiving = pin!(async { (select_all(answers).await.0, Instant::now()) });
        let sending = pin!(async {
            let Sender::Pod { address, .. } = sender else { return send_from_node(packet) };
            sleep_until(*next_send).await;
            let sent = self.node.send_as_pod(*address, packet.encode()).await;
            *next_send = Instant::now() + POD_INTERVAL;
            sent.map_err(io::Error::other)
        });

        // Sending as a pod returns only after a temporary port is removed, and the answer may arrive earlier.
        // So both run together, and the round trip does not include that removal.
        let (sent_at, received) = match select(sending, receiving).await {
            Either::Left((sent, receiving)) => (sent?, timeout(ANSWER_TIMEOUT, receiving).await.ok()),
            Either::Right((received, sending)) => (sending.await?, Some(received)),
        };
        Ok(received.map(|(answer, received_at)| Answered {
            answer,
            round_trip: received_at.saturating_duration_since(sent_at),
        }))
    }
}

/// Returns the destination that NAT has given to a TCP or UDP packet. A failed lookup is only logged, because
/// the rest of the report is still useful.
fn translated_destination(packet: &TestPacket) -> Option<SocketAddr> {
    let IpNumber(protocol) = match packet.content {
        PacketContent::Ping => return None,
        PacketContent::Tcp(_) => IpNumber::TCP,
        PacketContent::Udp(_) => IpNumber::UDP,
    };
    match conntrack::translated_destination(protocol, packet.source, packet.destination()) {
        Ok(translated) => translated,
        Err(error) => {
            tracing::debug!(%error, "cannot look up the connection of a test packet");
            None
        }
    }
}

/// Returns the report about a packet: its answer and round-trip time, its translated destination, and the
/// device by which it left.
fn report(packet: &TestPacket, answered: Option<Answered>) -> TraceReport {
    let translated = translated_destination(packet);
    TraceReport {
        answer: answered.map_or(TraceAnswer::Missing, |answered| answered.answer),
        round_trip_us: answered.and_then(|answered| u64::try_from(answered.round_trip.as_micros()).ok()),
        device: mtu::output_device(translated.map_or(packet.to, |translated| translated.ip())),
        translated,
        source: Some(packet.source),
        is_routed_elsewhere: false,
    }
}
