//! Which path changes are logged.

use super::*;

#[test]
fn each_path_change_is_logged_once_with_its_reason() {
    let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
    sim.run(secs(20));
    assert_eq!(sim.logged, [] as [&str; 0], "the first selection is no change");
    sim.cut(FASTDP);
    sim.run(secs(20));
    sim.open(FASTDP);
    sim.run(secs(20));
    let [failed, restored] = &sim.logged[..] else { panic!("{:?}", sim.logged) };
    assert!(failed.starts_with("packets take sleeve instead of fastdp: fastdp: no reply for "), "{failed}");
    assert_eq!(restored, "packets take fastdp instead of sleeve: direct, encryption not required");
    sim.add_peer(PeerInfo { features: Features::default(), ..peer_info(PEER) }, PEER);
    assert!(sim.logged[2].starts_with("packets can no longer be sent by fastdp: "), "{:?}", sim.logged);
}

#[test]
fn of_many_changes_some_are_logged_and_the_rest_counted() {
    let peers: Vec<PeerName> = (1..=100).map(|at| PeerName::from_bits([2, 0, 0, 0, 1, at])).collect();
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    for &peer in &peers {
        sim.add_peer(peer_info(peer), peer);
        for path in [FASTDP, SLEEVE] {
            sim.open.insert((peer, path), MAX_PACKET);
            sim.up(peer, Transport::Direct(path.method));
        }
    }
    sim.busy.clone_from(&peers);
    sim.run(secs(20));
    sim.open.retain(|(_, path), _| *path != FASTDP);
    sim.run(secs(4));
    assert!((20..=25).contains(&sim.logged.len()), "{} lines", sim.logged.len());
    sim.run(secs(30));
    let logged = sim.logged.len();
    sim.open.extend(peers.iter().map(|&peer| ((peer, FASTDP), MAX_PACKET)));
    sim.run(secs(20));
    assert!(sim.logged[logged].contains(" earlier changes were not logged)"), "{}", sim.logged[logged]);
}

#[test]
fn report_names_the_faster_methods_that_get_no_reply() {
    let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
    let blocked = |sim: &Simulation| sim.overlay.report(PEER, sim.now).unwrap().blocked;
    sim.run(secs(2));
    assert!(blocked(&sim).is_empty());
    sim.cut(FASTDP);
    sim.run(secs(20));
    assert_eq!(blocked(&sim), [Method::FastDp]);
}
