//! Properties that hold for every order of events.

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Event {
    Open(usize),
    Cut(usize),
    Up(usize),
    Down(usize),
    Terms(bool),
    Moved(bool),
    Features(bool),
    Restart,
    Wait(u64),
}

const TRANSPORTS: [Transport; 4] = [
    Transport::Direct(Method::FastDp),
    Transport::Direct(Method::Sleeve),
    Transport::Direct(Method::Quic),
    Transport::Relay,
];

fn paths() -> [Path; 4] {
    [FASTDP, SLEEVE, QUIC, Path::relay(Method::Sleeve, HOP)]
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => (0_usize..4).prop_map(Event::Open),
        2 => (0_usize..4).prop_map(Event::Cut),
        2 => (0_usize..4).prop_map(Event::Up),
        1 => (0_usize..4).prop_map(Event::Down),
        1 => any::<bool>().prop_map(Event::Terms),
        1 => any::<bool>().prop_map(Event::Moved),
        1 => any::<bool>().prop_map(Event::Features),
        1 => Just(Event::Restart),
        4 => (0_u64..6000).prop_map(Event::Wait),
    ]
}

/// A node with a peer that a relay can reach, too.
fn sim(encryption: &EncryptionPolicy, saved: Vec<SavedPath>, info: PeerInfo) -> Simulation {
    let mut sim = Simulation::new(encryption.clone(), saved);
    sim.add_peer(peer_info(HOP), HOP);
    sim.up(HOP, Transport::Direct(Method::Sleeve));
    sim.open.insert((HOP, SLEEVE), MAX_PACKET);
    sim.add_peer(info, PEER);
    sim
}

fn apply(sim: &mut Simulation, event: &Event, encryption: &EncryptionPolicy) {
    match *event {
        Event::Open(at) => sim.open(paths()[at]),
        Event::Cut(at) => sim.cut(paths()[at]),
        Event::Up(at) => sim.up(PEER, TRANSPORTS[at]),
        Event::Down(at) => sim.down(PEER, TRANSPORTS[at]),
        Event::Terms(plain) => {
            sim.overlay.handle_terms(PEER, EncryptionTerms { allows_plaintext: plain }, sim.now);
            sim.handle_outputs();
        }
        Event::Moved(trusted) => {
            let underlay = if trusted { "10.9.0.7" } else { "192.0.2.7" }.parse().ok();
            sim.add_peer(PeerInfo { underlay, ..sim.peers[&PEER].clone() }, PEER);
        }
        Event::Features(encrypt) => {
            let features = if encrypt { ALL.with(Features::ENCRYPT) } else { ALL };
            sim.add_peer(PeerInfo { features, ..sim.peers[&PEER].clone() }, PEER);
        }
        Event::Restart => {
            let saved = sim.saved.values().copied().collect();
            let mut fresh = self::sim(encryption, saved, sim.peers[&PEER].clone());
            fresh.open.clone_from(&sim.open);
            fresh.saved.clone_from(&sim.saved);
            *sim = fresh;
        }
        Event::Wait(millis) => sim.run(Duration::from_millis(millis)),
    }
}

/// Returns whether encryption is required, derived only from the events.
fn requires_encryption(encryption: &EncryptionPolicy, info: &PeerInfo, allowed: Option<bool>) -> bool {
    // The peer's other address is public, and outside the trusted network.
    let is_trusted = info.underlay == "10.9.0.7".parse().ok();
    (encryption.mode != EncryptionMode::Never && !is_trusted)
        || allowed.map_or_else(|| info.features.has(Features::ENCRYPT), |plain| !plain)
}

fn peer_with_relay() -> PeerInfo {
    PeerInfo { relays: vec![HOP], ..peer_info(PEER) }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn unencrypted_path_is_never_used_if_encryption_is_required(
        events in prop::collection::vec(any_event(), 0..60),
        mode in prop::sample::select(&[EncryptionMode::Never, EncryptionMode::Auto, EncryptionMode::Always]),
    ) {
        let encryption = EncryptionPolicy { mode, ..encrypting(&["10.9.0.0/16"]) };
        let mut sim = sim(&encryption, Vec::new(), peer_with_relay());
        let mut allowed = None;
        for event in events {
            if let Event::Terms(plain) = event {
                allowed = Some(plain);
            } else if matches!(event, Event::Features(false))
                && sim.peers[&PEER].features.has(Features::ENCRYPT)
            {
                allowed = None;
            }
            apply(&mut sim, &event, &encryption);
            let table = sim.table();
            if requires_encryption(&encryption, &sim.peers[&PEER], allowed) {
                let address = sim.peers[&PEER].underlay.unwrap();
                prop_assert!(table.routes.iter().all(|route| route.peer != PEER || route.path.is_encrypted()));
                prop_assert!(table.vteps.iter().all(|vtep| vtep.peer != PEER));
                prop_assert!(!table.vxlan_from.contains(&address));
            }
        }
    }

    #[test]
    fn best_alive_path_is_selected_in_the_end(
        events in prop::collection::vec(any_event(), 0..60),
        open in 1_u8..16,
    ) {
        let encryption = EncryptionPolicy::default();
        let mut sim = sim(&encryption, Vec::new(), peer_with_relay());
        for event in &events {
            apply(&mut sim, event, &encryption);
        }
        sim.overlay.handle_terms(PEER, EncryptionTerms { allows_plaintext: true }, sim.now);
        for (at, path) in paths().into_iter().enumerate() {
            sim.up(PEER, TRANSPORTS[at]);
            if open & (1 << at) == 0 { sim.cut(path) } else { sim.open(path) }
        }
        sim.run(secs(150));
        let best = paths()[usize::try_from(open.trailing_zeros()).unwrap()];
        prop_assert_eq!(sim.path(), Some(best), "{:?}", sim.history);
        sim.history.drain(..sim.history.len() - 1);
        sim.run(secs(300));
        prop_assert_eq!(sim.history.len(), 1, "the selection is not stable: {:?}", sim.history);
    }

    #[test]
    fn replies_with_unknown_nonce_change_nothing(
        nonces in prop::collection::vec(any::<u64>(), 1..20),
        packet_len in any::<u32>(),
    ) {
        let mut sim = Simulation::with(&[]);
        sim.run(secs(3));
        let before = sim.table();
        for nonce in nonces.into_iter().filter(|nonce| !(1 << 40..1 << 41).contains(nonce)) {
            for path in paths() {
                sim.overlay.handle_reply(ProbeReply { peer: PEER, path, nonce, packet_len }, sim.now);
            }
        }
        prop_assert!(!sim.overlay.take_changed() || sim.table() == before);
        prop_assert!(sim.overlay.peers[&PEER].encrypted_method().is_none());
    }
}
