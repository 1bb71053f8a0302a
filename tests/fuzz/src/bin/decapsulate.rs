//! Decrypts authentic records with any content, as a malicious peer can send them. Checks the packets for the device.
//!
//! The input is a list of records: kind, flags, length (two bytes), plaintext.

#![no_main]

use std::net::IpAddr;

use libfuzzer_sys::fuzz_target;
use weave_sleeve::decapsulate::{Coalescing, Decapsulator, PacketSink, Record};
use weave_sleeve::ecn::Ecn;
use weave_sleeve::header::{Flags, HEADER_LEN, Header, OVERHEAD, RecordKind};
use weave_sleeve::keys::{ChainKey, Role, Suite};
use weave_sleeve::vnet::{VNET_LEN, VnetHeader};

struct Device;

impl PacketSink for Device {
    fn accepts_source(&mut self, _: IpAddr) -> bool {
        true
    }

    fn deliver(&mut self, frame: &mut [u8]) {
        let (vnet, packet) = frame.split_first_chunk::<VNET_LEN>().expect("a virtio header");
        let vnet = VnetHeader::parse(vnet).expect("a known kind of GSO packet");
        assert!(packet.len() <= 65_535);
        if vnet.needs_csum {
            assert!(usize::from(vnet.csum_start + vnet.csum_offset) + 2 <= packet.len());
        }
    }
}

fuzz_target!(|input: &[u8]| {
    let key = ChainKey::first(&[1; 32], Role::Initiator, Suite::Aes128Gcm).queue_key(0);
    let mut decapsulator = Decapsulator::new(Coalescing { tcp: true, udp: true });
    let (mut rest, mut counter) = (input, 0);
    while let [kind, bits, high, low, content @ ..] = rest {
        let len = usize::from(u16::from_be_bytes([*high, *low])).min(content.len());
        let (plaintext, following) = content.split_at(len);
        rest = following;
        let kind = [RecordKind::Packet, RecordKind::Bundle, RecordKind::Probe][usize::from(kind % 3)];
        let flags = Flags::from_bits_truncate(*bits);
        // The highest bit skips a counter, as if a record were lost.
        counter += 1 + u64::from(bits >> 7);
        let header = Header { kind, flags, queue: 0, epoch: 0, receiver: 1, confirmed: 0, counter };
        let mut record = vec![0; plaintext.len() + OVERHEAD];
        record[..HEADER_LEN].copy_from_slice(&header.to_bytes());
        key.seal(counter, &header.to_bytes(), plaintext, &mut record[HEADER_LEN..]);
        let record = Record { header, bytes: &record, outer: Ecn::of(bits >> 3) };
        decapsulator.open(&record, &key, &mut Device).expect("an authentic record");
        if bits & 0x40 != 0 {
            decapsulator.end_batch(&mut Device);
        }
    }
    decapsulator.flush(&mut Device);
});
