//! The control plane is the peer 1. The member 3 has found a second key with the name of the peer 2.
#![expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]

use std::sync::Arc;
use std::time::Duration;

use weave_ipam::Notary;
use weave_proto::codec::advertisement_text;
use weave_proto::peer::checkpoint::{Base, CheckpointState, Stance};
use weave_proto::peer::ipam::{Donation, IpamPhase};
use weave_proto::peer::{
    Advertisement, AdvertisementSignature, Hello, IpamUnicast, Message, Signer as _, SpaceMessage, Summary,
};
use weave_simnet::Named;
use weave_topology::{Direction, LinkId, LinkUp};

use super::*;
use crate::control_plane::status::tests::{name, seeded};

const GENUINE: PeerKey = PeerKey([2; 32]);
const RIVAL: PeerKey = {
    let mut bytes = [0; 32];
    bytes[0] = 2;
    PeerKey(bytes)
};
const MEMBER: PeerKey = PeerKey([3; 32]);
const MEMBER_LINK: LinkId = LinkId(3);

/// Returns a control plane that shares the range with the peer 2, and has a link with the member.
fn control_plane(stored: &[u8]) -> ControlPlane {
    let mut control_plane = seeded(&[1, 2], stored);
    assert!(connect(&mut control_plane, MEMBER_LINK, MEMBER));
    outputs(&mut control_plane);
    control_plane
}

fn outputs(control_plane: &mut ControlPlane) -> Vec<Output> {
    std::iter::from_fn(|| control_plane.poll_output()).collect()
}

/// Connects with a key. Returns whether the control plane accepts the link.
fn connect(control_plane: &mut ControlPlane, link: LinkId, key: PeerKey) -> bool {
    let hello = Hello { name: name(key.0[0]), ..control_plane.topology.hello().clone() };
    let (direction, addr) = (Direction::Inbound, ([192, 0, 2, key.0[0]], 6783).into());
    let up =
        LinkUp { link, dial: None, direction, addr, local: None, is_tcp: false, key, nonce: link.0, hello };
    control_plane.handle_link_up(up, Instant::now());
    control_plane.topology.peer_of(link).is_some()
}

/// Sends an advertisement of the peer 2. Returns the key in the advertisement that the control plane has afterwards.
fn advertise(control_plane: &mut ControlPlane, link: LinkId, key: PeerKey) -> Option<PeerKey> {
    let mut sent = Advertisement { name: name(2), key, ..control_plane.topology.own_advertisement().clone() };
    let value = Named(name(2)).sign(&advertisement_text(&sent, None)).into();
    sent.signature = Some(AdvertisementSignature { local: None, value });
    control_plane.handle_message(link, Message::Topology(vec![sent]), Instant::now());
    control_plane.topology.peer(name(2)).map(|peer| peer.advertisement.key)
}

fn notary(control_plane: &ControlPlane) -> Notary {
    Notary {
        me: name(2),
        universe: control_plane.ipam.universe_id().unwrap(),
        signer: Arc::new(Named(name(2))),
    }
}

/// Returns a donation of the peer 2 to the member.
fn donation(control_plane: &ControlPlane, key: PeerKey) -> Donation {
    let mut donation = notary(control_plane).donate(1, "10.32.200.0/24".parse().unwrap(), name(3));
    donation.signature.key = key;
    donation
}

fn has_donated(control_plane: &ControlPlane) -> bool {
    control_plane.ipam.ranges().contains_key(&name(3))
}

fn is_warned(control_plane: &ControlPlane) -> bool {
    control_plane.warnings().iter().any(|it| it.contains("second key") && it.contains(&name(2).to_string()))
}

fn has_warning(control_plane: &ControlPlane, text: &str) -> bool {
    control_plane.warnings().iter().any(|it| it.contains(text))
}

fn closes_sessions(outputs: &[Output]) -> bool {
    outputs.iter().any(|output| matches!(output, Output::CloseSessions(peer) if *peer == name(2)))
}

#[test]
fn store_ring_and_node_each_keep_a_rival_out() {
    let (stored, mut by_ring, mut by_node) = (control_plane(&[2]), control_plane(&[]), control_plane(&[]));
    let signed = Message::Donations(vec![donation(&by_ring, GENUINE)]);
    by_ring.handle_message(MEMBER_LINK, signed, Instant::now());
    by_node.set_node_keys(&BTreeSet::from([GENUINE]), Instant::now());

    for (source, mut control_plane) in [("store", stored), ("ring", by_ring), ("Node", by_node)] {
        assert!(!is_warned(&control_plane), "{source}");
        assert!(!connect(&mut control_plane, LinkId(10), RIVAL), "{source}");
        assert!(is_warned(&control_plane), "{source}");
        assert_eq!(advertise(&mut control_plane, MEMBER_LINK, RIVAL), None, "{source}");
        assert!(connect(&mut control_plane, LinkId(11), GENUINE), "{source}");
        assert_eq!(advertise(&mut control_plane, LinkId(11), GENUINE), Some(GENUINE), "{source}");
    }
}

#[test]
fn rival_cannot_donate_in_any_kind_of_message() {
    for kind in ["donations", "state", "grant"] {
        for key in [RIVAL, GENUINE] {
            let mut control_plane = control_plane(&[2]);
            let (donation, mut state) = (donation(&control_plane, key), Box::new(control_plane.ipam.state()));
            let IpamPhase::Founded(founded) = &mut state.phase else { panic!("the range is not split") };
            founded.donations.push(donation);
            let message = match kind {
                "donations" => Message::Donations(vec![donation]),
                "state" => Message::Ipam(state),
                _ => {
                    let body = SpaceMessage::Granted { token: 1, state };
                    Message::Directed(IpamUnicast { src: name(3), dst: name(1), hops_left: 1, body })
                }
            };
            control_plane.handle_message(MEMBER_LINK, message, Instant::now());

            assert_eq!(has_donated(&control_plane), key == GENUINE, "{kind}");
            assert_eq!(
                control_plane.refused().keys().any(|it| it.contains("another key")),
                key == RIVAL,
                "{kind}"
            );
        }
    }
}

#[test]
fn rings_merge_once_the_signer_with_two_keys_is_gone() {
    for is_present in [true, false] {
        let mut control_plane = control_plane(&[2]);
        if is_present {
            assert!(connect(&mut control_plane, LinkId(2), GENUINE));
            advertise(&mut control_plane, LinkId(2), GENUINE);
        }
        let message = Message::Donations(vec![donation(&control_plane, RIVAL)]);
        control_plane.handle_message(MEMBER_LINK, message, Instant::now() + Duration::from_secs(60));
        assert_eq!(has_donated(&control_plane), !is_present);
        assert_eq!(has_warning(&control_plane, "has accepted the signature of a second key"), !is_present);
    }
}

#[test]
fn rival_signs_for_no_absent_peer_whose_key_a_node_lists() {
    for stored in [&[2][..], &[]] {
        let (mut control_plane, later) = (control_plane(stored), Instant::now() + Duration::from_secs(61));
        control_plane.set_node_keys(&BTreeSet::from([GENUINE]), Instant::now());
        let message = Message::Donations(vec![donation(&control_plane, RIVAL)]);
        control_plane.handle_message(MEMBER_LINK, message.clone(), later);
        assert!(!has_donated(&control_plane));

        // The operator deletes the Node of a member that has two keys.
        control_plane.set_node_keys(&BTreeSet::new(), later);
        control_plane.handle_message(MEMBER_LINK, message, later);
        assert!(has_donated(&control_plane));
    }
}

#[test]
fn node_reveals_a_rival_that_has_signed_earlier() {
    let mut control_plane = control_plane(&[]);
    control_plane.handle_message(
        MEMBER_LINK,
        Message::Donations(vec![donation(&control_plane, RIVAL)]),
        Instant::now(),
    );
    assert!(has_donated(&control_plane) && !is_warned(&control_plane));
    control_plane.set_node_keys(&BTreeSet::from([GENUINE]), Instant::now());
    assert!(has_warning(&control_plane, "has accepted the signature of a second key"));
}

#[test]
fn status_names_an_ignored_ring_while_the_neighbour_has_it() {
    for end in ["state", "digest", "link"] {
        let mut control_plane = control_plane(&[2]);
        // The first message confirms the link.
        control_plane.handle_message(MEMBER_LINK, Message::Topology(Vec::new()), Instant::now());
        let (own, mut forged) = (Box::new(control_plane.ipam.state()), Box::new(control_plane.ipam.state()));
        let IpamPhase::Founded(founded) = &mut forged.phase else { panic!("the range is not split") };
        founded.donations.push(donation(&control_plane, RIVAL));
        control_plane.handle_message(MEMBER_LINK, Message::Ipam(forged), Instant::now());
        let warning = format!("ignores the ring of {}", name(3));
        assert!(
            has_warning(&control_plane, &warning) && is_warned(&control_plane),
            "{:?}",
            control_plane.warnings()
        );

        let summary = Message::Summary(Summary { advertisements: 0, ipam: control_plane.ipam.digest() });
        match end {
            "state" => control_plane.handle_message(MEMBER_LINK, Message::Ipam(own), Instant::now()),
            "digest" => control_plane.handle_message(MEMBER_LINK, summary, Instant::now()),
            _ => control_plane.handle_link_down(MEMBER_LINK, "closed".into(), Instant::now()),
        }
        assert!(!has_warning(&control_plane, &warning), "{end}");
    }
}

#[test]
fn second_key_in_the_ring_does_not_lock_the_genuine_peer_out() {
    let mut control_plane = control_plane(&[]);
    control_plane.topology.set_ring_keys(&BTreeSet::from([GENUINE, RIVAL]));
    assert!(!control_plane.topology.is_rival(name(2), GENUINE));
}

#[test]
fn rival_cannot_vote() {
    for key in [RIVAL, GENUINE] {
        let mut control_plane = control_plane(&[2]);
        let mut opinion =
            notary(&control_plane).sign_opinion(0, 1, Stance { yields: true, ..Stance::default() });
        opinion.signature.key = key;
        let before = control_plane.ipam.state();
        let (universe, opinions) = (before.universe_state().unwrap().clone(), [(name(2), opinion)].into());
        let phase =
            IpamPhase::Checkpointed(Box::new(CheckpointState { universe, base: Base::FirstSplit, opinions }));
        let state = IpamState { range: before.range, phase };
        control_plane.handle_message(MEMBER_LINK, Message::Ipam(Box::new(state)), Instant::now());

        assert_eq!(control_plane.ipam.state() != before, key == GENUINE);
    }
}

#[test]
fn first_list_of_nodes_replaces_a_rival_that_came_earlier() {
    let mut control_plane = control_plane(&[]);
    assert!(connect(&mut control_plane, LinkId(10), RIVAL));
    assert_eq!(advertise(&mut control_plane, LinkId(10), RIVAL), Some(RIVAL));
    assert!(!closes_sessions(&outputs(&mut control_plane)));

    control_plane.set_node_keys(&BTreeSet::from([GENUINE]), Instant::now());

    let outputs = outputs(&mut control_plane);
    let forget = StoreOp::ForgetPeers(vec![name(2)]);
    assert!(outputs.iter().any(|output| matches!(output, Output::Persist(ops) if ops.contains(&forget))));
    assert!(closes_sessions(&outputs) && is_warned(&control_plane));
    assert_eq!(control_plane.topology.peer_of(LinkId(10)), None);
    assert!(connect(&mut control_plane, LinkId(11), GENUINE));
}

#[test]
fn stolen_node_replaces_no_key_that_is_stored_or_proved_later() {
    let (stored, mut proved) = (control_plane(&[2]), control_plane(&[]));
    proved.set_node_keys(&BTreeSet::new(), Instant::now());
    assert!(connect(&mut proved, LinkId(2), GENUINE));

    for mut control_plane in [stored, proved] {
        control_plane.set_node_keys(&BTreeSet::from([RIVAL]), Instant::now());
        assert!(is_warned(&control_plane) && !closes_sessions(&outputs(&mut control_plane)));
        assert!(!connect(&mut control_plane, LinkId(10), RIVAL));
        assert!(connect(&mut control_plane, LinkId(11), GENUINE));
    }
}

#[test]
fn name_that_nodes_list_with_two_keys_is_refused() {
    let mut control_plane = control_plane(&[]);
    control_plane.set_node_keys(&BTreeSet::from([GENUINE, RIVAL]), Instant::now());
    assert!(
        !connect(&mut control_plane, LinkId(10), RIVAL) && !connect(&mut control_plane, LinkId(11), GENUINE)
    );
}

#[test]
fn rival_without_an_advertisement_inherits_no_packets() {
    let mut control_plane = control_plane(&[]);
    assert!(connect(&mut control_plane, LinkId(10), RIVAL));
    // Otherwise the routes of this advertisement would lead into the session of the rival's link.
    assert_eq!(advertise(&mut control_plane, MEMBER_LINK, GENUINE), None);

    control_plane.handle_link_down(LinkId(10), "closed".into(), Instant::now());

    assert!(closes_sessions(&outputs(&mut control_plane)));
    assert_eq!(advertise(&mut control_plane, MEMBER_LINK, GENUINE), Some(GENUINE));
}

#[test]
fn known_rivals_leave_room_for_new_ones() {
    let mut rivals = RingRivals::default();
    rivals.note_accepted((1..=10).map(name));
    rivals.note_accepted((1..=30).map(name));
    assert_eq!(rivals.accepted.len(), MAX_NAMED);
}
