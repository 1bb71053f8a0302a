use proptest::prelude::*;

use super::*;
use crate::header::{Flags, HEADER_LEN, QUEUE_OFFSET, RecordKind};

fn relay() -> RelayHeader {
    RelayHeader {
        hops_left: 8,
        queue: 3,
        receiver: 0xdead_beef,
        to: PeerName::from_bits([2, 0, 0, 0, 0, 7]),
        from: PeerName::from_bits([0x7a, 1, 2, 3, 4, 5]),
    }
}

fn record(queue: u8, len: usize) -> Vec<u8> {
    let header = Header {
        kind: RecordKind::Packet,
        flags: Flags::empty(),
        queue,
        epoch: 1,
        receiver: 9,
        confirmed: 0,
        counter: 4,
    };
    let mut record = header.to_bytes().to_vec();
    record.resize(HEADER_LEN + len, 0xee);
    record
}

fn frame(relay: RelayHeader, record: &[u8]) -> Vec<u8> {
    [&relay.to_bytes()[..], record].concat()
}

#[test]
fn header_has_the_documented_layout() {
    let bytes = relay().to_bytes();
    assert_eq!(bytes[..8], [0x13, 8, 3, 0, 0xde, 0xad, 0xbe, 0xef]);
    assert_eq!(bytes[8..], [2, 0, 0, 0, 0, 7, 0x7a, 1, 2, 3, 4, 5]);
    assert_eq!(bytes[QUEUE_OFFSET], 3, "the kernel selects the socket by the same byte as for a record");
}

#[test]
fn frame_and_record_have_different_first_bytes() {
    let record = record(3, 40);
    let frame = frame(relay(), &record);
    assert!(RelayHeader::is_relay_frame(&frame) && !RelayHeader::is_relay_frame(&record));
    assert_eq!(Header::parse(&frame), Err(HeaderError::Unknown));
    assert_eq!(RelayHeader::parse(&record), Err(HeaderError::Version));
}

#[test]
fn frame_must_contain_one_record() {
    let good = frame(relay(), &record(3, 16));
    assert_eq!(RelayHeader::parse(&good), Ok(relay()));
    assert_eq!(RelayHeader::parse(&good[..good.len() - 1]), Err(HeaderError::Short), "no tag");
    assert_eq!(
        RelayHeader::parse(&frame(relay(), &good)),
        Err(HeaderError::Unknown),
        "a frame within a frame"
    );
    assert_eq!(
        RelayHeader::parse(&frame(relay(), &record(4, 16))),
        Err(HeaderError::Unknown),
        "another queue"
    );
    assert!(RelayHeader::parse(&relay().to_bytes()).is_err());
}

#[test]
fn frame_with_an_invalid_name_is_an_error() {
    for (at, value) in [(8, 3), (8, 0), (14, 1), (3, 1)] {
        let mut bytes = frame(relay(), &record(3, 16));
        bytes[at] = value;
        assert_eq!(RelayHeader::parse(&bytes), Err(HeaderError::Unknown), "byte {at}");
    }
}

#[test]
fn frame_without_hops_left_is_not_forwarded() {
    let mut bytes = frame(RelayHeader { hops_left: 1, ..relay() }, &record(3, 16));
    assert_eq!(RelayHeader::forward_in_place(&mut bytes, 5), Ok(()));
    let before = bytes.clone();
    assert_eq!(RelayHeader::forward_in_place(&mut bytes, 6), Err(HopLimitExceeded));
    assert_eq!(bytes, before);
}

prop_compose! {
    fn any_relay()(hops_left: u8, queue: u8, receiver: u32, to: [u8; 6], from: [u8; 6]) -> RelayHeader {
        RelayHeader { hops_left, queue, receiver, to: PeerName::from_bits(to), from: PeerName::from_bits(from) }
    }
}

proptest! {
    #[test]
    fn encoded_header_is_parsed_to_the_same_fields(relay in any_relay(), len in 16_usize..100) {
        prop_assert_eq!(RelayHeader::parse(&frame(relay, &record(relay.queue, len))), Ok(relay));
    }

    #[test]
    fn parsed_header_is_encoded_to_the_same_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..80), is_valid_start: bool) {
        let mut bytes = bytes;
        if is_valid_start && bytes.len() > RELAY_LEN {
            bytes[0] = FIRST_BYTE;
            bytes[3] = 0;
            bytes[RELAY_LEN] = VERSION << 4;
        }
        if let Ok(relay) = RelayHeader::parse(&bytes) {
            prop_assert_eq!(&relay.to_bytes()[..], &bytes[..RELAY_LEN]);
        }
    }

    #[test]
    fn forwarding_changes_only_receiver_and_hop_limit(relay in any_relay(), receiver: u32, len in 16_usize..100) {
        let before = frame(relay, &record(relay.queue, len));
        let mut after = before.clone();
        let result = RelayHeader::forward_in_place(&mut after, receiver);
        if relay.hops_left == 0 {
            prop_assert_eq!(result, Err(HopLimitExceeded));
            prop_assert_eq!(after, before);
        } else {
            prop_assert_eq!(result, Ok(()));
            prop_assert_eq!(RelayHeader::parse(&after), Ok(RelayHeader { hops_left: relay.hops_left - 1, receiver, ..relay }));
            prop_assert_eq!(&after[RELAY_LEN..], &before[RELAY_LEN..]);
        }
    }

    #[test]
    fn frames_that_differ_only_in_the_queue_share_a_next_hop(a in any_relay(), b in any_relay(), queue: u8) {
        let with_other_queue = RelayHeader { queue, ..a };
        prop_assert!(a.has_same_next_hop(&with_other_queue));
        prop_assert_eq!(a.has_same_next_hop(&b), RelayHeader { queue: b.queue, ..a } == b);
    }
}
