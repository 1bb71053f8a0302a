//! Paths that cross the internet are encrypted without an option, and both ends know that before a packet leaves.

use proptest::prelude::*;
use weave_proto::local::status::{EncryptionCause, Obstacle};

use super::*;

/// The features of today's agents. Those of 0.7.0 have [`ALL`].
const TODAY: Features = ALL.with(Features::SHARED_SUBNETS);

/// One end of a path.
#[derive(Debug, Clone, Copy)]
struct End {
    mode: EncryptionMode,
    /// Its own address, in a subnet of 24 bits.
    address: &'static str,
    /// The address of its NAT.
    nat: Option<&'static str>,
    /// Its features, apart from those that follow from the mode.
    features: Features,
}

const HOME: End = End { address: "192.168.1.2", nat: Some("203.0.113.9"), ..PRIVATE };
const PRIVATE: End = End { mode: EncryptionMode::Auto, address: "172.30.0.1", nat: None, features: TODAY };
const PUBLIC: End = End { address: "198.51.100.2", ..PRIVATE };

impl End {
    fn policy(self) -> EncryptionPolicy {
        let own_subnets = Vec::from_iter(Cidr::containing(self.address.parse().unwrap(), 24));
        EncryptionPolicy { mode: self.mode, trusted: Vec::new(), own_subnets }
    }

    fn seen_address(self) -> IpAddr {
        self.nat.unwrap_or(self.address).parse().unwrap()
    }

    /// Returns what this end knows of the other by gossip.
    fn view_of(self, other: Self) -> PeerInfo {
        let features = match other.mode {
            EncryptionMode::Never => other.features,
            EncryptionMode::Auto => other.features.with(Features::AUTO_ENCRYPT),
            EncryptionMode::Always => other.features.with(Features::ENCRYPT),
        };
        let obstacle = self.nat.or(other.nat).map(|_| Obstacle::Nat);
        PeerInfo { features, underlay: Some(other.seen_address()), obstacle, ..peer_info(PEER) }
    }

    /// Starts this end, which has links with third nodes and knows only one peer.
    fn start(self, peer: PeerInfo, saved_paths: Vec<SavedPath>) -> Simulation {
        let mut sim = Simulation::new(EncryptionPolicy::default(), Vec::new());
        sim.overlay =
            Overlay::new(Config { own_features: self.features, encryption: self.policy(), saved_paths }, 1);
        sim.history.clear();
        sim.add_peer(peer, PEER);
        sim.overlay.handle_link_sources([self.address.parse().unwrap()].into(), sim.now);
        sim.report_all_up();
        sim
    }
}

fn cause(sim: &Simulation) -> Option<EncryptionCause> {
    sim.overlay.encryption_cause(&sim.overlay.peers[&PEER])
}

fn has_used_vxlan(sim: &Simulation) -> bool {
    let table = sim.table();
    sim.history.iter().any(|(_, path)| *path == Some(FASTDP))
        || sim.sent.iter().any(|(_, probe)| probe.path == FASTDP)
        || !table.vteps.is_empty()
        || !table.vxlan_from.is_empty()
}

fn any_end(addresses: [&'static str; 5]) -> impl Strategy<Value = End> {
    let modes = prop::sample::select(&[EncryptionMode::Never, EncryptionMode::Auto, EncryptionMode::Always]);
    let releases = prop::sample::select(&[TODAY, ALL]);
    (modes, releases, 0..addresses.len()).prop_map(move |(mode, features, at)| match at {
        0 => End { mode, address: "192.168.1.2", nat: Some(addresses[0]), features },
        _ => End { mode, address: addresses[at], nat: None, features },
    })
}

proptest! {
    #[test]
    fn both_ends_agree_and_send_no_plaintext_before(
        one in any_end(["203.0.113.1", "10.0.0.1", "10.0.1.1", "198.51.100.1", "192.0.2.1"]),
        other in any_end(["203.0.113.2", "10.0.0.2", "100.64.0.2", "198.51.100.2", "198.18.0.2"]),
        is_linked in any::<bool>(),
    ) {
        let common = one.features.common(other.features);
        let is_required = one.policy().requires_encryption(other.seen_address(), common)
            || other.policy().requires_encryption(one.seen_address(), common);
        let mut sims = [(one, other), (other, one)]
            .map(|(own, peer)| own.start(PeerInfo { is_linked, ..own.view_of(peer) }, Vec::new()));
        sims.iter_mut().for_each(|sim| sim.run(secs(5)));

        if is_linked {
            let terms = [sims[1].overlay.terms(PEER), sims[0].overlay.terms(PEER)];
            for (sim, terms) in sims.iter_mut().zip(terms) {
                terms.into_iter().for_each(|terms| sim.overlay.handle_terms(PEER, terms, sim.now));
                sim.handle_outputs();
            }
        }
        // Without a link, an end behind NAT cannot know whether the other sees a private address.
        let is_known = is_linked || one.nat.or(other.nat).is_none();
        for sim in &sims {
            prop_assert!(!is_required || !has_used_vxlan(sim), "{:?}", sim.history);
            prop_assert!(!is_known || cause(sim).is_some() == is_required, "{:?}", cause(sim));
        }
    }
}

#[test]
fn first_link_to_a_private_address_waits_for_the_terms() {
    // The NAT is not known yet.
    let mut sim =
        HOME.start(PeerInfo { is_linked: true, obstacle: None, ..HOME.view_of(PRIVATE) }, Vec::new());
    assert!(!has_used_vxlan(&sim) && !sim.table().needs_encryption);
    sim.overlay.handle_terms(PEER, EncryptionTerms { allows_plaintext: true }, sim.now);
    sim.handle_outputs();
    assert_eq!(sim.path(), Some(FASTDP));
}

#[test]
fn saved_fastdp_across_the_internet_is_never_resumed() {
    let saved = SavedPath {
        peer: PEER,
        path: Some(FASTDP),
        mtu: None,
        allows_plaintext: false,
        forbids_plaintext: false,
        vxlan_source: None,
    };
    let sim = PRIVATE.start(PRIVATE.view_of(PUBLIC), vec![saved]);
    assert!(!has_used_vxlan(&sim) && sim.table().needs_encryption);

    // Between private networks, it stays even while a new link has not brought the terms.
    let near = PeerInfo { is_linked: true, ..PRIVATE.view_of(End { address: "10.1.0.1", ..PRIVATE }) };
    assert_eq!(PRIVATE.start(near, vec![saved]).history, [(Duration::ZERO, Some(FASTDP))]);
}

#[test]
fn refusal_outlasts_a_restart_and_a_stopped_peer() {
    // The peer has a narrower subnet, which this end cannot predict.
    let peer = PUBLIC.view_of(End { address: "198.51.100.3", features: ALL, ..PUBLIC });
    let mut sim = PUBLIC.start(peer.clone(), Vec::new());
    sim.overlay.handle_terms(PEER, EncryptionTerms { allows_plaintext: false }, sim.now);
    sim.open(SLEEVE);
    sim.run(secs(3));

    let mut restarted = PUBLIC.start(peer.clone(), sim.saved.values().copied().collect());
    restarted.overlay.handle_agent_stopping(PEER, restarted.now);
    restarted.run(secs(60));
    assert!(!has_used_vxlan(&restarted));
    assert_eq!(cause(&restarted), Some(EncryptionCause::Peer));

    // The peer returns with encryption switched off, and so sends no terms.
    restarted.add_peer(PeerInfo { features: ALL, is_linked: true, ..peer }, PEER);
    assert_eq!(cause(&restarted), None);
}

#[test]
fn public_subnet_is_encrypted_once_both_ends_are_upgraded() {
    let released = End { address: "198.51.100.3", features: ALL, ..PUBLIC };
    let mut sim = PUBLIC.start(PUBLIC.view_of(released), Vec::new());
    sim.overlay.handle_terms(PEER, EncryptionTerms { allows_plaintext: true }, sim.now);
    assert!(sim.path() == Some(FASTDP) && !sim.table().vxlan_from.is_empty());

    // No link brings new terms.
    sim.add_peer(PUBLIC.view_of(End { features: TODAY, ..released }), PEER);
    assert_eq!(cause(&sim), Some(EncryptionCause::PublicAddress));
    assert!(sim.path() != Some(FASTDP) && sim.table().vxlan_from.is_empty());

    sim.add_peer(PUBLIC.view_of(released), PEER);
    assert!(cause(&sim).is_none() && !sim.table().vxlan_from.is_empty());
}

#[test]
fn path_follows_the_subnets_of_the_node() {
    let neighbour = End { mode: EncryptionMode::Never, address: "198.51.100.3", nat: None, features: ALL };
    let mut sim = PUBLIC.start(PUBLIC.view_of(neighbour), Vec::new());
    assert_eq!(sim.path(), Some(FASTDP));

    sim.overlay.handle_own_subnets(PRIVATE.policy().own_subnets, sim.now);
    assert!(sim.overlay.take_changed() && sim.table().routes.is_empty() && sim.table().vteps.is_empty());
    assert_eq!(sim.overlay.terms(PEER), Some(EncryptionTerms { allows_plaintext: false }));
}
