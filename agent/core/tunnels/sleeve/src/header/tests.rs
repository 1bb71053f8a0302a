use proptest::prelude::*;

use super::*;

fn header(kind: RecordKind) -> Header {
    Header {
        kind,
        flags: Flags::MORE,
        queue: 3,
        epoch: 9,
        receiver: 0xdead_beef,
        confirmed: 8,
        counter: 0x1_0203,
    }
}

#[test]
fn header_has_the_documented_layout() {
    let bytes = header(RecordKind::Bundle).to_bytes();
    assert_eq!(bytes, [0x11, 2, 3, 9, 0xde, 0xad, 0xbe, 0xef, 8, 0, 0, 0, 0, 1, 2, 3]);
    assert_eq!(bytes[QUEUE_OFFSET], 3);
}

#[test]
fn record_without_a_tag_is_an_error() {
    let mut record = header(RecordKind::Packet).to_bytes().to_vec();
    record.resize(OVERHEAD - 1, 0);
    assert_eq!(Header::parse(&record), Err(HeaderError::Short));
    record.push(0);
    assert_eq!(Header::parse(&record), Ok(header(RecordKind::Packet)));
}

#[test]
fn first_byte_of_another_protocol_is_an_error() {
    for first in [0x00, 0x08, 0x40, 0xc0, 0x80] {
        assert_eq!(Header::parse(&[first; OVERHEAD]), Err(HeaderError::Version), "{first:#x}");
    }
}

proptest! {
    #[test]
    fn parsed_header_is_encoded_to_the_same_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
        if let Ok(header) = Header::parse(&bytes) {
            prop_assert_eq!(&header.to_bytes()[..], &bytes[..HEADER_LEN]);
        }
    }

    #[test]
    fn encoded_header_is_parsed_to_the_same_fields(queue: u8, epoch: u8, receiver: u32, confirmed: u8, counter in 0..=MAX_COUNTER) {
        let header = Header { kind: RecordKind::Probe, flags: Flags::empty(), queue, epoch, receiver, confirmed, counter };
        let mut record = header.to_bytes().to_vec();
        record.resize(OVERHEAD, 0);
        prop_assert_eq!(Header::parse(&record), Ok(header));
    }
}
