//! Divides the byte stream of a link into messages.
//!
//! Frames of unknown kinds are discarded as their bytes arrive. The address allocator's state may arrive as
//! a [`difference`] from the last one, so the framer keeps that state and rebuilds the new one.

use super::{DecodeError, HEADER_LEN, Header, KIB, Kind, MAX_UNKNOWN_PAYLOAD, decode, difference};
use crate::peer::{Message, SUPPORTED_VERSIONS, WireVersion};

/// The largest capacity that an empty receive buffer keeps. Otherwise each link would keep the memory of its
/// largest frame.
pub(super) const KEPT_BUFFER: usize = 32 * KIB;

/// What the kind number in a frame's header stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FrameContent {
    Message(Kind),
    /// The allocator's state, as its difference from the last one.
    Difference,
    /// A kind of a later version.
    Unknown,
}

impl FrameContent {
    fn from_number(number: u16) -> Self {
        if number == difference::KIND {
            return Self::Difference;
        }
        Kind::from_number(number).map_or(Self::Unknown, Self::Message)
    }

    const fn max_payload(self) -> usize {
        match self {
            Self::Message(kind) => kind.max_payload(),
            Self::Difference => difference::MAX_LEN,
            Self::Unknown => MAX_UNKNOWN_PAYLOAD,
        }
    }
}

/// Divides a stream of bytes into messages. Pass the received bytes to [`feed`](Self::feed), then call
/// [`poll`](Self::poll) until it returns `None`. After an error, close the connection.
#[derive(Debug, Default)]
pub struct Framer {
    /// The agreed version. `None` before the hello.
    version: Option<WireVersion>,
    /// Received bytes. After the first `consumed` and `to_skip` bytes, a frame begins.
    pub(super) buffer: Vec<u8>,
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
    /// Creates a framer for a new stream. It accepts only a hello or a refusal until
    /// [`set_version`](Self::set_version).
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

    /// Like [`frame_len`](Self::frame_len), but for a difference returns the length of a frame with the whole
    /// rebuilt state.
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
        self.discard_skipped();
        while let Some(Header { len, kind: number }) = self.next_header() {
            let content = FrameContent::from_number(number);
            let max = content.max_payload();
            if len > max {
                return Err(DecodeError::TooLong { kind: number, len, max });
            }
            match content {
                FrameContent::Message(kind) => return self.read_message(kind, len),
                FrameContent::Difference => return self.read_difference(len),
                FrameContent::Unknown => {
                    self.skipped += 1;
                    self.to_skip = HEADER_LEN + len;
                    self.discard_skipped();
                }
            }
        }
        Ok(None)
    }

    /// Consumes the next frame, which has a whole message. `None` until its `len` bytes have arrived.
    fn read_message(&mut self, kind: Kind, len: usize) -> Result<Option<Message>, DecodeError> {
        let version = self.version_for(kind)?;
        let Some(payload) = self.next_payload(len) else { return Ok(None) };
        let message = decode(kind, version, payload)?;
        if kind == Kind::Ipam {
            self.last_state = payload.to_vec();
        }

        self.frame_len = HEADER_LEN + len;
        self.message_len = self.frame_len;
        self.consume(self.frame_len);
        Ok(Some(message))
    }

    /// Like [`Self::read_message`], for a frame with a difference. Returns the rebuilt state.
    fn read_difference(&mut self, len: usize) -> Result<Option<Message>, DecodeError> {
        let version = self.version_for(Kind::Ipam)?;
        let Some(payload) = self.next_payload(len) else { return Ok(None) };
        self.last_state = difference::apply(Kind::Ipam, &self.last_state, payload)?;
        let message = decode(Kind::Ipam, version, &self.last_state)?;

        self.frame_len = HEADER_LEN + len;
        self.message_len = HEADER_LEN + self.last_state.len();
        self.consume(self.frame_len);
        Ok(Some(message))
    }

    /// Returns the version whose layout a message of this kind has.
    fn version_for(&self, kind: Kind) -> Result<WireVersion, DecodeError> {
        let (_, highest) = SUPPORTED_VERSIONS;
        match self.version {
            Some(version) => Ok(version),
            // A frozen kind has the same layout in every version, so any will do.
            None if kind.is_frozen() => Ok(highest),
            None => Err(DecodeError::BeforeHello(kind)),
        }
    }

    /// Returns the header of the next frame. `None` if it has not arrived.
    fn next_header(&self) -> Option<Header> {
        self.buffer[self.consumed..].first_chunk().copied().map(Header::from_bytes)
    }

    /// Returns the `len` bytes after the next header. `None` if they have not all arrived.
    fn next_payload(&self, len: usize) -> Option<&[u8]> {
        let start = self.consumed + HEADER_LEN;
        self.buffer.get(start..start + len)
    }

    /// Discards the bytes of an unknown frame, as far as they have arrived.
    fn discard_skipped(&mut self) {
        let discarded = self.to_skip.min(self.buffered());
        self.to_skip -= discarded;
        self.consume(discarded);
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
