//! Builds netlink messages, and reads their attributes. An attribute can contain further attributes.
//!
//! A message begins with 20 bytes: its length (0..4), type (4..6), flags (6..8), sequence number and port
//! (8..16), and the header of its subsystem (16..20). An attribute has its length and its type in two bytes
//! each, and is padded to four bytes.

use std::ops::Range;

use crate::uapi::{NFTA_EXPR_DATA, NFTA_EXPR_NAME, NLA_ALIGNTO, NLA_F_NESTED, NLA_TYPE_MASK};

/// Positions in a message.
const LENGTH: Range<usize> = 0..4;
const KIND: Range<usize> = 4..6;
const FLAGS: Range<usize> = 6..8;
pub(crate) const SUBSYSTEM_HEADER: Range<usize> = 16..20;
/// The length of an attribute's header.
const NLA_HDRLEN: usize = 4;

/// A message under construction.
///
/// # Panics
///
/// The methods that append an attribute panic if it exceeds 65,535 bytes, which netlink cannot encode. The
/// caller must limit the length of names, and split a long list into several messages, as [`crate::Batch`]
/// does.
#[derive(Debug, Clone)]
pub struct Message(Vec<u8>);

impl Message {
    /// Starts a netfilter message for a table family, or for IPv4 or IPv6. The socket's code fills in the
    /// sequence number.
    pub fn new(kind: u16, flags: u16, family: u8) -> Self {
        Self::with_header(kind, flags, [family, 0, 0, 0])
    }

    /// Starts a message with the four bytes that follow the header in netfilter netlink and generic netlink.
    pub fn with_header(kind: u16, flags: u16, header: [u8; 4]) -> Self {
        let mut bytes = vec![0; SUBSYSTEM_HEADER.end];
        bytes[KIND].copy_from_slice(&kind.to_ne_bytes());
        bytes[FLAGS].copy_from_slice(&flags.to_ne_bytes());
        bytes[SUBSYSTEM_HEADER].copy_from_slice(&header);
        Self(bytes)
    }

    /// Returns the attributes that `append` appends, without the header of a message.
    pub(crate) fn encode_attributes(append: impl FnOnce(&mut Self)) -> Vec<u8> {
        let mut list = Self(Vec::new());
        append(&mut list);
        list.0
    }

    /// Returns the number of bytes so far, including all headers.
    pub(crate) const fn encoded_len(&self) -> usize {
        self.0.len()
    }

    /// Appends bytes as they are.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Appends an attribute with a text and a final zero byte.
    pub fn text(&mut self, kind: u16, text: &str) {
        self.bytes(kind, &[text.as_bytes(), &[0]].concat());
    }

    /// Appends an attribute with a number in network byte order, as nf_tables expects.
    pub fn number(&mut self, kind: u16, number: u32) {
        self.bytes(kind, &number.to_be_bytes());
    }

    /// Appends an attribute.
    pub fn bytes(&mut self, kind: u16, value: &[u8]) {
        let start = self.begin_attribute(kind);
        self.0.extend_from_slice(value);
        self.end_attribute(start);
    }

    /// Appends an attribute that contains the attributes that `inside` appends.
    pub fn nest(&mut self, kind: u16, inside: impl FnOnce(&mut Self)) {
        let start = self.begin_attribute(kind | NLA_F_NESTED);
        inside(self);
        self.end_attribute(start);
    }

    /// Appends an attribute that contains the kernel's expression `name`.
    pub(crate) fn expression(&mut self, kind: u16, name: &str, attributes: impl FnOnce(&mut Self)) {
        self.nest(kind, |expression| {
            expression.text(NFTA_EXPR_NAME, name);
            expression.nest(NFTA_EXPR_DATA, attributes);
        });
    }

    /// Appends an attribute's header, and returns its position. [`Self::end_attribute`] fills in the length.
    fn begin_attribute(&mut self, kind: u16) -> usize {
        let start = self.0.len();
        self.0.extend_from_slice(&[0, 0]);
        self.0.extend_from_slice(&kind.to_ne_bytes());
        start
    }

    #[expect(clippy::expect_used, reason = "a wrong length would corrupt the rest of the message")]
    fn end_attribute(&mut self, start: usize) {
        let length = u16::try_from(self.0.len() - start).expect("an attribute is shorter than 64 KiB");
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0.resize(self.0.len().next_multiple_of(NLA_ALIGNTO), 0);
    }

    /// Returns the whole message.
    #[expect(clippy::expect_used, reason = "a message has a few attributes of at most 64 KiB")]
    pub fn finish(mut self) -> Vec<u8> {
        let length = u32::try_from(self.0.len()).expect("a message is shorter than 4 GiB");
        self.0[LENGTH].copy_from_slice(&length.to_ne_bytes());
        self.0
    }
}

/// Returns the type of a finished message. `None` if it is too short to have one.
pub(crate) fn kind_of(message: &[u8]) -> Option<u16> {
    message.get(KIND)?.try_into().ok().map(u16::from_ne_bytes)
}

/// Reads the value of a 32-bit attribute of nf_tables. `None` if it has another length.
pub(crate) fn be_u32(value: &[u8]) -> Option<u32> {
    value.try_into().ok().map(u32::from_be_bytes)
}

/// Reads the value of a 64-bit attribute of nf_tables. `None` if it has another length.
pub(crate) fn be_u64(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

/// Sets further flags in the header of `message`, which must come from [`Message::finish`].
pub(crate) fn add_flags(message: &mut [u8], flags: u16) {
    for (byte, added) in message[FLAGS].iter_mut().zip(flags.to_ne_bytes()) {
        *byte |= added;
    }
}

/// Returns the value of the last attribute with this type.
pub fn attribute(list: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes_of_type(list, wanted).last()
}

/// Returns the values of all attributes with this type.
pub fn attributes_of_type(list: &[u8], wanted: u16) -> impl Iterator<Item = &[u8]> {
    attributes(list).filter(move |(kind, _)| *kind == wanted).map(|(_, value)| value)
}

/// Returns the type (without flags) and the value of each attribute, up to the first malformed one.
pub fn attributes(list: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    flagged_attributes(list).map(|(kind, value)| (kind & NLA_TYPE_MASK, value))
}

/// Like [`attributes`], but the type includes the flags.
pub(crate) fn flagged_attributes(mut list: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let &[l0, l1, k0, k1] = list.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let value = list.get(NLA_HDRLEN..length)?;
        // The last attribute may lack its padding.
        list = list.get(length.next_multiple_of(NLA_ALIGNTO)..).unwrap_or_default();
        Some((u16::from_ne_bytes([k0, k1]), value))
    })
}
