//! Which probes are marked as urgent.

use super::*;

/// Returns the delay until the first urgent probe on this path, within three seconds.
fn urgent_probe_delay(sim: &mut Simulation, path: Path) -> Option<Duration> {
    let from = sim.now;
    sim.sent.clear();
    sim.run(secs(3));
    let first = sim.sent.iter().find(|(_, probe)| probe.urgent && probe.path == path);
    first.map(|&(at, _)| at - from)
}

fn sends_urgent_probes(sim: &mut Simulation, time: Duration) -> bool {
    sim.sent.clear();
    sim.run(time);
    sim.sent.iter().any(|(_, probe)| probe.urgent)
}

#[test]
fn urgent_probes_use_another_path_once_the_selected_one_is_suspect() {
    for phase in 0..10 {
        let mut sim = Simulation::with(&[FASTDP, SLEEVE, QUIC]);
        sim.run(secs(2));
        assert!(
            !sends_urgent_probes(&mut sim, secs(30) + Duration::from_millis(71 * phase)),
            "while all paths work"
        );
        sim.cut(FASTDP);
        let delay = urgent_probe_delay(&mut sim, SLEEVE);
        assert!(delay.is_some_and(|delay| delay < Duration::from_millis(1500)), "{delay:?}");
        assert!(
            !sends_urgent_probes(&mut sim, secs(60)),
            "after the change to another path: {:?}",
            sim.history
        );
    }
}

#[test]
fn late_replies_cause_no_urgent_probes() {
    let mut sim = Simulation::with(&[FASTDP, SLEEVE, QUIC]);
    sim.run(secs(10));
    sim.delay = Duration::from_millis(900);
    sim.run(secs(5));
    assert!(!sends_urgent_probes(&mut sim, secs(120)));
}

#[test]
fn received_urgent_probe_triggers_probing_but_is_not_passed_on() {
    let mut sim = Simulation::with(&[FASTDP, SLEEVE, QUIC]);
    sim.busy.clear();
    sim.run(secs(30));
    sim.cut(FASTDP);
    sim.overlay.handle_urgent_probe(PEER, sim.now);
    assert_eq!(urgent_probe_delay(&mut sim, SLEEVE), None);
    assert_eq!(
        sim.path(),
        Some(SLEEVE),
        "the failed path is replaced within three seconds as with traffic: {:?}",
        sim.history
    );
}

#[test]
fn when_both_direct_paths_die_together_a_relay_takes_over_within_three_seconds() {
    for phase in 0..40 {
        let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
        sim.add_peer(peer_info(HOP), HOP);
        sim.up(HOP, Transport::Direct(Method::Sleeve));
        sim.open.insert((HOP, SLEEVE), MAX_PACKET);
        let relayed = Path::relay(Method::Sleeve, HOP);
        sim.add_peer(PeerInfo { relays: vec![HOP], ..peer_info(PEER) }, PEER);
        sim.up(PEER, Transport::Relay);
        sim.open(relayed);
        sim.run(secs(20) + Duration::from_millis(57 * phase));
        assert_eq!(sim.path(), Some(FASTDP));
        sim.cut(FASTDP);
        sim.cut(SLEEVE);
        let delay = sim.until(relayed);
        assert!(delay <= secs(3), "{phase}: {delay:?}");
    }
}

#[test]
fn new_direct_paths_that_fail_are_replaced_by_a_new_relay_within_three_seconds() {
    for phase in 0..60 {
        let mut sim = Simulation::with(&[FASTDP, SLEEVE, QUIC]);
        sim.add_peer(peer_info(HOP), HOP);
        sim.up(HOP, Transport::Direct(Method::Sleeve));
        sim.open.insert((HOP, SLEEVE), MAX_PACKET);
        let relayed = Path::relay(Method::Sleeve, HOP);
        sim.run(Duration::from_millis(100));
        sim.add_peer(PeerInfo { relays: vec![HOP], ..peer_info(PEER) }, PEER);
        sim.up(PEER, Transport::Relay);
        sim.open(relayed);
        sim.run(Duration::from_millis(57 * phase));
        [FASTDP, SLEEVE, QUIC].into_iter().for_each(|path| sim.cut(path));
        let delay = sim.until(relayed);
        assert!(delay <= secs(3) + ROUND_TRIP, "{phase}: {delay:?}");
    }
}
