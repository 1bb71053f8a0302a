//! Tests the engine in network namespaces. Needs root.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::num::NonZeroU8;
use std::os::fd::AsFd as _;
use std::sync::mpsc;

use etherparse::PacketBuilder;
use weave_lab::until;
use weave_lab::wait::deadline;
use weave_proto::Cidr;
use weave_proto::ports::SLEEVE_PORT;
use weave_sleeve::inner_headers::InnerHeaders;
use weave_sleeve::keys::{Role, Suite};
use weave_sleeve::session::{REKEY_AFTER, SessionConfig};
use weave_sleeve::vnet::{Gso, VnetHeader};

use super::*;

pub(super) mod allocations;
mod lab;
mod quic;
mod relay;

use lab::{Lab, Side};

const RECORD_LEN: usize = 1472;

fn inner(side: Side) -> Ipv4Addr {
    Ipv4Addr::new(10, 32, 0, side.digit())
}

struct End {
    engine: Engine,
    events: mpsc::Receiver<Event>,
}

fn name(side: Side) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, side.digit()])
}

fn config(side: Side, remote_index: u32) -> SessionConfig {
    let role = if side == Side::A { Role::Initiator } else { Role::Responder };
    let one = NonZeroU8::MIN;
    SessionConfig { role, suite: Suite::Aes128Gcm, send_queues: one, receive_queues: one, remote_index }
}

fn peer_of(side: Side, session: u32, datagram_len: usize) -> PeerConfig {
    let ranges = [Cidr::host(inner(side.other()).into())].into();
    let send_with = Some(SendVia { session, egress: Egress::Udp });
    PeerConfig { peer: name(side.other()), ranges, send_with, is_on_demand: false, hop: None, datagram_len }
}

impl End {
    fn start(lab: &Lab, side: Side, queues: u8) -> Self {
        let (sender, events) = mpsc::channel();
        let engine = lab.inside(side, || {
            let tun = Tun::open("weave-tun", queues).unwrap();
            let listen = SocketAddr::new(lab.outer(side).into(), SLEEVE_PORT);
            Engine::start(name(side), tun, listen, Box::new(move |event| drop(sender.send(event)))).unwrap()
        });
        lab.run(side, &format!("ip link set weave-tun mtu {} up", RECORD_LEN - 32));
        lab.run(side, &format!("ip addr add {}/32 dev weave-tun", inner(side)));
        lab.run(side, &format!("ip route add {} dev weave-tun", inner(side.other())));
        let end = Self { engine, events };
        end.open(lab, side, 1, &[9; 32]);
        end.engine.set_peers(vec![peer_of(side, 1, RECORD_LEN)]);
        end
    }

    fn open(&self, lab: &Lab, side: Side, index: u32, secret: &[u8]) {
        let remote = SocketAddr::new(lab.outer(side.other()).into(), SLEEVE_PORT);
        let config = config(side, index);
        let settings = SessionSettings {
            index,
            peer: name(side.other()),
            remote: remote.into(),
            config,
            predecessor: None,
        };
        self.engine.open_session(settings, secret, Instant::now());
    }
}

fn two_ends(lab: &Lab) -> (End, End) {
    (End::start(lab, Side::A, 1), End::start(lab, Side::B, 1))
}

fn udp(lab: &Lab, side: Side) -> UdpSocket {
    let socket = lab.inside(side, || UdpSocket::bind((inner(side), 7000)).unwrap());
    socket.set_read_timeout(Some(deadline())).unwrap();
    socket
}

/// Returns true if a datagram from A arrives at B.
fn crosses(a: &UdpSocket, b: &UdpSocket, content: &[u8]) -> bool {
    a.send_to(content, (inner(Side::B), 7000)).is_ok() && {
        let mut buffer = [0; 2000];
        matches!(b.recv(&mut buffer), Ok(len) if &buffer[..len] == content)
    }
}

/// Sends `len` bytes over TCP from A to B, and compares the received bytes.
fn bulk(lab: &Lab, len: usize) {
    bulk_to(lab, Side::B, len);
}

/// Sends `len` bytes over TCP from A to `far`, and compares the received bytes.
fn bulk_to(lab: &Lab, far: Side, len: usize) {
    let listener = lab.inside(far, || TcpListener::bind((inner(far), 7001)).unwrap());
    let mut to = lab.inside(Side::A, || TcpStream::connect((inner(far), 7001)).unwrap());
    let (mut from, _) = listener.accept().unwrap();
    let sent: Vec<u8> = (0..len).map(|at| (at ^ at >> 9) as u8).collect();
    let expected = sent.clone();
    let sender = std::thread::spawn(move || to.write_all(&sent).unwrap());
    from.set_read_timeout(Some(deadline())).unwrap();
    let mut got = Vec::new();
    from.read_to_end(&mut got).unwrap();
    sender.join().unwrap();
    assert!(got == expected, "the received bytes differ");
}

#[test]
#[ignore = "needs root: make test"]
fn tcp_stream_uses_gso_packets() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    bulk(&lab, 16 << 20);
    let (sent, got) = (a.engine.counters(), b.engine.counters());
    assert_eq!(got.forged + got.replayed + got.malformed + got.foreign_source, 0, "{got:?}");
    assert!(got.records_opened >= (16 << 20) / RECORD_LEN as u64);
    assert!(sent.batches_sent * 10 < got.records_opened, "the kernel segments batches: {sent:?}");
    assert!(got.device_writes * 10 < got.records_opened, "segments are coalesced: {got:?}");
}

#[test]
#[ignore = "needs root: make test"]
fn packets_wait_for_a_session_on_demand() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    let peer = PeerConfig { is_on_demand: true, ..peer_of(Side::A, 1, RECORD_LEN) };
    a.engine.set_peers(vec![PeerConfig { send_with: None, ..peer.clone() }]);
    for number in 0..70 {
        from.send_to(&[number; 500], (inner(Side::B), 7000)).unwrap();
    }
    assert_eq!(a.events.recv_timeout(deadline()), Ok(Event::Demand(name(Side::B))));
    until(
        "packets above the limit are dropped",
        || a.engine.peer_counters()[&name(Side::B)].no_route,
        |seen| *seen == 6,
    );
    assert_eq!(a.engine.counters().bytes_sent, 0);
    a.engine.set_peers(vec![peer]);
    for number in 0..64 {
        let mut buffer = [0; 2000];
        let len = to.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..len], [number; 500]);
    }
    assert!(crosses(&from, &to, b"later"));
    until("each packet has arrived once", || b.engine.counters().records_opened, |seen| *seen == 65);
}

#[test]
#[ignore = "needs root: make test"]
fn several_queues_do_not_corrupt_a_stream() {
    let lab = Lab::new();
    let (_a, b) = (End::start(&lab, Side::A, 4), End::start(&lab, Side::B, 4));
    bulk(&lab, 4 << 20);
    assert_eq!(b.engine.counters().forged, 0);
}

#[test]
#[ignore = "needs root: make test"]
fn batches_are_sent_one_by_one_if_the_kernel_refuses_gso() {
    for (error, disables_gso) in [(libc::EIO, true), (libc::EINVAL, true), (libc::EMSGSIZE, false)] {
        let lab = Lab::new();
        let (a, b) = two_ends(&lab);
        let socket = &a.engine.workers[0].socket;
        socket.fault.store(error, Ordering::Relaxed);
        bulk(&lab, 1 << 20);
        assert!(a.engine.counters().unsegmented_batches > 0, "error {error}");
        assert_eq!(socket.uses_gso(), !disables_gso, "error {error}");
        assert_eq!(b.engine.counters().forged, 0);
    }
}

#[test]
#[ignore = "needs root: make test"]
fn lower_path_mtu_is_noticed_and_respected() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    assert!(crosses(&from, &to, &[1; 1300]));
    lab.run(Side::A, "ip link set veth0 mtu 1300");
    from.send_to(&[2; 1300], (inner(Side::B), 7000)).unwrap();
    until("the longer record is refused", || a.engine.counters().too_long_to_send, |seen| *seen > 0);
    assert!(crosses(&from, &to, &[3; 100]), "shorter records arrive");
    a.engine.set_peers(vec![peer_of(Side::A, 1, 1272)]);
    b.engine.set_peers(vec![peer_of(Side::B, 1, 1272)]);
    bulk(&lab, 1 << 20);
}

#[test]
#[ignore = "needs root: make test"]
fn gso_packet_is_segmented_if_the_kernel_refuses_it() {
    let lab = Lab::new();
    let tun = lab.inside(Side::A, || Tun::open("weave-tun", 1).unwrap());
    lab.run(Side::A, "ip link set weave-tun up");
    lab.run(Side::A, "ip addr add 10.32.0.1/32 dev weave-tun");
    lab.run(Side::A, "ip route add 10.32.0.2 dev weave-tun");
    let socket = udp(&lab, Side::A);
    let payload: Vec<u8> = (0..2500_u32).map(|at| at as u8).collect();
    let mut packet = Vec::new();
    let headers = PacketBuilder::ipv4([10, 32, 0, 2], [10, 32, 0, 1], 64).udp(7000, 7000);
    headers.write_to_vec(&mut packet, &payload).unwrap();
    InnerHeaders::parse(&packet).unwrap().fill_in_headers(&mut packet);
    let vnet = VnetHeader {
        needs_csum: true,
        gso: Gso::Udp,
        header_len: 28,
        gso_size: 1000,
        csum_start: 20,
        csum_offset: 6,
    };
    let mut frame = [&vnet.to_bytes()[..], &packet].concat();
    let count = Counters::default();
    let coalescing = device_writer::refuse_gso(&tun.queues[0], &count, &mut frame);
    assert!(coalescing.tcp && !coalescing.udp, "UDP packets are no longer coalesced");
    assert_eq!((count.device_splits.get(), count.device_writes.get()), (1, 3));
    let mut buffer = [0; 2000];
    let lens = [socket.recv(&mut buffer), socket.recv(&mut buffer), socket.recv(&mut buffer)];
    assert_eq!(lens.map(Result::unwrap), [1000, 1000, 500]);
}

#[test]
#[ignore = "needs root: make test"]
fn records_follow_a_peer_to_its_new_address() {
    let lab = Lab::new();
    let (a, _b) = two_ends(&lab);
    check_a_follows_b(&lab, &a);
}

#[test]
#[ignore = "needs root: make test"]
fn records_follow_a_peer_that_sends_in_another_session() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    a.open(&lab, Side::A, 2, &[8; 32]);
    b.open(&lab, Side::B, 2, &[8; 32]);
    a.engine.set_peers(vec![peer_of(Side::A, 2, RECORD_LEN)]);
    check_a_follows_b(&lab, &a);
}

#[test]
#[ignore = "needs root: make test"]
fn renewed_session_keeps_the_address_that_its_predecessor_has_learned() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    // B's NAT has given it another port than the one that it offers.
    let offered = SocketAddr::new(lab.outer(Side::B).into(), 9).into();
    let config = config(Side::A, 2);
    let settings =
        SessionSettings { index: 2, peer: name(Side::B), remote: offered, config, predecessor: Some(1) };
    a.engine.open_session(settings, &[8; 32], Instant::now());
    b.open(&lab, Side::B, 2, &[8; 32]);
    a.engine.set_peers(vec![peer_of(Side::A, 2, RECORD_LEN)]);
    assert!(crosses(&udp(&lab, Side::A), &udp(&lab, Side::B), b"renewed"));
}

#[test]
#[ignore = "needs root: make test"]
fn sleeping_threads_hold_no_keys_of_a_closed_session() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    assert!(crosses(&udp(&lab, Side::A), &udp(&lab, Side::B), b"the last packet"));
    for end in [&a, &b] {
        let table = end.engine.shared.table.load_full();
        let sending = Arc::downgrade(&table.peers[0].route.as_ref().unwrap().send_keys);
        let receiving = Arc::downgrade(&table.sessions[0].epochs[0]);
        drop(table);
        end.engine.close_session(1);
        until(
            "the keys are dropped",
            || sending.strong_count() + receiving.strong_count(),
            |holders| *holders == 0,
        );
    }
}

fn check_a_follows_b(lab: &Lab, a: &End) {
    let (from, to) = (udp(lab, Side::A), udp(lab, Side::B));
    assert!(crosses(&from, &to, b"before"));
    // From now on, B sends from another port, like a peer behind a restarted NAT.
    lab.run(Side::B, "nft add table ip nat");
    lab.run(Side::B, "nft add chain ip nat out { type nat hook postrouting priority 100 ; }");
    lab.run(Side::B, "nft add rule ip nat out udp sport 6785 masquerade to :40000");
    lab.run(Side::B, "conntrack -F");
    to.send_to(b"hello", (inner(Side::A), 7000)).unwrap();
    let moved = a.events.recv_timeout(deadline()).unwrap();
    let expected = SocketAddr::new(lab.outer(Side::B).into(), 40_000);
    assert_eq!(moved, Event::Roamed { peer: name(Side::B), to: expected });
    lab.run(Side::B, "nft add chain ip nat old { type filter hook prerouting priority raw ; }");
    lab.run(Side::B, "nft add rule ip nat old udp dport 6785 drop");
    assert!(crosses(&from, &to, b"after"), "A uses the new address");
}

#[test]
#[ignore = "needs root: make test"]
fn change_of_session_loses_no_packet() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    assert!(crosses(&from, &to, b"first"));
    for (end, side) in [(&a, Side::A), (&b, Side::B)] {
        end.open(&lab, side, 2, &[8; 32]);
    }
    assert!(crosses(&from, &to, b"still the first"));
    a.engine.set_peers(vec![peer_of(Side::A, 2, RECORD_LEN)]);
    assert!(crosses(&from, &to, b"second from A, first from B"));
    b.engine.set_peers(vec![peer_of(Side::B, 2, RECORD_LEN)]);
    a.engine.close_session(1);
    b.engine.close_session(1);
    assert!(crosses(&from, &to, b"second"));
    assert_eq!(b.engine.counters().unknown_records, 0);
}

#[test]
#[ignore = "needs root: make test"]
fn change_of_epoch_loses_no_packet() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    let mut now = Instant::now();
    for round in 0..5_u8 {
        assert!(crosses(&from, &to, &[round]));
        to.send_to(&[round], (inner(Side::A), 7000)).unwrap();
        let mut buffer = [0; 10];
        assert_eq!(from.recv(&mut buffer).unwrap(), 1);
        assert!(crosses(&from, &to, b"confirms the reply"));
        now += REKEY_AFTER;
        for end in [&a, &b] {
            // The engine handles a confirmation shortly after it has delivered the packet that carried it.
            let epoch = || end.engine.session_counts(1).unwrap().sending_epoch;
            let before = epoch();
            let tick = || {
                end.engine.on_tick(now);
                epoch()
            };
            until("the next epoch begins", tick, |epoch| *epoch > before);
        }
    }
    let counters = b.engine.counters();
    assert_eq!(counters.forged + counters.unknown_records, 0, "{counters:?}");
    assert_eq!(a.engine.session_counts(1).unwrap().sending_epoch, 5);
}

#[test]
#[ignore = "needs root: make test"]
fn packet_with_foreign_source_address_is_dropped() {
    let lab = Lab::new();
    let (_a, b) = two_ends(&lab);
    lab.run(Side::A, "ip addr add 10.99.0.1/32 dev lo");
    let forger = lab.inside(Side::A, || UdpSocket::bind("10.99.0.1:7000").unwrap());
    forger.send_to(b"let me in", (inner(Side::B), 7000)).unwrap();
    until("the packet is counted", || b.engine.counters().foreign_source, |seen| *seen == 1);
}

#[test]
#[ignore = "needs root: make test"]
fn counters_of_a_peer_last_longer_than_its_sessions() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    assert!(crosses(&from, &to, b"first"));
    for (end, side) in [(&a, Side::A), (&b, Side::B)] {
        end.engine.close_session(1);
        end.engine.on_tick(Instant::now());
        end.open(&lab, side, 2, &[8; 32]);
    }
    from.send_to(b"lost", (inner(Side::B), 7000)).unwrap();
    until(
        "the drop is counted for B",
        || a.engine.peer_counters()[&name(Side::B)].no_route,
        |seen| *seen == 1,
    );
    a.engine.set_peers(vec![peer_of(Side::A, 2, RECORD_LEN)]);
    assert!(crosses(&from, &to, b"second"));
    until(
        "both packets are counted",
        || b.engine.peer_counters()[&name(Side::A)].packets_opened,
        |seen| *seen == 2,
    );
}

#[test]
#[ignore = "needs root: make test"]
fn invalid_records_are_dropped_and_counted() {
    let lab = Lab::new();
    let (_a, b) = two_ends(&lab);
    let stranger = lab.inside(Side::A, || UdpSocket::bind((lab.outer(Side::A), 0)).unwrap());
    stranger.send_to(&[0x10; 100], (lab.outer(Side::B), SLEEVE_PORT)).unwrap();
    until("a record of no session is counted", || b.engine.counters().unknown_records, |seen| *seen == 1);
    // A valid header of the session, followed by random bytes.
    let mut forged = vec![0x10, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 5];
    forged.resize(100, 0xaa);
    stranger.send_to(&forged, (lab.outer(Side::B), SLEEVE_PORT)).unwrap();
    until("a forged record is counted", || b.engine.counters().forged, |seen| *seen == 1);
    let of_peer = b.engine.peer_counters()[&name(Side::A)];
    assert_eq!((of_peer.forged, of_peer.unknown_records), (1, 0), "only the session names a peer");
    assert!(b.events.try_recv().is_err(), "a forged record does not change the peer's address");
}

#[test]
#[ignore = "needs root: make test"]
fn replayed_and_changed_records_are_dropped_and_counted() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    // A sends its records to a socket of the test instead of to B's engine.
    let between = lab.inside(Side::B, || UdpSocket::bind((lab.outer(Side::B), 0)).unwrap());
    between.set_read_timeout(Some(deadline())).unwrap();
    let remote = between.local_addr().unwrap();
    let settings = SessionSettings {
        index: 2,
        peer: name(Side::B),
        remote: remote.into(),
        config: config(Side::A, 2),
        predecessor: None,
    };
    a.engine.open_session(settings, &[5; 32], Instant::now());
    b.open(&lab, Side::B, 2, &[5; 32]);
    a.engine.set_peers(vec![peer_of(Side::A, 2, RECORD_LEN)]);
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    from.send_to(b"once only", (inner(Side::B), 7000)).unwrap();
    let mut record = [0; 2000];
    let len = between.recv(&mut record).unwrap();
    let forward = |record: &[u8]| {
        between.send_to(record, (lab.outer(Side::B), SLEEVE_PORT)).unwrap();
    };
    for at in 0..len {
        let mut changed = record;
        changed[at] ^= 0x10;
        forward(&changed[..len]);
        forward(&record[..at]);
    }
    let dropped = || {
        let count = b.engine.counters();
        count.forged + count.unknown_records + count.relay_refused
    };
    // The empty datagram is not counted, because peers send those to open their NATs.
    until("every changed or shortened record is dropped", dropped, |seen| *seen == 2 * len as u64 - 1);
    forward(&record[..len]);
    let mut buffer = [0; 100];
    assert_eq!(to.recv(&mut buffer).unwrap(), 9, "the original record is still accepted");
    for replay in 1..=3 {
        forward(&record[..len]);
        until("a replayed record is counted", || b.engine.counters().replayed, |seen| *seen == replay);
    }
    assert_eq!(b.engine.counters().device_writes, 1);
}

#[test]
#[ignore = "needs root: make test"]
fn udp_works_without_gso_on_the_device() {
    let lab = Lab::new();
    let (_a, b) = two_ends(&lab);
    // Old kernels create the device without this feature.
    lab.run(Side::A, "ethtool -K weave-tun tx-udp-segmentation off");
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    weave_kernel::sys::set_option(from.as_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, 1000).unwrap();
    from.send_to(&[7; 9500], (inner(Side::B), 7000)).unwrap();
    let mut buffer = [0; 2000];
    let lens: Vec<_> = (0..10).map(|_| to.recv(&mut buffer).unwrap()).collect();
    assert_eq!(lens, [[1000; 9].as_slice(), &[500]].concat());
    assert_eq!(b.engine.counters().malformed, 0);
}

#[test]
#[ignore = "needs root: make test"]
fn received_probe_reports_its_length() {
    let lab = Lab::new();
    let (a, b) = two_ends(&lab);
    assert!(a.engine.probe(1, &Egress::Udp, b"are you there", 1400));
    let Ok(Event::Probe { peer, content, .. }) = b.events.recv_timeout(deadline()) else {
        panic!("no probe arrived")
    };
    assert_eq!((peer, content.len() + Egress::Udp.overhead()), (name(Side::A), 1400));
    assert!(content.starts_with(b"are you there"));
    assert!(!a.engine.probe(1, &Egress::Udp, b"too long for the path", 2000));
    assert!(!a.engine.probe(77, &Egress::Udp, b"no such session", 100));
}

#[test]
#[ignore = "needs root: make test"]
fn device_persists_and_its_removal_is_reported() {
    let lab = Lab::new();
    let end = End::start(&lab, Side::A, 2);
    lab.run(Side::A, "ip link del weave-tun");
    assert_eq!(end.events.recv_timeout(deadline()), Ok(Event::DeviceLost));
    drop(end.engine);
    let end = End::start(&lab, Side::A, 2);
    drop(end.engine);
    lab.run(Side::A, "ip link show weave-tun");
}
