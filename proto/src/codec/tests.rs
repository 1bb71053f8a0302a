mod golden;
mod members;
mod samples;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use samples::{
    advertisement, any_message, directed, founded, hello, largest_advertisement, numbered, pods, query,
    refusal, state,
};

use super::framer::KEPT_BUFFER;
use super::*;
use crate::PeerUid;
use crate::peer::ipam::{
    Decision, Donation, IpamPhase, MAX_ACKNOWLEDGEMENTS, MAX_DONATIONS, Removal, Signature, UniverseState,
};
use crate::peer::pods::{MAX_POD_NAME, MAX_PODS, MAX_RECEIVERS};
use crate::peer::query::{MAX_ANSWER, MAX_PART, MAX_QUERY};
use crate::peer::topology::{MAX_ADVERTISED_LINKS, MAX_ADVERTISEMENTS};
use crate::peer::{
    Digest, GossipVersion, IpamUnicast, PodAddress, PodAnnouncement, QueryStep, RefusalCode, SpaceMessage,
    VersionStamp,
};

const V1: WireVersion = WireVersion(1);

proptest! {
    #[test]
    fn every_message_decodes_to_itself(message in any_message()) {
        let frame = encode(&message, V1).unwrap();
        prop_assert_eq!(decode(Kind::of(&message), V1, &frame[HEADER_LEN..]), Ok(message));
    }

    #[test]
    fn a_stream_decodes_the_same_in_pieces_of_any_size(
        messages in prop::collection::vec(any_message(), 0..6),
        cuts in prop::collection::vec(1_usize..200, 1..60),
    ) {
        let stream: Vec<u8> = messages.iter().flat_map(|message| encode(message, V1).unwrap()).collect();
        let mut framer = v1_framer();
        let (mut found, mut rest, mut cuts) = (Vec::new(), stream.as_slice(), cuts.iter().cycle());

        while !rest.is_empty() {
            let (piece, after) = rest.split_at(rest.len().min(*cuts.next().unwrap()));
            framer.feed(piece);
            while let Some(message) = framer.poll().unwrap() {
                found.push(message);
            }
            rest = after;
        }

        prop_assert_eq!(found, messages);
        prop_assert_eq!(framer.buffered(), 0);
    }

    #[test]
    fn encoder_sends_a_difference_only_if_it_is_shorter(messages in prop::collection::vec(any_message(), 0..6)) {
        let (mut encoder, mut framer) = (Encoder::new(V1), v1_framer());
        for message in messages.iter().flat_map(|message| [message, message]) {
            let (frame, whole) = (encoder.encode(message).unwrap(), encode(message, V1).unwrap());
            prop_assert!(frame == whole || frame.len() < whole.len());
            framer.feed(&frame);
            prop_assert_eq!(framer.poll(), Ok(Some(message.clone())));
            prop_assert_eq!(framer.message_len(), whole.len());
        }
    }

    #[test]
    fn arbitrary_bytes_decode_to_a_message_or_an_error(
        kind in prop::sample::select(Kind::ALL.to_vec()),
        payload in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        if let Ok(message) = decode(kind, V1, &payload) {
            // The bytes may differ, because a varint may be longer than necessary.
            let frame = encode(&message, V1).unwrap();
            prop_assert_eq!(decode(kind, V1, &frame[HEADER_LEN..]), Ok(message));
        }
    }

    #[test]
    fn truncated_and_extended_messages_are_rejected(message in any_message(), cut in any::<prop::sample::Index>()) {
        let frame = encode(&message, V1).unwrap();
        let (kind, payload) = (Kind::of(&message), &frame[HEADER_LEN..]);

        prop_assert!(decode(kind, V1, &payload[..cut.index(payload.len())]).is_err());
        let longer = [payload, &[0]].concat();
        prop_assert_eq!(decode(kind, V1, &longer), Err(DecodeError::TrailingBytes { kind, extra: 1 }));
    }
}

#[test]
fn too_long_frames_are_rejected_when_the_header_arrives() {
    for kind in Kind::ALL {
        let mut framer = v1_framer();
        framer.feed(&header(kind.max_payload() + 1, kind.number()));

        let len = kind.max_payload() + 1;
        let refused = DecodeError::TooLong { kind: kind.number(), len, max: kind.max_payload() };
        assert_eq!(framer.poll(), Err(refused));
    }
}

#[test]
fn huge_lengths_do_not_allocate_memory() {
    let mut framer = v1_framer();
    framer.feed(&header(u32::MAX as usize, Kind::Ipam.number()));
    assert!(framer.poll().is_err());

    // A list with 2^60 entries in a payload of nine bytes.
    let claim = [0xfd, 0, 0, 0, 0, 0, 0, 0, 0x10];
    for kind in [Kind::Topology, Kind::AdvertisementRequest, Kind::Digest] {
        assert!(decode(kind, V1, &claim).is_err());
    }
}

#[test]
fn unknown_kinds_are_skipped_without_buffering_and_counted() {
    let mut framer = v1_framer();
    let len = 100_000;
    framer.feed(&header(len, 999));
    assert_eq!(framer.poll(), Ok(None));
    for _ in 0..100 {
        framer.feed(&vec![0xaa; len / 100]);
        assert_eq!(framer.poll(), Ok(None));
        assert_eq!(framer.buffered(), 0);
    }
    framer.feed(&header(0, 1000));
    framer.feed(&encode(&Message::AdvertisementRequest(Vec::new()), V1).unwrap());

    assert_eq!(framer.poll(), Ok(Some(Message::AdvertisementRequest(Vec::new()))));
    assert_eq!(framer.skipped(), 2);
}

#[test]
fn too_long_frames_of_unknown_kinds_are_rejected() {
    let mut framer = v1_framer();
    framer.feed(&header(MAX_UNKNOWN_PAYLOAD + 1, 999));

    let len = MAX_UNKNOWN_PAYLOAD + 1;
    assert_eq!(framer.poll(), Err(DecodeError::TooLong { kind: 999, len, max: MAX_UNKNOWN_PAYLOAD }));
}

#[test]
fn only_hello_and_refusal_are_read_before_the_version_is_known() {
    for message in [Message::Hello(hello()), Message::Refusal(refusal())] {
        let mut framer = Framer::new();
        framer.feed(&encode(&message, V1).unwrap());
        assert_eq!(framer.poll(), Ok(Some(message)));
    }
    for kind in Kind::ALL.into_iter().filter(|kind| !kind.is_frozen()) {
        let mut framer = Framer::new();
        framer.feed(&header(0, kind.number()));
        assert_eq!(framer.poll(), Err(DecodeError::BeforeHello(kind)));
    }
}

#[test]
fn hello_and_refusal_are_the_same_in_every_version() {
    for version in [WireVersion(0), WireVersion(7)] {
        let message = Message::Hello(hello());
        let frame = encode(&message, version).unwrap();
        assert_eq!(frame, encode(&message, V1).unwrap());
        assert_eq!(decode(Kind::Hello, version, &frame[HEADER_LEN..]), Ok(message));

        assert_eq!(
            encode(&Message::AdvertisementRequest(Vec::new()), version),
            Err(EncodeError::Version(version.0))
        );
        assert_eq!(decode(Kind::AdvertisementRequest, version, &[0]), Err(DecodeError::Version(version.0)));
    }
}

#[test]
fn peers_negotiate_the_highest_common_version() {
    let range = |lowest, highest| (WireVersion(lowest), WireVersion(highest));

    assert_eq!(negotiate(range(1, 1), range(1, 1)), Some(WireVersion(1)));
    assert_eq!(negotiate(range(1, 2), range(2, 3)), Some(WireVersion(2)));
    assert_eq!(negotiate(range(2, 3), range(1, 2)), Some(WireVersion(2)));
    assert_eq!(negotiate(range(1, 5), range(2, 3)), Some(WireVersion(3)));
    assert_eq!(negotiate(range(1, 1), range(2, 3)), None);
    assert_eq!(negotiate(range(1, 3), range(2, 1)), None, "an inverted range");
}

#[test]
fn lists_of_a_checkpoint_beyond_their_maximum_are_rejected() {
    use crate::peer::checkpoint::{Base, MAX_ENTRIES, MAX_EVIDENCE, MAX_SIGNATURES};
    let [mut entries, mut evidence, mut signatures] = [0; 3].map(|_| samples::signed_checkpoint());
    entries.checkpoint.entries = vec![entries.checkpoint.entries[0]; MAX_ENTRIES + 1];
    evidence.evidence = vec![evidence.evidence[0]; MAX_EVIDENCE + 1];
    signatures.signatures = signed_by(MAX_SIGNATURES + 1, evidence.evidence[0].signature).acknowledged;

    for signed in [entries, evidence, signatures] {
        let message = Message::Ipam(Box::new(samples::checkpointed(Base::Checkpoint(signed))));
        let frame = encode_frame(&message, V1).unwrap();
        let error = decode(Kind::Ipam, V1, &frame[HEADER_LEN..]).unwrap_err();
        assert!(matches!(error, DecodeError::TooMany { .. }), "{error}");
    }
}

#[test]
fn lists_beyond_their_maximum_are_rejected() {
    let too_many_advertisements = Message::Topology(vec![advertisement(0); MAX_ADVERTISEMENTS + 1]);
    let too_many_links = Message::Topology(vec![advertisement(MAX_ADVERTISED_LINKS + 1)]);
    let mut founding = founded();
    founding.donations = vec![founding.donations[0]; MAX_DONATIONS + 1];
    let too_long_ring = state(IpamPhase::Founded(Box::new(founding)));
    let granted = directed(SpaceMessage::Granted { token: 1, state: Box::new(too_long_ring.clone()) });
    let mut removed = founded();
    let decision = signed_by(MAX_ACKNOWLEDGEMENTS + 1, removed.donations[0].signature);
    removed.removals.insert(numbered(1), Removal::Decided(decision));
    let too_many_signatures = state(IpamPhase::Founded(Box::new(removed)));

    for message in [
        too_many_advertisements,
        too_many_links,
        Message::Ipam(Box::new(too_long_ring)),
        Message::Ipam(Box::new(too_many_signatures)),
        Message::Directed(granted),
        Message::PodAddresses(PodAnnouncement { dst: vec![numbered(1); MAX_RECEIVERS + 1], ..pods() }),
        Message::PodAddresses(PodAnnouncement { pods: vec![pod("a"); MAX_PODS + 1], ..pods() }),
        Message::Query(query(QueryStep::Ask("x".repeat(MAX_QUERY + 1)))),
        Message::Query(query(QueryStep::Failed("x".repeat(MAX_PART + 1)))),
        Message::Query(query(part(MAX_ANSWER + 1, 1))),
        Message::Query(query(part(MAX_ANSWER, MAX_PART + 1))),
    ] {
        let frame = encode_frame(&message, V1).unwrap();
        let error = decode(Kind::of(&message), V1, &frame[HEADER_LEN..]).unwrap_err();
        assert!(matches!(error, DecodeError::TooMany { .. }), "{error}");
    }
}

#[test]
fn invalid_names_of_pods_are_rejected() {
    for name in ["", "a b", "Web", "line\n", &"x".repeat(MAX_POD_NAME + 1)] {
        for pod in [pod(name), PodAddress { namespace: name.to_owned(), ..pod("web") }] {
            let message = Message::PodAddresses(PodAnnouncement { pods: vec![pod], ..pods() });
            let frame = encode_frame(&message, V1).unwrap();
            let error = decode(Kind::PodAddresses, V1, &frame[HEADER_LEN..]).unwrap_err();
            assert!(error.to_string().contains("invalid name"), "{name:?}: {error}");
        }
    }
}

#[test]
fn the_largest_allowed_messages_fit_into_one_frame() {
    let mut founding = founded();
    let block = "fd00::/64".parse().unwrap();
    let donation = Donation { number: u64::MAX, block, ..founding.donations[0] };
    founding.donations = vec![donation; MAX_DONATIONS];
    // More nodes are removed over time than ever vote.
    let signature = donation.signature;
    let removal = Removal::Decided(signed_by(MAX_ACKNOWLEDGEMENTS, signature));
    founding.removals = (0..1100).map(|peer| (numbered(peer), removal.clone())).collect();
    let largest = state(IpamPhase::Founded(Box::new(founding)));
    let granted = directed(SpaceMessage::Granted { token: u64::MAX, state: Box::new(largest.clone()) });
    let longest = "x".repeat(MAX_POD_NAME);

    for message in [
        Message::Ipam(Box::new(largest)),
        Message::Directed(granted),
        Message::Topology(vec![advertisement(MAX_ADVERTISED_LINKS); 30]),
        Message::PodAddresses(PodAnnouncement {
            dst: vec![numbered(1); MAX_RECEIVERS],
            pods: vec![PodAddress { namespace: longest.clone(), ..pod(&longest) }; MAX_PODS],
            ..pods()
        }),
        Message::Query(query(part(MAX_ANSWER, MAX_PART))),
    ] {
        let frame = encode(&message, V1).unwrap();
        assert_eq!(decode(Kind::of(&message), V1, &frame[HEADER_LEN..]), Ok(message));
    }
}

#[test]
fn a_topology_beyond_one_frame_is_sent_in_several() {
    for advertisements in [vec![largest_advertisement(); 40], vec![advertisement(0); MAX_ADVERTISEMENTS + 1]]
    {
        let mut framer = v1_framer();
        framer.feed(&encode(&Message::Topology(advertisements.clone()), V1).unwrap());
        let lists: Vec<_> = std::iter::from_fn(|| framer.poll().unwrap())
            .map(|message| {
                let Message::Topology(advertisements) = message else { panic!("{message:?}") };
                advertisements
            })
            .collect();
        assert_eq!(lists.len(), 2);
        assert!(lists.concat() == advertisements);
    }
}

#[test]
fn an_allocators_state_is_divided_down_to_single_removals() {
    let removal = Removal::Decided(signed_by(2, founded().donations[0].signature));
    let removals: BTreeMap<_, _> = (20..29).map(|peer| (numbered(peer), removal.clone())).collect();
    let whole = Box::new(state(IpamPhase::Founded(Box::new(UniverseState { removals, ..founded() }))));
    let grant = |state| Message::Directed(directed(SpaceMessage::Granted { token: 1, state }));

    for message in [Message::Ipam(whole.clone()), grant(whole)] {
        let (mut parts, mut removed) = (vec![message], BTreeSet::new());
        while let Some(part) = parts.pop() {
            if let Some((first, second)) = split::halves(&part) {
                parts.extend([first, second]);
                continue;
            }
            let (Message::Ipam(state)
            | Message::Directed(IpamUnicast { body: SpaceMessage::Granted { state, .. }, .. })) = part
            else {
                panic!("{part:?}")
            };
            let IpamPhase::Founded(part) = state.phase else { panic!("it was founded") };
            assert_eq!(part.donations, founded().donations, "each part has all donations");
            assert_eq!(part.removals.len(), 1);
            removed.extend(part.removals.into_keys());
        }
        assert_eq!(removed.len(), 9);
    }
}

#[test]
fn a_long_message_that_cannot_be_divided_is_an_error() {
    let digest = VersionStamp { name: numbered(1), uid: PeerUid(u64::MAX), version: GossipVersion(u64::MAX) };
    let message = Message::Digest(Digest { advertisements: vec![digest; 50_000], ipam: 0 });

    let error = encode(&message, V1).unwrap_err();

    assert!(matches!(error, EncodeError::TooLong { kind: Kind::Digest, .. }), "{error}");
    assert!(error.to_string().contains("at most 1048576 are allowed"), "{error}");
}

#[test]
fn a_long_refusal_is_cut_between_two_characters() {
    let text = "ä".repeat(MAX_REFUSAL_TEXT);
    let frame = encode(&Message::Refusal(Refusal { code: RefusalCode::Other(99), text }), V1).unwrap();

    let Ok(Message::Refusal(read)) = decode(Kind::Refusal, V1, &frame[HEADER_LEN..]) else { panic!() };
    assert_eq!(read.text, "ä".repeat(MAX_REFUSAL_TEXT / 2));
    assert_eq!(read.code, RefusalCode::Other(99));
}

#[test]
fn each_kind_has_a_unique_number() {
    assert!(Kind::ALL.is_sorted_by(|one, next| one.number() < next.number()));
    for kind in Kind::ALL {
        assert_eq!(Kind::from_number(kind.number()), Some(kind));
    }
    assert_eq!(Kind::from_number(0), None);
    assert_eq!(Kind::from_number(1000), None);
}

#[test]
fn the_buffer_of_a_large_frame_is_freed() {
    let mut framer = v1_framer();
    framer.feed(&encode(&Message::Topology(vec![advertisement(MAX_ADVERTISED_LINKS); 20]), V1).unwrap());
    assert!(framer.poll().unwrap().is_some());

    assert!(framer.buffer.capacity() <= KEPT_BUFFER);
}

fn part(total: usize, len: usize) -> QueryStep {
    QueryStep::Part { from: u32::MAX, total: u32::try_from(total).unwrap(), bytes: vec![1; len] }
}

fn pod(name: &str) -> PodAddress {
    PodAddress { name: name.to_owned(), ..pods().pods[0].clone() }
}

fn signed_by(count: usize, signature: Signature) -> Decision {
    let acknowledged = (0..).map(numbered).take(count).map(|by| (by, signature)).collect();
    Decision { heir: numbered(1), in_force: true, acknowledged }
}

fn v1_framer() -> Framer {
    let mut framer = Framer::new();
    framer.set_version(V1);
    framer
}

fn header(len: usize, kind: u16) -> Vec<u8> {
    [&u32::try_from(len).unwrap().to_be_bytes()[..], &kind.to_be_bytes()].concat()
}
