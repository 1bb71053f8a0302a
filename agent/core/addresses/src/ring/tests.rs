use std::sync::Arc;

use proptest::prelude::*;
use weave_proto::peer::UniverseId;
use weave_proto::peer::checkpoint::ImportedEntry;
use weave_simnet::Named;

use super::*;

#[test]
fn donated_block_belongs_to_the_taker() {
    let mut ring = ring_of(&[("10.0.0.0", 1)]);

    ring.grant(cidr("10.0.0.64/26"), name(2), &notary(1)).unwrap();

    assert_eq!(owners(&ring), ["10.0.0.0-10.0.0.63 1", "10.0.0.64-10.0.0.127 2", "10.0.0.128-10.0.0.255 1"]);
    ring.check_invariants();
}

#[test]
fn donation_can_span_several_entries() {
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.96", 2)]);
    ring.grant(cidr("10.0.0.96/27"), name(1), &notary(2)).unwrap();

    ring.grant(cidr("10.0.0.0/25"), name(3), &notary(1)).unwrap();

    assert_eq!(owners(&ring), ["10.0.0.0-10.0.0.127 3", "10.0.0.128-10.0.0.255 2"]);
}

#[test]
fn end_of_the_range_can_be_donated() {
    let mut ring = ring_of(&[("10.0.0.0", 1)]);

    ring.grant(cidr("10.0.0.255/32"), name(2), &notary(1)).unwrap();

    assert_eq!(owners(&ring), ["10.0.0.0-10.0.0.254 1", "10.0.0.255-10.0.0.255 2"]);
    ring.check_invariants();
}

#[test]
fn peer_cannot_donate_addresses_of_others() {
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    let before = ring.clone();

    for block in ["10.0.0.128/25", "10.0.0.0/24", "10.0.1.0/24"] {
        let refused = ring.grant(cidr(block), name(3), &notary(1));
        assert!(matches!(refused, Err(GrantError::NotOwned)), "{block}");
    }
    assert_eq!(ring, before);
}

#[test]
fn shares_that_do_not_begin_with_the_range_are_refused() {
    for shares in [vec![], vec![(addr("10.0.0.1"), name(1))]] {
        assert!(Ring::of_shares(universe(), shares, &BTreeSet::new()).is_err());
    }
}

#[test]
fn merge_reports_what_each_side_lacks() {
    let mut mine = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    let mut theirs = mine.clone();
    theirs.grant(cidr("10.0.0.192/26"), name(3), &notary(2)).unwrap();

    assert_eq!(merge(&mut theirs.clone(), &mine, 2), Merged { peer_is_behind: true, ..Merged::default() });
    assert_eq!(merge(&mut mine, &theirs, 1), Merged { changed_here: true, ..Merged::default() });
    assert_eq!(mine, theirs);
    assert_eq!(merge(&mut mine, &theirs, 1), Merged::default());
}

#[test]
fn new_donation_is_sent_with_the_earlier_ones_of_its_giver() {
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    let first = ring.grant(cidr("10.0.0.0/27"), name(3), &notary(1)).unwrap();
    let other = ring.grant(cidr("10.0.0.128/27"), name(3), &notary(2)).unwrap();
    let second = ring.grant(cidr("10.0.0.32/27"), name(4), &notary(1)).unwrap();

    assert_eq!(ring.donations_since(&[first, other]), [first, second]);
    assert_eq!(ring.donations_since(&[first, other, second]), []);
    let to_giver = ring.grant(cidr("10.0.0.64/27"), name(2), &notary(1)).unwrap();
    assert_eq!(ring.donations_since(&[first, other, second]), [first, second, to_giver, other]);
}

#[test]
fn repeated_donation_does_not_replace_a_later_one_of_its_block() {
    let (mut ring, block) = (ring_of(&[("10.0.0.0", 1)]), cidr("10.0.0.0/27"));
    let first = ring.grant(block, name(2), &notary(1)).unwrap();
    ring.grant(block, name(1), &notary(2)).unwrap();
    let last = ring.grant(block, name(3), &notary(1)).unwrap();
    let before = ring.clone();

    for repeated in [&[first][..], &[first, last]] {
        assert_eq!(ring.add(repeated, &notary(4)), Ok(Added::Unusable));
    }
    assert_eq!(ring, before);
}

#[test]
fn donations_without_a_state_are_added_all_or_not_at_all() {
    let before = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    let (mut ring, mut theirs) = (before.clone(), before.clone());
    let received = theirs.grant(cidr("10.0.0.0/27"), name(2), &notary(1)).unwrap();
    let passed_on = theirs.grant(cidr("10.0.0.0/28"), name(3), &notary(2)).unwrap();
    let own = theirs.grant(cidr("10.0.0.128/27"), name(3), &notary(2)).unwrap();

    assert_eq!(ring.add(&[passed_on, own], &notary(4)), Ok(Added::Unusable));
    let forged = Donation { taker: name(4), ..own };
    assert!(matches!(ring.add(&[received, forged], &notary(4)), Err(Refused::Forged { .. })));
    assert_eq!(ring, before);

    assert_eq!(ring.add(&[received, passed_on, own], &notary(4)), Ok(Added::New));
    assert_eq!(ring.add(&[passed_on, own], &notary(4)), Ok(Added::Known));
    assert_eq!(ring, theirs);
}

#[test]
fn forged_donation_is_refused() {
    let mut forged = notary(3).donate(1, cidr("10.0.0.0/25"), name(3));
    forged.giver = name(1);

    for me in 1..4 {
        let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
        let merged = ring.merge(&[forged], &notary(me));
        assert!(matches!(merged.refused, Some(Refused::Forged { .. })), "{merged:?}");
        assert_eq!(ring, ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]));
    }
}

#[test]
fn donation_of_another_peers_addresses_is_refused() {
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    let stolen = notary(2).donate(1, cidr("10.0.0.0/25"), name(3));

    let merged = ring.merge(&[stolen], &notary(4));

    let refused = Refused::NotOwned { giver: name(2), block: stolen.block, taker: name(3) };
    assert_eq!(merged, Merged { changed_here: false, peer_is_behind: false, refused: Some(refused) });
}

#[test]
fn donations_back_and_forth_do_not_accumulate() {
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    for _ in 0..100 {
        ring.grant(cidr("10.0.0.128/32"), name(1), &notary(2)).unwrap();
        ring.grant(cidr("10.0.0.128/32"), name(2), &notary(1)).unwrap();
    }
    assert_eq!(ring.donations().len(), 2);
    // A peer that was away for all that time gets the same ring.
    let mut away = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    away.grant(cidr("10.0.0.128/32"), name(1), &notary(2)).unwrap();
    merge(&mut away, &ring, 3);
    assert_eq!(away, ring);
}

#[test]
fn extreme_donation_numbers_affect_only_their_signers_addresses() {
    let start = || ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    let mut ring = start();
    // Peer 1 is malicious. Each number is far above the one before, and only the last is kept.
    for number in [1 << 32, 1 << 33, u64::MAX] {
        let extreme = notary(1).donate(number, cidr("10.0.0.0/25"), name(3));
        assert_eq!(ring.merge(&[extreme], &notary(2)).refused, None);
    }
    ring.grant(cidr("10.0.0.128/26"), name(4), &notary(2)).unwrap();
    ring.grant(cidr("10.0.0.128/27"), name(2), &notary(4)).unwrap();

    // A peer that restarts or joins later gets the same ring.
    let mut later = start();
    assert_eq!(merge(&mut later, &ring, 5), Merged { changed_here: true, ..Merged::default() });
    assert_eq!(later, ring);
    let spent = GrantError::NumbersUsedUp;
    assert_eq!(ring.grant(cidr("10.0.0.0/26"), name(2), &notary(3)), Err(spent));
}

#[test]
fn full_ring_refuses_more_donations() {
    let shares = vec![(addr("10.0.0.0"), name(1)), (addr("10.0.128.0"), name(2))];
    let empty = Ring::of_shares(cidr("10.0.0.0/16"), shares, &BTreeSet::new()).unwrap();
    // Peer 1 gives each of its addresses to another invented peer.
    let gives = |host: u32| {
        let block = Cidr::host(address_at(position(addr("10.0.0.0")) + u128::from(host), addr("10.0.0.0")));
        let [_, _, high, low] = host.to_be_bytes();
        notary(1).donate(1, block, PeerName::from_bits([2, 0, 0, 1, high, low]))
    };
    let donations: Vec<Donation> = (0..=16_384).map(gives).collect();
    let mut ring = empty.clone();
    assert_eq!(ring.merge(&donations, &notary(2)).refused, Some(Refused::Large));
    assert_eq!(ring, empty);

    assert!(ring.merge(&donations[1..], &notary(2)).changed_here);
    assert_eq!(ring.grant(cidr("10.0.192.0/18"), name(3), &notary(2)), Err(GrantError::Full));
    let mut other = empty;
    other.grant(cidr("10.0.192.0/18"), name(3), &notary(2)).unwrap();

    let merged = merge(&mut ring, &other, 4);

    assert_eq!(merged, Merged { changed_here: false, peer_is_behind: false, refused: Some(Refused::Large) });
}

#[test]
fn donations_without_effect_are_neither_verified_nor_kept() {
    /// Fails if a signature is verified.
    #[derive(Debug)]
    struct Idle;
    impl weave_proto::peer::Signer for Idle {
        fn sign(&self, _: &[u8]) -> weave_proto::peer::ipam::Signature {
            unreachable!()
        }
        fn verify(&self, _: PeerName, _: &[u8], _: &weave_proto::peer::ipam::Signature) -> bool {
            panic!("a signature is checked")
        }
        fn name_of(&self, _: &weave_proto::PeerKey) -> PeerName {
            unreachable!()
        }
    }
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    ring.grant(cidr("10.0.0.0/25"), name(2), &notary(1)).unwrap();
    let before = ring.clone();
    let late = notary(3).donate(1, cidr("10.0.0.0/26"), name(3));
    let idle = Notary { signer: Arc::new(Idle), ..notary(4) };

    assert_eq!(ring.merge(&[late], &idle).refused, None);

    assert_eq!(ring, before);
}

#[test]
fn nothing_is_verified_after_a_forged_donation() {
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    let forged = Donation { giver: name(2), ..notary(1).donate(1, cidr("10.0.0.128/25"), name(1)) };
    let genuine = notary(1).donate(2, cidr("10.0.0.0/26"), name(3));

    let merged = ring.merge(&[forged, genuine], &notary(2));

    assert!(matches!(merged.refused, Some(Refused::Forged { .. })) && !merged.changed_here, "{merged:?}");
}

#[test]
fn heir_owns_the_addresses_while_the_removal_is_in_force() {
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);

    assert!(ring.set_heirs(BTreeMap::from([(name(2), name(1))])));
    ring.grant(cidr("10.0.0.192/26"), name(3), &notary(1)).unwrap();
    assert_eq!(
        owners(&ring),
        ["10.0.0.0-10.0.0.127 1", "10.0.0.128-10.0.0.191 1", "10.0.0.192-10.0.0.255 3"]
    );

    assert!(ring.set_heirs(BTreeMap::new()));
    assert_eq!(owners(&ring), ["10.0.0.0-10.0.0.127 1", "10.0.0.128-10.0.0.255 2"]);
}

#[test]
fn unseen_donation_of_a_removed_peer_stays_valid() {
    let start = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    let mut unseen = start.clone();
    unseen.grant(cidr("10.0.0.192/26"), name(3), &notary(2)).unwrap();
    let mut inherited = start;
    inherited.set_heirs(BTreeMap::from([(name(2), name(1))]));
    inherited.grant(cidr("10.0.0.128/25"), name(4), &notary(1)).unwrap();

    unseen.set_heirs(inherited.heirs().clone());
    let before = unseen.clone();
    merge(&mut unseen, &inherited, 3);
    merge(&mut inherited, &before, 1);

    assert_eq!(unseen, inherited);
}

#[test]
fn checkpoint_replaces_the_donations_that_it_contains_and_keeps_the_others() {
    let mut known = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2)]);
    known.grant(cidr("10.0.0.64/26"), name(3), &notary(1)).unwrap();
    let mut later = known.clone();
    later.grant(cidr("10.0.0.32/27"), name(4), &notary(1)).unwrap();

    // Peer 1 inherits what it gave to peer 3.
    let ring = later.rebased(known.checkpoint(1, &BTreeMap::from([(name(3), name(1))]))).unwrap();

    assert_eq!(ring.donations().len(), 1);
    assert_eq!(later.losers(&ring), BTreeSet::from([name(3)]));
    assert_eq!(
        [addr("10.0.0.32"), addr("10.0.0.64")].map(|it| ring.owner_of(it)),
        [Some(name(4)), Some(name(1))]
    );
}

#[test]
fn replaced_donation_does_not_take_effect_again_after_a_checkpoint() {
    let mut ring = ring_of(&[("10.0.0.0", 1)]);
    ring.grant(cidr("10.0.0.128/25"), name(2), &notary(1)).unwrap();
    ring.grant(cidr("10.0.0.192/26"), name(1), &notary(2)).unwrap();
    let outdated = ring.clone();
    ring.grant(cidr("10.0.0.192/26"), name(2), &notary(1)).unwrap();

    let later = outdated.rebased(ring.checkpoint(1, &BTreeMap::new())).unwrap();

    assert_eq!(later.ranges(), ring.ranges());
}

#[test]
fn unsigned_rings_merge_to_the_later_one_in_any_order() {
    let entry = |token, owner, takeovers, version| ImportedEntry {
        token: addr(token),
        owner: name(owner),
        takeovers,
        version,
    };
    let first = vec![entry("10.0.0.0", 1, 0, 1), entry("10.0.0.128", 2, 0, 3)];
    let given = vec![entry("10.0.0.0", 1, 0, 1), entry("10.0.0.128", 2, 0, 3), entry("10.0.0.192", 3, 0, 2)];
    // The heir of peer 2 did not know of its donation.
    let inherited = vec![entry("10.0.0.0", 1, 0, 1), entry("10.0.0.128", 1, 1, 1)];

    for (earlier, later) in [(&first, &given), (&first, &inherited), (&given, &inherited)] {
        assert_eq!(
            [merge_imported(earlier, later), merge_imported(later, earlier)],
            [later.clone(), later.clone()]
        );
    }
}

#[test]
fn adjacent_entries_of_one_owner_are_one_range() {
    let mut ring = ring_of(&[("10.0.0.0", 1), ("10.0.0.128", 2), ("10.0.0.192", 1)]);
    ring.grant(cidr("10.0.0.128/27"), name(1), &notary(2)).unwrap();

    assert_eq!(ring.ranges_of(name(1)), [span("10.0.0.0", "10.0.0.159"), span("10.0.0.192", "10.0.0.255")]);
    assert_eq!(ring.sizes(), BTreeMap::from([(name(1), 224), (name(2), 32)]));
}

proptest! {
    /// Four peers donate blocks and merge each other's rings in any order.
    #[test]
    fn honest_peers_merge_in_any_order_to_one_ring(
        events in prop::collection::vec((0_u8..4, 0_u8..4, 0_u8..=255, 24_u8..=32, any::<bool>()), 1..60),
    ) {
        let first = ring_of(&[("10.0.0.0", 0), ("10.0.0.64", 1), ("10.0.0.128", 2), ("10.0.0.192", 3)]);
        let mut rings = vec![first; 4];
        for (who, whom, host, prefix, is_merge) in events {
            let (me, other) = (usize::from(who), usize::from(whom));
            if is_merge {
                let theirs = rings[other].clone();
                prop_assert_eq!(merge(&mut rings[me], &theirs, who).refused, None);
            } else {
                let block = Cidr::containing(IpAddr::from([10, 0, 0, host]), prefix).unwrap();
                let _ = rings[me].grant(block, name(whom), &notary(who));
            }
            rings[me].check_invariants();
        }
        // A peer without addresses merges the rings in different orders.
        let merge_all = |order: [usize; 4]| order.iter().fold(rings[order[0]].clone(), |mut merged, index| {
            merge(&mut merged, &rings[*index], 9);
            merged
        });
        let all = merge_all([0, 1, 2, 3]);
        all.check_invariants();
        prop_assert_eq!(&merge_all([3, 1, 0, 2]), &all);
        prop_assert_eq!(&merge_all([2, 3, 1, 0]), &all);
        // No two peers own the same address by their own rings.
        for (index, ring) in (0..).zip(&rings) {
            for range in ring.ranges_of(name(index)) {
                prop_assert_eq!(all.owner_of(range.first()), Some(name(index)));
            }
        }
    }

    /// Peer 3 is removed. Its heir gives away what it inherits, and each peer receives this at another time.
    #[test]
    fn donations_and_removals_in_any_order_give_one_ring(
        events in prop::collection::vec((0_u8..4, 0_u8..4, 0_u8..=255, 24_u8..=32, 0_u8..3), 1..60),
    ) {
        let heirs = BTreeMap::from([(name(3), name(0))]);
        let first = ring_of(&[("10.0.0.0", 0), ("10.0.0.64", 1), ("10.0.0.128", 2), ("10.0.0.192", 3)]);
        let mut rings = vec![first; 4];
        for (who, whom, host, prefix, event) in events {
            let (me, other) = (usize::from(who), usize::from(whom));
            let theirs = rings[other].clone();
            match event {
                0 => {
                    merge(&mut rings[me], &theirs, who);
                }
                1 => {
                    rings[me].set_heirs(heirs.clone());
                }
                _ => {
                    let block = Cidr::containing(IpAddr::from([10, 0, 0, host]), prefix).unwrap();
                    let _ = rings[me].grant(block, name(whom), &notary(who));
                }
            }
            rings[me].check_invariants();
        }

        for ring in &mut rings {
            ring.set_heirs(heirs.clone());
        }
        let pairs = || (0..4).flat_map(|me| (1..4).map(move |next| (me, (me + next) % 4)));
        let exchange = |rings: &mut Vec<Ring>| pairs().fold(false, |changed, (me, other)| {
            let theirs = rings[other].clone();
            merge(&mut rings[me], &theirs, 9).changed_here || changed
        });
        prop_assert!((0..4).any(|_| !exchange(&mut rings)), "the peers never stop exchanging donations");
        for ring in &rings {
            prop_assert_eq!(ring, &rings[0]);
        }
    }

    /// Peer 3 signs any donation and repeats others' signatures. The other peers keep their addresses.
    #[test]
    fn no_signed_donation_takes_addresses_from_another_peer(
        claims in prop::collection::vec((0_u64..9, 0_u8..4, 0_u8..=255, 24_u8..=32, 0_u8..4), 1..20),
    ) {
        let mut ring = ring_of(&[("10.0.0.0", 0), ("10.0.0.64", 1), ("10.0.0.128", 2), ("10.0.0.192", 3)]);
        let donation = |(number, giver, host, prefix, taker): (u64, u8, u8, u8, u8)| {
            let block = Cidr::containing(IpAddr::from([10, 0, 0, host]), prefix).unwrap();
            Donation { giver: name(giver), ..notary(3).donate(number, block, name(taker)) }
        };
        let claims: Vec<Donation> = claims.into_iter().map(donation).collect();

        ring.merge(&claims, &notary(0));

        ring.check_invariants();
        for (index, token) in [(0, "10.0.0.0"), (1, "10.0.0.64"), (2, "10.0.0.128")] {
            let share = AddressRange::new(addr(token), address_at(position(addr(token)) + 63, addr(token))).unwrap();
            let owned = ring.spans().filter(|(span, _)| span.last() >= share.first() && span.first() <= share.last());
            owned.for_each(|(span, entry)| assert_eq!(entry.owner, name(index), "{span}"));
        }
    }
}

fn merge(ring: &mut Ring, theirs: &Ring, me: u8) -> Merged {
    let donations: Vec<Donation> = theirs.donations().copied().collect();
    ring.merge(&donations, &notary(me))
}

fn ring_of(shares: &[(&str, u8)]) -> Ring {
    Ring::of_shares(
        universe(),
        shares.iter().map(|(token, owner)| (addr(token), name(*owner))).collect(),
        &BTreeSet::new(),
    )
    .unwrap()
}

fn owners(ring: &Ring) -> Vec<String> {
    ring.spans().map(|(span, entry)| format!("{span} {}", entry.owner.mac()[5])).collect()
}

fn notary(me: u8) -> Notary {
    Notary { me: name(me), universe: UniverseId(7), signer: Arc::new(Named(name(me))) }
}

fn universe() -> Cidr {
    cidr("10.0.0.0/24")
}

fn span(first: &str, last: &str) -> AddressRange {
    AddressRange::new(addr(first), addr(last)).unwrap()
}

fn cidr(text: &str) -> Cidr {
    text.parse().unwrap()
}

fn addr(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}
