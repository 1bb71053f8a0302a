use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::digests::Difference;
use super::*;
use crate::testing::{advertisement, name, now};

proptest! {
    #[test]
    fn one_digest_exchange_makes_two_peers_equal(
        here in prop::collection::btree_map(1_u8..20, (0_u64..3, 0_u64..3), 0..20),
        there in prop::collection::btree_map(1_u8..20, (0_u64..3, 0_u64..3), 0..20),
    ) {
        let [mut here, mut there] = [here, there].map(|side| -> BTreeMap<PeerName, Advertisement> {
            side.into_iter().map(|(peer, (uid, version))| (name(peer), advertisement(peer, uid, version, &[]))).collect()
        });
        let digest = digest(here.values(), 0);
        let difference = compare(&digest.advertisements, there.values(), |name| there.get(&name));
        let (wanted, offered) = (difference.wanted.clone(), difference.offered);
        for name in offered {
            here.insert(name, there[&name].clone());
        }
        for name in wanted {
            there.insert(name, here[&name].clone());
        }
        prop_assert_eq!(&here, &there);
        let digest = super::digest(here.values(), 0);
        prop_assert_eq!(
            compare(&digest.advertisements, there.values(), |name| there.get(&name)),
            Difference::default()
        );
    }
}

#[test]
fn advertisement_of_a_departed_peer_is_not_requested_again() {
    let departed = advertisement(3, 1, 4, &[]);
    let theirs = digest([&departed].into_iter(), 0);
    let none = std::iter::empty();
    assert_eq!(compare(&theirs.advertisements, none, |_| Some(&departed)), Difference::default());
}

#[test]
fn queued_advertisements_are_sent_in_one_message() {
    let advertisements: BTreeMap<PeerName, Advertisement> =
        [2, 3].map(|number| (name(number), advertisement(number, 1, 1, &[]))).into();
    let mut gossip = Gossip::new(&mut StdRng::seed_from_u64(1), now());
    for &name in advertisements.keys().chain(advertisements.keys()) {
        gossip.queue_advertisement(LinkId(1), name);
    }
    gossip.queue_advertisement(LinkId(2), name(200));
    gossip.queue_advertisement(LinkId(3), *advertisements.keys().next().unwrap());
    gossip.drop_link(LinkId(3));
    gossip.queue_digest(LinkId(4));
    let outputs =
        gossip.flush(|name| advertisements.get(&name), || digest(advertisements.values(), 9), now());
    let mut lengths = Vec::new();
    for output in outputs {
        let Output::Send { link, message } = output else { panic!("{output:?}") };
        if let Message::Topology(advertisements) = message {
            assert_eq!(link, LinkId(1));
            lengths.push(advertisements.len());
        } else {
            assert_eq!((link, message), (LinkId(4), Message::Digest(digest(advertisements.values(), 9))));
        }
    }
    assert_eq!(lengths, [advertisements.len()]);
    assert!(
        gossip
            .flush(|name| advertisements.get(&name), || digest(advertisements.values(), 9), now())
            .is_empty()
    );
}

#[test]
fn each_round_includes_all_pending_links() {
    let mut rng = StdRng::seed_from_u64(1);
    let start = now();
    let mut gossip = Gossip::new(&mut rng, start);
    let links: Vec<LinkId> = (0..100).map(LinkId).collect();
    let due = gossip.next_round();
    assert!(due > start);
    gossip.start_round(&links, [LinkId(500)].into_iter(), &mut rng, due);
    assert_eq!(gossip.summaries.len(), fan_out(100));
    assert_eq!(gossip.digests, BTreeSet::from([LinkId(500)]));
    assert!(gossip.next_round() > due);
    assert_eq!([fan_out(0), fan_out(1), fan_out(4), fan_out(200)], [0, 1, 2, 4]);
}

#[test]
fn digest_is_sent_at_times_because_summaries_can_collide() {
    let summary_at = |version| {
        let both = [advertisement(1, 1, version, &[]), advertisement(2, 1, version, &[])];
        summary(&digest(both.iter(), 0))
    };
    assert!((1..10).any(|version| summary_at(version) == summary_at(version + 1)));

    let mut rng = StdRng::seed_from_u64(1);
    let mut gossip = Gossip::new(&mut rng, now());
    for _ in 0..ROUNDS_PER_DIGEST {
        assert!(gossip.digests.is_empty());
        gossip.start_round(&[LinkId(1), LinkId(2)], std::iter::empty(), &mut rng, gossip.next_round());
    }
    assert_eq!(gossip.digests.len(), 1);
}

#[test]
fn announced_advertisement_is_requested_once_unless_its_link_ends_or_withholds_it() {
    let (start, version) = (now(), advertisement(7, 1, 2, &[]).stamp());
    let mut gossip = Gossip::new(&mut StdRng::seed_from_u64(1), start);
    let flush = |gossip: &mut Gossip| gossip.flush(|_| None, || digest(std::iter::empty(), 0), start);
    let request =
        |link| [Output::Send { link: LinkId(link), message: Message::AdvertisementRequest(vec![name(7)]) }];
    (1..=3).for_each(|link| gossip.on_news(LinkId(link), version, start));
    assert_eq!(flush(&mut gossip), request(1));
    gossip.drop_link(LinkId(3));
    assert_eq!(flush(&mut gossip), []);
    gossip.drop_link(LinkId(1));
    assert_eq!(flush(&mut gossip), request(2));
    gossip.on_news(LinkId(4), version, start + REQUEST_TIMEOUT);
    assert_eq!(flush(&mut gossip), request(4));
    assert_eq!(gossip.end_request(version), [LinkId(4)]);
}
