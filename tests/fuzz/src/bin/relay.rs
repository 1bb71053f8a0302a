//! Parses any bytes as a relay frame. If that succeeds, encoding must give the same bytes, and forwarding must change
//! only the hop limit and the receiver.

#![no_main]

use libfuzzer_sys::fuzz_target;
use weave_sleeve::relay::{RELAY_LEN, RelayHeader};

fuzz_target!(|bytes: &[u8]| {
    let Ok(relay) = RelayHeader::parse(bytes) else { return };
    assert!(RelayHeader::is_relay_frame(bytes));
    assert_eq!(relay.to_bytes(), bytes[..RELAY_LEN]);
    let mut frame = bytes.to_vec();
    match RelayHeader::forward_in_place(&mut frame, 7) {
        Ok(()) => {
            let expected = RelayHeader { hops_left: relay.hops_left - 1, receiver: 7, ..relay };
            assert_eq!(RelayHeader::parse(&frame), Ok(expected));
            assert_eq!(frame[RELAY_LEN..], bytes[RELAY_LEN..]);
        }
        Err(_) => assert!(relay.hops_left == 0 && frame == bytes),
    }
});
