#![expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]

use weave_ipam::Mode;
use weave_paths::EncryptionPolicy;
use weave_proto::codec::advertisement_text;
use weave_proto::peer::{
    AdvertisedLink, Advertisement, AdvertisementSignature, Features, Hello, Message, SUPPORTED_VERSIONS,
    Signer as _,
};
use weave_proto::{Cidr, Nickname, PeerKey, PeerUid};
use weave_simnet::Named;
use weave_topology::{Direction, LinkId, LinkUp, SavedPeer};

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

#[test]
fn outdated_agent_behind_a_neighbour_causes_a_warning() {
    let (node, host) = (Features::REQUIRED, Features::REQUIRED.with(Features::NETWORKS));
    let (external, old_external) = (host.with(Features::OUTSIDE), node.with(Features::OUTSIDE));
    // A Node of a cluster has the same features as a host with 0.6.0.
    for (mine, features, is_warned) in [
        (node, node, false),
        (node, Features(node.0 & !Features::ROUTES.0), true),
        (host, host, false),
        (host, node, true),
        (external, node, false),
        (external, old_external, true),
    ] {
        let (mut control_plane, now) = (seeded_with(mine, &[1], &[]), Instant::now());
        let (link, key, addr) = (LinkId(2), PeerKey([2; 32]), ([192, 0, 2, 2], 6783).into());
        let hello = Hello { name: name(2), ..control_plane.topology.hello().clone() };
        let direction = Direction::Inbound;
        control_plane.handle_link_up(
            LinkUp { link, dial: None, direction, addr, local: None, is_tcp: false, key, nonce: 2, hello },
            now,
        );
        let advertisements =
            [(2, mine, &[1, 3][..]), (3, features, &[2])].map(|(number, features, neighbours)| {
                let links = neighbours
                    .iter()
                    .map(|&to| AdvertisedLink { peer: name(to), addr, outbound: to < number })
                    .collect();
                let own = control_plane.topology.own_advertisement().clone();
                let mut sent =
                    Advertisement { name: name(number), key: PeerKey([number; 32]), features, links, ..own };
                let value = Named(sent.name).sign(&advertisement_text(&sent, None)).into();
                sent.signature = Some(AdvertisementSignature { local: None, value });
                sent
            });
        control_plane.handle_message(link, Message::Topology(advertisements.into()), now);
        (1..4)
            .for_each(|seconds| control_plane.handle_timeout(now + std::time::Duration::from_secs(seconds)));
        assert!(control_plane.topology.is_reachable(name(3)));
        assert_eq!(control_plane.warnings().concat().contains("release of weave before 0.7.0"), is_warned);
    }
}

pub(crate) fn seeded(seeds: &[u8], known: &[u8]) -> ControlPlane {
    seeded_with(Features::FASTDP, seeds, known)
}

fn seeded_with(features: Features, seeds: &[u8], known: &[u8]) -> ControlPlane {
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
        features,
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
        trust: Default::default(),
        members: Default::default(),
        encryption: EncryptionPolicy::default(),
    };
    ControlPlane::new(config, 1, Instant::now()).unwrap()
}

pub(crate) fn name(number: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, number])
}
