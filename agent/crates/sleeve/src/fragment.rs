//! Splits IPv6 packets that are too long for the path into fragments (RFC 8200 section 4.5).
//!
//! No sender makes its packets shorter than 1280 bytes, so a narrower link must split them itself (RFC 8200 section 5).
//! Fragments are ordinary packets for the other agent. A kernel behind it joins them.

use etherparse::{IpNumber, Ipv6Header};
use weave_proto::ipv6::IPV6_MIN_MTU;

use crate::segment::SegmentError;

/// The longest packet that is split.
pub(crate) const MAX_LEN: usize = IPV6_MIN_MTU as usize;
/// Length of a fragment header, and the unit of its offset.
const UNIT: usize = 8;
/// Length of the headers of a fragment.
const HEADERS_LEN: usize = Ipv6Header::LEN + UNIT;
/// Positions in the IPv6 header.
const PAYLOAD_LENGTH: usize = 4;
const NEXT_HEADER: usize = 6;
/// The flag that more fragments follow. It is next to the offset.
const MORE: u16 = 1;

/// Calls `send` with each fragment of a complete IPv6 packet. None is longer than `capacity`. `id` must differ from that of
/// recent packets with the same ports.
///
/// # Errors
/// Returns an error if the packet has headers that each fragment must repeat, or the first error of `send`.
pub(crate) fn split<E: From<SegmentError>>(
    packet: &[u8],
    id: u32,
    capacity: usize,
    mut send: impl FnMut(&mut [u8]) -> Result<(), E>,
) -> Result<(), E> {
    let (ip, rest) = packet.split_first_chunk::<{ Ipv6Header::LEN }>().ok_or(SegmentError::Malformed)?;
    let (first, behind) = rest.split_first_chunk::<UNIT>().ok_or(SegmentError::Malformed)?;
    let (header, payload) = match IpNumber(ip[NEXT_HEADER]) {
        IpNumber::IPV6_FRAGMENTATION_HEADER => (*first, behind),
        IpNumber::IPV6_HEADER_HOP_BY_HOP | IpNumber::IPV6_ROUTE_HEADER => {
            return Err(SegmentError::TooLong.into());
        }
        IpNumber(protocol) => {
            // Each queue counts by itself. Its flows have other ports than those of other queues.
            let [a, b, c, d] = (id
                ^ u32::from_le_bytes([first[0], first[1], first[2], first[3]]).rotate_left(16))
            .to_be_bytes();
            ([protocol, 0, 0, 0, a, b, c, d], rest)
        }
    };
    let part_len = capacity.min(MAX_LEN).saturating_sub(HEADERS_LEN) / UNIT * UNIT;
    if part_len == 0 {
        return Err(SegmentError::TooLong.into());
    }
    let mut fragment = [0; MAX_LEN];
    fragment[..Ipv6Header::LEN].copy_from_slice(ip);
    fragment[NEXT_HEADER] = IpNumber::IPV6_FRAGMENTATION_HEADER.0;
    fragment[Ipv6Header::LEN..HEADERS_LEN].copy_from_slice(&header);
    let field = |value: usize| u16::try_from(value).map_err(|_| SegmentError::Malformed);
    let mut offset = usize::from(u16::from_be_bytes([header[2], header[3]]));
    let mut parts = payload.chunks(part_len).peekable();
    while let Some(part) = parts.next() {
        let place = field(offset)? | if parts.peek().is_some() { MORE } else { 0 };
        fragment[PAYLOAD_LENGTH..NEXT_HEADER].copy_from_slice(&field(UNIT + part.len())?.to_be_bytes());
        fragment[Ipv6Header::LEN + 2..][..2].copy_from_slice(&place.to_be_bytes());
        fragment[HEADERS_LEN..][..part.len()].copy_from_slice(part);
        send(&mut fragment[..HEADERS_LEN + part.len()])?;
        offset += part.len();
    }
    Ok(())
}
