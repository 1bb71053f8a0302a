//! Restarts of this agent, and of the peer's.

use super::*;

const SAVED_SLEEVE: SavedPath = SavedPath {
    peer: PEER,
    path: Some(SLEEVE),
    mtu: Some(MAX_PACKET),
    allows_plaintext: true,
    forbids_plaintext: false,
    vxlan_source: None,
};

#[test]
fn saved_path_is_kept_after_restart_until_a_better_one_replies() {
    let mut sim = Simulation::with(&[SLEEVE, QUIC]);
    sim.open.insert((PEER, SLEEVE), 1333);
    sim.run(secs(60));
    let (before, saved) = (sim.table(), sim.saved.values().copied().collect::<Vec<_>>());
    assert_eq!((before.routes[0].path, before.routes[0].mtu), (SLEEVE, sim.mtu()));

    let mut again = Simulation::new(EncryptionPolicy::default(), saved);
    assert_eq!(again.table().routes, before.routes, "before any event");
    again.run(secs(5));
    again.report_all_up();
    again.open = sim.open.clone();
    again.run(secs(25));
    assert_eq!(again.table(), before, "{:?}", again.history);

    again.open(FASTDP);
    assert!(again.until(FASTDP) <= secs(7), "{:?}", again.history);
}

#[test]
fn reported_vxlan_source_is_accepted_before_first_gossip_and_after_restart() {
    let other: IpAddr = "192.0.2.107".parse().unwrap();
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.overlay.handle_vxlan_source(OTHER, "192.0.2.109".parse().unwrap(), sim.now);
    sim.overlay.handle_vxlan_source(PEER, other, sim.now);
    sim.handle_outputs();
    assert_eq!(sim.table().vxlan_from, [underlay(PEER), other].into());
    sim.add_peer(peer_info(OTHER), OTHER);
    assert_eq!(sim.table().vxlan_from.len(), 4, "the report before the first gossip counts");

    let again = Simulation::new(EncryptionPolicy::default(), sim.saved.values().copied().collect());
    assert_eq!(again.table().vxlan_from, [underlay(PEER), other].into());
}

#[test]
fn reported_vxlan_source_must_be_trusted_and_not_of_an_encrypting_peer() {
    let mut sim = Simulation::new(encrypting(&["192.0.2.0/24"]), Vec::new());
    let mut reported = |addr: &str| {
        sim.overlay.handle_vxlan_source(PEER, addr.parse().unwrap(), sim.now);
        sim.handle_outputs();
        sim.table().vxlan_from.len()
    };
    assert_eq!(reported("198.51.100.7"), 1);
    assert_eq!(reported("192.0.2.107"), 2);
    assert_eq!(reported("192.0.2.9"), 2);
    sim.add_peer(PeerInfo { features: ALL.with(Features::ENCRYPT), ..peer_info(OTHER) }, OTHER);
    assert_eq!(sim.table().vxlan_from, [underlay(PEER)].into());
}

#[test]
fn saved_path_keeps_its_stored_field_names() {
    let stored = concat!(
        r#"{"peer":"02:00:00:00:00:07","way":{"method":"sleeve","via":"direct"},"#,
        r#""mtu":1400,"plain":true,"source":null}"#
    );
    assert_eq!(serde_json::to_string(&SAVED_SLEEVE).unwrap(), stored);
}

#[test]
fn saved_path_that_this_node_no_longer_supports_is_dropped() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), vec![SAVED_SLEEVE]);
    let config = Config {
        own_features: Features::FASTDP,
        encryption: EncryptionPolicy::default(),
        saved_paths: vec![SAVED_SLEEVE],
    };
    sim.overlay = Overlay::new(config, 1);
    sim.add_peer(peer_info(PEER), PEER);
    assert_eq!(sim.path(), Some(FASTDP));
}

#[test]
fn path_that_the_peer_no_longer_supports_is_replaced_by_fastdp() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), vec![SAVED_SLEEVE]);
    sim.add_peer(peer_info(PEER), PEER);
    assert_eq!(sim.path(), Some(SLEEVE));
    sim.add_peer(PeerInfo { features: Features::FASTDP, ..peer_info(PEER) }, PEER);
    assert_eq!(sim.path(), Some(FASTDP));
}

#[test]
fn agent_restart_of_any_length_changes_no_path() {
    let mut moved = Vec::new();
    for (absence, late) in (1..15).flat_map(|steps| [0, 500, 1000].map(|late| (steps * 350, late))) {
        for (phase, busy) in (0..4).flat_map(|phase| [(phase, true), (phase, false)]) {
            let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
            sim.run(secs(20) + Duration::from_millis(171 * phase));
            if !busy {
                sim.busy.clear();
                sim.run(secs(60));
            }
            sim.open.clear();
            sim.run(Duration::from_millis(absence));
            sim.open(SLEEVE);
            sim.run(Duration::from_millis(late));
            sim.open(FASTDP);
            sim.run(secs(10));
            if sim.history.len() > 1 {
                moved.push((absence, late, phase, busy));
            }
        }
    }
    assert!(moved.is_empty(), "moved after an absence of ms, late by ms, phase, traffic: {moved:?}");
}

#[test]
fn path_that_failed_while_the_agent_was_down_is_replaced_soon_after() {
    for phase in 0..20 {
        let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
        sim.run(secs(20));
        sim.open.clear();
        sim.run(secs(40) + Duration::from_millis(271 * phase));
        sim.open(SLEEVE);
        let delay = sim.until(SLEEVE);
        assert!(delay <= secs(9), "{phase}: {delay:?}");
    }
}

#[test]
fn peer_keeps_its_path_while_its_agent_is_down_and_after() {
    for phase in 0..20 {
        let mut sim = Simulation::with(&[FASTDP, SLEEVE, QUIC]);
        sim.run(secs(20) + Duration::from_millis(31 * phase));
        let before = sim.table();
        sim.open.clear();
        sim.run(secs(100));
        assert!(sim.reason().ends_with("used because no other path replies"), "{}", sim.reason());
        // The agent's sessions are ready before it replies to probes by fastdp.
        sim.open(SLEEVE);
        sim.open(QUIC);
        sim.run(Duration::from_millis(1500));
        sim.open(FASTDP);
        sim.run(secs(60));
        assert_eq!(sim.history.len(), 1, "{phase}: {:?}", sim.history);
        assert_eq!(sim.table(), before);
    }
}

#[test]
fn restart_of_the_peer_at_any_moment_keeps_the_mtu() {
    const STEP: Duration = Duration::from_millis(100);
    // The size is verified every 4 s with traffic, and after 45 to 75 s without.
    let busy = (50..105).map(|steps| (true, STEP * steps));
    let idle = (40..80).map(|seconds| (false, secs(seconds)));
    for (has_traffic, start) in busy.chain(idle) {
        for pause in [STEP * 9, STEP * 14, secs(2), secs(4), secs(12)] {
            let mut sim = Simulation::new(encrypting(&[]), Vec::new());
            sim.busy.retain(|_| has_traffic);
            sim.open(SLEEVE);
            sim.report_all_up();
            sim.run(start);
            sim.cut(SLEEVE);
            sim.run(pause);
            sim.open(SLEEVE);
            sim.run(secs(10));
            assert_eq!(sim.mtu(), Some(MAX_PACKET), "a pause of {pause:?} after {start:?}");
        }
    }
}

/// Restarts a node that has saved one size for a path that now carries another.
fn restarted_with_mtu(saved: u32, carried: u32) -> Simulation {
    let mut sim = Simulation::new(encrypting(&[]), vec![SavedPath { mtu: Some(saved), ..SAVED_SLEEVE }]);
    sim.open.insert((PEER, SLEEVE), carried);
    sim.report_all_up();
    sim
}

#[test]
fn mtu_that_was_saved_during_a_search_is_raised_at_once() {
    for has_traffic in [true, false] {
        let mut sim = restarted_with_mtu(1380, MAX_PACKET);
        sim.busy.retain(|_| has_traffic);
        assert_eq!(sim.mtu(), Some(1380));
        sim.run(secs(1));
        assert_eq!(sim.mtu(), Some(MAX_PACKET));
    }
}

#[test]
fn mtu_that_shrank_during_a_restart_is_lowered_at_once() {
    let mut sim = restarted_with_mtu(1380, 1250);
    sim.run(secs(2));
    assert!(sim.mtu() <= Some(1250), "{:?}", sim.mtu());
}

#[test]
fn new_session_starts_with_the_last_mtu_and_not_the_saved_one() {
    for carried in [1250, MAX_PACKET] {
        let mut sim = restarted_with_mtu(1380, carried);
        sim.run(secs(60));
        let found = sim.mtu();
        sim.down(PEER, Transport::Direct(Method::Sleeve));
        sim.up(PEER, Transport::Direct(Method::Sleeve));
        assert_eq!(sim.mtu(), found, "{carried}");
    }
}
