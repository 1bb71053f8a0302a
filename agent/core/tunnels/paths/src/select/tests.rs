//! Tests one node's path selection in a simulated network, whose paths can fail, lose packets and change their MTU.

mod internet;
mod loss;
mod notifications;
mod on_demand;
mod probe_budget;
mod properties;
mod remote;
mod restart;
mod survey;
mod urgent_probes;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::local::status::RejectedMethod;
use weave_proto::peer::{EncryptionTerms, Features};
use weave_proto::{Cidr, PeerName};

use super::*;
use crate::{EncryptionMode, ForwardingTable, Method, Path, PeerInfo};

const PEER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 7]);
const HOP: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 8]);
const OTHER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 9]);
const ALL: Features = Features::FASTDP.with(Features::SLEEVE).with(Features::QUIC).with(Features::RELAY);
const FASTDP: Path = Path::direct(Method::FastDp);
const SLEEVE: Path = Path::direct(Method::Sleeve);
const QUIC: Path = Path::direct(Method::Quic);
const MAX_PACKET: u32 = 1400;
/// The round-trip time without extra delay.
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// The headers of a probe, in bytes.
const ENVELOPE: u32 = 100;
/// How often the data plane reports traffic.
const TRAFFIC_REPORT_INTERVAL: Duration = secs(1);

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn underlay(peer: PeerName) -> IpAddr {
    format!("192.0.2.{}", peer.mac()[5]).parse().unwrap()
}

fn peer_info(peer: PeerName) -> PeerInfo {
    PeerInfo {
        obstacle: None,
        is_in_other_network: false,
        is_sparse: false,
        is_distant: false,
        is_linked: false,
        features: ALL,
        underlay: Some(underlay(peer)),
        overlay: Some(format!("10.40.0.{}", peer.mac()[5]).parse().unwrap()),
        ranges: ["10.40.0.0/14".parse().unwrap()].into(),
        relays: Vec::new(),
    }
}

fn encrypting(trusted: &[&str]) -> EncryptionPolicy {
    let trusted: Vec<Cidr> = trusted.iter().map(|net| net.parse().unwrap()).collect();
    EncryptionPolicy { mode: EncryptionMode::Always, trusted, own_subnets: Vec::new() }
}

/// A node, its clock, and the network between it and its peers.
struct Simulation {
    overlay: Overlay,
    start: Instant,
    now: Instant,
    peers: BTreeMap<PeerName, PeerInfo>,
    /// The largest packet that each working path carries.
    open: BTreeMap<(PeerName, Path), u32>,
    /// Lost packets per thousand, in each direction.
    loss: u64,
    /// Lost probes per thousand among those that vary their port, because a link of a bond is faulty.
    other_ports_loss: u64,
    /// The time that a reply takes in addition to [`ROUND_TRIP`].
    delay: Duration,
    /// The processor time per probe. All nodes share one processor.
    probe_cost: Duration,
    /// When the processor is free again.
    free_at: Instant,
    random: u64,
    replies: BTreeMap<(Instant, u64), ProbeReply>,
    /// Every probe and when it was sent.
    sent: Vec<(Instant, Probe)>,
    /// The peers to which pods send packets.
    busy: Vec<PeerName>,
    /// The peers to which this node forwards packets of others.
    relayed: Vec<PeerName>,
    /// When the data plane reports traffic again.
    next_traffic_report: Instant,
    saved: BTreeMap<PeerName, SavedPath>,
    /// The logged path changes.
    logged: Vec<String>,
    /// Every selected path to the peer, and since when.
    history: Vec<(Duration, Option<Path>)>,
}

impl Simulation {
    #[expect(clippy::disallowed_methods, reason = "the simulated time needs a start")]
    fn new(encryption: EncryptionPolicy, saved_paths: Vec<SavedPath>) -> Self {
        let start = Instant::now();
        let config = Config { own_features: ALL, encryption, saved_paths };
        let mut sim = Self {
            overlay: Overlay::new(config, 1 << 40),
            start,
            now: start,
            peers: BTreeMap::new(),
            open: BTreeMap::new(),
            loss: 0,
            other_ports_loss: 0,
            delay: Duration::ZERO,
            probe_cost: Duration::ZERO,
            free_at: start,
            random: 1,
            replies: BTreeMap::new(),
            sent: Vec::new(),
            busy: vec![PEER],
            relayed: Vec::new(),
            next_traffic_report: start,
            saved: BTreeMap::new(),
            logged: Vec::new(),
            history: Vec::new(),
        };
        sim.add_peer(peer_info(PEER), PEER);
        sim
    }

    /// A node with a peer whose transports are all up, and to which these paths work.
    fn with(paths: &[Path]) -> Self {
        let mut sim = Self::new(EncryptionPolicy::default(), Vec::new());
        sim.report_all_up();
        paths.iter().for_each(|&path| sim.open(path));
        sim
    }

    fn add_peer(&mut self, info: PeerInfo, peer: PeerName) {
        self.peers.insert(peer, info);
        self.overlay.handle_peers(self.peers.clone(), self.now);
        self.handle_outputs();
    }

    fn report_all_up(&mut self) {
        for method in Method::ALL {
            self.up(PEER, Transport::Direct(method));
        }
    }

    fn up(&mut self, peer: PeerName, transport: Transport) {
        self.overlay
            .handle_transport(TransportEvent::Up { peer, transport, max_packet: MAX_PACKET }, self.now);
        self.handle_outputs();
    }

    fn down(&mut self, peer: PeerName, transport: Transport) {
        self.overlay.handle_transport(
            TransportEvent::Down { peer, transport, reason: "no device".to_owned() },
            self.now,
        );
        self.handle_outputs();
    }

    fn open(&mut self, path: Path) {
        self.open.insert((PEER, path), MAX_PACKET);
    }

    fn cut(&mut self, path: Path) {
        self.open.remove(&(PEER, path));
    }

    fn handle_outputs(&mut self) {
        while let Some(output) = self.overlay.poll_output() {
            match output {
                Output::Persist(saved) => drop(self.saved.insert(saved.peer, saved)),
                Output::Probe(probe) => self.transmit(probe),
                Output::Notify(change) => self.logged.push(change.to_string()),
            }
        }
        let path =
            self.overlay.peers.get(&PEER).and_then(|state| state.selected).map(|selected| selected.path);
        if self.history.last().map(|(_, last)| *last) != Some(path) {
            self.history.push((self.now - self.start, path));
        }
    }

    fn transmit(&mut self, probe: Probe) {
        let Probe { peer, path, nonce, packet_len, varies_port, .. } = probe;
        self.sent.push((self.now, probe));
        let fits = self.open.get(&(peer, path)).is_some_and(|largest| packet_len <= *largest);
        let takes_bad_link = varies_port && self.other_ports_loss > 0 && self.happens(self.other_ports_loss);
        if fits && !takes_bad_link && !self.loses() && !self.loses() {
            let reply = ProbeReply { peer, path, nonce, packet_len };
            self.free_at = self.free_at.max(self.now) + self.probe_cost;
            self.replies.insert((self.free_at + ROUND_TRIP + self.delay, nonce), reply);
        }
    }

    fn loses(&mut self) -> bool {
        self.happens(self.loss)
    }

    fn happens(&mut self, per_thousand: u64) -> bool {
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (self.random >> 33) % 1000 < per_thousand
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let reply = self.replies.keys().next().map(|&(at, _)| at);
            let report =
                (!self.busy.is_empty() || !self.relayed.is_empty()).then_some(self.next_traffic_report);
            let next = [reply, report, self.overlay.poll_timeout()].into_iter().flatten().min();
            let Some(next) = next.filter(|next| *next <= end) else { break };
            self.now = self.now.max(next);
            if report == Some(next) {
                self.next_traffic_report = self.now + TRAFFIC_REPORT_INTERVAL;
                self.overlay.handle_traffic(&self.busy, self.now);
                self.overlay.handle_relay_traffic(&self.relayed, self.now);
            } else if reply == Some(next) {
                let (_, reply) = self.replies.pop_first().unwrap();
                self.overlay.handle_reply(reply, self.now);
            } else {
                self.overlay.handle_timeout(self.now);
            }
            self.handle_outputs();
        }
        self.now = end;
    }

    fn table(&self) -> ForwardingTable {
        self.overlay.table()
    }

    fn path(&self) -> Option<Path> {
        self.history.last().and_then(|(_, path)| *path)
    }

    fn mtu(&self) -> Option<u32> {
        self.table().routes.first().and_then(|path| path.mtu)
    }

    /// Runs until this path is selected, at most ten minutes. Returns how long it took.
    fn until(&mut self, path: Path) -> Duration {
        let from = self.now;
        while self.path() != Some(path) {
            assert!(self.now < from + secs(600), "never {path}: {:?}", self.history);
            self.run(Duration::from_millis(10));
        }
        self.now - from
    }

    fn reason(&self) -> String {
        self.overlay.report(PEER, self.now).unwrap().reason
    }
}

#[test]
fn fastdp_is_selected_before_any_transport_is_reported() {
    let sim = Simulation::new(EncryptionPolicy::default(), Vec::new());

    let table = sim.table();
    assert_eq!(table.routes.len(), 1);
    assert_eq!((table.routes[0].path, table.routes[0].mtu), (FASTDP, None));
    assert_eq!(table.vteps[0].underlay, underlay(PEER));
    assert_eq!(sim.reason(), "direct, encryption not required");
}

#[test]
fn fastdp_is_selected_first_if_a_session_is_ready_before_the_address() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.add_peer(PeerInfo { underlay: None, ..peer_info(OTHER) }, OTHER);
    sim.up(OTHER, Transport::Direct(Method::Sleeve));
    sim.open.insert((OTHER, SLEEVE), MAX_PACKET);
    sim.run(secs(1));
    sim.add_peer(peer_info(OTHER), OTHER);
    assert_eq!(sim.overlay.report(OTHER, sim.now).unwrap().path, Some(FASTDP));
}

#[test]
fn transport_failure_is_remembered_until_the_mesh_knows_the_peer() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.down(OTHER, Transport::Direct(Method::Quic));
    sim.add_peer(peer_info(OTHER), OTHER);
    let report = sim.overlay.report(OTHER, sim.now).unwrap();
    let quic = RejectedMethod { name: "quic".to_owned(), reason: "no device".to_owned(), is_silent: false };
    assert!(report.rejected.contains(&quic), "{report:?}");
}

#[test]
fn events_about_a_peer_that_the_mesh_does_not_know_are_kept() {
    let mut sim = Simulation::new(encrypting(&["192.0.2.0/24"]), Vec::new());
    let features = ALL.with(Features::ENCRYPT);
    let sleeve = Path::direct(Method::Sleeve);
    sim.up(OTHER, Transport::Direct(Method::Sleeve));
    sim.overlay.handle_terms(OTHER, EncryptionTerms { allows_plaintext: true }, sim.now);
    sim.open.insert((OTHER, sleeve), MAX_PACKET);
    sim.add_peer(PeerInfo { features, ..peer_info(OTHER) }, OTHER);
    sim.run(secs(3));
    let report = sim.overlay.report(OTHER, sim.now).unwrap();
    assert_eq!(report.path, Some(FASTDP), "{report:?}");
    sim.cut(FASTDP);
    sim.down(OTHER, Transport::Direct(Method::FastDp));
    sim.run(secs(3));
    assert_eq!(sim.overlay.report(OTHER, sim.now).unwrap().path, Some(sleeve));

    // The mesh forgets the peer for a while, but its session stays.
    let known = sim.peers.remove(&OTHER).unwrap();
    sim.overlay.handle_peers(sim.peers.clone(), sim.now);
    sim.handle_outputs();
    assert!(sim.overlay.report(OTHER, sim.now).is_none());
    sim.add_peer(known, OTHER);
    sim.run(secs(3));
    let report = sim.overlay.report(OTHER, sim.now).unwrap();
    assert_eq!(report.path, Some(sleeve), "{report:?}");
}

#[test]
fn quic_is_requested_only_while_in_use_or_without_better_path() {
    let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
    let wanted = |sim: &Simulation| sim.table().quic_requests.first().map(|wanted| wanted.immediate);
    sim.run(secs(2));
    assert_eq!(wanted(&sim), None);
    sim.cut(FASTDP);
    sim.run(secs(20));
    assert_eq!((sim.path(), wanted(&sim)), (Some(SLEEVE), None));
    sim.cut(SLEEVE);
    sim.run(secs(2));
    // Sleeve has replied before, so it has failed and is not just slow to start.
    assert_eq!(wanted(&sim), Some(true));
    sim.open(QUIC);
    sim.until(QUIC);
    assert_eq!(wanted(&sim), Some(true));
    sim.open(FASTDP);
    sim.until(FASTDP);
    sim.run(secs(1));
    assert_eq!(wanted(&sim), None);

    // Without another method, connect at once.
    let features = Features::QUIC;
    sim.add_peer(PeerInfo { features, ..peer_info(OTHER) }, OTHER);
    assert_eq!(wanted(&sim), Some(true));
}

#[test]
fn quic_is_not_requested_with_a_peer_that_receives_no_packets() {
    let mut sim = Simulation::with(&[]);
    let wanted = |sim: &Simulation| {
        sim.table().quic_requests.iter().map(|wanted| (wanted.peer, wanted.immediate)).collect::<Vec<_>>()
    };
    assert_eq!(wanted(&sim), [(PEER, false)]);
    sim.add_peer(PeerInfo { ranges: [].into(), ..peer_info(PEER) }, PEER);
    assert_eq!(wanted(&sim), []);
    // A possible relay to an owner of addresses may receive packets.
    sim.add_peer(PeerInfo { ranges: [].into(), ..peer_info(HOP) }, HOP);
    sim.add_peer(PeerInfo { relays: vec![HOP], ..peer_info(PEER) }, PEER);
    sim.run(secs(2));
    assert_eq!(wanted(&sim), [(PEER, false), (HOP, false)]);
}

#[test]
fn peer_without_required_information_has_no_route_but_a_reason() {
    type Change = fn(&mut PeerInfo);
    let changes: [(Change, crate::NoPath); 4] = [
        (|info| info.ranges = [].into(), crate::NoPath::OwnsNothing),
        (|info| info.overlay = None, crate::NoPath::NoOverlayAddress),
        (|info| info.underlay = None, crate::NoPath::NoDirectLink),
        (|info| info.features = Features::default(), crate::NoPath::NoCommonMethod),
    ];
    for (change, reason) in changes {
        let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
        sim.peers.clear();
        sim.overlay.handle_peers(BTreeMap::new(), sim.now);
        let mut info = peer_info(PEER);
        change(&mut info);
        sim.add_peer(info, PEER);
        assert_eq!(sim.table().routes, [], "{reason:?}");
        assert_eq!(sim.reason(), reason.explain(&USUAL));
    }
}

#[test]
fn best_alive_path_is_selected() {
    for (open, best) in
        [(&[FASTDP, SLEEVE, QUIC][..], FASTDP), (&[SLEEVE, QUIC][..], SLEEVE), (&[QUIC][..], QUIC)]
    {
        let mut sim = Simulation::with(open);
        sim.run(secs(10));
        assert_eq!(sim.path(), Some(best), "{:?}", sim.history);
    }
}

#[test]
fn failed_path_is_replaced_within_three_seconds_and_selected_again_later() {
    for phase in 0..20 {
        let mut sim = Simulation::with(&[FASTDP, SLEEVE, QUIC]);
        sim.run(secs(20) + Duration::from_millis(53 * phase));
        sim.cut(FASTDP);
        assert!(sim.until(SLEEVE) <= secs(3), "{phase}: {:?}", sim.history);
        assert!(sim.reason().starts_with("fastdp: no reply for "), "{}", sim.reason());
        sim.cut(SLEEVE);
        assert!(sim.until(QUIC) <= secs(3), "{phase}: {:?}", sim.history);
        sim.open(SLEEVE);
        assert!(sim.until(SLEEVE) <= secs(5), "{phase}: {:?}", sim.history);
        sim.open(FASTDP);
        assert!(sim.until(FASTDP) <= secs(5), "{phase}: {:?}", sim.history);
    }
}

#[test]
fn loss_of_one_packet_in_ten_changes_no_path() {
    let mut sim = Simulation::with(&[FASTDP, SLEEVE, QUIC]);
    sim.loss = 100;
    sim.run(secs(3600));

    assert_eq!(sim.history.len(), 1, "{:?}", sim.history);
}

#[test]
fn unstable_path_is_selected_less_and_less_often() {
    for period in [3, 5, 8, 15] {
        let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
        for _ in 0..1800 / (2 * period) {
            sim.cut(FASTDP);
            sim.run(secs(period));
            sim.open(FASTDP);
            sim.run(secs(period));
        }
        assert!(sim.history.len() <= 13, "{period}: {:?}", sim.history);
        sim.run(secs(80));
        assert_eq!(sim.path(), Some(FASTDP), "a path that has become stable is selected again");
    }
}

#[test]
fn probes_of_a_peer_with_traffic_cost_less_than_a_kilobyte_a_second() {
    for open in [&[FASTDP, SLEEVE, QUIC][..], &[SLEEVE, QUIC], &[QUIC], &[]] {
        let mut sim = Simulation::with(open);
        sim.run(secs(60));
        sim.sent.clear();
        sim.run(secs(60));
        let bytes: u32 = sim.sent.iter().map(|(_, probe)| probe.packet_len + ENVELOPE).sum();
        assert!(bytes < 60 * 1024, "{open:?}: {bytes} bytes in a minute");
    }
}

#[test]
fn mtu_below_the_device_limit_is_found() {
    for size in [560, 1099, 1179, 1380, 1399] {
        let mut sim = Simulation::with(&[]);
        sim.open.insert((PEER, FASTDP), size);
        sim.run(secs(3));
        assert!(
            sim.mtu() <= Some(size.max(1100)),
            "packets above {size} bytes are still lost: {:?}",
            sim.mtu()
        );
        sim.run(secs(22));
        let found = sim.mtu().unwrap();
        assert!((size - 4..=size).contains(&found), "{found} of {size}");
    }
}

#[test]
fn mtu_follows_a_path_that_shrinks_and_grows() {
    let mut sim = Simulation::with(&[FASTDP]);
    sim.run(secs(10));
    assert_eq!(sim.mtu(), Some(MAX_PACKET));
    sim.open.insert((PEER, FASTDP), 1250);
    sim.run(secs(8));
    assert!(sim.mtu() <= Some(1250), "{:?}", sim.mtu());
    sim.run(secs(30));
    assert!(sim.mtu() >= Some(1246), "{:?}", sim.mtu());
    sim.open(FASTDP);
    sim.run(secs(60));
    assert_eq!(sim.mtu(), Some(MAX_PACKET));
    sim.overlay.handle_transport(
        TransportEvent::Up { peer: PEER, transport: Transport::Direct(Method::FastDp), max_packet: 8900 },
        sim.now,
    );
    sim.open.insert((PEER, FASTDP), 8900);
    sim.run(secs(10));
    assert_eq!(sim.mtu(), Some(8900), "a larger device limit is used");
}

/// On a LAN, TCP's fifth retransmission comes after 6.2 s, and the next one only after 12.6 s.
#[test]
fn mtu_falls_before_the_fifth_retransmission_of_tcp() {
    for tenths in 100..160 {
        let mut sim = Simulation::with(&[FASTDP]);
        sim.run(Duration::from_millis(100) * tenths);
        sim.open.insert((PEER, FASTDP), 1250);
        sim.run(Duration::from_millis(5_700));
        assert!(sim.mtu() <= Some(1250), "after {tenths} tenths of a second: {:?}", sim.mtu());
    }
}

#[test]
fn mtu_follows_a_path_that_shrinks_again_during_the_search() {
    for delay in 0..20 {
        let mut sim = Simulation::with(&[FASTDP]);
        // Each lost size takes longer to notice on a slow path.
        sim.delay = Duration::from_millis(100);
        sim.run(secs(10));
        sim.open.insert((PEER, FASTDP), 1240);
        sim.run(secs(delay));
        sim.open.insert((PEER, FASTDP), 940);
        sim.run(secs(10));
        assert!(sim.mtu() <= Some(940), "after {delay} s: {:?}", sim.mtu());
    }
}

#[test]
fn mtu_follows_a_path_that_shrinks_soon_after_its_selection() {
    let mut sim = Simulation::with(&[SLEEVE]);
    sim.run(secs(10));
    sim.open(FASTDP);
    sim.run(secs(30));
    assert_eq!(sim.history.last().unwrap().1, Some(FASTDP));
    sim.open.insert((PEER, FASTDP), 1250);
    sim.run(secs(8));
    assert!(sim.mtu() <= Some(1250), "{:?}", sim.mtu());
}

#[test]
fn new_device_limit_during_a_raise_keeps_the_confirmed_mtu() {
    let mut sim = Simulation::with(&[]);
    sim.open.insert((PEER, FASTDP), 1250);
    sim.run(secs(20));
    let confirmed = sim.mtu();
    assert!((Some(1246)..=Some(1250)).contains(&confirmed), "{confirmed:?}");
    // The first change makes the path try the largest size. The second comes before that test ends.
    for max_packet in [1450, 8900] {
        let transport = Transport::Direct(Method::FastDp);
        sim.overlay.handle_transport(TransportEvent::Up { peer: PEER, transport, max_packet }, sim.now);
        sim.handle_outputs();
        assert_eq!(sim.mtu(), confirmed, "{max_packet}");
    }
}

#[test]
fn fastdp_below_1280_bytes_is_replaced_only_for_ipv6() {
    for (size, peer_features, expected) in
        [(1250, Features::IPV6, SLEEVE), (1250, ALL, FASTDP), (1300, Features::IPV6, FASTDP)]
    {
        let mut sim = Simulation::with(&[SLEEVE]);
        sim.overlay.own_features = ALL.with(Features::IPV6);
        sim.add_peer(PeerInfo { features: ALL.with(peer_features), ..peer_info(PEER) }, PEER);
        sim.open.insert((PEER, FASTDP), size);
        sim.run(secs(600));
        assert_eq!(sim.path(), Some(expected), "{size}");
        assert_eq!(sim.logged.len(), usize::from(expected == SLEEVE), "{:?}", sim.logged);
        assert_eq!(sim.reason().contains("1280 bytes"), expected == SLEEVE);
        sim.open(FASTDP);
        sim.run(secs(900));
        assert_eq!(sim.path(), Some(FASTDP));
    }
}

#[test]
fn mtu_that_shrank_without_traffic_is_found_when_traffic_begins() {
    for phase in 0..10 {
        let mut sim = Simulation::with(&[FASTDP]);
        sim.busy.clear();
        sim.run(secs(100 + 7 * phase));
        sim.open.insert((PEER, FASTDP), 1250);
        (sim.busy, sim.next_traffic_report) = (vec![PEER], sim.now);
        sim.run(secs(3));
        assert!(sim.mtu() <= Some(1250), "{phase}: {:?}", sim.mtu());
    }
}

#[test]
fn lossy_path_keeps_its_mtu() {
    let mut sim = Simulation::with(&[FASTDP]);
    sim.loss = 50;
    let mut sizes = Vec::new();
    for _ in 0..600 {
        sim.run(secs(1));
        sizes.extend(sim.mtu());
    }
    assert!(sizes.iter().filter(|size| **size < MAX_PACKET).count() <= 30, "{sizes:?}");
}

#[test]
fn slow_path_keeps_its_mtu() {
    for millis in [500, 900, 1400, 2000] {
        let mut sim = Simulation::with(&[FASTDP]);
        sim.run(secs(10));
        sim.delay = Duration::from_millis(millis);
        for _ in 0..120 {
            sim.run(secs(1));
            assert_eq!(sim.mtu(), Some(MAX_PACKET), "replies take {millis} ms");
        }
    }
}

#[test]
fn unreachable_peer_is_reached_through_an_alive_relay() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.add_peer(PeerInfo { underlay: None, relays: vec![HOP], ..peer_info(PEER) }, PEER);
    sim.add_peer(peer_info(HOP), HOP);
    sim.cut(FASTDP);
    let relayed = Path::relay(Method::Sleeve, HOP);
    sim.open(relayed);
    sim.up(PEER, Transport::Relay);
    sim.run(secs(5));
    assert_ne!(sim.path(), Some(relayed), "the relay has not replied yet");

    sim.up(HOP, Transport::Direct(Method::Sleeve));
    sim.open.insert((HOP, SLEEVE), MAX_PACKET);
    sim.down(PEER, Transport::Direct(Method::FastDp));
    assert!(sim.until(relayed) <= secs(6), "{:?}", sim.history);
    assert_eq!(sim.reason(), "no direct path replies");
    assert!(sim.table().relay_routes.contains(&crate::RelayRoute { peer: HOP, path: SLEEVE }));

    // Sleeve to the relay fails. The same relay is used by quic.
    sim.up(HOP, Transport::Direct(Method::Quic));
    let by_quic = Path::relay(Method::Quic, HOP);
    sim.open.insert((HOP, QUIC), MAX_PACKET);
    sim.open(by_quic);
    sim.open.remove(&(HOP, SLEEVE));
    assert!(sim.until(by_quic) <= secs(6), "{:?}", sim.history);

    // A direct path replaces the relay.
    sim.add_peer(peer_info(PEER), PEER);
    sim.up(PEER, Transport::Direct(Method::Quic));
    sim.open(QUIC);
    assert!(sim.until(QUIC) <= secs(3), "{:?}", sim.history);
}

#[test]
fn relayed_packets_leave_a_failed_path_within_three_seconds() {
    let mut sim = Simulation::with(&[FASTDP, SLEEVE, QUIC]);
    (sim.busy, sim.relayed) = (Vec::new(), vec![PEER]);
    sim.run(secs(21));
    let by =
        |sim: &Simulation, path| sim.table().relay_routes.contains(&crate::RelayRoute { peer: PEER, path });
    for _ in 0..10 {
        assert!(by(&sim, SLEEVE));
        sim.cut(SLEEVE);
        sim.run(secs(3));
        assert!(by(&sim, QUIC));
        sim.open(SLEEVE);
        // Not a multiple of any interval.
        sim.run(Duration::from_millis(21_700));
    }
}

#[test]
fn relay_in_use_is_kept_while_it_is_alive() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.add_peer(peer_info(HOP), HOP);
    sim.add_peer(peer_info(OTHER), OTHER);
    sim.add_peer(PeerInfo { underlay: None, relays: vec![HOP, OTHER], ..peer_info(PEER) }, PEER);
    sim.down(PEER, Transport::Direct(Method::FastDp));
    sim.up(PEER, Transport::Relay);
    let (one, two) = (Path::relay(Method::Sleeve, HOP), Path::relay(Method::Sleeve, OTHER));
    for hop in [HOP, OTHER] {
        sim.up(hop, Transport::Direct(Method::Sleeve));
        sim.open.insert((hop, SLEEVE), MAX_PACKET);
    }
    sim.open(two);
    sim.until(two);
    sim.open(one);
    sim.run(secs(60));
    assert_eq!(sim.path(), Some(two));
    sim.cut(two);
    assert!(sim.until(one) <= secs(3), "{:?}", sim.history);
    assert!(matches!(one.via, Via::Relay(HOP)));
}

#[test]
fn packets_take_fastdp_while_no_path_replies() {
    for phase in 0..20 {
        let mut sim = Simulation::with(&[SLEEVE]);
        sim.run(secs(20) + Duration::from_millis(131 * phase));
        assert_eq!(sim.path(), Some(SLEEVE));
        sim.cut(SLEEVE);
        let delay = sim.until(FASTDP);
        assert!(delay <= secs(4), "{phase}: {delay:?}");
        sim.run(secs(20));
        assert_eq!(sim.path(), Some(FASTDP));
        // The peer's agent is back, and fastdp is still blocked.
        sim.open(SLEEVE);
        let delay = sim.until(SLEEVE);
        assert!(delay <= secs(2), "{phase}: {delay:?}");
        // The agent reports that it stops. It still replies for a moment.
        sim.overlay.handle_agent_stopping(PEER, sim.now);
        sim.handle_outputs();
        sim.run(Duration::from_millis(900));
        assert_eq!(sim.path(), Some(FASTDP));
        sim.cut(SLEEVE);
        sim.run(secs(20));
        assert_eq!(sim.path(), Some(FASTDP));
    }
}
