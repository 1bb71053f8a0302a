//! Tests QUIC as the transport, with real connections between two peers.

use tokio::runtime::Runtime;
use tokio::sync::{mpsc as async_mpsc, watch};
use weave_links::{DataConfig, DataConnectionEvent, PeerEvent, PeerNet, Protocol, Secrets, Settings};
use weave_proto::PeerUid;
use weave_proto::peer::Hello;
use weave_proto::ports::DEFAULT_PORT;
use weave_state_files::identity::Identity;

use super::*;
use crate::sleeve::quic::DATAGRAMS_PER_TURN;

/// A peer that also accepts QUIC connections.
struct QuicEnd {
    end: End,
    net: PeerNet,
    identity: Identity,
    data: async_mpsc::UnboundedReceiver<DataConnectionEvent>,
    _hello: watch::Sender<Hello>,
    _events: async_mpsc::Receiver<PeerEvent>,
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

impl QuicEnd {
    fn start(lab: &Lab, side: Side, runtime: &Runtime) -> Self {
        let identity = Identity::generate(PeerUid(1)).unwrap();
        let (hello_sender, hello) = watch::channel(weave_lab::hello(identity.name(), identity.uid()));
        let (sender, events) = async_mpsc::channel(8);
        let (connection_sender, data) = async_mpsc::unbounded_channel();
        let listen = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), DEFAULT_PORT);
        let data_settings = DataConfig {
            tune: configure_transport,
            max_udp_payload: MAX_UDP_PAYLOAD,
            events: connection_sender,
        };
        let settings = Settings { listen, data: Some(data_settings) };
        let secrets = Secrets::from_lines("a secret for a test", "a test").unwrap();
        let binding = PeerNet::bind(settings, identity.clone(), secrets, hello, sender);
        let net = lab.inside(side, || runtime.block_on(binding)).unwrap();
        let end = End::start(lab, side, 1);
        Self { end, net, identity, data, _hello: hello_sender, _events: events }
    }

    fn next_connection(&mut self, runtime: &Runtime) -> quinn::Connection {
        let in_time = async { tokio::time::timeout(deadline(), self.data.recv()).await };
        match runtime.block_on(in_time).unwrap() {
            Some(DataConnectionEvent::Up { connection, .. }) => connection,
            other => panic!("{other:?}"),
        }
    }

    /// Waits for a connection, and attaches it to the engine.
    fn attach_next(&mut self, runtime: &Runtime, peer: PeerName) -> (QuicConnection, Task) {
        let connection = self.next_connection(runtime);
        let _inside = runtime.enter();
        self.end.engine.attach_quic(peer, connection, Protocol::Udp)
    }

    fn send_by(&self, side: Side, egress: Egress) {
        let send_with = Some(SendVia { session: 1, egress });
        self.end.engine.set_peers(vec![PeerConfig { send_with, ..peer_of(side, 1, RECORD_LEN) }]);
    }
}

/// Connects A and B by QUIC. Returns both peers, their connections and the receiving tasks.
fn connected(lab: &Lab, runtime: &Runtime) -> ([QuicEnd; 2], [QuicConnection; 2], [Task; 2]) {
    let (mut a, mut b) = (QuicEnd::start(lab, Side::A, runtime), QuicEnd::start(lab, Side::B, runtime));
    let addr = SocketAddr::new(lab.outer(Side::B).into(), DEFAULT_PORT);
    a.net.data_dialer().open(addr, b.identity.key());
    let (at_a, reads_a) = a.attach_next(runtime, name(Side::B));
    let (at_b, reads_b) = b.attach_next(runtime, name(Side::A));
    ([a, b], [at_a, at_b], [reads_a, reads_b])
}

/// Waits for the first event for which `wanted` returns a value.
fn wait_for<T>(end: &End, wanted: impl Fn(Event) -> Option<T>) -> T {
    let next = || end.events.recv_timeout(deadline()).ok();
    std::iter::from_fn(next).find_map(wanted).expect("the event arrives")
}

fn wait_for_large_mtu(connections: &[QuicConnection; 2]) {
    let sizes = || connections.each_ref().map(QuicConnection::max_datagram);
    until("the path MTU is found", sizes, |sizes| sizes.iter().all(|size| *size > 1400));
}

#[test]
#[ignore = "needs root: make test"]
fn tcp_stream_works_if_only_the_control_port_is_open() {
    let lab = Lab::new();
    let runtime = runtime();
    for side in [Side::A, Side::B] {
        lab.run(side, "nft add table ip closed");
        lab.run(side, "nft add chain ip closed in { type filter hook input priority 0 ; }");
        lab.run(side, "nft add rule ip closed in iifname veth0 udp dport != 6783 drop");
    }
    let ([a, b], connections, _tasks) = connected(&lab, &runtime);
    for (end, side, quic) in [(&a, Side::A, &connections[0]), (&b, Side::B, &connections[1])] {
        end.send_by(side, Egress::Quic(quic.clone()));
    }
    wait_for_large_mtu(&connections);
    // The device's packets are slightly longer than a datagram can carry, so the engine segments them again.
    bulk(&lab, 8 << 20);
    let (sent, got) = (a.end.engine.counters(), b.end.engine.counters());
    assert_eq!(got.forged + got.replayed + got.malformed + got.unknown_records, 0, "{got:?}");
    assert!(got.records_opened >= (8 << 20) / 1400, "{got:?}");
    assert!(got.batches_received * 2 < got.records_opened, "datagrams are received in batches: {got:?}");
    assert!(got.device_writes * 2 < got.records_opened, "segments are coalesced: {got:?}");
    assert_eq!(sent.send_failures, 0, "{sent:?}");
}

#[test]
#[ignore = "needs root: make test"]
fn change_of_transport_loses_no_packet() {
    let lab = Lab::new();
    let runtime = runtime();
    let ([a, b], [quic, _], _tasks) = connected(&lab, &runtime);
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    for round in 0..50_u8 {
        let egress = if round % 2 == 0 { Egress::Quic(quic.clone()) } else { Egress::Udp };
        a.send_by(Side::A, egress);
        assert!(crosses(&from, &to, &[round]));
    }
    let counters = b.end.engine.counters();
    assert_eq!(counters.replayed + counters.forged, 0, "{counters:?}");
}

#[test]
#[ignore = "needs root: make test"]
fn segment_at_the_end_of_a_full_turn_is_delivered() {
    let lab = Lab::new();
    let runtime = runtime();
    let (mut a, mut b) = (QuicEnd::start(&lab, Side::A, &runtime), QuicEnd::start(&lab, Side::B, &runtime));
    a.net.data_dialer().open(SocketAddr::new(lab.outer(Side::B).into(), DEFAULT_PORT), b.identity.key());
    let (at_a, _sends) = a.attach_next(&runtime, name(Side::B));
    let at_b = b.next_connection(&runtime);
    a.send_by(Side::A, Egress::Quic(at_a.clone()));

    // The first record of a GSO packet announces the second one, which is lost here.
    let (from, to) = (udp(&lab, Side::A), udp(&lab, Side::B));
    weave_kernel::sys::set_option(from.as_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, 1000).unwrap();
    from.send_to(&[7; 2000], (inner(Side::B), 7000)).unwrap();
    let wait_received = |count: usize| {
        until("the datagrams have arrived", || at_b.stats().frame_rx.datagram, |seen| *seen == count as u64);
    };
    wait_received(2);
    let [first, _lost] = [(); 2].map(|()| runtime.block_on(at_b.read_datagram()).unwrap());

    // B finds exactly one turn of datagrams when it starts to read.
    for _ in 1..DATAGRAMS_PER_TURN {
        at_a.connection().send_datagram(vec![0].into()).unwrap();
    }
    at_a.connection().send_datagram(first).unwrap();
    wait_received(2 + DATAGRAMS_PER_TURN);
    let _inside = runtime.enter();
    let _reads = b.end.engine.attach_quic(name(Side::A), at_b, Protocol::Udp);
    assert_eq!(to.recv(&mut [0; 2000]).unwrap(), 1000);
}

#[test]
#[ignore = "needs root: make test"]
fn probe_over_quic_reports_its_transport() {
    let lab = Lab::new();
    let runtime = runtime();
    let ([a, b], [quic, _], _tasks) = connected(&lab, &runtime);
    assert!(a.end.engine.probe(1, &Egress::Quic(quic.clone()), b"by quic", 800));
    let from = wait_for(&b.end, |event| {
        if let Event::Probe { from, content, .. } = event { Some((from, content.len())) } else { None }
    });
    assert_eq!(from, (RecordSource::Quic(name(Side::A)), 800 - weave_sleeve::header::OVERHEAD));
    assert!(!a.end.engine.probe(1, &Egress::Quic(quic), b"too long", 3000));
}

#[test]
#[ignore = "needs root: make test"]
fn lower_mtu_of_a_quic_connection_is_respected_and_reported() {
    let lab = Lab::new();
    let runtime = runtime();
    let ([a, b], connections, _tasks) = connected(&lab, &runtime);
    for (end, side, quic) in [(&a, Side::A, &connections[0]), (&b, Side::B, &connections[1])] {
        end.send_by(side, Egress::Quic(quic.clone()));
    }
    wait_for_large_mtu(&connections);
    lab.run(Side::A, "ip link set veth0 mtu 1340");
    lab.run(Side::B, "ip link set veth0 mtu 1340");
    // Only lost packets show that the path MTU has decreased.
    let from = udp(&lab, Side::A);
    let end = Instant::now() + deadline();
    while connections[0].max_datagram() > 1340 {
        assert!(Instant::now() < end, "{:?}", connections[0].stats());
        // This size fits each MTU that `wait_for_large_mtu` accepts. The search may have ended there, below the old MTU.
        from.send_to(&[0; 1320], (inner(Side::B), 7000)).unwrap();
        std::thread::yield_now();
    }
    bulk(&lab, 2 << 20);
    let reported: Vec<_> =
        a.end
            .events
            .try_iter()
            .filter_map(|event| {
                if let Event::QuicMaxDatagram(max_datagram) = event { Some(max_datagram) } else { None }
            })
            .collect();
    assert!(
        reported.iter().any(|&largest| largest > 1400) && reported.last().is_some_and(|&last| last < 1340),
        "{reported:?}"
    );
}

#[test]
#[ignore = "needs root: make test"]
fn end_of_a_quic_connection_is_reported() {
    let lab = Lab::new();
    let runtime = runtime();
    let ([_a, b], [quic, _], _tasks) = connected(&lab, &runtime);
    quic.close("a test is over");
    let reason = wait_for(&b.end, |event| {
        if let Event::QuicLost { quic, reason } = event { Some((quic.peer(), reason)) } else { None }
    });
    assert_eq!(reason.0, name(Side::A));
    assert!(reason.1.contains("a test is over"), "{}", reason.1);
}
