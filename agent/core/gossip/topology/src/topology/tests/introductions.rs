//! The peer 3 is behind NAT, and the neighbour 2 sees it at `addr(3)`.

use weave_proto::codec::{self, advertisement_text};
use weave_proto::local::status::{NatKind, Obstacle};
use weave_proto::peer::{AdvertisementSignature, FrameUnicast, Introduction, WireVersion};

use super::*;
use crate::ReasonKind;
use crate::rounds::{QUIET_TIME, ROUND_INTERVAL};

const NAT_FEATURES: Features = Features::REQUIRED.with(Features::BEHIND_NAT);

/// Returns this peer, itself behind NAT, after it has learned of the peer 3, which has these features.
fn beside_nat(features: Features, now: Instant) -> Topology {
    sending_from("10.0.0.1:6783".parse().unwrap(), config(), features, now)
}

fn sending_from(local: SocketAddr, config: Config, features: Features, now: Instant) -> Topology {
    let mut topology = Topology::new(config, 1, now);
    let up = LinkUp { local: Some(local), ..link_up(2, Direction::Outbound, 2, 1, 2) };
    topology.handle_link_up(up, now);
    let mut hidden = Advertisement { features, ..advertisement(3, 1, 1, &[2]) };
    let local = Some("10.0.0.3:6783".parse().unwrap());
    let value = Named(name(3)).sign(&advertisement_text(&hidden, local)).into();
    hidden.signature = Some(AdvertisementSignature { local, value });
    let advertisements = Message::Topology(vec![advertisement(2, 1, 1, &[1, 3]), hidden]);
    topology.handle_message(LinkId(2), advertisements, now).unwrap();
    topology
}

fn receive_step(topology: &mut Topology, step: u8, now: Instant) {
    let body = codec::encode(&Message::Introduction(Introduction { step }), WireVersion(1)).unwrap();
    let message = Message::Routed(FrameUnicast { src: name(3), dst: name(1), hops_left: 5, body });
    topology.handle_message(LinkId(2), message, now).unwrap();
}

fn dial_times(outputs: &[(Instant, Output)]) -> Vec<Instant> {
    outputs.iter().filter(|(_, output)| matches!(output, Output::Dial { .. })).map(|&(at, _)| at).collect()
}

/// Returns the TTL of each punch for the link.
fn punches(outputs: &[(Instant, Output)]) -> Vec<u8> {
    let ttl = |(_, output): &(Instant, Output)| {
        let Output::Punch(punch) = output else { return None };
        assert_eq!(punch.to.ip(), addr(3).ip());
        (punch.to == addr(3)).then_some(punch.ttl)
    };
    outputs.iter().filter_map(ttl).collect()
}

#[test]
fn peer_behind_nat_is_dialled_only_after_punches_with_growing_ttl() {
    let mut now = now();
    let mut topology = beside_nat(NAT_FEATURES, now);
    let end = now + Duration::from_secs(1);
    let mut outputs = run_until(&mut topology, &mut now, end);
    assert!(topology.awaits_introduction(name(3)));
    for step in [1, 3, 5, 7, 9] {
        receive_step(&mut topology, step, now);
        outputs.extend(run_until(&mut topology, &mut now, end));
    }
    assert_eq!((punches(&outputs), dial_times(&outputs)), (vec![2, 3, 4, 5, 6, 7], vec![]));

    receive_step(&mut topology, 11, now);
    assert_eq!(dial_times(&run_until(&mut topology, &mut now, end)).len(), 1);

    // The dial has failed, and nothing goes to the peer until its router has forgotten that.
    assert!(punches(&run_until(&mut topology, &mut now, end + QUIET_TIME)).is_empty());
    assert_eq!(punches(&run_until(&mut topology, &mut now, end + ROUND_INTERVAL)), [2]);
}

#[test]
fn introduction_waits_for_the_next_round_after_a_silent_link_but_not_after_a_goodbye() {
    for (refused, waits) in [(None, true), (Some(RefusalCode::Goodbye), false)] {
        let mut now = now();
        let mut topology = beside_nat(NAT_FEATURES, now);
        topology.handle_link_up(link_up(3, Direction::Inbound, 3, 1, 2), now);
        topology.handle_message(LinkId(3), Message::Topology(Vec::new()), now).unwrap();
        let lost = now + ROUND_INTERVAL;
        run_until(&mut topology, &mut now, lost);

        topology.handle_link_down(
            LinkId(3),
            Reason::new(refused.map_or(ReasonKind::Other, ReasonKind::Refused), "ended"),
            now,
        );

        assert_eq!(punches(&run_until(&mut topology, &mut now, lost + QUIET_TIME)).is_empty(), waits);
        assert!(!punches(&run_until(&mut topology, &mut now, lost + ROUND_INTERVAL)).is_empty());
    }
}

#[test]
fn without_discovery_records_wait_for_no_introduction() {
    let mut now = now();
    let mut topology = sending_from(addr(1), Config { discovery: false, ..config() }, NAT_FEATURES, now);
    let end = now + Duration::from_secs(1);
    run_until(&mut topology, &mut now, end);
    assert!(!topology.awaits_introduction(name(3)));
}

#[test]
fn obstacle_and_kind_of_nat_follow_from_the_advertisements() {
    let mut now = now();
    let mut topology = sending_from(addr(1), config(), NAT_FEATURES, now);
    let end = now + Duration::from_secs(1);
    assert!(punches(&run_until(&mut topology, &mut now, end)).is_empty(), "a public peer sends none");
    assert_eq!([2, 3].map(|peer| topology.obstacle(name(peer))), [None, Some(Obstacle::Nat)]);
    assert_eq!(
        [1, 3].map(|peer| topology.nat(name(peer)).map(|nat| nat.kind)),
        [None, Some(NatKind::KeepsPorts)]
    );

    let mut witness = advertisement(2, 1, 2, &[1, 3]);
    witness.links[0].addr = "198.51.100.1:40000".parse().unwrap();
    topology.handle_message(LinkId(2), Message::Topology(vec![signed(witness, 2)]), now).unwrap();
    run_until(&mut topology, &mut now, end + Duration::from_secs(1));
    assert_eq!(
        [2, 3].map(|peer| topology.obstacle(name(peer))),
        [Some(Obstacle::Nat), Some(Obstacle::TwoNats)]
    );
    assert_eq!(topology.nat(name(1)).unwrap().kind, NatKind::ChangesPorts);
    assert!(topology.own_advertisement().features.has(Features::BEHIND_NAT));
}

#[test]
fn peer_that_only_accepts_links_classifies_its_nat() {
    for (local, kind) in [("10.0.0.1:6783", NatKind::KeepsPorts), ("10.0.0.1:7000", NatKind::ChangesPorts)] {
        let mut now = now();
        let mut topology = Topology::new(config(), 1, now);
        let up = LinkUp { local: Some(local.parse().unwrap()), ..link_up(2, Direction::Inbound, 2, 1, 2) };
        topology.handle_link_up(up, now);
        topology
            .handle_message(LinkId(2), Message::Topology(vec![advertisement(2, 1, 1, &[1])]), now)
            .unwrap();
        let end = now + Duration::from_secs(1);
        run_until(&mut topology, &mut now, end);
        assert_eq!(topology.nat(name(1)).unwrap().kind, kind);
    }
}

#[test]
fn address_of_a_nat_is_not_the_peers_own() {
    for (features, expected) in [(NAT_FEATURES, None), (Features::REQUIRED, Some(addr(3).ip()))] {
        let mut now = now();
        let mut topology = beside_nat(features, now);
        let end = now + Duration::from_secs(1);
        run_until(&mut topology, &mut now, end);
        assert_eq!(topology.untranslated_address(name(3)), expected);

        let in_lan: SocketAddr = "10.0.0.3:6783".parse().unwrap();
        topology.handle_link_up(LinkUp { addr: in_lan, ..link_up(3, Direction::Inbound, 3, 1, 2) }, now);
        topology.handle_message(LinkId(3), Message::Topology(Vec::new()), now).unwrap();
        assert_eq!(topology.untranslated_address(name(3)), Some(in_lan.ip()));
    }
}

#[test]
fn peer_of_a_large_mesh_is_distant_on_either_side_of_nat() {
    let (private, public) = ("10.0.0.1:6783".parse().unwrap(), addr(1));
    for (local, features) in [(public, NAT_FEATURES), (private, NAT_FEATURES), (private, Features::REQUIRED)]
    {
        let mut now = now();
        // So many targets make the mesh large.
        let targets = (10..50).map(target).collect();
        let conn_limit = std::num::NonZeroUsize::new(200);
        let config =
            Config { targets, conn_limit, features: Features::REQUIRED.with(Features::SPARSE), ..config() };
        let mut topology = sending_from(local, config, features.with(Features::SPARSE), now);
        let end = now + Duration::from_secs(1);
        run_until(&mut topology, &mut now, end);
        assert!(topology.is_distant(topology.known_peer(name(3)).unwrap()), "{local}, {features:?}");
    }
}

#[test]
fn no_obstacle_is_between_unlinked_peers_behind_one_nat() {
    let mut now = now();
    let mut topology = beside_nat(Features::REQUIRED, now);
    topology.handle_link_up(LinkUp { local: Some(addr(1)), ..link_up(4, Direction::Inbound, 4, 1, 2) }, now);
    let nearby = vec![advertisement(4, 1, 1, &[1, 5]), advertisement(5, 1, 1, &[4])];
    topology.handle_message(LinkId(4), Message::Topology(nearby), now).unwrap();
    let end = now + Duration::from_secs(1);
    run_until(&mut topology, &mut now, end);
    assert_eq!([3, 5].map(|peer| topology.obstacle(name(peer))), [Some(Obstacle::Nat), None]);
}

#[test]
fn introductions_rest_after_three_attempts_until_there_is_traffic() {
    let mut now = now();
    let mut topology = beside_nat(NAT_FEATURES, now);
    let end = now + Duration::from_secs(3600);
    assert_eq!(punches(&run_until(&mut topology, &mut now, end)), [2; 3]);
    assert!(topology.handle_traffic(&[name(3)], now));
    assert_eq!(punches(&run_until(&mut topology, &mut now, end)), [2]);
}

#[test]
fn address_on_this_side_of_the_nat_never_rests() {
    let mut now = now();
    let mut topology = beside_nat(NAT_FEATURES, now);
    topology.handle_link_up(LinkUp { local: Some(addr(1)), ..link_up(4, Direction::Outbound, 4, 1, 4) }, now);
    let nearby = vec![advertisement(4, 1, 1, &[1, 5]), advertisement(5, 1, 1, &[4])];
    topology.handle_message(LinkId(4), Message::Topology(nearby), now).unwrap();
    let end = now + Duration::from_secs(600);
    let dials = dial_times(&run_until(&mut topology, &mut now, end));
    assert!(dials.last().is_some_and(|&last| end - last < Duration::from_secs(60)), "{dials:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// A member sends any steps for 100 s, a hundred per second.
    #[test]
    fn flood_of_steps_causes_few_packets(steps in prop::collection::vec(0_u8..16, 100)) {
        let mut now = now();
        let mut topology = beside_nat(NAT_FEATURES, now);
        let mut outputs = Vec::new();
        for &step in steps.iter().chain(&[11, u8::MAX]).cycle().take(10_000) {
            let next = now + Duration::from_millis(10);
            outputs.extend(run_until(&mut topology, &mut now, next));
            receive_step(&mut topology, step, now);
        }
        prop_assert!(punches(&outputs).len() <= 512 + 20 * 100);
        let dials = dial_times(&outputs);
        prop_assert!(!dials.is_empty() && dials.windows(2).all(|pair| pair[1] >= pair[0] + QUIET_TIME));
    }
}
