//! The steps that both benchmarks measure.

use std::hint::black_box;
use std::net::IpAddr;
use std::num::NonZeroU8;
use std::time::Instant;

use etherparse::{PacketBuilder, TcpOptionElement};
use weave_proto::{Cidr, PeerName};
use weave_sleeve::decapsulate::{Coalescing, Decapsulator, PacketSink, Record};
use weave_sleeve::ecn::Ecn;
use weave_sleeve::encapsulate::{Batch, Encapsulator, SendParams, Transmit};
use weave_sleeve::keys::{Role, Suite};
use weave_sleeve::prefix_table::PrefixTable;
use weave_sleeve::relay::{MAX_HOPS, RelayHeader};
use weave_sleeve::replay::ReplayWindow;
use weave_sleeve::segment::TunPacket;
use weave_sleeve::session::{OpenEpoch, Output, SealEpoch, Session, SessionConfig};
use weave_sleeve::vnet::{Gso, VNET_LEN, VnetHeader};

/// Segments of the GSO packet: as many as fit into one batch.
const SEGMENTS: usize = 44;
/// Payload bytes per segment.
const PAYLOAD_LEN: u16 = 1388;
/// Length of the inner headers: IPv4, and TCP with timestamps.
const HEADERS_LEN: u16 = 52;
/// Length of a full record.
const RECORD_LEN: usize = 1472;

pub(crate) struct Step {
    pub(crate) name: &'static str,
    /// How many records one call of `run` handles.
    pub(crate) records: usize,
    /// Payload bytes that one call of `run` handles, or 0 if the time does not depend on them.
    pub(crate) bytes: usize,
    pub(crate) run: Box<dyn FnMut()>,
}

impl Step {
    fn without_payload(name: &'static str, run: impl FnMut() + 'static) -> Self {
        Self { name, records: 1, bytes: 0, run: Box::new(run) }
    }

    fn with_gso_packet(name: &'static str, run: impl FnMut() + 'static) -> Self {
        let bytes = SEGMENTS * usize::from(PAYLOAD_LEN);
        Self { name, records: SEGMENTS, bytes, run: Box::new(run) }
    }
}

/// Stores copies of the batches.
struct Store(Vec<(Vec<u8>, usize)>);

impl Transmit for Store {
    fn transmit(&mut self, batches: &[Batch<'_>]) {
        self.0.extend(batches.iter().map(|batch| (batch.datagrams.to_vec(), batch.segment)));
    }
}

struct Discard;

impl Transmit for Discard {
    fn transmit(&mut self, batches: &[Batch<'_>]) {
        black_box(batches);
    }
}

impl PacketSink for Discard {
    fn accepts_source(&mut self, source: IpAddr) -> bool {
        black_box(source).is_ipv4()
    }

    fn deliver(&mut self, frame: &mut [u8]) {
        black_box(frame);
    }
}

fn session(role: Role, suite: Suite) -> Session {
    let one = NonZeroU8::MIN;
    let config = SessionConfig { role, suite, send_queues: one, receive_queues: one, remote_index: 1 };
    Session::new(config, &[1; 32], Instant::now())
}

fn seal_epoch(suite: Suite) -> SealEpoch {
    let mut session = session(Role::Initiator, suite);
    std::iter::from_fn(|| session.poll_output())
        .find_map(|output| if let Output::Seal(epoch) = output { Some(epoch) } else { None })
        .unwrap()
}

fn open_epoch(suite: Suite) -> OpenEpoch {
    let mut session = session(Role::Responder, suite);
    std::iter::from_fn(|| session.poll_output())
        .find_map(|output| if let Output::Open(epoch) = output { Some(epoch) } else { None })
        .unwrap()
}

fn send_params(epoch: &SealEpoch) -> SendParams<'_> {
    SendParams { key: &epoch.keys[0], confirmed: 0, datagram_len: RECORD_LEN, relay_header: &[] }
}

/// Returns a TCP packet with its virtio header, as the device passes it.
fn tcp_frame(segments: usize) -> Vec<u8> {
    let timestamps = [TcpOptionElement::Noop, TcpOptionElement::Noop, TcpOptionElement::Timestamp(1, 2)];
    let headers = PacketBuilder::ipv4([10, 32, 0, 2], [10, 32, 0, 3], 64).tcp(80, 80, 1, 256).ack(2);
    let gso = if segments > 1 { Gso::TcpV4 } else { Gso::None };
    let gso_size = if segments > 1 { PAYLOAD_LEN } else { 0 };
    let vnet = VnetHeader {
        needs_csum: true,
        gso,
        header_len: HEADERS_LEN,
        gso_size,
        csum_start: 20,
        csum_offset: 16,
    };
    let mut frame = vnet.to_bytes().to_vec();
    let payload = vec![0x5a; segments * usize::from(PAYLOAD_LEN)];
    headers.options(&timestamps).unwrap().write_to_vec(&mut frame, &payload).unwrap();
    frame
}

fn split_and_encrypt(name: &'static str, suite: Suite) -> Step {
    let (epoch, original) = (seal_epoch(suite), tcp_frame(SEGMENTS));
    let (mut encapsulator, mut frame) = (Encapsulator::new(), original.clone());
    Step::with_gso_packet(name, move || {
        // Segmentation has overwritten the headers.
        let headers = VNET_LEN + usize::from(HEADERS_LEN);
        frame[..headers].copy_from_slice(&original[..headers]);
        let packet = TunPacket::parse(&mut frame).unwrap();
        encapsulator.push(packet, &send_params(&epoch), &mut Discard).unwrap();
        encapsulator.flush(&send_params(&epoch), &mut Discard).unwrap();
    })
}

fn decrypt_and_join(name: &'static str, suite: Suite) -> Step {
    let (epoch, mut batches) = (seal_epoch(suite), Store(Vec::new()));
    let mut encapsulator = Encapsulator::new();
    let mut frame = tcp_frame(SEGMENTS);
    encapsulator.push(TunPacket::parse(&mut frame).unwrap(), &send_params(&epoch), &mut batches).unwrap();
    encapsulator.flush(&send_params(&epoch), &mut batches).unwrap();
    let epoch = open_epoch(suite);
    let mut decapsulator = Decapsulator::new(Coalescing { tcp: true, udp: true });
    Step::with_gso_packet(name, move || {
        for (datagrams, segment) in &batches.0 {
            for record in datagrams.chunks(*segment) {
                let record = Record::parse(record, Ecn::NotEct).unwrap();
                decapsulator.open(&record, &epoch.keys[0], &mut Discard).unwrap();
            }
        }
        decapsulator.flush(&mut Discard);
    })
}

fn only_encrypt(name: &'static str) -> Step {
    let plaintext = vec![0x5a; usize::from(HEADERS_LEN + PAYLOAD_LEN)];
    let (epoch, mut sealed) = (open_epoch(Suite::Aes128Gcm), vec![0; RECORD_LEN - 16]);
    let mut counter = 0;
    let run = move || {
        counter += 1;
        epoch.keys[0].seal(counter, &[0; 16], black_box(&plaintext), &mut sealed);
    };
    Step { name, records: 1, bytes: usize::from(PAYLOAD_LEN), run: Box::new(run) }
}

fn tcp_ack(name: &'static str, has_own_record: bool) -> Step {
    let (epoch, mut frame) = (seal_epoch(Suite::Aes128Gcm), tcp_frame(0));
    let mut encapsulator = Encapsulator::new();
    Step::without_payload(name, move || {
        let packet = TunPacket::parse(&mut frame).unwrap();
        encapsulator.push(packet, &send_params(&epoch), &mut Discard).unwrap();
        if has_own_record {
            encapsulator.flush(&send_params(&epoch), &mut Discard).unwrap();
        }
    })
}

fn replay_window(name: &'static str) -> Step {
    let (mut window, mut counter) = (ReplayWindow::default(), 0);
    Step::without_payload(name, move || {
        black_box(window.is_fresh(counter));
        black_box(window.mark_received(counter)).unwrap();
        counter += 1;
    })
}

fn owner_of_address(name: &'static str) -> Step {
    let prefixes = (0_u32..1024).map(|index| {
        let first = IpAddr::from((0x0a20_0000 + index * 1024).to_be_bytes());
        (Cidr::new(first, 22).unwrap(), index % 100)
    });
    let (table, mut random) = (PrefixTable::new(prefixes), 0_u32);
    Step::without_payload(name, move || {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        black_box(table.lookup(IpAddr::from((0x0a20_0000 | random >> 12).to_be_bytes())));
    })
}

fn forward_frame(name: &'static str) -> Step {
    let peer = |number| PeerName::from_bits([2, 0, 0, 0, 0, number]);
    let relay = RelayHeader { hops_left: MAX_HOPS, queue: 0, receiver: 1, to: peer(2), from: peer(1) };
    let (epoch, mut batches) = (seal_epoch(Suite::Aes128Gcm), Store(Vec::new()));
    let header = relay.to_bytes();
    let params = SendParams { relay_header: &header, ..send_params(&epoch) };
    let mut encapsulator = Encapsulator::new();
    encapsulator.push(TunPacket::parse(&mut tcp_frame(1)).unwrap(), &params, &mut batches).unwrap();
    encapsulator.flush(&params, &mut batches).unwrap();
    let original = batches.0.remove(0).0;
    let mut frame = original.clone();
    Step::without_payload(name, move || {
        frame[..header.len()].copy_from_slice(&original[..header.len()]);
        black_box(RelayHeader::parse(&frame)).unwrap();
        RelayHeader::forward_in_place(&mut frame, 7).unwrap();
    })
}

fn new_session(name: &'static str) -> Step {
    Step::without_payload(name, || {
        black_box(session(Role::Initiator, Suite::Aes128Gcm));
    })
}

pub(crate) fn all() -> Vec<Step> {
    vec![
        split_and_encrypt("AES-128: split and encrypt a full record", Suite::Aes128Gcm),
        decrypt_and_join("AES-128: decrypt and join a full record", Suite::Aes128Gcm),
        only_encrypt("AES-128: only encrypt"),
        split_and_encrypt("AES-256: split and encrypt a full record", Suite::Aes256Gcm),
        decrypt_and_join("AES-256: decrypt and join a full record", Suite::Aes256Gcm),
        split_and_encrypt("ChaCha20: split and encrypt a full record", Suite::ChaCha20Poly1305),
        decrypt_and_join("ChaCha20: decrypt and join a full record", Suite::ChaCha20Poly1305),
        tcp_ack("TCP ACK in its own record", true),
        tcp_ack("TCP ACK in a bundle", false),
        replay_window("replay window: check and mark"),
        owner_of_address("owner of an address, with 1024 prefixes"),
        forward_frame("relay: forward a frame"),
        new_session("new session with keys of three epochs"),
    ]
}
