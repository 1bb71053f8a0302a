//! A thread has one set of buffers for all peers. Nothing that they still hold may reach a peer.

use std::mem::swap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::reference::{Packet, random_packet, udp_packet};
use super::{RECORD_LEN, Tunnel, Wire, expected};
use crate::decapsulate::DropCounts;
use crate::encapsulate::{Encapsulator, SendParams};

/// What a thread sends to one peer before it turns to the next.
#[derive(Debug, Clone)]
struct Turn {
    peer: usize,
    packets: Vec<Packet>,
    /// The padded length of a probe that follows the packets.
    probe_len: Option<usize>,
}

fn turn() -> impl Strategy<Value = Turn> {
    // Only many small packets in a row fill a bundle, and only a full bundle is padded.
    let small = (0_usize..370, any::<u16>()).prop_map(|(len, id)| udp_packet(len, id));
    let packets = prop_oneof![4 => vec(small, 1..24), 1 => vec(random_packet(), 1..3)];
    (0_usize..2, packets, proptest::option::of(0..=RECORD_LEN)).prop_map(|(peer, packets, probe_len)| Turn {
        peer,
        packets,
        probe_len,
    })
}

fn send_probe(tunnel: &mut Tunnel, len: usize) -> Vec<Vec<u8>> {
    let params =
        SendParams { key: &tunnel.sealing_key, confirmed: 0, datagram_len: RECORD_LEN, relay_header: &[] };
    let mut wire = Wire::default();
    tunnel.encapsulator.push_probe(b"request", len, &params, &mut wire).unwrap();
    wire.datagrams
}

fn swap_buffers(first: &mut Tunnel, second: &mut Tunnel) {
    swap(&mut first.encapsulator, &mut second.encapsulator);
    swap(&mut first.decapsulator, &mut second.decapsulator);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn used_buffers_give_each_peer_only_its_own_packets(turns in vec(turn(), 2..7)) {
        let mut thread = Tunnel::new();
        let mut peers = [1, 2].map(Tunnel::with_secret);
        // These have the same keys and counters, but new buffers in each turn. So the records must be equal,
        // also in the padding, which a receiver does not deliver but can read.
        let mut twins = [1, 2].map(Tunnel::with_secret);
        for Turn { peer, packets, probe_len } in turns {
            let (tunnel, twin) = (&mut peers[peer], &mut twins[peer]);
            swap_buffers(tunnel, &mut thread);
            twin.encapsulator = Encapsulator::new();

            let records = tunnel.send(&packets);
            prop_assert!(records == twin.send(&packets), "the records depend on earlier packets");
            tunnel.receive_all(&records);
            prop_assert_eq!(tunnel.received(), expected(&packets));
            prop_assert_eq!(tunnel.decapsulator.take_drop_counts(), DropCounts::default());
            tunnel.device.frames.clear();

            if let Some(len) = probe_len {
                twin.encapsulator = Encapsulator::new();
                prop_assert!(send_probe(tunnel, len) == send_probe(twin, len), "the probe depends on earlier packets");
            }
            swap_buffers(tunnel, &mut thread);
        }
    }
}
