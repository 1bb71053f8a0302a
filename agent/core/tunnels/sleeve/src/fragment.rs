//! Splits IPv6 packets that are too long for the path into fragments (RFC 8200 section 4.5).
//!
//! No sender makes its packets shorter than 1280 bytes, so a narrower tunnel must split them itself (RFC 8200
//! section 5). Fragments are ordinary packets for the other agent. A kernel behind it joins them.

use etherparse::{IpFragOffset, IpNumber, Ipv6FragmentHeader, Ipv6Header};
use weave_proto::ipv6::IPV6_MIN_MTU;

use crate::segment::SegmentError;

/// The longest packet that is split.
pub(crate) const MAX_LEN: usize = IPV6_MIN_MTU as usize;
/// The offset of a fragment counts units of so many bytes.
const OFFSET_UNIT: usize = 8;
const HEADERS_LEN: usize = Ipv6Header::LEN + Ipv6FragmentHeader::LEN;

/// Calls `send` with each fragment of an IPv6 packet of at most [`MAX_LEN`] bytes. No fragment is longer than
/// `capacity`. `serial` must differ for each packet that the caller's queue splits.
///
/// # Errors
/// Returns the first error of `send`, or a [`SegmentError`] if the packet is malformed or cannot be split.
pub(crate) fn split<E: From<SegmentError>>(
    packet: &[u8],
    serial: u32,
    capacity: usize,
    mut send: impl FnMut(&mut [u8]) -> Result<(), E>,
) -> Result<(), E> {
    let (mut ip, ip_payload) = Ipv6Header::from_slice(packet).map_err(|_| SegmentError::Malformed)?;
    let (original, payload) = as_fragment(ip.next_header, ip_payload, serial)?;

    // The offset of the next fragment must be a whole number of units.
    let room = capacity.min(MAX_LEN).saturating_sub(HEADERS_LEN);
    let part_len = room - room % OFFSET_UNIT;
    if part_len == 0 {
        return Err(SegmentError::TooLong.into());
    }

    ip.next_header = IpNumber::IPV6_FRAGMENTATION_HEADER;
    let mut buffer = [0; MAX_LEN];
    for (index, part) in payload.chunks(part_len).enumerate() {
        // The packet may itself be a fragment, so its own offset and flag count too. The casts lose nothing,
        // because it has at most `MAX_LEN` bytes.
        let start = index * part_len;
        let offset = original.fragment_offset.value() + (start / OFFSET_UNIT) as u16;
        let fragment_offset = IpFragOffset::try_new(offset).map_err(|_| SegmentError::Malformed)?;
        let is_last_part = start + part.len() == payload.len();
        let more_fragments = original.more_fragments || !is_last_part;
        let header = Ipv6FragmentHeader { fragment_offset, more_fragments, ..original };
        ip.payload_length = (Ipv6FragmentHeader::LEN + part.len()) as u16;

        let fragment = &mut buffer[..HEADERS_LEN + part.len()];
        fragment[..Ipv6Header::LEN].copy_from_slice(&ip.to_bytes());
        fragment[Ipv6Header::LEN..HEADERS_LEN].copy_from_slice(&header.to_bytes());
        fragment[HEADERS_LEN..].copy_from_slice(part);
        send(fragment)?;
    }
    Ok(())
}

/// Returns the fragment header of a packet and the bytes behind it. A packet without one gets that of a sole
/// fragment.
fn as_fragment(
    next_header: IpNumber,
    ip_payload: &[u8],
    serial: u32,
) -> Result<(Ipv6FragmentHeader, &[u8]), SegmentError> {
    match next_header {
        IpNumber::IPV6_FRAGMENTATION_HEADER => {
            Ipv6FragmentHeader::from_slice(ip_payload).map_err(|_| SegmentError::Malformed)
        }
        // Each fragment would have to repeat these extension headers. That is not supported, so the packet
        // stays too long.
        IpNumber::IPV6_HEADER_HOP_BY_HOP | IpNumber::IPV6_ROUTE_HEADER => Err(SegmentError::TooLong),
        protocol => {
            // Two queues can have the same serial number, but never the same flow. So the identification
            // includes the ports, with which TCP and UDP headers begin. The rotation moves the source port
            // away from the serial's changing bits.
            let ports = ip_payload.first_chunk().ok_or(SegmentError::Malformed)?;
            let identification = serial ^ u32::from_le_bytes(*ports).rotate_left(16);
            let header = Ipv6FragmentHeader {
                next_header: protocol,
                fragment_offset: IpFragOffset::ZERO,
                more_fragments: false,
                identification,
            };
            Ok((header, ip_payload))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERIAL: u32 = 0x10;
    /// Follows from [`SERIAL`] and a payload that begins with 1, 2, 3, 4.
    const IDENTIFICATION: [u8; 4] = [2, 1, 4, 0x13];
    /// The flag "more fragments", in the low bit of the offset.
    const MORE: u8 = 1;

    fn packet(next_header: IpNumber, payload: &[u8]) -> Vec<u8> {
        let ip = Ipv6Header { next_header, payload_length: payload.len() as u16, ..Ipv6Header::default() };
        [&ip.to_bytes(), payload].concat()
    }

    /// Splits a packet into parts of at most `part_len` bytes.
    fn fragments(packet: &[u8], part_len: usize) -> Result<Vec<Vec<u8>>, SegmentError> {
        let mut all = Vec::new();
        split(packet, SERIAL, HEADERS_LEN + part_len, |fragment| {
            all.push(fragment.to_vec());
            Ok(())
        })
        .map(|()| all)
    }

    fn fragment(offset_and_flag: u8, part: &[u8]) -> Vec<u8> {
        let header = [IpNumber::UDP.0, 0, 0, offset_and_flag];
        packet(IpNumber::IPV6_FRAGMENTATION_HEADER, &[&header[..], &IDENTIFICATION[..], part].concat())
    }

    #[test]
    fn packet_and_its_fragments_are_split_at_multiples_of_eight() {
        let payload: Vec<u8> = (1..=30).collect();
        let halves = fragments(&packet(IpNumber::UDP, &payload), 20).unwrap();
        assert_eq!(halves, [fragment(MORE, &payload[..16]), fragment(16, &payload[16..])]);
        assert_eq!(
            fragments(&halves[0], 8).unwrap(),
            [fragment(MORE, &payload[..8]), fragment(8 + MORE, &payload[8..16])]
        );
        assert_eq!(
            fragments(&halves[1], 8).unwrap(),
            [fragment(16 + MORE, &payload[16..24]), fragment(24, &payload[24..])]
        );
    }

    #[test]
    fn packet_that_cannot_be_split_is_too_long() {
        assert_eq!(fragments(&packet(IpNumber::IPV6_ROUTE_HEADER, &[0; 30]), 16), Err(SegmentError::TooLong));
        assert_eq!(fragments(&packet(IpNumber::UDP, &[0; 30]), 7), Err(SegmentError::TooLong));
    }
}
