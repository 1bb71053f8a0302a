//! One link: exchanges hellos, then reads and writes messages until one side closes.
//!
//! A *hello* is the first message of each side, and introduces the peer. A *refusal* is the last message, and gives the reason
//! for closing, also at a normal shutdown.
//!
//! ```text
//!   connecting ---- TLS fails, no reply ------------------------------------> failed
//!       | mutual TLS done
//!   hellos ---- refused, malformed, no hello within HELLO_TIMEOUT ----------> failed
//!       | both hellos read, name belongs to key, common wire version
//!      up  ---- LinkUp, then messages in both directions ---- closed -------> down
//! ```
//!
//! One task runs all of this, so that the events of a link are sent in order. It may be cancelled at any `await`: the
//! dropped connection closes.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quinn::{Connection, ReadError, RecvStream, SendStream, VarInt, WriteError};
use rustls::pki_types::CertificateDer;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use weave_os::random::random_bytes;
use weave_os::sync::lock;
use weave_proto::codec::{self, Encoder, Framer, Kind};
use weave_proto::peer::{Hello, Message, Refusal, RefusalCode, WireVersion};
use weave_proto::{PeerKey, RateLimit, TokenBucket};
use weave_reporting::recorder::recorder;
use weave_state_files::identity;
use weave_topology::{LinkId, Reason, Watch};

use super::event::PeerEvent;
use super::reason::{Stage, closed_locally, explain, printable, refused};
use super::send_queue::SendQueue;
use super::watchdog::Watchdog;
use super::{endpoint, port_test, tls};

/// Time from the first packet to both hellos. A silent connection is closed after 3 s. This limit is for peers that
/// keep the connection alive and send no hello.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a refusal to be acknowledged before the connection is closed. The closing packet has the same text, but it
/// is not repeated if it gets lost.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Time to wait for the peer's closing packet after it ended its stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes read from the stream before the frame's header is checked.
const READ_SIZE: usize = 16 * 1024;
/// Limits the bytes of messages that are read from one neighbour, because its gossip takes processor time at all peers. QUIC's
/// flow control then slows the neighbour down. A mesh of 1,000 peers that are all linked stays below the rate while nothing
/// changes. The burst covers that mesh's 30 MB of advertisements, all of which a new neighbour sends.
const RECEIVE_LIMIT: RateLimit = RateLimit { per_second: 4_000_000, burst: 40_000_000 };
/// Sets the pause between two messages with [news](super::send_queue), the gossip that may be held back and merged. The pause
/// is this factor times the delay that load causes: the link's current round trip time minus its lowest. So busy nodes get
/// fewer and larger messages, while a long distance alone causes no pause.
const NEWS_PAUSE_FACTOR: u32 = 8;
const MAX_NEWS_PAUSE: Duration = Duration::from_secs(2);

/// The label of secrets that are exported for the data plane (RFC 8446, section 7.5).
pub(super) const EXPORT_LABEL: &[u8] = b"EXPORTER-weave-sleeve";

/// Sends messages on a link, or closes it, from outside of its task.
#[derive(Debug)]
pub(super) struct LinkHandle {
    queue: Mutex<SendQueue>,
    queued: Notify,
    /// The reason to close the link with. `None` while it stays open.
    refusal: Mutex<Option<Refusal>>,
    refused: Notify,
    certificate: CertificateDer<'static>,
    connection: Connection,
    watchdog: Arc<Watchdog>,
    port_test_requested: Notify,
}

impl LinkHandle {
    fn new(certificate: CertificateDer<'static>, connection: Connection, watchdog: Arc<Watchdog>) -> Self {
        let queued = Notify::new();
        let refused = Notify::new();
        Self {
            queue: Mutex::default(),
            queued,
            refusal: Mutex::default(),
            refused,
            certificate,
            connection,
            watchdog,
            port_test_requested: Notify::new(),
        }
    }

    pub(super) fn watch(&self, watch: Watch) {
        match watch {
            Watch::Closely => self.watchdog.set_quiet(false),
            Watch::Quietly => self.watchdog.set_quiet(true),
            Watch::ProbeNow => self.watchdog.request_probe(),
            Watch::TestPort => self.port_test_requested.notify_one(),
        }
    }

    /// Queues a message.
    pub(super) fn send(&self, message: Message) {
        lock(&self.queue).push(message);
        self.queued.notify_one();
    }

    /// Requests to close the link. Only the reason of the first request is sent to the peer.
    pub(super) fn close(&self, refusal: Refusal) {
        lock(&self.refusal).get_or_insert(refusal);
        self.refused.notify_one();
    }

    pub(super) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    #[cfg(test)]
    pub(super) const fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns a secret that only the two ends of this connection know. Each context gives another one.
    pub(super) fn export(&self, context: &[u8]) -> Option<[u8; 32]> {
        let mut secret = [0; 32];
        self.connection.export_keying_material(&mut secret, EXPORT_LABEL, context).ok()?;
        Some(secret)
    }

    /// Waits for the next message to send. News are held back until `pause_end`. Sending the last of them starts a new pause.
    async fn next_message(&self, pause_end: &mut Instant) -> Message {
        loop {
            let now = Instant::now();
            let (message, had_news, has_news);
            {
                let mut queue = lock(&self.queue);
                had_news = queue.has_news();
                message = queue.pop_next(*pause_end <= now);
                has_news = queue.has_news();
            }
            let is_last_news = had_news && !has_news;
            if is_last_news {
                let load_delay = self.connection.rtt().saturating_sub(self.connection.min_rtt());
                *pause_end = now + (load_delay * NEWS_PAUSE_FACTOR).min(MAX_NEWS_PAUSE);
            }
            if let Some(message) = message {
                return message;
            }
            tokio::select! {
                () = self.queued.notified() => {}
                () = sleep_until(*pause_end), if has_news => {}
            }
        }
    }

    /// Waits until [`close`](Self::close) is called.
    async fn closed(&self) -> Refusal {
        loop {
            if let Some(refusal) = lock(&self.refusal).clone() {
                return refusal;
            }
            self.refused.notified().await;
        }
    }
}

/// A connection on which both peers have exchanged and checked their hellos.
pub(super) struct EstablishedLink {
    reader: MessageReader,
    writer: MessageWriter,
    /// The key that the peer has proven to hold.
    pub(super) key: PeerKey,
    pub(super) hello: Hello,
    /// The nonce of this peer's hello.
    pub(super) nonce: u64,
    pub(super) handle: Arc<LinkHandle>,
}

/// Why no more messages can be read or written.
enum LinkEnd {
    /// The connection failed, or the peer closed it.
    Lost(Reason),
    /// This agent closes the link and sends the reason.
    Refuse(Refusal),
}

/// Opens or accepts the connection's stream and exchanges hellos on it.
pub(super) async fn exchange_hellos(
    connection: Connection,
    watchdog: Arc<Watchdog>,
    dialled: bool,
    hello: &watch::Receiver<Hello>,
) -> Result<EstablishedLink, Reason> {
    let streams = if dialled { connection.open_bi().await } else { connection.accept_bi().await };
    let (send, recv) = streams.map_err(|error| explain(&error, Stage::Connecting))?;
    let own = Hello { nonce: u64::from_ne_bytes(random_bytes()), ..hello.borrow().clone() };
    let frame = codec::encode(&Message::Hello(own.clone()), own.highest)
        .map_err(|error| Reason::from(format!("cannot encode this peer's hello: {error}")))?;
    let encoder = Encoder::new(own.highest);
    let mut writer =
        MessageWriter { connection: connection.clone(), stream: send, encoder, is_mid_frame: false };
    let mut reader = MessageReader {
        connection: connection.clone(),
        stream: recv,
        framer: Framer::new(),
        stage: Stage::Connecting,
    };
    let written = writer.write(Kind::Hello, &frame).await;
    written.map_err(|error| explain_write(&connection, &error, Stage::Connecting))?;

    let checked = reader.next().await.and_then(|message| check_hello(&connection, message, &own));
    match checked {
        Ok(VerifiedHello { certificate, key, hello, version }) => {
            reader.framer.set_version(version);
            reader.stage = Stage::Established;
            writer.encoder = Encoder::new(version);
            let handle = Arc::new(LinkHandle::new(certificate, connection, watchdog));
            Ok(EstablishedLink { reader, writer, key, hello, nonce: own.nonce, handle })
        }
        Err(end) => Err(writer.finish(end).await),
    }
}

impl EstablishedLink {
    pub(super) fn remote_addr(&self) -> SocketAddr {
        endpoint::canonical(self.handle.connection.remote_address())
    }

    /// Returns the address at which the other peer has dialled this one. `None` if this peer has dialled.
    pub(super) fn dialled_ip(&self) -> Option<IpAddr> {
        self.handle.connection.local_ip().map(|ip| ip.to_canonical())
    }

    /// Reads and writes messages until the link ends. Returns the reason. `listen` is the address of the endpoint.
    pub(super) async fn run(
        mut self,
        link: LinkId,
        listen: SocketAddr,
        events: &mpsc::Sender<PeerEvent>,
    ) -> Reason {
        let remote = self.remote_addr();
        let test_requested = self.handle.port_test_requested.notified();
        let test_port = async {
            test_requested.await;
            port_test::run(link, listen, remote, events).await;
            std::future::pending::<LinkEnd>().await
        };
        let end = tokio::select! {
            end = test_port => end,
            end = self.reader.run(link, events) => end,
            end = self.writer.run(&self.handle) => end,
            reason = self.handle.watchdog.run() => return reason,
            refusal = self.handle.closed() => LinkEnd::Refuse(refusal),
        };
        let skipped = self.reader.framer.skipped();
        let dropped = lock(&self.handle.queue).dropped();
        if skipped > 0 || dropped > 0 {
            tracing::debug!(skipped, dropped, "link skipped unknown messages or dropped queued ones");
        }
        self.writer.finish(end).await
    }
}

/// The content of a hello that belongs to the peer's certificate.
struct VerifiedHello {
    certificate: CertificateDer<'static>,
    key: PeerKey,
    hello: Hello,
    version: WireVersion,
}

/// Checks the first message of a connection. It must be a hello with the name that belongs to the certificate's key.
fn check_hello(connection: &Connection, message: Message, own: &Hello) -> Result<VerifiedHello, LinkEnd> {
    if let Message::Refusal(refusal) = &message {
        return Err(LinkEnd::Lost(refused(refusal)));
    }
    let Message::Hello(hello) = message else { return Err(malformed("no hello at the start")) };
    let Some((certificate, key)) = tls::peer_certificate(connection) else {
        return Err(malformed("a certificate without an Ed25519 key"));
    };
    let name = identity::name_of(&key);
    if name != hello.name {
        return Err(malformed(&format!("a hello from {} with the key of {name}", hello.name)));
    }
    let Some(version) = codec::negotiate(own.version_range(), hello.version_range()) else {
        let text = format!(
            "no common wire version: {} speaks {} to {}, {} speaks {} to {}; upgrade the older one, one version at a \
             time",
            own.nickname, own.lowest.0, own.highest.0, hello.nickname, hello.lowest.0, hello.highest.0,
        );
        return Err(LinkEnd::Refuse(Refusal { code: RefusalCode::Version, text }));
    };
    Ok(VerifiedHello { certificate, key, hello, version })
}

struct MessageReader {
    connection: Connection,
    stream: RecvStream,
    framer: Framer,
    stage: Stage,
}

impl MessageReader {
    /// Sends each message to the event loop. While the event loop is busy, QUIC's flow control stops the peer.
    async fn run(&mut self, link: LinkId, events: &mpsc::Sender<PeerEvent>) -> LinkEnd {
        let mut limit = TokenBucket::new(RECEIVE_LIMIT);
        loop {
            let message = match self.next().await {
                Ok(Message::Refusal(refusal)) => return LinkEnd::Lost(refused(&refusal)),
                Ok(Message::Hello(_)) => return malformed("a second hello"),
                Ok(message) => message,
                Err(end) => return end,
            };
            if events.send(PeerEvent::Message { link, message }).await.is_err() {
                return LinkEnd::Refuse(Refusal { code: RefusalCode::Goodbye, text: String::new() });
            }
            let len = u32::try_from(self.framer.message_len()).unwrap_or(u32::MAX);
            let wait = limit.overdraw(len, Instant::now().into_std());
            // Even a sleep of zero would last until the timer's next millisecond.
            if !wait.is_zero() {
                sleep(wait).await;
            }
        }
    }

    async fn next(&mut self) -> Result<Message, LinkEnd> {
        loop {
            match self.framer.poll() {
                Ok(Some(message)) => {
                    recorder().received.add(Kind::of(&message), self.framer.frame_len());
                    return Ok(message);
                }
                Ok(None) => {}
                Err(error) => return Err(malformed(&error.to_string())),
            }
            match self.stream.read_chunk(READ_SIZE, true).await {
                Ok(Some(chunk)) => self.framer.feed(&chunk.bytes),
                Err(ReadError::ConnectionLost(error)) => {
                    return Err(LinkEnd::Lost(explain(&error, self.stage)));
                }
                Ok(None) | Err(_) => return Err(LinkEnd::Lost(self.await_close().await)),
            }
        }
    }

    /// Waits for the closing packet with the reason, after the peer has ended its stream.
    async fn await_close(&self) -> Reason {
        match tokio::time::timeout(CLOSE_TIMEOUT, self.connection.closed()).await {
            Ok(error) => explain(&error, self.stage),
            Err(_) => Reason::from("the other side stopped sending without a reason"),
        }
    }
}

struct MessageWriter {
    connection: Connection,
    stream: SendStream,
    encoder: Encoder,
    /// Whether the stream ends within a frame, because a write was cancelled.
    is_mid_frame: bool,
}

impl MessageWriter {
    async fn write(&mut self, kind: Kind, frame: &[u8]) -> Result<(), WriteError> {
        self.stream.write_all(frame).await?;
        recorder().sent.add(kind, frame.len());
        Ok(())
    }

    /// Writes the queued messages and waits for more.
    async fn run(&mut self, handle: &LinkHandle) -> LinkEnd {
        let mut pause_end = Instant::now();
        loop {
            let message = handle.next_message(&mut pause_end).await;
            let frame = match self.encoder.encode(&message) {
                Ok(frame) => frame,
                Err(error) => {
                    tracing::error!(%error, "cannot encode a message");
                    continue;
                }
            };
            self.is_mid_frame = true;
            if let Err(error) = self.write(Kind::of(&message), &frame).await {
                return LinkEnd::Lost(explain_write(&self.connection, &error, Stage::Established));
            }
            self.is_mid_frame = false;
        }
    }

    /// Closes the connection. If this agent refuses, the peer gets the reason as a message first. Returns the reason for
    /// this agent's status.
    async fn finish(&mut self, end: LinkEnd) -> Reason {
        match end {
            LinkEnd::Lost(reason) => {
                self.connection.close(VarInt::from_u32(0), b"");
                reason
            }
            LinkEnd::Refuse(refusal) => {
                if !self.is_mid_frame {
                    // If the time runs out, the closing packet still has the reason.
                    let _ = tokio::time::timeout(REFUSAL_TIMEOUT, self.send_refusal(&refusal)).await;
                }
                self.connection.close(VarInt::from_u32(refusal.code.into()), refusal.text.as_bytes());
                closed_locally(&refusal)
            }
        }
    }

    /// Sends a refusal and waits until the peer has acknowledged it.
    async fn send_refusal(&mut self, refusal: &Refusal) {
        if let Ok(frame) = self.encoder.encode(&Message::Refusal(refusal.clone()))
            && self.write(Kind::Refusal, &frame).await.is_ok()
            && self.stream.finish().is_ok()
        {
            // Fails only if the connection is closed.
            let _ = self.stream.stopped().await;
        }
    }
}

fn explain_write(connection: &Connection, error: &WriteError, stage: Stage) -> Reason {
    match (error, connection.close_reason()) {
        (WriteError::ConnectionLost(error), _) => explain(error, stage),
        (_, Some(error)) => explain(&error, stage),
        (_, None) => Reason::from("the other side stopped reading without a reason"),
    }
}

fn malformed(what: &str) -> LinkEnd {
    let text = format!("this peer sent something that cannot be read: {}", printable(what));
    LinkEnd::Refuse(Refusal { code: RefusalCode::Malformed, text })
}
