//! Parses any bytes as a record header. If that succeeds, encoding must give the same bytes.

#![no_main]

use libfuzzer_sys::fuzz_target;
use weave_sleeve::header::{HEADER_LEN, Header};

fuzz_target!(|bytes: &[u8]| {
    if let Ok(header) = Header::parse(bytes) {
        assert_eq!(header.to_bytes(), bytes[..HEADER_LEN]);
    }
});
