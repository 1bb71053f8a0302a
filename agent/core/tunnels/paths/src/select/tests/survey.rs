//! The first probes of the idle peers of a large mesh.

use super::*;
use crate::select::schedule::ProbeRate;

fn idle_node() -> Simulation {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.busy.clear();
    sim
}

fn add_distant(sim: &mut Simulation, number: u8, replies: bool) -> PeerName {
    let peer = PeerName::from_bits([2, 0, 0, 1, 0, number]);
    sim.add_peer(PeerInfo { is_sparse: true, is_distant: true, ..peer_info(peer) }, peer);
    sim.open.extend(replies.then_some(((peer, FASTDP), MAX_PACKET)));
    sim.up(peer, Transport::Direct(Method::FastDp));
    peer
}

fn probed(sim: &Simulation) -> BTreeSet<PeerName> {
    sim.sent.iter().map(|(_, probe)| probe.peer).collect()
}

#[test]
fn table_changes_when_the_mesh_becomes_large_or_small() {
    let mut sim = idle_node();
    for is_sparse in [true, false] {
        sim.overlay.take_changed();
        sim.overlay.handle_peers([(PEER, PeerInfo { is_sparse, ..peer_info(PEER) })].into(), sim.now);
        assert!(sim.overlay.take_changed());
        assert_eq!(sim.table().is_large, is_sparse);
    }
}

#[test]
fn peers_are_probed_as_fast_as_they_reply() {
    for (delay, expected) in [(Duration::ZERO, 100), (secs(1), 10)] {
        let mut sim = idle_node();
        sim.delay = delay;
        for number in 0..100 {
            add_distant(&mut sim, number, true);
        }
        sim.run(secs(40));
        assert_eq!(probed(&sim).len(), expected);
    }
}

#[test]
fn silent_peers_get_links_one_by_one_but_traffic_does_not_wait() {
    let mut sim = idle_node();
    let peers: Vec<_> = (0..40).map(|number| add_distant(&mut sim, number, false)).collect();
    sim.run(secs(40));
    (sim.busy, sim.next_traffic_report) = (vec![peers[39]], sim.now);
    sim.run(secs(5));
    let links = sim.overlay.needed_links();
    assert!(links.contains(&peers[39]) && (2..=5).contains(&links.len()), "{links:?}");
    sim.run(secs(200));
    assert_eq!(sim.overlay.needed_links().len(), 40);
}

#[test]
fn new_peers_delay_the_probes_for_up_to_two_minutes() {
    let mut sim = idle_node();
    for number in 0..5 {
        assert_eq!(probed(&sim).len(), 0);
        add_distant(&mut sim, number, true);
        sim.run(secs(25));
    }
    assert_eq!(probed(&sim).len(), 1);
    sim.run(secs(10));
    assert_eq!(probed(&sim).len(), 5);
}

#[test]
fn probe_that_the_budget_refuses_delays_no_other() {
    let mut sim = idle_node();
    for number in 0..10 {
        add_distant(&mut sim, number, true);
    }
    sim.run(secs(29));
    for rate in [ProbeRate::Active, ProbeRate::SelectedIdle] {
        while sim.overlay.budget.take_probe(rate, sim.now + secs(2)).is_ok() {}
    }
    sim.run(secs(4));
    assert_eq!(probed(&sim).len(), 10);
}
