//! Tests distant peers that need encryption, and have a session only with traffic.

use super::super::schedule::SESSION_IDLE_TIMEOUT;
use super::*;

/// Returns a node with an idle distant peer, which `sleeve` would reach.
fn idle() -> Simulation {
    let mut sim = Simulation::new(encrypting(&[]), Vec::new());
    sim.busy.clear();
    sim.add_peer(PeerInfo { is_distant: true, ..peer_info(PEER) }, PEER);
    sim.open(SLEEVE);
    sim
}

/// Returns whether the peer needs a session, and whether it needs a link.
fn needs(sim: &Simulation) -> (bool, bool) {
    (sim.overlay.needs_session(PEER), sim.overlay.needed_links().contains(&PEER))
}

#[test]
fn idle_peer_has_a_route_but_no_session_or_probe() {
    let mut sim = idle();
    sim.run(secs(600));
    let table = sim.table();
    assert_eq!((sim.path(), table.is_on_demand(PEER), needs(&sim)), (Some(SLEEVE), true, (false, false)));
    assert_eq!((sim.sent.len(), table.vteps.len(), table.vxlan_from.len()), (0, 0, 0));
    assert_eq!(sim.overlay.poll_timeout(), None);
    assert_eq!(sim.reason(), "encryption required, the first packet opens a session");
}

#[test]
fn session_and_probes_end_some_minutes_after_the_traffic() {
    for has_keys in [true, false] {
        let mut sim = idle();
        sim.overlay.handle_traffic(&[PEER], sim.now);
        assert_eq!(sim.overlay.take_changed_sessions(), [PEER].into());
        if has_keys {
            sim.up(PEER, Transport::Direct(Method::Sleeve));
        }
        sim.run(SESSION_IDLE_TIMEOUT - secs(1));
        assert_eq!((needs(&sim), sim.overlay.take_changed_sessions().len()), ((true, false), 0));
        sim.run(secs(2));
        assert_eq!((needs(&sim), sim.overlay.take_changed_sessions().len()), ((false, false), 1));
        assert_eq!((sim.path(), sim.overlay.poll_timeout()), (Some(SLEEVE), None));
        assert!(sim.sent.len() < 80 && sim.sent.is_empty() != has_keys, "{} probes", sim.sent.len());
    }
}

#[test]
fn peer_with_traffic_needs_a_link_without_keys_or_replies() {
    for has_keys in [true, false] {
        let mut sim = idle();
        sim.cut(SLEEVE);
        sim.busy.push(PEER);
        if has_keys {
            sim.up(PEER, Transport::Direct(Method::Sleeve));
        }
        sim.run(secs(2));
        assert_eq!(needs(&sim), (true, false));
        sim.run(secs(2));
        assert_eq!(needs(&sim), (true, true));
    }
}

#[test]
fn path_follows_a_distant_peer_that_changes_its_encryption() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.overlay.handle_terms(PEER, EncryptionTerms { allows_plaintext: true }, sim.now);
    for (feature, path) in [(Features::ENCRYPT, SLEEVE), (Features::default(), FASTDP)] {
        let features = ALL.with(Features::SPARSE).with(feature);
        sim.add_peer(PeerInfo { is_distant: true, features, ..peer_info(PEER) }, PEER);
        assert_eq!((sim.path(), sim.table().vxlan_from.is_empty()), (Some(path), path == SLEEVE));
    }
}
