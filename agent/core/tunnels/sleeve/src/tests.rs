//! Sends packets through both directions: segmentation, encryption, a bad network, decryption, joining. Compares the
//! result with the packets that a network card sends for the same input ([`reference`]).

use std::net::{IpAddr, Ipv4Addr};

use proptest::prelude::*;
use weave_proto::PeerName;

use crate::decapsulate::{Coalescing, Decapsulator, DropCounts, Opened, PacketSink, Record};
use crate::ecn::Ecn;
use crate::encapsulate::{
    Batch, Encapsulator, MAX_BATCH_LEN, MAX_BATCHES, MAX_RECORDS, SendParams, Transmit,
};
use crate::header::{Flags, HEADER_LEN, Header, OVERHEAD, RecordKind};
use crate::keys::{ChainKey, QueueKey, Role, Suite};
use crate::relay::{RELAY_LEN, RelayHeader};
use crate::replay::ReplayWindow;
use crate::sealing_key::{KeyId, RecordFields, SealingKey};
use crate::segment::TunPacket;
use crate::vnet::{Gso, VNET_LEN, VnetHeader};

pub(crate) mod reference;
mod two_peers;

use reference::{Packet, network_packets, random_packet, tcp_ack, tcp_gso, udp_packet};

const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 2);
const RECORD_LEN: usize = 1472;
const SESSION: u32 = 77;

/// Collects the datagrams.
#[derive(Default)]
struct Wire {
    datagrams: Vec<Vec<u8>>,
}

impl Transmit for Wire {
    fn transmit(&mut self, batches: &[Batch<'_>]) {
        assert!((1..=MAX_BATCHES).contains(&batches.len()), "number of batches");
        for Batch { datagrams, segment, .. } in batches {
            assert!(datagrams.len() <= MAX_BATCH_LEN, "length of the batch");
            let datagrams: Vec<_> = datagrams.chunks(*segment).map(<[u8]>::to_vec).collect();
            assert!((1..=MAX_RECORDS).contains(&datagrams.len()), "number of records");
            let is_relayed = datagrams.iter().all(|datagram| RelayHeader::is_relay_frame(datagram));
            let max_len = RECORD_LEN + if is_relayed { RELAY_LEN } else { 0 };
            assert!(datagrams.iter().all(|datagram| datagram.len() <= max_len), "length of the datagram");
            self.datagrams.extend(datagrams);
        }
    }
}

#[derive(Default)]
struct Device {
    frames: Vec<(VnetHeader, Vec<u8>)>,
    drops_all: bool,
}

impl PacketSink for Device {
    fn accepts_source(&mut self, source: IpAddr) -> bool {
        !self.drops_all && (source == IpAddr::V4(SOURCE) || source.is_ipv6())
    }

    fn deliver(&mut self, frame: &mut [u8]) {
        let (vnet, packet) = frame.split_first_chunk::<VNET_LEN>().unwrap();
        self.frames.push((VnetHeader::parse(vnet).unwrap(), packet.to_vec()));
    }
}

/// A sender and a receiver.
struct Tunnel {
    sealing_key: SealingKey,
    queue_key: QueueKey,
    window: ReplayWindow,
    encapsulator: Encapsulator,
    decapsulator: Decapsulator,
    device: Device,
}

impl Tunnel {
    fn new() -> Self {
        Self::with_secret(5)
    }

    fn with_secret(secret: u8) -> Self {
        let chain = ChainKey::first(&[secret; 32], Role::Initiator, Suite::Aes128Gcm);
        Self {
            sealing_key: SealingKey::new(
                chain.queue_key(0),
                KeyId { receiver: SESSION, queue: 0, epoch: 0 },
                1 << 20,
            ),
            queue_key: chain.queue_key(0),
            window: ReplayWindow::default(),
            encapsulator: Encapsulator::new(),
            decapsulator: Decapsulator::new(Coalescing { tcp: true, udp: true }),
            device: Device::default(),
        }
    }

    fn send(&mut self, packets: &[Packet]) -> Vec<Vec<u8>> {
        self.send_on_path(packets, RECORD_LEN, &[])
    }

    fn send_on_path(&mut self, packets: &[Packet], datagram_len: usize, relay_header: &[u8]) -> Vec<Vec<u8>> {
        let mut wire = Wire::default();
        let params = SendParams { key: &self.sealing_key, confirmed: 0, datagram_len, relay_header };
        for packet in packets {
            let mut frame = packet.frame();
            self.encapsulator.push(TunPacket::parse(&mut frame).unwrap(), &params, &mut wire).unwrap();
        }
        self.encapsulator.flush(&params, &mut wire).unwrap();
        assert!(self.encapsulator.is_empty());
        wire.datagrams
    }

    /// Returns true if the record is authentic and new.
    fn receive(&mut self, record: &[u8]) -> bool {
        let Ok(record) = Record::parse(record, Ecn::NotEct) else { return false };
        let Header { receiver, queue, epoch, counter, .. } = record.header;
        if (receiver, queue, epoch) != (SESSION, 0, 0) || !self.window.is_fresh(counter) {
            return false;
        }
        let opened = self.decapsulator.open(&record, &self.queue_key, &mut self.device);
        let is_authentic = opened == Ok(Opened::Packets);
        if is_authentic {
            self.window.mark_received(counter).unwrap();
        }
        is_authentic
    }

    fn receive_all(&mut self, records: &[Vec<u8>]) {
        records.iter().for_each(|record| assert!(self.receive(record)));
    }

    /// Returns the packets that the receiver's kernel gets, after segmentation and with all checksums.
    fn received(&mut self) -> Vec<Vec<u8>> {
        self.decapsulator.flush(&mut self.device);
        let packet = |(vnet, bytes): &(VnetHeader, Vec<u8>)| Packet { vnet: *vnet, bytes: bytes.clone() };
        self.device.frames.iter().flat_map(|frame| network_packets(&packet(frame))).collect()
    }
}

fn expected(packets: &[Packet]) -> Vec<Vec<u8>> {
    packets.iter().flat_map(network_packets).collect()
}

/// Returns true if `part` is `whole` without some of its elements.
fn is_subsequence(part: &[Vec<u8>], whole: &[Vec<u8>]) -> bool {
    let mut rest = whole.iter();
    part.iter().all(|wanted| rest.any(|packet| packet == wanted))
}

fn traffic() -> impl Strategy<Value = Vec<Packet>> {
    proptest::collection::vec(random_packet(), 1..12)
}

/// Records of any kind, with any flags and any plaintext.
fn random_records() -> impl Strategy<Value = Vec<(RecordKind, u8, Vec<u8>)>> {
    let kind = prop_oneof![Just(RecordKind::Packet), Just(RecordKind::Bundle), Just(RecordKind::Probe)];
    // Often starts like an IP packet. Otherwise most records would fail at the first check.
    let first = prop_oneof![Just(0x45), Just(0x60), any::<u8>()];
    let plaintext = (first, proptest::collection::vec(any::<u8>(), 0..300))
        .prop_map(|(first, rest)| [&[first][..], &rest].concat());
    proptest::collection::vec((kind, 0_u8..8, plaintext), 1..20)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn all_packets_arrive_unchanged(packets in traffic()) {
        let mut tunnel = Tunnel::new();
        let records = tunnel.send(&packets);
        tunnel.receive_all(&records);
        prop_assert_eq!(tunnel.received(), expected(&packets));
        prop_assert_eq!(tunnel.decapsulator.take_drop_counts(), DropCounts::default());
    }

    #[test]
    fn all_packets_arrive_unchanged_through_relays(packets in traffic(), hops in 1_u8..8) {
        let mut tunnel = Tunnel::new();
        let (from, to) = (PeerName::from_bits([2, 0, 0, 0, 0, 1]), PeerName::from_bits([2, 0, 0, 0, 0, 2]));
        let relay = RelayHeader { hops_left: hops, queue: 0, receiver: 5, to, from };
        for mut frame in tunnel.send_on_path(&packets, RECORD_LEN + RELAY_LEN, &relay.to_bytes()) {
            for hop in 1..=hops {
                prop_assert!(RelayHeader::parse(&frame).is_ok_and(|parsed| parsed.to == to));
                prop_assert!(RelayHeader::forward_in_place(&mut frame, u32::from(hop)).is_ok());
            }
            prop_assert!(RelayHeader::forward_in_place(&mut frame, 0).is_err());
            prop_assert!(!tunnel.receive(&frame), "a frame is not a record");
            prop_assert!(tunnel.receive(&frame[RELAY_LEN..]));
        }
        prop_assert_eq!(tunnel.received(), expected(&packets));
    }

    #[test]
    fn ends_of_receive_batches_change_no_packet(packets in traffic(), ends: u64) {
        let mut tunnel = Tunnel::new();
        for (index, record) in tunnel.send(&packets).iter().enumerate() {
            prop_assert!(tunnel.receive(record));
            if ends >> (index % 64) & 1 == 1 {
                tunnel.decapsulator.end_batch(&mut tunnel.device);
            }
        }
        prop_assert_eq!(tunnel.received(), expected(&packets));
    }

    #[test]
    fn lost_record_loses_only_its_own_packets(packets in traffic(), lost: proptest::sample::Index) {
        let mut tunnel = Tunnel::new();
        let mut records = tunnel.send(&packets);
        let lost = records.remove(lost.index(records.len()));
        tunnel.receive_all(&records);
        let mut other = Tunnel::new();
        other.receive_all(&[lost]);
        let (received, expected) = (tunnel.received(), expected(&packets));
        prop_assert!(is_subsequence(&received, &expected));
        prop_assert_eq!(received.len() + other.received().len(), expected.len());
    }

    #[test]
    fn reordered_and_duplicated_records_deliver_each_packet_once(
        packets in traffic(),
        deliveries in proptest::collection::vec((any::<u16>(), 0_u8..4), 600),
    ) {
        let mut tunnel = Tunnel::new();
        let records = tunnel.send(&packets);
        // Each record arrives 0 to 3 times, at random positions.
        let mut arrivals: Vec<(u16, &Vec<u8>)> = Vec::new();
        for (record, (position, times)) in records.iter().zip(deliveries.iter().cycle()) {
            (0..*times).for_each(|time| arrivals.push((position.rotate_left(u32::from(time) * 5), record)));
        }
        arrivals.sort();
        for (_, record) in &arrivals {
            tunnel.receive(record);
        }
        let (mut received, mut expected) = (tunnel.received(), expected(&packets));
        received.sort();
        expected.sort();
        prop_assert!(is_subsequence(&received, &expected));
        if records.iter().zip(deliveries.iter().cycle()).all(|(_, (_, times))| *times > 0) {
            prop_assert_eq!(received, expected);
        }
    }

    #[test]
    fn changed_record_is_dropped_without_harm_to_others(
        packets in traffic(),
        changes: [(proptest::sample::Index, u8); 3],
    ) {
        let mut tunnel = Tunnel::new();
        let records = tunnel.send(&packets);
        for (record, (position, bit)) in records.iter().zip(changes) {
            let mut changed = record.clone();
            let position = position.index(changed.len());
            changed[position] ^= 1 << (bit % 8);
            prop_assert!(!tunnel.receive(&changed));
            prop_assert!(!tunnel.receive(&record[..position]), "a truncated record");
            prop_assert!(tunnel.receive(record));
        }
        tunnel.receive_all(&records[records.len().min(changes.len())..]);
        prop_assert_eq!(tunnel.received(), expected(&packets));
    }

    #[test]
    fn random_bytes_are_dropped(noise in proptest::collection::vec(any::<u8>(), 0..200)) {
        let mut tunnel = Tunnel::new();
        prop_assert!(!tunnel.receive(&noise));
        let header = Header {
            kind: RecordKind::Bundle,
            flags: Flags::empty(),
            queue: 0,
            epoch: 0,
            receiver: SESSION,
            confirmed: 0,
            counter: 0,
        };
        prop_assert!(!tunnel.receive(&[&header.to_bytes()[..], &noise].concat()));
    }

    #[test]
    fn malicious_peer_causes_no_panic(records in random_records(), packets in traffic()) {
        let mut tunnel = Tunnel::new();
        tunnel.send(&packets).iter().take(3).for_each(|record| { tunnel.receive(record); });
        for (kind, flags, plaintext) in records {
            let counter = tunnel.sealing_key.reserve(1).unwrap();
            let fields = RecordFields { counter, kind, flags: Flags::empty(), confirmed: 0 };
            let mut record = vec![0; plaintext.len() + OVERHEAD];
            tunnel.sealing_key.seal(fields, &plaintext, &mut record);
            // The header is authenticated. So encrypt again after setting the flags.
            let mut header: [u8; HEADER_LEN] = record[..HEADER_LEN].try_into().unwrap();
            header[1] = flags;
            record[..HEADER_LEN].copy_from_slice(&header);
            tunnel.queue_key.seal(counter, &header, &plaintext, &mut record[HEADER_LEN..]);
            tunnel.receive(&record);
        }
        tunnel.decapsulator.flush(&mut tunnel.device);
        prop_assert!(tunnel.device.frames.iter().all(|(_, packet)| packet.len() <= 65_535));
    }
}

#[test]
fn gso_packet_is_delivered_as_one() {
    let mut tunnel = Tunnel::new();
    let packet = tcp_gso(65_000, 1388);
    let records = tunnel.send(std::slice::from_ref(&packet));
    assert_eq!(records.len(), 47);
    tunnel.receive_all(&records);
    assert_eq!(tunnel.received(), network_packets(&packet));
    assert_eq!(tunnel.device.frames.len(), 1);
    assert_eq!(tunnel.device.frames[0].0.gso, Gso::TcpV4);
    assert_eq!(tunnel.device.frames[0].0.gso_size, 1388);
}

#[test]
fn lost_record_splits_a_gso_packet_in_two() {
    let mut tunnel = Tunnel::new();
    let mut records = tunnel.send(&[tcp_gso(65_000, 1388)]);
    records.remove(20);
    tunnel.receive_all(&records);
    assert_eq!(tunnel.received().len(), 46);
    assert_eq!(tunnel.device.frames.len(), 2);
}

#[test]
fn udp_packets_of_one_length_are_joined() {
    let mut tunnel = Tunnel::new();
    let packets: Vec<Packet> = (0..100).map(|id| udp_packet(1200, id)).collect();
    let records = tunnel.send(&packets);
    tunnel.receive_all(&records);
    assert_eq!(tunnel.received(), expected(&packets));
    assert!(tunnel.device.frames.len() <= 3, "{}", tunnel.device.frames.len());
}

#[test]
fn small_udp_packets_share_records_and_are_joined() {
    let mut tunnel = Tunnel::new();
    let packets: Vec<Packet> = (0..100).map(|id| udp_packet(64, id)).collect();
    let records = tunnel.send(&packets);
    assert!(records.len() <= 8, "{}", records.len());
    tunnel.receive_all(&records);
    assert_eq!(tunnel.received(), expected(&packets));
    assert!(tunnel.device.frames.len() <= 3, "{}", tunnel.device.frames.len());
}

#[test]
fn padding_of_a_full_bundle_has_no_earlier_packets() {
    let mut tunnel = Tunnel::new();
    // With their headers, the packets take 128 and 384 bytes of a bundle. So the padding after three long
    // ones begins where the tenth short one was.
    let short: Vec<Packet> = (0..11).map(|id| udp_packet(98, id)).collect();
    let long: Vec<Packet> = (11..15).map(|id| udp_packet(354, id)).collect();
    for packets in [&short, &long] {
        let records = tunnel.send(packets);
        tunnel.receive_all(&records);
    }
    assert_eq!(tunnel.received(), expected(&[short, long].concat()));
    assert_eq!(tunnel.decapsulator.take_drop_counts(), DropCounts::default());
}

#[test]
fn tcp_ack_replaces_the_previous_waiting_one() {
    let mut tunnel = Tunnel::new();
    let mut packets: Vec<Packet> = (1..=8).map(tcp_ack).collect();
    packets.insert(3, udp_packet(64, 1));
    packets.push(tcp_ack(8));
    let records = tunnel.send(&packets);
    tunnel.receive_all(&records);
    // The last ACK before the UDP packet, that packet, the last ACK, and its duplicate.
    assert_eq!(tunnel.received(), expected(&[2, 3, 8, 9].map(|index| packets[index].clone())));
}

#[test]
fn tcp_ack_does_not_replace_one_that_was_sent() {
    let mut tunnel = Tunnel::new();
    let packets: Vec<Packet> = (1..=4).map(tcp_ack).collect();
    for packet in packets.chunks(1) {
        let records = tunnel.send(packet);
        tunnel.receive_all(&records);
    }
    assert_eq!(tunnel.received(), expected(&packets));
}

#[test]
fn packets_of_several_flows_keep_their_order() {
    let mut tunnel = Tunnel::new();
    let mut packets: Vec<Packet> =
        (0..50).map(|id| udp_packet(if id % 7 == 0 { 90 } else { 800 }, id)).collect();
    packets.insert(20, tcp_gso(9000, 1388));
    let records = tunnel.send(&packets);
    tunnel.receive_all(&records);
    assert_eq!(tunnel.received(), expected(&packets));
}

#[test]
fn packet_with_foreign_source_is_dropped_and_counted() {
    let mut tunnel = Tunnel::new();
    tunnel.device.drops_all = true;
    let records = tunnel.send(&[udp_packet(300, 1), udp_packet(1000, 2)]);
    tunnel.receive_all(&records);
    assert!(tunnel.received().is_empty());
    assert_eq!(tunnel.decapsulator.take_drop_counts(), DropCounts { source: 2, ..DropCounts::default() });
}

#[test]
fn congestion_mark_is_copied_to_the_inner_packet() {
    let mut tunnel = Tunnel::new();
    let mut packet = tcp_gso(9000, 1388);
    packet.set_ecn(Ecn::Ect0);
    for record in tunnel.send(std::slice::from_ref(&packet)) {
        let record = Record::parse(&record, Ecn::Ce).unwrap();
        let opened = tunnel.decapsulator.open(&record, &tunnel.queue_key, &mut tunnel.device);
        assert_eq!(opened, Ok(Opened::Packets));
    }
    packet.set_ecn(Ecn::Ce);
    assert_eq!(tunnel.received(), network_packets(&packet));
}

#[test]
fn congestion_mark_drops_a_packet_without_ecn() {
    let mut tunnel = Tunnel::new();
    let records = tunnel.send(&[udp_packet(1000, 2)]);
    let record = Record::parse(&records[0], Ecn::Ce).unwrap();
    tunnel.decapsulator.open(&record, &tunnel.queue_key, &mut tunnel.device).unwrap();
    assert!(tunnel.received().is_empty());
    assert_eq!(tunnel.decapsulator.take_drop_counts().congested, 1);
}

#[test]
fn narrow_path_gives_tcp_smaller_segments() {
    const NARROW: usize = 1000;
    let single =
        Packet { vnet: VnetHeader { gso: Gso::None, ..tcp_gso(1300, 1388).vnet }, ..tcp_gso(1300, 1388) };
    for (packet, records_expected) in [(tcp_gso(9000, 1388), 10), (single, 2)] {
        let mut tunnel = Tunnel::new();
        let records = tunnel.send_on_path(std::slice::from_ref(&packet), NARROW, &[]);
        assert_eq!(records.len(), records_expected);
        assert!(records.iter().all(|record| record.len() <= NARROW));
        tunnel.receive_all(&records);
        let gso_size = u16::try_from(NARROW - OVERHEAD - 52).unwrap();
        let vnet = VnetHeader { gso: Gso::TcpV4, gso_size, ..packet.vnet };
        assert!(tunnel.received() == network_packets(&Packet { vnet, ..packet }));
    }
}

#[test]
fn udp_packet_that_is_too_long_for_the_path_is_an_error() {
    let mut tunnel = Tunnel::new();
    let params = SendParams { key: &tunnel.sealing_key, confirmed: 0, datagram_len: 1000, relay_header: &[] };
    let mut frame = udp_packet(1200, 1).frame();
    let packet = TunPacket::parse(&mut frame).unwrap();
    assert!(tunnel.encapsulator.push(packet, &params, &mut Wire::default()).is_err());
    assert!(tunnel.encapsulator.is_empty());
}

#[test]
fn packet_with_long_headers_arrives_with_its_checksum() {
    // With 112 bytes of options, the headers have exactly `MAX_HEADERS_LEN`.
    for options_len in [112, 120, 800] {
        let mut tunnel = Tunnel::new();
        let packets = [reference::udp_packet_with_options(options_len)];
        let records = tunnel.send(&packets);
        tunnel.receive_all(&records);
        assert_eq!(tunnel.received(), expected(&packets), "{options_len}");
    }
}

#[test]
fn device_without_udp_gso_gets_single_packets() {
    let mut tunnel = Tunnel::new();
    tunnel.decapsulator.set_coalescing(Coalescing { tcp: true, udp: false });
    let packets: Vec<Packet> = (0..20).map(|id| udp_packet(1200, id)).collect();
    let records = tunnel.send(&packets);
    tunnel.receive_all(&records);
    assert_eq!(tunnel.received(), expected(&packets));
    assert_eq!(tunnel.device.frames.len(), 20);
}

#[test]
fn probe_is_padded_to_the_requested_length() {
    let mut tunnel = Tunnel::new();
    let params =
        SendParams { key: &tunnel.sealing_key, confirmed: 0, datagram_len: RECORD_LEN, relay_header: &[] };
    let mut wire = Wire::default();
    tunnel.encapsulator.push_probe(b"request", 1400, &params, &mut wire).unwrap();
    assert_eq!(wire.datagrams[0].len(), 1400);
    let record = Record::parse(&wire.datagrams[0], Ecn::NotEct).unwrap();
    let opened = tunnel.decapsulator.open(&record, &tunnel.queue_key, &mut tunnel.device);
    let Ok(Opened::Probe(plaintext)) = opened else { panic!("{opened:?}") };
    assert!(plaintext.starts_with(b"request"));
    assert_eq!(plaintext.len(), 1400 - OVERHEAD);
}
