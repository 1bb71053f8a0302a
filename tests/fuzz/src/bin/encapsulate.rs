//! Encrypts any bytes as if the device had passed them. Checks that every record fits the path.
//!
//! The input is the path's maximum datagram length, and a list of frames with a length (two bytes) before each.

#![no_main]

use std::num::NonZeroU8;
use std::time::Instant;

use libfuzzer_sys::fuzz_target;
use weave_sleeve::encapsulate::{Batch, Encapsulator, MAX_BATCHES, SendParams, Transmit};
use weave_sleeve::keys::{Role, Suite};
use weave_sleeve::segment::TunPacket;
use weave_sleeve::session::{Output, Session, SessionConfig};

struct Socket {
    datagram_len: usize,
}

impl Transmit for Socket {
    fn transmit(&mut self, batches: &[Batch<'_>]) {
        assert!((1..=MAX_BATCHES).contains(&batches.len()));
        let is_valid = |batch: &Batch<'_>| batch.segment <= self.datagram_len && !batch.datagrams.is_empty();
        assert!(batches.iter().all(is_valid));
    }
}

fuzz_target!(|input: (u16, &[u8])| {
    let (datagram_len, mut rest) = input;
    let datagram_len = usize::from(datagram_len).clamp(64, 9000);
    let one = NonZeroU8::MIN;
    let config = SessionConfig {
        role: Role::Initiator,
        suite: Suite::Aes128Gcm,
        send_queues: one,
        receive_queues: one,
        remote_index: 1,
    };
    let mut session = Session::new(config, &[1; 32], Instant::now());
    let epoch = std::iter::from_fn(|| session.poll_output())
        .find_map(|output| if let Output::Seal(epoch) = output { Some(epoch) } else { None })
        .expect("the first epoch");
    let params = SendParams { key: &epoch.keys[0], confirmed: 0, datagram_len, relay_header: &[] };
    let (mut encapsulator, mut socket) = (Encapsulator::new(), Socket { datagram_len });
    while let [high, low, content @ ..] = rest {
        let len = usize::from(u16::from_be_bytes([*high, *low])).min(content.len());
        let (frame, following) = content.split_at(len);
        rest = following;
        if let Ok(packet) = TunPacket::parse(&mut frame.to_vec()) {
            let _ = encapsulator.push(packet, &params, &mut socket);
        }
    }
    let _ = encapsulator.flush(&params, &mut socket);
});
