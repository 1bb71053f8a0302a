//! Encodes messages into frames, and decodes them within limits.
//!
//! ```text
//!    0               4       6                          6 + len
//!    +---------------+-------+---------------------------+
//!    | len, u32 BE   | kind, |  payload, len bytes       |   next frame …
//!    |               | u16 BE|  (bincode)                |
//!    +---------------+-------+---------------------------+
//! ```
//!
//! `len` counts only the payload. The payload is bincode 2 in its standard configuration:
//!
//! * little endian; integers above one byte are varints;
//! * a sequence or string starts with its length, an enum with the index of its variant, both as varints;
//! * an `Option` starts with one byte, 0 or 1; arrays and fields follow each other without separators.
//!
//! `docs/development/wire.md` describes every message. The **kind** and the **wire version** determine the layout of a payload. Both
//! peers agree on the version in their [`Hello`]s. Frames of unknown kinds are skipped and counted, so a later version can
//! add kinds. [`Hello`] and [`Refusal`] have the same layout in all versions, because they are read before the agreement.
//!
//! Four rules make the decoder safe. Each has a test:
//!
//! 1. A frame above the maximum of its kind is rejected when its header arrives, before any payload is stored.
//! 2. The message must fill the payload exactly.
//! 3. A length inside a payload never allocates more than the bytes that are there, and lists have maximum lengths.
//! 4. Golden files in `proto/golden/` fix the bytes of every kind and version.
//!
//! A list that exceeds one frame is sent in several frames: see [`encode`]. A link's [`Encoder`] can send the state of the
//! address allocator as a *difference*: only what has changed since the last state on that link. Only this module uses bincode
//! (docs/adr/0003).

mod difference;
mod kind;
mod limits;
mod member_lists;
mod routed;
mod signed_texts;
mod split;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::difference::Encoder;
pub use self::kind::Kind;
pub use self::member_lists::{decode_list, encode_list, list_difference};
pub use self::routed::{decode_routed, encode_routed};
pub use self::signed_texts::{
    advertisement_text, listing_text, member_list_text, member_request_text, pods_text, policies_text,
};
pub use self::split::encode;

use crate::peer::{Hello, Message, Refusal, SUPPORTED_VERSIONS, WireVersion};

/// Length of a frame's header in bytes: payload length and kind.
pub const HEADER_LEN: usize = 6;

/// The longest accepted payload of an unknown kind in bytes. It is skipped, so this only limits the time that it takes.
pub const MAX_UNKNOWN_PAYLOAD: usize = 4 * MIB;

/// The longest text of a [`Refusal`] in bytes. It fits into the packet that closes a QUIC connection (1,200 bytes).
pub const MAX_REFUSAL_TEXT: usize = 1000;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The largest payload of all kinds. It also limits what bincode reads.
const MAX_PAYLOAD: usize = 4 * MIB + KIB;

/// The largest capacity that an empty receive buffer keeps. Otherwise each link would keep the memory of its largest frame.
const KEPT_BUFFER: usize = 32 * KIB;

/// The reason why a message cannot be encoded. It is always a fault of this program.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum EncodeError {
    #[error("wire version {0} is not supported")]
    Version(u16),
    #[error("{kind} message of {len} bytes: at most {max} are allowed", kind = .kind.name(), max = .kind.max_payload())]
    TooLong { kind: Kind, len: usize },
    #[error("{kind} message cannot be encoded: {reason}", kind = .kind.name())]
    Unencodable { kind: Kind, reason: String },
}

/// The reason why bytes cannot be decoded. It is always a fault of the sender.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum DecodeError {
    #[error("wire version {0} is not supported")]
    Version(u16),
    #[error("frame of kind {kind} has {len} bytes: at most {max} are allowed")]
    TooLong { kind: u16, len: usize, max: usize },
    /// The message's layout depends on the version, and no version is agreed on yet.
    #[error("{} message before the hello", .0.name())]
    BeforeHello(Kind),
    #[error("malformed {kind} message: {reason}", kind = .kind.name())]
    Malformed { kind: Kind, reason: String },
    #[error("the bytes are not exactly one frame")]
    NoFrame,
    #[error("{kind} message with {extra} bytes after its end", kind = .kind.name())]
    TrailingBytes { kind: Kind, extra: usize },
    #[error("{kind} message lists {count} {what}: at most {max} are allowed", kind = .kind.name())]
    TooMany { kind: Kind, what: &'static str, count: usize, max: usize },
}

/// Returns the highest version in both ranges (lowest, highest). `None` if they do not overlap.
pub fn negotiate(
    ours: (WireVersion, WireVersion),
    theirs: (WireVersion, WireVersion),
) -> Option<WireVersion> {
    let lowest = ours.0.max(theirs.0);
    let highest = ours.1.min(theirs.1);
    if lowest <= highest { Some(highest) } else { None }
}

/// Encodes `message` as one frame in the layout of `version`.
fn encode_frame(message: &Message, version: WireVersion) -> Result<Vec<u8>, EncodeError> {
    let kind = Kind::of(message);
    if !kind.is_frozen() && !is_supported(version) {
        return Err(EncodeError::Version(version.0));
    }
    let mut frame = vec![0; HEADER_LEN];
    if let Message::Refusal(refusal) = message {
        append(&mut frame, kind, &shortened(refusal))?;
    } else {
        kind::append_payload(&mut frame, message)?;
    }
    let len = frame.len() - HEADER_LEN;
    if len > kind.max_payload() {
        return Err(EncodeError::TooLong { kind, len });
    }
    frame[..HEADER_LEN].copy_from_slice(&header(len, kind.number()));
    Ok(frame)
}

/// Decodes a whole payload of this kind in the layout of `version`.
///
/// # Errors
/// Returns an error unless the payload is exactly one message within its limits.
pub fn decode(kind: Kind, version: WireVersion, payload: &[u8]) -> Result<Message, DecodeError> {
    if !kind.is_frozen() && !is_supported(version) {
        return Err(DecodeError::Version(version.0));
    }
    if payload.len() > kind.max_payload() {
        let len = payload.len();
        let max = kind.max_payload();
        return Err(DecodeError::TooLong { kind: kind.number(), len, max });
    }
    let message = kind::read_payload(kind, payload)?;
    limits::check_counts(&message)?;
    Ok(message)
}

/// Decodes exactly one frame. Returns `None` if its kind is unknown.
///
/// # Errors
/// Returns an error unless the bytes are one frame with one valid message.
pub fn decode_frame(version: WireVersion, frame: &[u8]) -> Result<Option<Message>, DecodeError> {
    let (head, payload) = frame.split_first_chunk::<HEADER_LEN>().ok_or(DecodeError::NoFrame)?;
    let (len, number) = read_header(*head);
    if len != payload.len() {
        return Err(DecodeError::NoFrame);
    }
    Kind::from_number(number).map(|kind| decode(kind, version, payload)).transpose()
}

/// Divides a stream of bytes into messages. Pass the received bytes to [`feed`](Self::feed), then call
/// [`poll`](Self::poll) until it returns `None`. After an error, close the connection.
#[derive(Debug, Default)]
pub struct Framer {
    /// The agreed version. `None` before the hello.
    version: Option<WireVersion>,
    /// Received bytes. After the first `consumed` and `to_skip` bytes, a frame begins.
    buffer: Vec<u8>,
    /// How many bytes at the front of `buffer` have been read.
    consumed: usize,
    /// How many bytes of an unknown frame are still to be skipped.
    to_skip: usize,
    /// How many unknown frames were skipped.
    skipped: u64,
    /// The length of the last message's frame in bytes.
    frame_len: usize,
    /// Like `frame_len`, but for a difference it is the length of a frame with the whole rebuilt state.
    message_len: usize,
    /// The payload of the allocator's last state, to which the next difference applies.
    last_state: Vec<u8>,
}

impl Framer {
    /// Creates a framer for a new stream. It accepts only a hello or a refusal until [`set_version`](Self::set_version).
    pub fn new() -> Self {
        Self::default()
    }

    /// Decodes the following messages in the layout of `version`.
    pub fn set_version(&mut self, version: WireVersion) {
        self.version = Some(version);
    }

    /// Returns how many frames of unknown kinds were skipped.
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Returns the length in bytes of the frame from which [`poll`](Self::poll) returned the last message.
    pub fn frame_len(&self) -> usize {
        self.frame_len
    }

    /// Like [`frame_len`](Self::frame_len), but for a difference returns the length of a frame with the whole rebuilt state.
    pub fn message_len(&self) -> usize {
        self.message_len
    }

    /// Returns how many bytes are buffered.
    pub fn buffered(&self) -> usize {
        self.buffer.len() - self.consumed
    }

    /// Adds received bytes, in pieces of any size.
    pub fn feed(&mut self, mut bytes: &[u8]) {
        if self.buffered() == 0 {
            // Do not store the rest of a skipped frame.
            let discarded = self.to_skip.min(bytes.len());
            self.to_skip -= discarded;
            bytes = &bytes[discarded..];
        }
        self.buffer.drain(..self.consumed);
        self.consumed = 0;
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next message. `None` if more bytes are needed.
    ///
    /// # Errors
    /// Returns an error if the stream has an invalid or forbidden frame.
    pub fn poll(&mut self) -> Result<Option<Message>, DecodeError> {
        while let Some((len, number)) = self.next_header() {
            let is_difference = number == difference::KIND;
            let kind = if is_difference { Some(Kind::Ipam) } else { Kind::from_number(number) };
            let max = match kind {
                Some(_) if is_difference => difference::MAX_PAYLOAD,
                Some(kind) => kind.max_payload(),
                None => MAX_UNKNOWN_PAYLOAD,
            };
            if len > max {
                return Err(DecodeError::TooLong { kind: number, len, max });
            }
            let Some(kind) = kind else {
                self.skipped += 1;
                self.to_skip = HEADER_LEN + len;
                continue;
            };
            let version = match self.version {
                Some(version) => version,
                None if kind.is_frozen() => SUPPORTED_VERSIONS.1,
                None => return Err(DecodeError::BeforeHello(kind)),
            };
            let start = self.consumed + HEADER_LEN;
            let Some(payload) = self.buffer.get(start..start + len) else { return Ok(None) };
            if is_difference {
                self.last_state = difference::apply(kind, &self.last_state, payload)?;
            } else if kind == Kind::Ipam {
                self.last_state = payload.to_vec();
            }
            let payload = if is_difference { &self.last_state } else { payload };
            let message = decode(kind, version, payload)?;
            (self.frame_len, self.message_len) = (HEADER_LEN + len, HEADER_LEN + payload.len());
            self.consume(self.frame_len);
            return Ok(Some(message));
        }
        Ok(None)
    }

    /// Returns the length and kind of the next frame. `None` if its header has not arrived.
    fn next_header(&mut self) -> Option<(usize, u16)> {
        let discarded = self.to_skip.min(self.buffered());
        self.to_skip -= discarded;
        self.consume(discarded);
        self.buffer[self.consumed..].first_chunk().copied().map(read_header)
    }

    fn consume(&mut self, count: usize) {
        self.consumed += count;
        if self.buffered() == 0 {
            self.buffer.clear();
            self.consumed = 0;
            if self.buffer.capacity() > KEPT_BUFFER {
                self.buffer = Vec::new();
            }
        }
    }
}

/// Returns the header of a frame with this length of its payload and this number of its kind.
fn header(len: usize, kind: u16) -> [u8; HEADER_LEN] {
    let [l0, l1, l2, l3] = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
    let [k0, k1] = kind.to_be_bytes();
    [l0, l1, l2, l3, k0, k1]
}

/// Reverses [`header`].
fn read_header([l0, l1, l2, l3, k0, k1]: [u8; HEADER_LEN]) -> (usize, u16) {
    let len = usize::try_from(u32::from_be_bytes([l0, l1, l2, l3])).unwrap_or(usize::MAX);
    (len, u16::from_be_bytes([k0, k1]))
}

fn is_supported(version: WireVersion) -> bool {
    SUPPORTED_VERSIONS.0 <= version && version <= SUPPORTED_VERSIONS.1
}

/// bincode's standard configuration with a limit for the decoder. It is part of the wire format.
const fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_little_endian().with_variable_int_encoding().with_limit::<MAX_PAYLOAD>()
}

fn append<T: Serialize>(frame: &mut Vec<u8>, kind: Kind, value: &T) -> Result<(), EncodeError> {
    match bincode::serde::encode_into_std_write(value, frame, config()) {
        Ok(_) => Ok(()),
        Err(error) => Err(EncodeError::Unencodable { kind, reason: error.to_string() }),
    }
}

/// Decodes a value that must fill the payload exactly.
fn decode_exactly<T: DeserializeOwned>(kind: Kind, payload: &[u8]) -> Result<T, DecodeError> {
    let (value, used) = bincode::serde::decode_from_slice(payload, config())
        .map_err(|error| DecodeError::Malformed { kind, reason: error.to_string() })?;
    match payload.len() - used {
        0 => Ok(value),
        extra => Err(DecodeError::TrailingBytes { kind, extra }),
    }
}

/// Returns the refusal with its text cut to [`MAX_REFUSAL_TEXT`], so that a long reason can always be sent.
fn shortened(refusal: &Refusal) -> Refusal {
    let end = refusal.text.floor_char_boundary(MAX_REFUSAL_TEXT);
    Refusal { code: refusal.code, text: refusal.text[..end].to_owned() }
}

impl Hello {
    /// Returns the lowest and highest version that the sender supports.
    pub const fn version_range(&self) -> (WireVersion, WireVersion) {
        (self.lowest, self.highest)
    }
}

#[cfg(test)]
mod tests;
