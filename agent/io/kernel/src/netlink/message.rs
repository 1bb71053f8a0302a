//! Splits a netlink datagram into messages, and reads their headers and the kernel's errors (netlink(7)).

use std::io;

use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NLMSG_ERROR};
use weave_nftables::attribute;

use crate::error::with_text;
use crate::uapi::NLMSGERR_ATTR_MSG;

/// Length of a message's header.
pub(super) const HEADER: usize = 16;
/// Where the fields of `struct nlmsghdr` are.
pub(super) const LENGTH_AT: usize = 0;
pub(super) const KIND_AT: usize = 4;
pub(super) const FLAGS_AT: usize = 6;
pub(super) const SEQUENCE_AT: usize = 8;
const SENDER_AT: usize = 12;
/// Messages are padded to a multiple of this length.
pub(super) const NLMSG_ALIGNTO: usize = 4;

/// A message's header, without its length.
#[derive(Debug, Clone, Copy)]
pub struct Header {
    /// Its type.
    pub kind: u16,
    /// Its `NLM_F_…` flags.
    pub flags: u16,
    /// The number of the request.
    pub sequence: u32,
    /// The port number of the socket whose request caused this message.
    pub sender: u32,
}

impl Header {
    fn read(message: &[u8]) -> Option<Self> {
        Some(Self {
            kind: read_u16(message, KIND_AT)?,
            flags: read_u16(message, FLAGS_AT)?,
            sequence: read_u32(message, SEQUENCE_AT)?,
            sender: read_u32(message, SENDER_AT)?,
        })
    }

    /// Returns whether the message is the result of a request. Success is an error message with the number 0.
    pub(crate) const fn is_acknowledgement(self) -> bool {
        self.kind == NLMSG_ERROR
    }

    /// Returns the position of the request in a series whose sequence numbers begin at `first`.
    pub(super) const fn position_after(self, first: u32) -> usize {
        self.sequence.wrapping_sub(first) as usize
    }
}

/// Calls `on_message` with each whole message of a datagram. Ignores the rest after a malformed one.
pub fn split(datagram: &[u8], on_message: &mut impl FnMut(Header, &[u8])) {
    for (header, payload) in each_message(datagram) {
        on_message(header, payload);
    }
}

/// Returns the header and the payload of each message, up to the first malformed one.
pub fn each_message(mut datagram: &[u8]) -> impl Iterator<Item = (Header, &[u8])> {
    std::iter::from_fn(move || {
        let header = Header::read(datagram)?;
        let length = read_u32(datagram, LENGTH_AT)? as usize;
        let payload = datagram.get(HEADER..length)?;
        datagram = datagram.get(length.next_multiple_of(NLMSG_ALIGNTO)..).unwrap_or_default();
        Some((header, payload))
    })
}

/// Reads a 32-bit number in host byte order.
pub fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes)
}

/// Reads the error number at the start of an error message, or of the `NLMSG_DONE` that ends a list. The
/// kernel reports a failure as a negative number, so anything else counts as success.
pub(super) fn error_number(payload: &[u8]) -> io::Result<()> {
    match read_u32(payload, 0).map(u32::cast_signed) {
        Some(code) if code < 0 => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        _ => Ok(()),
    }
}

/// Reads an error message: an error number, the header or all of the request, and attributes with a text.
pub(crate) fn acknowledgement(flags: u16, payload: &[u8]) -> io::Result<()> {
    let Err(error) = error_number(payload) else { return Ok(()) };
    match error_text(flags, payload) {
        Some(text) => Err(with_text(error, text.to_owned())),
        None => Err(error),
    }
}

/// Returns the kernel's explanation in an error message, if it has one.
fn error_text(flags: u16, payload: &[u8]) -> Option<&str> {
    if flags & NLM_F_ACK_TLVS == 0 {
        return None;
    }
    let after_number = payload.get(size_of::<i32>()..)?;
    let has_only_header = flags & NLM_F_CAPPED != 0;
    let request_len = if has_only_header { HEADER } else { read_u32(after_number, LENGTH_AT)? as usize };
    let attributes = after_number.get(request_len.next_multiple_of(NLMSG_ALIGNTO)..)?;

    let text = str::from_utf8(attribute(attributes, NLMSGERR_ATTR_MSG)?).ok()?;
    Some(text.trim_end_matches('\0'))
}
