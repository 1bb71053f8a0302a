//! Tests relay frames. A and C can reach only B, and have a session whose keys B does not know.

use weave_sleeve::header::{Flags, HEADER_LEN, Header, RecordKind};
use weave_sleeve::relay::{RELAY_LEN, RelayHeader};

use super::*;

const A_TO_B: u32 = 0x0a0b;
const B_TO_C: u32 = 0x0b0c;
const A_TO_C: u32 = 0x0a0c;

/// Returns the index of the session between two sides. Both use the same.
fn index(one: Side, other: Side) -> u32 {
    match (one, other) {
        (Side::A, Side::B) | (Side::B, Side::A) => A_TO_B,
        (Side::B, Side::C) | (Side::C, Side::B) => B_TO_C,
        _ => A_TO_C,
    }
}

fn start(lab: &Lab, side: Side, sessions: &[Side], peers: Vec<PeerConfig>) -> End {
    let (sender, events) = mpsc::channel();
    let engine = lab.inside(side, || {
        let tun = Tun::open("weave-tun", 1).unwrap();
        let listen = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), SLEEVE_PORT);
        Engine::start(name(side), tun, listen, Box::new(move |event| drop(sender.send(event)))).unwrap()
    });
    lab.run(side, &format!("ip link set weave-tun mtu {} up", RECORD_LEN - 52));
    lab.run(side, &format!("ip addr add {}/32 dev weave-tun", inner(side)));
    lab.run(side, "ip route add 10.32.0.0/24 dev weave-tun");
    for &other in sessions {
        let index = index(side, other);
        let role = if side.digit() < other.digit() { Role::Initiator } else { Role::Responder };
        let config = SessionConfig { role, ..config(side, index) };
        // A session that uses only relays has no remote address.
        let remote = if index == A_TO_C {
            SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0)
        } else {
            SocketAddr::new(lab.outer_towards(other, side).into(), SLEEVE_PORT)
        };
        let settings =
            SessionSettings { index, peer: name(other), remote: remote.into(), config, predecessor: None };
        engine.open_session(settings, &index.to_be_bytes().repeat(8), Instant::now());
    }
    engine.set_peers(peers);
    End { engine, events }
}

fn neighbour(of: Side, side: Side) -> PeerConfig {
    let session = index(of, side);
    let send_with = Some(SendVia { session, egress: Egress::Udp });
    let ranges = [Cidr::host(inner(side).into())].into();
    PeerConfig {
        is_on_demand: false,
        peer: name(side),
        ranges,
        send_with,
        hop: Some(NextHop::Udp { session }),
        datagram_len: RECORD_LEN,
    }
}

/// Returns the configuration of `side`, which `of` reaches through B.
fn behind_b(of: Side, side: Side) -> PeerConfig {
    let send_with = Some(SendVia { session: index(of, side), egress: Egress::Relay(name(Side::B)) });
    PeerConfig { send_with, hop: Some(NextHop::Relay(name(Side::B))), ..neighbour(of, side) }
}

fn ends(lab: &Lab) -> [End; 3] {
    [
        start(
            lab,
            Side::A,
            &[Side::B, Side::C],
            vec![neighbour(Side::A, Side::B), behind_b(Side::A, Side::C)],
        ),
        start(
            lab,
            Side::B,
            &[Side::A, Side::C],
            vec![neighbour(Side::B, Side::A), neighbour(Side::B, Side::C)],
        ),
        start(
            lab,
            Side::C,
            &[Side::A, Side::B],
            vec![neighbour(Side::C, Side::B), behind_b(Side::C, Side::A)],
        ),
    ]
}

#[test]
#[ignore = "needs root: make test"]
fn tcp_stream_passes_through_a_relay() {
    let lab = Lab::row();
    let [a, b, c] = ends(&lab);
    bulk_to(&lab, Side::C, 8 << 20);
    let [sent, passed, got] = [&a, &b, &c].map(|end| end.engine.counters());
    assert_eq!(passed.device_writes + passed.records_opened, 0, "{passed:?}");
    assert_eq!(passed.relay_refused + passed.relay_no_route + passed.relay_loops, 0, "{passed:?}");
    assert!(passed.relayed >= (8 << 20) / RECORD_LEN as u64, "{passed:?}");
    assert!(passed.batches_sent * 4 < passed.relayed, "records are forwarded in batches: {passed:?}");
    let by_session: u64 =
        [A_TO_B, B_TO_C].iter().filter_map(|&session| Some(b.engine.session_counts(session)?.relayed)).sum();
    assert!(
        by_session >= passed.relayed,
        "each record is counted for its next hop: {by_session}, {passed:?}"
    );
    assert_eq!(got.forged + got.replayed + got.unknown_records, 0, "{got:?}");
    assert_eq!(sent.relay_refused, 0, "{sent:?}");
    let from = |side| c.engine.peer_counters()[&name(side)].packets_opened;
    assert!(from(Side::A) > 0 && from(Side::B) == 0, "packets count for their sender, not for the relay");
}

#[test]
#[ignore = "needs root: make test"]
fn direct_and_relayed_peers_are_reachable_together() {
    let lab = Lab::row();
    let _ends = ends(&lab);
    let [at_a, at_b, at_c] = [Side::A, Side::B, Side::C].map(|side| udp(&lab, side));
    for (from, to, side) in
        [(&at_a, &at_b, Side::B), (&at_a, &at_c, Side::C), (&at_c, &at_a, Side::A), (&at_b, &at_a, Side::A)]
    {
        from.send_to(b"hello", (inner(side), 7000)).unwrap();
        let mut buffer = [0; 100];
        assert_eq!(to.recv(&mut buffer).unwrap(), 5);
    }
}

#[test]
#[ignore = "needs root: make test"]
fn relayed_probe_reports_the_relay() {
    let lab = Lab::row();
    let [a, _b, c] = ends(&lab);
    assert!(a.engine.probe(A_TO_C, &Egress::Relay(name(Side::B)), b"far away", 1400));
    let Ok(Event::Probe { peer, from, content, .. }) = c.events.recv_timeout(deadline()) else {
        panic!("no probe arrived")
    };
    let len = content.len() + weave_sleeve::relay::RELAYED_OVERHEAD;
    assert_eq!((peer, from, len), (name(Side::A), RecordSource::Relay(name(Side::B)), 1400));
    assert!(c.events.try_recv().is_err(), "a relayed probe does not change the peer's address");
    assert!(!a.engine.probe(A_TO_C, &Egress::Relay(name(Side::C)), b"no such path", 100));
}

fn frame(relay: RelayHeader) -> Vec<u8> {
    let RelayHeader { queue, .. } = relay;
    let record = Header {
        kind: RecordKind::Packet,
        flags: Flags::empty(),
        queue,
        epoch: 0,
        receiver: A_TO_C,
        confirmed: 0,
        counter: 7,
    };
    [&relay.to_bytes()[..], &record.to_bytes(), &[0xaa; 60]].concat()
}

fn from_a_to(to: PeerName) -> RelayHeader {
    RelayHeader { hops_left: 3, queue: 0, receiver: A_TO_B, to, from: name(Side::A) }
}

/// Returns B's engine, and sockets in place of the engines of A and C.
fn b_among_sockets(lab: &Lab) -> (End, UdpSocket, UdpSocket) {
    let beyond = PeerName::from_bits([2, 0, 0, 0, 0, 9]);
    let mut behind_c = neighbour(Side::B, Side::C);
    behind_c.peer = beyond;
    behind_c.ranges = [].into();
    behind_c.send_with = None;
    behind_c.hop = Some(NextHop::Relay(name(Side::C)));
    let peers = vec![neighbour(Side::B, Side::A), neighbour(Side::B, Side::C), behind_c];
    let b = start(lab, Side::B, &[Side::A, Side::C], peers);
    let at = |side| {
        let socket = lab.inside(side, || UdpSocket::bind((lab.outer(side), SLEEVE_PORT)).unwrap());
        socket.set_read_timeout(Some(deadline())).unwrap();
        socket
    };
    (b, at(Side::A), at(Side::C))
}

#[test]
#[ignore = "needs root: make test"]
fn forwarded_frame_has_one_hop_less_and_the_next_hops_index() {
    let lab = Lab::row();
    let (_b, at_a, at_c) = b_among_sockets(&lab);
    let beyond = PeerName::from_bits([2, 0, 0, 0, 0, 9]);
    for to in [name(Side::C), beyond] {
        let before = from_a_to(to);
        at_a.send_to(&frame(before), (lab.outer(Side::B), SLEEVE_PORT)).unwrap();
        let mut buffer = [0; 200];
        let len = at_c.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..len], frame(RelayHeader { hops_left: 2, receiver: B_TO_C, ..before }), "to {to}");
    }
}

#[test]
#[ignore = "needs root: make test"]
fn invalid_relay_frames_are_dropped_and_counted() {
    let lab = Lab::row();
    let (b, at_a, at_c) = b_among_sockets(&lab);
    let to_c = from_a_to(name(Side::C));
    let stranger = lab.inside(Side::A, || UdpSocket::bind((lab.outer(Side::A), 0)).unwrap());
    let count = || b.engine.counters();
    let sends = |socket: &UdpSocket, frame: &[u8]| {
        socket.send_to(frame, (lab.outer(Side::B), SLEEVE_PORT)).unwrap();
    };
    sends(&stranger, &frame(to_c));
    until("a frame from an unknown address is refused", || count().relay_refused, |seen| *seen == 1);
    sends(&at_a, &frame(RelayHeader { receiver: 0x7777, ..to_c }));
    until("a frame without a session is refused", || count().relay_refused, |seen| *seen == 2);
    sends(&at_a, &frame(RelayHeader { receiver: B_TO_C, ..to_c }));
    until("a frame with another peer's session is refused", || count().relay_refused, |seen| *seen == 3);
    sends(&at_a, &frame(to_c)[..RELAY_LEN + HEADER_LEN]);
    until("a frame without a record is refused", || count().relay_refused, |seen| *seen == 4);
    sends(&at_a, &frame(RelayHeader { hops_left: 0, ..to_c }));
    until("a frame without remaining hops is dropped", || count().relay_loops, |seen| *seen == 1);
    sends(&at_a, &frame(from_a_to(name(Side::A))));
    until("a frame to its sender is dropped", || count().relay_loops, |seen| *seen == 2);
    sends(&at_a, &frame(RelayHeader { from: name(Side::C), ..to_c }));
    until("a frame to its source is dropped", || count().relay_loops, |seen| *seen == 3);
    sends(&at_a, &frame(from_a_to(PeerName::from_bits([2, 0, 0, 0, 0, 8]))));
    until("a frame to an unknown peer is dropped", || count().relay_no_route, |seen| *seen == 1);
    sends(&at_a, &frame(from_a_to(name(Side::B))));
    until("an invalid record to this node is dropped", || count().unknown_records, |seen| *seen == 1);
    assert_eq!(count().relayed, 0);
    let previous_hop = b.engine.peer_counters()[&name(Side::A)];
    assert_eq!(
        (previous_hop.relay_loops, previous_hop.relay_no_route, previous_hop.relay_refused),
        (3, 1, 0)
    );
    at_c.set_nonblocking(true).unwrap();
    let received = at_c.recv(&mut [0; 200]).map_err(|error| error.kind());
    assert_eq!(received, Err(io::ErrorKind::WouldBlock), "no frame was forwarded");
}

#[test]
#[ignore = "needs root: make test"]
fn relay_cannot_read_change_or_replay_packets() {
    let lab = Lab::row();
    let behind = |of, side| vec![neighbour(of, Side::B), behind_b(of, side)];
    let _a = start(&lab, Side::A, &[Side::B, Side::C], behind(Side::A, Side::C));
    let c = start(&lab, Side::C, &[Side::A, Side::B], behind(Side::C, Side::A));
    let relay = lab.inside(Side::B, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, SLEEVE_PORT)).unwrap());
    relay.set_read_timeout(Some(deadline())).unwrap();
    let [at_a, at_c] = [Side::A, Side::C].map(|side| udp(&lab, side));
    at_a.send_to(b"a secret of the pods", (inner(Side::C), 7000)).unwrap();

    let mut frame = [0; 2000];
    let len = relay.recv(&mut frame).unwrap();
    let frame = &mut frame[..len];
    assert_eq!(RelayHeader::parse(frame).unwrap().to, name(Side::C));
    assert!(!frame.windows(6).any(|window| window == b"secret"), "the relay can read the packet");
    RelayHeader::forward_in_place(frame, B_TO_C).unwrap();
    let on = (lab.outer(Side::C), SLEEVE_PORT);
    let count = || c.engine.counters();
    for (number, place) in [(1, RELAY_LEN + HEADER_LEN), (2, len - 1)] {
        let mut changed = frame.to_vec();
        changed[place] ^= 1;
        relay.send_to(&changed, on).unwrap();
        until("a changed record is dropped and counted", || count().forged, |seen| *seen == number);
    }
    assert_eq!(count().records_opened, 0);
    relay.send_to(frame, on).unwrap();
    let mut got = [0; 100];
    let len = at_c.recv(&mut got).unwrap();
    assert_eq!(&got[..len], b"a secret of the pods");
    relay.send_to(frame, on).unwrap();
    until("a replayed record is dropped and counted", || count().replayed, |seen| *seen == 1);
    assert_eq!(count().records_opened, 1);
}
