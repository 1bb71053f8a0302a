#![expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]

use weave_ipam::Mode;
use weave_overlay::EncryptionPolicy;
use weave_proto::peer::{Features, SUPPORTED_VERSIONS};
use weave_proto::{Cidr, PeerKey, PeerUid};
use weave_simnet::Named;
use weave_topology::SavedPeer;

use super::*;
use crate::Config;

#[test]
fn wrong_lists_of_founders_cause_a_warning() {
    assert_eq!(seeded(&[1], &[]).warnings(), Vec::<String>::new());
    assert_eq!(seeded(&[1, 2], &[2]).warnings(), Vec::<String>::new(), "the other founder is known");

    let warnings = seeded(&[1, 2, 3], &[2]).warnings();
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0].contains(&name(3).to_string()) && warnings[0].contains("weave rmpeer"),
        "{warnings:?}"
    );

    let warnings = seeded(&[2], &[2]).warnings();
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].contains(&name(1).to_string()) && warnings[0].contains("observer"), "{warnings:?}");
}

pub(crate) fn seeded(seeds: &[u8], known: &[u8]) -> Router {
    let universe: Cidr = "10.32.0.0/16".parse().unwrap();
    let saved = |&number: &u8| SavedPeer {
        name: name(number),
        key: PeerKey([number; 32]),
        nickname: Nickname::lossy("node"),
        features: Features::FASTDP,
        overlay: None,
        underlay: None,
    };
    let topology = weave_topology::Config {
        name: name(1),
        key: PeerKey([1; 32]),
        name_of: |key| name(key.0[0]),
        signer: std::sync::Arc::new(Named(name(1))),
        uid: PeerUid(1),
        nickname: Nickname::lossy("node"),
        features: Features::FASTDP,
        wire: SUPPORTED_VERSIONS,
        targets: Vec::new(),
        discovery: true,
        conn_limit: None,
        port: 6783,
        range: Some(universe),
        founders: None,
        known: known.iter().map(saved).collect(),
    };
    let mode = Mode::Seed(seeds.iter().map(|&number| name(number)).collect());
    let signer = std::sync::Arc::new(Named(name(1)));
    let ipam = weave_ipam::Config { me: name(1), signer, range: universe, mode, alone: true };
    let config = Config {
        topology,
        ipam,
        restored: weave_ipam::Restored::default(),
        paths: Vec::new(),
        outside: Default::default(),
        encryption: EncryptionPolicy::default(),
    };
    Router::new(config, 1, Instant::now()).unwrap()
}

pub(crate) fn name(number: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, number])
}
