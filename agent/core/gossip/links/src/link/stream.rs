//! Reads and writes the messages on the QUIC stream of a *link*, the control connection between two peers.
//!
//! A *hello* is the first message of each side. A *refusal* is the last, and gives the reason for closing.

use std::io;
use std::time::Duration;

use quinn::{Connection, ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use weave_proto::codec::{Encoder, Framer, Kind};
use weave_proto::peer::{Message, Refusal, RefusalCode, WireVersion};
use weave_proto::{RateLimit, TokenBucket};
use weave_reporting::recorder::recorder;
use weave_topology::{LinkId, Reason};

use super::handle::{LinkHandle, Outgoing};
use crate::event::PeerEvent;
use crate::reason::{Stage, closed_locally, explain, printable, refused};

/// Time for a refusal to be acknowledged before the connection is closed. The closing packet has the same
/// text, but it is not repeated if it gets lost.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);
/// Time to wait for the peer's closing packet after it ended its stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes read from the stream before the frame's header is checked.
const READ_SIZE: usize = 16 * 1024;
/// Limits the bytes of messages that are read from one neighbour, because its gossip takes processor time at
/// all peers. QUIC's flow control then slows the neighbour down. A mesh of 1,000 peers that are all linked
/// stays below the rate while nothing changes. The burst covers that mesh's 30 MB of advertisements, all of
/// which a new neighbour sends.
const RECEIVE_LIMIT: RateLimit = RateLimit { per_second: 4_000_000, burst: 40_000_000 };

/// Why no more messages can be read or written.
pub(super) enum LinkEnd {
    /// The connection failed, or the peer closed it.
    Lost(Reason),
    /// This agent closes the link and sends the reason.
    Refuse(Refusal),
}

pub(super) struct MessageReader {
    connection: Connection,
    stream: RecvStream,
    framer: Framer,
    stage: Stage,
}

impl MessageReader {
    pub(super) fn new(connection: Connection, stream: RecvStream) -> Self {
        Self { connection, stream, framer: Framer::new(), stage: Stage::Connecting }
    }

    /// Notes that the hellos have agreed on this wire version.
    pub(super) fn establish(&mut self, version: WireVersion) {
        self.framer.set_version(version);
        self.stage = Stage::Established;
    }

    /// Returns the number of unknown messages that were skipped.
    pub(super) fn skipped(&self) -> u64 {
        self.framer.skipped()
    }

    /// Sends each message to the event loop. While the event loop is busy, QUIC's flow control stops the
    /// peer.
    pub(super) async fn run(&mut self, link: LinkId, events: &mpsc::Sender<PeerEvent>) -> LinkEnd {
        let mut limit = TokenBucket::new(RECEIVE_LIMIT);
        loop {
            let message = match self.next().await {
                Ok(Message::Refusal(refusal)) => return LinkEnd::Lost(refused(&refusal)),
                Ok(Message::Hello(_)) => return malformed("a second hello"),
                Ok(message) => message,
                Err(end) => return end,
            };
            let sent = events.send(PeerEvent::Message { link, message }).await;
            if sent.is_err() {
                // The event loop has ended, so the agent is stopping.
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

    pub(super) async fn next(&mut self) -> Result<Message, LinkEnd> {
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
                // The peer has finished or reset its stream. Only its closing packet says why.
                Ok(None) | Err(ReadError::Reset(_)) => return Err(LinkEnd::Lost(self.await_close().await)),
                Err(error) => {
                    return Err(LinkEnd::Lost(format!("cannot read from the link: {error}").into()));
                }
            }
        }
    }

    /// Waits for the closing packet with the reason, after the peer has ended its stream.
    async fn await_close(&self) -> Reason {
        match tokio::time::timeout(CLOSE_TIMEOUT, self.connection.closed()).await {
            Ok(error) => explain(&error, self.stage),
            Err(_elapsed) => Reason::from("the other side stopped sending without a reason"),
        }
    }
}

pub(super) struct MessageWriter {
    connection: Connection,
    stream: SendStream,
    encoder: Encoder,
    /// Whether the stream ends within a frame, because a write was cancelled.
    is_mid_frame: bool,
}

impl MessageWriter {
    pub(super) fn new(connection: Connection, stream: SendStream, version: WireVersion) -> Self {
        Self { connection, stream, encoder: Encoder::new(version), is_mid_frame: false }
    }

    pub(super) fn set_version(&mut self, version: WireVersion) {
        self.encoder = Encoder::new(version);
    }

    pub(super) async fn write(&mut self, kind: Kind, frame: &[u8]) -> Result<(), WriteError> {
        self.is_mid_frame = true;
        self.stream.write_all(frame).await?;
        self.is_mid_frame = false;
        recorder().sent.add(kind, frame.len());
        Ok(())
    }

    /// Writes the queued messages and waits for more.
    pub(super) async fn run(&mut self, handle: &LinkHandle) -> LinkEnd {
        let mut outgoing = Outgoing::new(handle);
        loop {
            let message = outgoing.next_message().await;
            let frame = match self.encoder.encode(&message) {
                Ok(frame) => frame,
                Err(error) => {
                    tracing::error!(%error, "cannot encode a message");
                    continue;
                }
            };

            if let Err(error) = self.write(Kind::of(&message), &frame).await {
                return LinkEnd::Lost(explain_write(&self.connection, &error, Stage::Established));
            }
        }
    }

    /// Closes the connection, and returns the reason for this agent's status. A refusal is first sent as a
    /// message, unless the peer would read it as the rest of an incomplete frame.
    pub(super) async fn finish(&mut self, end: LinkEnd) -> Reason {
        match end {
            LinkEnd::Lost(reason) => {
                self.connection.close(VarInt::from_u32(RefusalCode::Goodbye.into()), b"");
                reason
            }
            LinkEnd::Refuse(refusal) => {
                if !self.is_mid_frame {
                    let sent = self.send_refusal(&refusal).await;
                    // After a failure, the closing packet still has the reason.
                    if let Err(error) = sent {
                        tracing::debug!(%error, "refusal was not acknowledged");
                    }
                }
                self.connection.close(VarInt::from_u32(refusal.code.into()), refusal.text.as_bytes());
                closed_locally(&refusal)
            }
        }
    }

    /// Sends a refusal and waits until the peer has acknowledged it, within [`REFUSAL_TIMEOUT`].
    async fn send_refusal(&mut self, refusal: &Refusal) -> io::Result<()> {
        let frame = self.encoder.encode(&Message::Refusal(refusal.clone())).map_err(io::Error::other)?;
        let deliver = async {
            self.write(Kind::Refusal, &frame).await?;
            self.stream.finish()?;
            self.stream.stopped().await?;
            Ok(())
        };
        tokio::time::timeout(REFUSAL_TIMEOUT, deliver).await?
    }
}

pub(super) fn explain_write(connection: &Connection, error: &WriteError, stage: Stage) -> Reason {
    match (error, connection.close_reason()) {
        (WriteError::ConnectionLost(error), _) => explain(error, stage),
        (_, Some(error)) => explain(&error, stage),
        (_, None) => Reason::from("the other side stopped reading without a reason"),
    }
}

pub(super) fn malformed(what: &str) -> LinkEnd {
    let text = format!("this peer sent something that cannot be read: {}", printable(what));
    LinkEnd::Refuse(Refusal { code: RefusalCode::Malformed, text })
}
