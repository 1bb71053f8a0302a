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
//! `docs/development/wire.md` describes every message. The **kind** and the **wire version** determine the
//! layout of a payload. Both peers agree on the version in their [`Hello`](crate::peer::Hello)s. Frames of
//! unknown kinds are skipped and counted, so a later version can add kinds. `Hello` and [`Refusal`] have the
//! same layout in all versions, because they are read before the agreement.
//!
//! Four rules make the decoder safe. Each has a test:
//!
//! 1. A frame above the maximum of its kind is rejected when its header arrives, before any payload is
//!    stored.
//! 2. The message must fill the payload exactly.
//! 3. A length inside a payload never allocates more than the bytes that are there, and lists have maximum
//!    lengths.
//! 4. Golden files in `proto/golden/` fix the bytes of every kind and version.
//!
//! A list that exceeds one frame is sent in several frames: see [`encode`]. A link's [`Encoder`] can send the
//! state of the address allocator as a *difference*: only what has changed since the last state on that link.
//! Only this module uses bincode (docs/adr/0003).

mod difference;
mod framer;
mod kind;
mod limits;
mod member_lists;
mod routed;
mod signed_texts;
mod split;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::difference::Encoder;
pub use self::framer::Framer;
pub use self::kind::Kind;
pub use self::member_lists::{decode_list, encode_list, list_difference};
pub use self::routed::{RoutedError, decode_routed, encode_routed};
pub use self::signed_texts::{
    advertisement_text, listing_text, member_list_text, member_request_text, pods_text, policies_text,
};
pub use self::split::encode;

use crate::peer::{Message, Refusal, SUPPORTED_VERSIONS, WireVersion};

/// Length of a frame's header in bytes: payload length and kind.
pub const HEADER_LEN: usize = 6;

/// The longest accepted payload of an unknown kind in bytes. It is skipped, so this only limits the time that
/// it takes.
pub const MAX_UNKNOWN_PAYLOAD: usize = 4 * MIB;

/// The longest text of a [`Refusal`] in bytes. It fits into the packet that closes a QUIC connection (1,200
/// bytes).
pub const MAX_REFUSAL_TEXT: usize = 1000;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The largest payload of all kinds, that of [`Message::Containers`]. It also limits what bincode reads.
const MAX_PAYLOAD: usize = 8 * MIB;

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

/// The reason why bytes cannot be decoded.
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
    NotOneFrame,
    #[error("{kind} message with {extra} bytes after its end", kind = .kind.name())]
    TrailingBytes { kind: Kind, extra: usize },
    #[error("{kind} message lists {count} {what}: at most {max} are allowed", kind = .kind.name())]
    TooMany { kind: Kind, what: &'static str, count: usize, max: usize },
}

/// The first [`HEADER_LEN`] bytes of a frame.
#[derive(Debug, Clone, Copy)]
struct Header {
    /// The length of the payload in bytes.
    len: usize,
    /// The number of the payload's kind, which may be unknown to this version.
    kind: u16,
}

impl Header {
    fn from_bytes([l0, l1, l2, l3, k0, k1]: [u8; HEADER_LEN]) -> Self {
        let len = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        Self { len, kind: u16::from_be_bytes([k0, k1]) }
    }

    /// Encodes the header. The caller has checked `len` against the maximum of the kind, so it fits 32 bits.
    fn to_bytes(self) -> [u8; HEADER_LEN] {
        let [l0, l1, l2, l3] = (self.len as u32).to_be_bytes();
        let [k0, k1] = self.kind.to_be_bytes();
        [l0, l1, l2, l3, k0, k1]
    }
}

/// Returns the highest version in both ranges (lowest, highest). `None` if they do not overlap.
pub fn negotiate(
    ours: (WireVersion, WireVersion),
    theirs: (WireVersion, WireVersion),
) -> Option<WireVersion> {
    let (our_lowest, our_highest) = ours;
    let (their_lowest, their_highest) = theirs;
    let lowest = our_lowest.max(their_lowest);
    let highest = our_highest.min(their_highest);
    if lowest <= highest { Some(highest) } else { None }
}

/// Encodes `message` as one frame. All supported versions have the same layout, so `version` is only checked.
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
    frame[..HEADER_LEN].copy_from_slice(&Header { len, kind: kind.number() }.to_bytes());
    Ok(frame)
}

/// Decodes a whole payload of this kind in the layout of `version`.
///
/// # Errors
/// Returns an error if the version is not supported, or the payload is not exactly one message within its
/// limits.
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
    limits::validate(&message)?;
    Ok(message)
}

/// Decodes exactly one frame. Returns `None` if its kind is unknown.
///
/// # Errors
/// Returns an error unless the bytes are one frame with one valid message.
pub fn decode_frame(version: WireVersion, frame: &[u8]) -> Result<Option<Message>, DecodeError> {
    let (head, payload) = frame.split_first_chunk::<HEADER_LEN>().ok_or(DecodeError::NotOneFrame)?;
    let header = Header::from_bytes(*head);
    if header.len != payload.len() {
        return Err(DecodeError::NotOneFrame);
    }
    let Some(kind) = Kind::from_number(header.kind) else { return Ok(None) };
    decode(kind, version, payload).map(Some)
}

fn is_supported(version: WireVersion) -> bool {
    let (lowest, highest) = SUPPORTED_VERSIONS;
    (lowest..=highest).contains(&version)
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

#[cfg(test)]
mod tests;
