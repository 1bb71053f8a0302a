//! Tests the paths to peers behind NAT: their cost when idle, the first packet, and failures.

use proptest::prelude::*;
use weave_proto::local::status::Obstacle;

use super::super::schedule::SESSION_IDLE_TIMEOUT;
use super::*;

const RELAYED: Path = Path::relay(Method::Sleeve, HOP);
const HOUR: Duration = secs(3600);
const NAT_TIMEOUT: Duration = secs(30);

/// Returns an idle node behind NAT. It has the hub `HOP`, and these paths work to another such node.
fn site(paths: &[Path], is_distant: bool, encrypts: bool) -> Simulation {
    let encryption = if encrypts { encrypting(&[]) } else { EncryptionPolicy::default() };
    let mut sim = Simulation::new(encryption, Vec::new());
    sim.busy.clear();
    sim.add_peer(PeerInfo { obstacle: Some(Obstacle::Nat), ..peer_info(HOP) }, HOP);
    sim.open.insert((HOP, SLEEVE), MAX_PACKET);
    sim.up(HOP, Transport::Direct(Method::Sleeve));
    let (obstacle, relays) = (Some(Obstacle::TwoNats), vec![HOP]);
    sim.add_peer(PeerInfo { obstacle, relays, is_distant, is_sparse: is_distant, ..peer_info(PEER) }, PEER);
    paths.iter().for_each(|&path| sim.open(path));
    sim.report_all_up();
    sim.up(PEER, Transport::Relay);
    sim.run(secs(60));
    sim.sent.clear();
    sim
}

fn probes(sim: &Simulation) -> Vec<(Instant, Probe)> {
    sim.sent.iter().copied().filter(|(_, probe)| probe.peer == PEER).collect()
}

fn awaits_path(sim: &Simulation) -> bool {
    sim.table().route(PEER).unwrap().awaits_path
}

#[test]
fn two_idle_ends_share_one_keep_alive_that_holds_the_nat() {
    let mut ends = [false, true].map(|encrypts| site(&[SLEEVE, QUIC, RELAYED], false, encrypts));
    let mut seconds = Vec::new();
    for second in 0..HOUR.as_secs() {
        ends.iter_mut().for_each(|end| end.run(secs(1)));
        for (from, to) in [(0, 1), (1, 0)] {
            for (_, probe) in probes(&ends[from]) {
                assert_eq!((probe.path, probe.packet_len), (SLEEVE, 0));
                seconds.push(second);
                let now = ends[to].now;
                ends[to].overlay.handle_contact(PEER, Method::Sleeve, now);
            }
            ends[from].sent.clear();
        }
    }
    assert!((120..180).contains(&seconds.len()), "{seconds:?}");
    assert!(seconds.windows(2).all(|pair| secs(pair[1] - pair[0]) < NAT_TIMEOUT), "{seconds:?}");
}

#[test]
fn failed_idle_path_is_replaced_and_returns_with_a_contact() {
    let mut sim = site(&[SLEEVE, RELAYED], false, false);
    sim.cut(SLEEVE);
    assert!(sim.until(RELAYED) < secs(35), "{:?}", sim.history);
    sim.run(HOUR);
    sim.open(SLEEVE);
    sim.overlay.handle_contact(PEER, Method::Sleeve, sim.now);
    sim.handle_outputs();
    assert!(sim.until(SLEEVE) < secs(5), "{:?}", sim.history);
}

#[test]
fn probes_of_the_peer_do_not_hide_a_one_way_block() {
    let mut sim = site(&[SLEEVE, RELAYED], false, false);
    sim.cut(SLEEVE);
    for _ in 0..21 {
        sim.overlay.handle_contact(PEER, Method::Sleeve, sim.now);
        sim.handle_outputs();
        sim.run(secs(15));
    }
    assert_eq!(sim.path(), Some(RELAYED));
}

#[test]
fn distant_peer_costs_nothing_and_its_packets_wait_for_a_reply() {
    for encrypts in [false, true] {
        let mut sim = site(&[RELAYED], true, encrypts);
        sim.logged.clear();
        for _ in 0..3 {
            sim.sent.clear();
            sim.run(HOUR);
            assert!(awaits_path(&sim) && probes(&sim).is_empty());
            assert!(!sim.overlay.needs_session(PEER) && sim.overlay.needed_links().is_empty());
            assert!(sim.table().relay_routes.contains(&crate::RelayRoute { peer: PEER, path: RELAYED }));
            assert_eq!(sim.reason(), "idle, the first packet opens a session");

            sim.overlay.handle_traffic(&[PEER], sim.now);
            sim.handle_outputs();
            assert!(awaits_path(&sim) && sim.overlay.needs_session(PEER));
            assert_eq!(sim.until(RELAYED), ROUND_TRIP);
            assert!(!awaits_path(&sim) && sim.overlay.needed_links().contains(&PEER));
            sim.run(SESSION_IDLE_TIMEOUT);
        }
        assert!(sim.logged.is_empty(), "{:?}", sim.logged);
    }
}

/// In a cloud, a node with one outside link is behind NAT. It knows its own network only from running agents.
#[test]
fn stopped_agent_keeps_fastdp_even_if_it_then_seems_to_be_across_the_nat() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    let nearby = PeerInfo { is_distant: true, is_sparse: true, ..peer_info(PEER) };
    sim.add_peer(nearby.clone(), PEER);
    sim.open(FASTDP);
    sim.report_all_up();
    sim.run(secs(60));
    sim.cut(FASTDP);
    sim.add_peer(PeerInfo { obstacle: Some(Obstacle::Nat), ..nearby }, PEER);
    sim.run(secs(60));
    assert_eq!((sim.path(), awaits_path(&sim)), (Some(FASTDP), false));
}

fn working_paths() -> impl Strategy<Value = Vec<Path>> {
    prop::sample::subsequence(vec![SLEEVE, QUIC, RELAYED], 0..=3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_history_ends_quietly_on_the_best_path(
        history in prop::collection::vec((working_paths(), 1200..1500_u32, any::<bool>(), 0..90_000_u64), 1..6),
        encrypts: bool,
    ) {
        let mut sim = site(&[RELAYED], false, encrypts);
        for (paths, mtu, has_traffic, millis) in &history {
            sim.open.retain(|(peer, _), _| *peer != PEER);
            sim.open.extend(paths.iter().map(|&path| ((PEER, path), *mtu)));
            sim.busy = Vec::from_iter(has_traffic.then_some(PEER));
            sim.run(Duration::from_millis(*millis));
        }
        sim.busy.clear();
        sim.run(HOUR);
        sim.sent.clear();
        sim.run(HOUR);
        let best = history.last().unwrap().0.first().copied();
        prop_assert!(best.is_none() || sim.path() == best, "{:?}", sim.history);
        let sent = probes(&sim);
        prop_assert!(sent.iter().all(|(_, probe)| probe.packet_len == 0 && probe.path != FASTDP));
        let keep_alives = if best.is_some_and(|path| path != RELAYED) { 170 } else { 0 };
        prop_assert!(sent.len() <= keep_alives + 18, "{} probes in an hour", sent.len());
    }

    #[test]
    fn path_with_traffic_fails_over_in_three_seconds_after_any_silence(
        silence in 0..600_000_u64,
        traffic in 0..20_000_u64,
        encrypts: bool,
    ) {
        let mut sim = site(&[SLEEVE, RELAYED], false, encrypts);
        sim.run(Duration::from_millis(silence));
        prop_assert_eq!(sim.path(), Some(SLEEVE));
        sim.busy.push(PEER);
        sim.run(Duration::from_millis(traffic));
        sim.cut(SLEEVE);
        prop_assert!(sim.until(RELAYED) <= secs(3), "{:?}", sim.history);
    }
}
