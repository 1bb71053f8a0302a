use proptest::prelude::*;
use weave_proto::peer::AdvertisedLink;
use weave_proto::peer::topology::MAX_ADVERTISED_LINKS;

use super::report_limits::MAX_REPORTED_PER_NEIGHBOUR;
use super::*;
use crate::AdvertisementDefect;
use crate::testing::{advertisement, key, name, now};

/// A neighbour that reports other peers.
const OTHER: PeerName = PeerName::from_bits([2, 0, 0, 0, 1, 0]);

proptest! {
    #[test]
    fn merge_result_does_not_depend_on_order_and_repetition(
        received in prop::collection::vec((1_u8..5, 0_u64..3, 0_u64..4), 1..30),
        order in prop::collection::vec(any::<prop::sample::Index>(), 1..60),
    ) {
        let now = now();
        let advertisements: Vec<Advertisement> =
            received.iter().map(|&(peer, uid, version)| advertisement(peer, uid, version, &[])).collect();
        let mut straight = Peers::default();
        for advertisement in &advertisements {
            straight.merge(advertisement.clone(), OTHER, now);
        }
        let mut shuffled = Peers::default();
        for at in order {
            shuffled.merge(at.get(&advertisements).clone(), OTHER, now);
        }
        for advertisement in advertisements.iter().rev() {
            shuffled.merge(advertisement.clone(), OTHER, now);
        }
        prop_assert_eq!(straight.all().collect::<Vec<_>>(), shuffled.all().collect::<Vec<_>>());
        for advertisement in straight.all() {
            let largest = advertisements.iter().filter(|other| other.name == advertisement.name);
            let largest = largest.map(|other| (other.uid, other.version)).max();
            prop_assert_eq!(Some((advertisement.uid, advertisement.version)), largest);
        }
    }
}

#[test]
fn advertisement_of_a_later_start_replaces_any_version_of_an_earlier_one() {
    let old = advertisement(1, 1, 900, &[]);
    assert_eq!(compare(Some(&old), &advertisement(1, 2, 1, &[]), OTHER), MergeOutcome::Newer);
    assert_eq!(compare(Some(&advertisement(1, 2, 1, &[])), &old, OTHER), MergeOutcome::Stale);
    assert_eq!(compare(Some(&old), &old, OTHER), MergeOutcome::Same);
    assert_eq!(compare(None, &old, OTHER), MergeOutcome::Newer);
}

#[test]
fn own_advertisement_of_a_peer_replaces_invented_ones() {
    let (mut peers, start, own) = (Peers::default(), now(), advertisement(1, 3, 7, &[2]));
    peers.merge(advertisement(1, u64::MAX, u64::MAX, &[]), OTHER, start);
    assert_eq!(peers.merge(own.clone(), name(1), start), MergeOutcome::Newer);
    assert_eq!(peers.merge(advertisement(1, u64::MAX, u64::MAX, &[]), OTHER, start), MergeOutcome::Stale);
    assert_eq!(
        peers.merge(advertisement(1, 3, 6, &[]), name(1), start),
        MergeOutcome::Stale,
        "a newer one has arrived on another link"
    );
    assert_eq!(peers.advertisement(name(1)), Some(&own));
}

#[test]
fn name_stays_with_the_first_key() {
    let mut peers = Peers::default();
    peers.merge(advertisement(1, 1, 1, &[]), OTHER, now());
    let thief = Advertisement { key: key(9), ..advertisement(1, 5, 5, &[]) };
    assert_eq!(peers.merge(thief, OTHER, now()), MergeOutcome::Collision(key(1)));
    assert_eq!(peers.advertisement(name(1)).map(|advertisement| advertisement.key), Some(key(1)));
}

#[test]
fn invalid_advertisements_are_found() {
    assert_eq!(defect_of_links(&advertisement(1, 1, 1, &[2, 3])), None);
    assert!(defect_of_links(&advertisement(1, 1, 1, &[1, 2])).is_some(), "a link with itself");
    assert!(defect_of_links(&advertisement(1, 1, 1, &[2, 2])).is_some(), "a peer twice");
    let mut unordered = advertisement(1, 1, 1, &[2, 3]);
    unordered.links.reverse();
    assert!(defect_of_links(&unordered).is_some());
    let mut long = advertisement(1, 1, 1, &[]);
    let link = advertisement(1, 1, 1, &[2]).links[0].clone();
    long.links = (0..=u32::try_from(MAX_ADVERTISED_LINKS).unwrap())
        .map(|number| {
            let [_, a, b, c] = number.to_be_bytes();
            AdvertisedLink { peer: PeerName::from_bits([2, 0, 1, a, b, c]), ..link.clone() }
        })
        .collect();
    assert_eq!(defect_of_links(&long), Some(AdvertisementDefect::TooManyLinks));
}

#[test]
fn unreachable_peer_departs_and_its_advertisement_is_dropped_later() {
    let start = now();
    let mut peers = Peers::default();
    peers.merge(advertisement(1, 1, 1, &[]), OTHER, start);
    peers.mark_reachable(name(1), start);
    assert!(peers.expire(start + UNSEEN_LIFETIME).is_empty());
    assert_eq!(peers.next_expiry(), None);
    peers.mark_unreachable(name(1), start);
    assert!(peers.expire(start + UNREACHABLE_GRACE / 2).is_empty());
    assert_eq!(peers.active().count(), 1);
    assert_eq!(peers.expire(start + UNREACHABLE_GRACE).len(), 1);
    assert_eq!(peers.active().count(), 0);
    assert_eq!(peers.all().count(), 1, "the advertisement is kept");
    peers.expire(start + UNREACHABLE_GRACE + DEPARTED_TTL);
    assert_eq!(peers.all().count(), 0);
    assert_eq!(peers.saved.iter().count(), 1, "the data plane needs its addresses");
    assert_eq!(peers.next_expiry(), None);
}

#[test]
fn peer_that_was_never_reachable_is_dropped_soon_and_never_saved() {
    let (mut peers, start) = (Peers::default(), now());
    peers.merge(advertisement(1, 1, 1, &[]), OTHER, start);
    assert_eq!(peers.next_expiry(), Some(start + UNSEEN_LIFETIME));
    assert!(peers.expire(start + UNSEEN_LIFETIME).is_empty(), "it was never listed as reachable");
    assert_eq!((peers.all().count(), peers.saved.iter().count()), (0, 0));
}

#[test]
fn made_up_peers_leave_room_for_a_mesh_and_for_neighbours() {
    let (mut peers, start) = (Peers::default(), now());
    let made_up = |from: u8, number: usize| {
        let [high, low] = u16::try_from(number).unwrap().to_be_bytes();
        Advertisement { name: PeerName::from_bits([2, 0, 1, from, high, low]), ..advertisement(1, 1, 1, &[]) }
    };
    for from in [5, 6] {
        for number in 0..MAX_REPORTED_PER_NEIGHBOUR {
            assert_eq!(peers.merge(made_up(from, number), name(from), start), MergeOutcome::Newer);
        }
        assert_eq!(
            peers.merge(made_up(from, MAX_REPORTED_PER_NEIGHBOUR), name(from), start),
            MergeOutcome::Crowded
        );
    }
    for peer in peers.take_relinked() {
        peers.mark_reachable(peer, start);
    }
    assert_eq!(peers.merge(advertisement(2, 1, 1, &[]), name(7), start), MergeOutcome::Crowded);
    assert_eq!(
        peers.merge(advertisement(7, 1, 1, &[]), name(7), start),
        MergeOutcome::Newer,
        "it is a neighbour"
    );

    let lost = made_up(5, 0).name;
    peers.mark_unreachable(lost, start);
    assert_eq!(peers.merge(advertisement(2, 1, 1, &[]), name(7), start), MergeOutcome::Newer);
    assert_eq!(peers.advertisement(lost), None);
    assert_eq!(peers.take_given_up(), [lost]);
}

#[test]
fn growing_advertisement_evicts_other_peers_but_not_its_own() {
    let (mut peers, start) = (Peers::default(), now());
    peers.merge(advertisement(1, 1, 1, &[]), OTHER, start);
    let later = start + Duration::from_secs(1);
    for number in 1..MAX_REPORTED {
        let [high, low] = u16::try_from(number).unwrap().to_be_bytes();
        let made_up = Advertisement {
            name: PeerName::from_bits([2, 0, 1, 0, high, low]),
            ..advertisement(1, 1, 1, &[])
        };
        assert_eq!(peers.merge(made_up, name(5 + low % 2), later), MergeOutcome::Newer);
    }

    let mut grown = advertisement(1, 1, 2, &[2]);
    grown.links = vec![grown.links[0].clone(); MAX_ADVERTISED_LINKS];
    assert_eq!(peers.merge(grown, OTHER, later), MergeOutcome::Newer);

    let evicted = peers.take_given_up();
    assert!(!evicted.is_empty());
    assert!(!evicted.contains(&name(1)));
}

#[test]
fn departed_peer_returns_with_its_old_advertisement() {
    let start = now();
    let mut peers = Peers::default();
    peers.merge(advertisement(1, 1, 7, &[]), OTHER, start);
    peers.mark_reachable(name(1), start);
    peers.mark_unreachable(name(1), start);
    peers.expire(start + UNREACHABLE_GRACE);
    assert!(!peers.is_reachable(name(1)) && peers.active().count() == 0);
    peers.mark_reachable(name(1), start + UNREACHABLE_GRACE);
    assert_eq!(peers.active().count(), 1);
    assert!(peers.is_reachable(name(1)));
}

#[test]
fn invented_links_count_against_the_limit_also_in_later_versions() {
    let (mut peers, start) = (Peers::default(), now());
    let numbered = |number: usize| {
        let [high, low] = u16::try_from(number).unwrap().to_be_bytes();
        PeerName::from_bits([2, 0, 1, 0, high, low])
    };
    let link = advertisement(1, 1, 1, &[2]).links[0].clone();
    let links: Vec<_> =
        (0..MAX_ADVERTISED_LINKS).map(|at| AdvertisedLink { peer: numbered(at), ..link.clone() }).collect();
    for (version, links) in [(1, Vec::new()), (2, links)] {
        for number in 0..2000 {
            let advertisement = Advertisement {
                name: numbered(number),
                links: links.clone(),
                ..advertisement(1, 1, version, &[])
            };
            peers.merge(advertisement, OTHER, start);
        }
    }
    let links: usize = peers.all().map(|advertisement| advertisement.links.len()).sum();
    assert!((MAX_ADVERTISED_LINKS * 800..=MAX_ADVERTISED_LINKS * 1024).contains(&links), "{links}");
}
