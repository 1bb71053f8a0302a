use weave_proto::peer::ipam::{IpamPhase, Signature, SpaceNeed};
use weave_proto::peer::topology::GossipVersion;
use weave_proto::peer::{
    AdvertisedLink, Features, QueryMessage, QueryStep, Refusal, RefusalCode, SpaceMessage, UniverseId,
};
use weave_proto::{Nickname, PeerUid};

use super::*;

#[test]
fn full_queue_keeps_the_last_version_of_a_peer() {
    let stamp =
        |peer, version| VersionStamp { name: name(peer), uid: PeerUid(1), version: GossipVersion(version) };
    let mut queue = VersionQueue::default();
    queue.push_news((0..).take(MAX_PEERS + 1).map(|peer| stamp(peer, 1)).collect());
    queue.push_news(vec![stamp(0, 2)]);
    assert_eq!((queue.news.len(), &queue.news[&name(0)]), (MAX_PEERS, &stamp(0, 2)));
}

#[test]
fn news_that_are_held_back_add_up_and_delay_no_request() {
    let version = |peer| VersionStamp { name: name(peer), uid: PeerUid(1), version: GossipVersion(1) };
    for news in [Message::News, |versions| Message::Directory(DirectoryMessage::News(versions))] {
        let mut queue = SendQueue::default();
        queue.push(news(vec![version(1)]));
        queue.push(Message::AdvertisementRequest(vec![name(3)]));
        assert_eq!(queue.pop_next(NewsPolicy::HoldBack), Some(Message::AdvertisementRequest(vec![name(3)])));
        assert_eq!((queue.pop_next(NewsPolicy::HoldBack), queue.has_news()), (None, true));

        queue.push(news(vec![version(2)]));
        assert_eq!((queue.pop(), queue.has_news()), (Some(news(vec![version(1), version(2)])), false));
    }
}

#[test]
fn newest_advertisement_of_each_peer_is_kept() {
    let mut queue = SendQueue::default();
    queue.push(Message::Topology(vec![advertisement(1, 5, 0), advertisement(2, 1, 0)]));
    queue.push(Message::Topology(vec![advertisement(1, 7, 0), advertisement(2, 0, 0)]));

    assert_eq!(queue.pop(), Some(Message::Topology(vec![advertisement(1, 7, 0), advertisement(2, 1, 0)])));
    assert_eq!(queue.pop(), None);
}

#[test]
fn advertisement_with_a_newer_uid_replaces_all_versions_of_the_older() {
    let mut queue = SendQueue::default();
    let newer = Advertisement { uid: PeerUid(2), ..advertisement(1, 1, 0) };
    queue.push(Message::Topology(vec![advertisement(1, 900, 0), newer.clone(), advertisement(1, 901, 0)]));

    assert_eq!(queue.pop(), Some(Message::Topology(vec![newer])));
}

#[test]
fn advertisements_with_one_name_and_two_keys_are_both_kept() {
    let mut queue = SendQueue::default();
    let collision = Advertisement { key: PeerKey([9; 32]), ..advertisement(1, 1, 0) };
    queue.push(Message::Topology(vec![advertisement(1, 5, 0), collision.clone()]));

    let Some(Message::Topology(advertisements)) = queue.pop() else { panic!("a topology was pushed") };
    assert!(advertisements.contains(&collision) && advertisements.len() == 2);
}

#[test]
fn large_topology_is_split_into_messages() {
    let mut queue = SendQueue::default();
    let many: Vec<Advertisement> = (0..1000).map(|number| advertisement(number, 1, 1)).collect();
    queue.push(Message::Topology(many));
    let wide: Vec<Advertisement> = (2000..2020).map(|number| advertisement(number, 1, 1000)).collect();
    queue.push(Message::Topology(wide));

    let mut received = 0;
    while let Some(Message::Topology(advertisements)) = queue.pop() {
        let links: usize = advertisements.iter().map(|advertisement| advertisement.links.len()).sum();
        assert!(
            !advertisements.is_empty()
                && advertisements.len() <= MAX_ADVERTISEMENTS
                && links <= LINKS_PER_MESSAGE
        );
        received += advertisements.len();
    }
    assert_eq!(received, 1020);
}

#[test]
fn newest_state_and_digest_replace_older_ones_but_requests_and_news_add_up() {
    let version =
        |peer, version| VersionStamp { name: name(peer), uid: PeerUid(1), version: GossipVersion(version) };
    let mut queue = SendQueue::default();
    for number in 1..=3 {
        queue.push(Message::Ipam(Box::new(state(number))));
        queue.push(Message::Digest(Digest { advertisements: vec![], ipam: number.into() }));
        queue.push(Message::AdvertisementRequest(vec![name(number.into())]));
        queue.push(Message::News(vec![version((number % 2).into(), number.into())]));
    }

    assert_eq!(queue.pop(), Some(Message::Ipam(Box::new(state(3)))));
    assert_eq!(queue.pop(), Some(Message::AdvertisementRequest(vec![name(1), name(2), name(3)])));
    assert_eq!(queue.pop(), Some(Message::News(vec![version(0, 2), version(1, 3)])));
    assert_eq!(queue.pop(), Some(Message::Digest(Digest { advertisements: vec![], ipam: 3 })));
    assert_eq!(queue.pop(), None);
}

#[test]
fn donations_add_up_after_the_state_that_replaces_them() {
    let signature = Signature { key: PeerKey([1; 32]), r: [0; 32], s: [0; 32] };
    let donation =
        |number| Donation { number, giver: name(1), block: state(0).range, taker: name(2), signature };
    let mut queue = SendQueue::default();
    queue.push(Message::Donations(vec![donation(1)]));
    queue.push(Message::Ipam(Box::new(state(1))));
    queue.push(Message::Donations(vec![donation(2)]));
    queue.push(Message::Donations(vec![donation(2), donation(3)]));
    assert_eq!(queue.pop(), Some(Message::Ipam(Box::new(state(1)))));
    assert_eq!(queue.pop(), Some(Message::Donations(vec![donation(2), donation(3)])));

    queue.push(Message::Donations((1..=MAX_DONATIONS as u64).map(donation).collect()));
    queue.push(Message::Donations(vec![donation(0)]));
    assert_eq!((queue.pop(), queue.dropped()), (Some(Message::Donations(vec![donation(0)])), 1));
}

#[test]
fn announcement_does_not_overtake_a_held_donation() {
    let signature = Signature { key: PeerKey([1; 32]), r: [0; 32], s: [0; 32] };
    let donation = Donation { number: 1, giver: name(1), block: state(0).range, taker: name(2), signature };
    let pods = announcement_to(Vec::new());
    let mut queue = SendQueue::default();
    queue.push(Message::Donations(vec![donation]));
    assert_eq!(queue.pop_next(NewsPolicy::HoldBack), None);

    queue.push(Message::PodAddresses(pods.clone()));
    assert_eq!(queue.pop_next(NewsPolicy::HoldBack), Some(Message::Donations(vec![donation])));
    assert_eq!(queue.pop_next(NewsPolicy::HoldBack), Some(Message::PodAddresses(pods)));
}

#[test]
fn directed_messages_go_first_in_order_up_to_a_limit() {
    let mut queue = SendQueue::default();
    queue.push(Message::Digest(Digest { advertisements: vec![], ipam: 1 }));
    let count = MAX_DIRECTED as u64 + 10;
    (0..count).for_each(|token| queue.push(Message::Directed(request(token))));

    for token in 10..count {
        assert_eq!(queue.pop(), Some(Message::Directed(request(token))));
    }
    assert!(matches!(queue.pop(), Some(Message::Digest(_))));
    assert_eq!(queue.dropped(), 10);
}

#[test]
fn announcements_follow_the_ring_in_order_up_to_a_limit() {
    let mut queue = SendQueue::default();
    let count = MAX_ANNOUNCEMENTS + 10;
    let announcement = |number| Message::PodAddresses(announcement_to(vec![name(number)]));
    let numbers = 0..u16::try_from(count).unwrap();
    numbers.clone().for_each(|number| queue.push(announcement(number)));
    queue.push(Message::Ipam(Box::new(state(1))));

    assert!(matches!(queue.pop(), Some(Message::Ipam(_))));
    for number in numbers.skip(10) {
        assert_eq!(queue.pop(), Some(announcement(number)));
    }
    assert_eq!((queue.pop(), queue.dropped()), (None, 10));
}

#[test]
fn queries_come_last_in_order_up_to_a_limit_of_bytes() {
    let mut queue = SendQueue::default();
    let query = |id| {
        // With the fields, 32 of them take all the memory.
        let bytes = vec![0; MAX_QUERY_BYTES / 32 - size_of::<QueryUnicast>()];
        let body = QueryMessage { id, step: QueryStep::Part { from: 0, total: 0, bytes } };
        Message::Query(QueryUnicast { src: name(1), dst: name(2), hops_left: 1, body })
    };
    let count = 32 + 10;
    (0..count).for_each(|id| queue.push(query(id)));
    queue.push(Message::Digest(Digest { advertisements: vec![], ipam: 1 }));

    assert!(matches!(queue.pop(), Some(Message::Digest(_))));
    for id in 10..count {
        assert_eq!(queue.pop(), Some(query(id)));
    }
    assert_eq!((queue.pop(), queue.dropped(), queue.query_bytes), (None, 10, 0));
}

#[test]
fn number_of_waiting_advertisements_is_limited() {
    let mut queue = SendQueue::default();
    let count = u16::try_from(MAX_PEERS).unwrap() + 10;
    queue.push(Message::Topology((0..count).map(|number| advertisement(number, 1, 0)).collect()));
    queue.push(Message::Topology(vec![advertisement(0, 2, 0)]));
    assert_eq!(queue.advertisements.len(), MAX_PEERS);
    assert_eq!(
        queue.pop_advertisements().unwrap()[0],
        advertisement(0, 2, 0),
        "a waiting advertisement is still replaced by a newer one"
    );
}

#[test]
fn hello_and_refusal_are_not_queued() {
    let mut queue = SendQueue::default();
    queue.push(Message::Refusal(Refusal { code: RefusalCode::Goodbye, text: String::new() }));
    queue.push(Message::Hello(weave_lab::hello(name(1), PeerUid(1))));

    assert_eq!(queue.pop(), None);
}

fn name(number: u16) -> PeerName {
    let [high, low] = number.to_be_bytes();
    PeerName::from_bits([2, 0, 0, 0, high, low])
}

fn announcement_to(dst: Vec<PeerName>) -> PodAnnouncement {
    let signature = Signature { key: PeerKey([1; 32]), r: [0; 32], s: [0; 32] }.into();
    let number = weave_proto::peer::AnnouncementNumber { uid: PeerUid(1), count: 1 };
    let signature = weave_proto::peer::AnnouncementSignature { number, value: signature };
    PodAnnouncement { src: name(1), dst, hops_left: 0, pods: Vec::new(), signature }
}

fn advertisement(number: u16, version: u64, links: u16) -> Advertisement {
    let link =
        |other| AdvertisedLink { peer: name(other), addr: ([10, 0, 0, 1], 6783).into(), outbound: true };
    Advertisement {
        name: name(number),
        key: PeerKey([1; 32]),
        uid: PeerUid(1),
        version: GossipVersion(version),
        nickname: Nickname::lossy("a-host"),
        overlay: None,
        free: 0,
        features: Features::default(),
        links: (0..links).map(link).collect(),
        signature: None,
    }
}

fn state(number: u8) -> IpamState {
    let universe = weave_proto::Cidr::host(std::net::Ipv4Addr::new(10, 32, 0, number).into());
    IpamState { range: universe, phase: IpamPhase::Electing(BTreeMap::new()) }
}

fn request(token: u64) -> IpamUnicast {
    let body = SpaceMessage::Request { token, universe: UniverseId(1), want: SpaceNeed::Share };
    IpamUnicast { src: name(1), dst: name(2), hops_left: 1, body }
}
