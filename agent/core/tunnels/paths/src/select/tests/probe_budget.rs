//! The cost of probes, and how soon they find a failed path, with few and with many peers.

use proptest::prelude::*;

use super::*;

/// Returns the names of `count` peers.
fn crowd(count: usize) -> Vec<PeerName> {
    let count = u16::try_from(count).unwrap();
    (0..count).map(|at| PeerName::from_bits([2, 0, 0, 1, at.to_be_bytes()[0], at.to_be_bytes()[1]])).collect()
}

/// A node in a stable state, with peers to which every method works.
fn mesh(peers: &[PeerName], busy: &[PeerName]) -> Simulation {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.peers = peers.iter().map(|&peer| (peer, peer_info(peer))).collect();
    sim.overlay.handle_peers(sim.peers.clone(), sim.now);
    sim.handle_outputs();
    sim.busy.clear();
    for &peer in peers {
        for method in Method::ALL {
            sim.open.insert((peer, Path::direct(method)), MAX_PACKET);
            sim.up(peer, Transport::Direct(method));
        }
    }
    sim.run(secs(30));
    (sim.busy, sim.next_traffic_report) = (busy.to_vec(), sim.now);
    sim.run(secs(10));
    sim.sent.clear();
    sim
}

fn selected(sim: &Simulation, peer: PeerName) -> Option<Path> {
    sim.overlay.peers.get(&peer).and_then(|state| state.selected).map(|selected| selected.path)
}

/// Returns the longest time since `from` in which some path of these peers was not probed.
fn longest_pause(sim: &Simulation, peers: &[PeerName], from: Instant) -> Duration {
    let paths = peers.iter().flat_map(|&peer| Method::ALL.map(|method| (peer, Path::direct(method))));
    let mut pauses: BTreeMap<(PeerName, Path), (Instant, Duration)> =
        paths.map(|path| (path, (from, Duration::ZERO))).collect();
    for &(at, probe) in sim.sent.iter().filter(|(_, probe)| probe.packet_len == 0) {
        if let Some((last, pause)) = pauses.get_mut(&(probe.peer, probe.path)) {
            *pause = (*pause).max(at - *last);
            *last = at;
        }
    }
    pauses.into_values().map(|(last, pause)| pause.max(sim.now - last)).max().unwrap()
}

/// Returns the maximum in any period of this length: small probes, and bytes of probes for size.
fn max_sent(sim: &Simulation, window: Duration) -> (usize, u32) {
    let (mut first, mut small, mut bytes) = (0, 0, 0);
    let mut most = (0, 0);
    for &(at, probe) in &sim.sent {
        if probe.packet_len == 0 {
            small += 1
        } else {
            bytes += probe.packet_len
        }
        while sim.sent[first].0 + window < at {
            let (_, old) = sim.sent[first];
            if old.packet_len == 0 {
                small -= 1
            } else {
                bytes -= old.packet_len
            }
            first += 1;
        }
        most = (most.0.max(small), most.1.max(bytes));
    }
    most
}

#[test]
fn idle_peer_costs_less_than_a_fifth_of_one_with_traffic() {
    let peers = crowd(1);
    let cost = |busy: &[PeerName]| {
        let mut sim = mesh(&peers, busy);
        sim.run(secs(600));
        (sim.sent.len(), sim.sent.iter().map(|(_, probe)| probe.packet_len + ENVELOPE).sum::<u32>())
    };
    let (idle, busy) = (cost(&[]), cost(&peers));
    assert!(idle.0 <= 600 * 9 / 20, "{} probes in ten minutes", idle.0);
    assert!(idle.1 <= 600 * 128, "{} bytes in ten minutes", idle.1);
    assert!(idle.0 * 5 < busy.0 && idle.1 * 5 < busy.1, "{idle:?}, {busy:?}");
}

#[test]
fn peer_without_traffic_or_replies_is_probed_rarely() {
    let peers = crowd(1);
    for replies in [true, false] {
        let mut sim = mesh(&peers, &peers);
        sim.busy.clear();
        if !replies {
            sim.open.clear();
        }
        sim.run(secs(45));
        sim.sent.clear();
        sim.run(secs(60));
        assert!(sim.sent.len() <= 30, "replies: {replies}, {} probes in a minute", sim.sent.len());
    }
}

#[test]
fn small_mtu_of_an_idle_path_is_found_with_any_jitter() {
    for nonces in 0..400 {
        let mut sim = Simulation::with(&[]);
        sim.busy.clear();
        sim.overlay.next_nonce += nonces;
        sim.open.insert((PEER, FASTDP), 1250);
        sim.run(secs(16));
        assert!(sim.mtu().is_some_and(|mtu| mtu <= 1250), "{nonces}: {:?}", sim.mtu());
    }
}

#[test]
fn search_for_a_larger_mtu_costs_few_bytes() {
    let mut sim = Simulation::with(&[]);
    sim.busy.clear();
    sim.open.insert((PEER, FASTDP), 1250);
    sim.run(secs(3600));
    sim.sent.clear();
    sim.run(secs(3600));
    let bytes: u32 = sim.sent.iter().map(|(_, probe)| probe.packet_len + ENVELOPE).sum();
    assert!(bytes <= 3600 * 200, "{bytes} bytes in an hour");
}

#[test]
fn path_that_failed_while_idle_is_replaced_soon_after_traffic_begins() {
    for phase in 0..40 {
        let peers = crowd(1);
        let mut sim = mesh(&peers, &[]);
        sim.run(Duration::from_millis(131 * phase));
        sim.open.remove(&(peers[0], FASTDP));
        sim.run(Duration::from_millis(977 * (phase % 7)));
        let from = sim.now;
        sim.busy.clone_from(&peers);
        sim.next_traffic_report = sim.now + TRAFFIC_REPORT_INTERVAL * u32::try_from(phase % 5).unwrap() / 4;
        while selected(&sim, peers[0]) == Some(FASTDP) {
            sim.run(Duration::from_millis(10));
            assert!(sim.now - from <= secs(3), "{phase}: not replaced after {:?}", sim.now - from);
        }
    }
}

#[test]
fn failed_idle_path_is_replaced_and_selected_again() {
    for phase in 0..10 {
        let peers = crowd(3);
        let mut sim = mesh(&peers, &[]);
        sim.run(Duration::from_millis(531 * phase));
        sim.open.remove(&(peers[1], FASTDP));
        sim.run(secs(10));
        assert_eq!(selected(&sim, peers[1]), Some(SLEEVE), "{phase}");
        sim.run(secs(60));
        sim.open.insert((peers[1], FASTDP), MAX_PACKET);
        sim.run(secs(18));
        assert_eq!(selected(&sim, peers[1]), Some(FASTDP), "{phase}");
    }
}

#[test]
fn probe_interval_is_bounded_by_the_number_of_paths() {
    for (count, busy, bound) in
        [(1, 0, 15), (24, 24, 5), (24, 3, 15), (100, 20, 15), (200, 200, 16), (300, 0, 20)]
    {
        let peers = crowd(count);
        let mut sim = mesh(&peers, &peers[..busy]);
        let from = sim.now;
        sim.run(secs(bound + 6));
        let pause = longest_pause(&sim, &peers, from);
        assert!(pause <= secs(bound) + secs(1), "{count} peers, {busy} busy: {pause:?}");
        let used = sim.sent.iter().filter(|(_, probe)| probe.packet_len == 0 && probe.path == FASTDP);
        let mut last: BTreeMap<PeerName, Instant> = peers[..busy].iter().map(|&peer| (peer, from)).collect();
        for (at, probe) in used {
            if let Some(last) = last.get_mut(&probe.peer) {
                assert!(
                    *at - *last <= Duration::from_millis(850),
                    "{count} peers, {busy} busy: {:?}",
                    *at - *last
                );
                *last = *at;
            }
        }
    }
}

#[test]
fn a_hundred_paths_that_fail_together_are_replaced_within_three_seconds() {
    let peers = crowd(100);
    let mut sim = mesh(&peers, &peers);
    sim.open.retain(|(_, path), _| *path != FASTDP);
    sim.run(secs(3));
    let left = peers.iter().filter(|&&peer| selected(&sim, peer) == Some(SLEEVE)).count();
    assert_eq!(left, peers.len());
}

#[test]
fn outage_of_this_node_changes_no_path_without_traffic() {
    for (count, outage) in
        [1, 3, 5, 6, 8, 24].into_iter().flat_map(|count| [(count, 20), (count, 40), (count, 91)])
    {
        let mut sim = mesh(&crowd(count), &[]);
        let open = std::mem::take(&mut sim.open);
        sim.run(secs(outage));
        sim.open = open;
        sim.run(secs(60));
        assert!(sim.logged.is_empty(), "{count} peers, {outage} s: {:?}", sim.logged);
    }
}

#[test]
fn idle_node_sends_few_probes() {
    for (count, probes, bytes) in [(3, 2, 400), (24, 10, 3_000), (100, 40, 12_000), (200, 80, 24_000)] {
        let mut sim = mesh(&crowd(count), &[]);
        sim.run(secs(60));
        let small = sim.sent.iter().filter(|(_, probe)| probe.packet_len == 0).count();
        let sum: u32 = sim.sent.iter().map(|(_, probe)| probe.packet_len + ENVELOPE).sum();
        assert!(small <= probes * 60, "{count} peers: {small} probes in a minute");
        assert!(sum <= bytes * 60, "{count} peers: {sum} bytes in a minute");
    }
}

/// Returns the number of small probes per second, over the next half minute.
fn probes_per_second(sim: &mut Simulation) -> usize {
    sim.sent.clear();
    sim.run(secs(30));
    sim.sent.iter().filter(|(_, probe)| probe.packet_len == 0).count() / 30
}

#[test]
fn slow_replies_do_not_increase_the_probe_rate() {
    for busy in [0, 24] {
        let peers = crowd(24);
        let mut sim = mesh(&peers, &peers[..busy]);
        let before = probes_per_second(&mut sim);
        sim.delay = Duration::from_millis(900);
        sim.run(secs(10));
        let after = probes_per_second(&mut sim);
        assert!(after <= before + before / 4, "{busy} busy: {before} probes a second, then {after}");
    }
}

#[test]
fn probe_rate_is_normal_again_after_the_machine_was_overloaded() {
    for (stalled, busy) in (1..=10).flat_map(|stalled| [(stalled, 0), (stalled, 6)]) {
        let peers = crowd(24);
        let mut sim = mesh(&peers, &peers[..busy]);
        let before = probes_per_second(&mut sim);
        // The processor can handle four times the normal rate.
        sim.probe_cost = secs(1) / u32::try_from(before * 4).unwrap();
        sim.free_at = sim.now + secs(stalled);
        sim.run(secs(30));
        let after = probes_per_second(&mut sim);
        assert!(
            after <= before + before / 4,
            "{stalled} s, {busy} busy: {before} probes a second, then {after}"
        );
    }
}

#[test]
fn failed_path_is_replaced_within_three_seconds_despite_slow_replies() {
    for phase in 0..20 {
        let peers = crowd(24);
        let mut sim = mesh(&peers, &peers);
        sim.delay = Duration::from_millis(900);
        sim.run(secs(10) + Duration::from_millis(53 * phase));
        sim.open.remove(&(peers[3], FASTDP));
        // Replies that were already sent still arrive, and the replies on the other path take as long.
        let from = sim.now + 2 * (ROUND_TRIP + sim.delay);
        while selected(&sim, peers[3]) == Some(FASTDP) {
            sim.run(Duration::from_millis(10));
            assert!(sim.now <= from + secs(3), "{phase}: not replaced after {:?}", sim.now - from);
        }
    }
}

#[derive(Debug, Clone)]
enum Event {
    Cut(usize, usize),
    Open(usize, usize),
    Busy(usize),
    Idle,
    Wait(u64),
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0_usize..300, 0_usize..3).prop_map(|(peer, method)| Event::Cut(peer, method)),
        3 => (0_usize..300, 0_usize..3).prop_map(|(peer, method)| Event::Open(peer, method)),
        1 => (1_usize..300).prop_map(Event::Busy),
        1 => Just(Event::Idle),
        2 => (0_u64..3000).prop_map(Event::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4, ..ProptestConfig::default() })]

    #[test]
    fn budget_is_never_exceeded_and_no_path_starves(
        count in 1_usize..200,
        events in prop::collection::vec(any_event(), 0..20),
    ) {
        let peers = crowd(count);
        let mut sim = mesh(&peers, &[]);
        let step = |at: usize| (at..at + 40).map(|at| peers[at % count]);
        for event in events {
            match event {
                Event::Cut(at, method) => {
                    let cut: Vec<_> = step(at).map(|peer| (peer, Path::direct(Method::ALL[method]))).collect();
                    sim.open.retain(|path, _| !cut.contains(path));
                }
                Event::Open(at, method) => step(at).for_each(|peer| {
                    sim.open.insert((peer, Path::direct(Method::ALL[method])), MAX_PACKET);
                }),
                Event::Busy(most) => sim.busy = peers[..most.min(count)].to_vec(),
                Event::Idle => sim.busy.clear(),
                Event::Wait(millis) => sim.run(Duration::from_millis(millis)),
            }
        }
        sim.run(secs(5));
        for window in [1, 10] {
            let (small, bytes) = max_sent(&sim, secs(window));
            let allowed = usize::try_from(412 * window).unwrap() + 1024;
            prop_assert!(small <= allowed, "{small} probes in {window} s");
            let allowed = (u32::try_from(window).unwrap() + 1) * 64 * 1024;
            prop_assert!(bytes <= allowed, "{bytes} bytes in {window} s");
        }
        // Without traffic, each path is probed again, whatever has happened before.
        sim.busy.clear();
        sim.run(secs(45));
        sim.sent.clear();
        sim.run(secs(40));
        let pause = longest_pause(&sim, &peers, sim.now - secs(40));
        prop_assert!(pause <= secs(30), "a path was not probed for {pause:?}");
    }
}

/// A node with a new idle neighbour in a large mesh, to which only `sleeve` works.
fn sparse_neighbour() -> Simulation {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.busy.clear();
    sim.add_peer(PeerInfo { is_sparse: true, ..peer_info(PEER) }, PEER);
    sim.open(SLEEVE);
    sim.report_all_up();
    sim
}

#[test]
fn idle_neighbour_in_a_large_mesh_can_relay_before_fastdp_is_probed() {
    let mut sim = sparse_neighbour();
    sim.run(secs(29));
    assert!(sim.sent.iter().all(|(_, probe)| probe.path != FASTDP));
    let table = sim.table();
    assert_eq!((sim.path(), table.relay_routes.len(), table.quic_requests.len()), (Some(FASTDP), 1, 0));
    assert!(sim.until(SLEEVE) <= secs(15), "{:?}", sim.history);
}

#[test]
fn neighbour_in_a_large_mesh_is_probed_as_soon_as_it_has_traffic() {
    let mut sim = sparse_neighbour();
    sim.run(secs(10));
    sim.busy.push(PEER);
    assert!(sim.until(SLEEVE) <= secs(5), "{:?}", sim.history);
}

#[test]
fn idle_neighbour_in_a_large_mesh_gets_quic_before_its_turn_if_sleeve_fails() {
    let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
    sim.busy.clear();
    sim.add_peer(PeerInfo { is_sparse: true, ..peer_info(PEER) }, PEER);
    sim.report_all_up();
    sim.run(secs(20));
    assert_eq!(sim.table().quic_requests.len(), 1);
}
