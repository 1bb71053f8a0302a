//! Sends random states and requests. The allocator accepts or rejects them, and its invariants hold.

use proptest::prelude::*;
use weave_proto::peer::checkpoint::{
    Checkpoint, CheckpointState, ImportedEntry, Owner, SignedCheckpoint, Stance,
};
use weave_proto::peer::ipam::{
    Accepted, Ballot, Candidacy, Decision, Donation, Electorate, HeirProposal, Removal, RemovalOpinion,
    Signature, UniverseState, Vote,
};
use weave_simnet::Named;

use super::*;
use weave_proto::peer::Signer;

proptest! {
    #[test]
    fn no_message_breaks_the_invariants(
        restored in prop::option::of(states()),
        messages in prop::collection::vec((states(), 0_u8..4, any::<bool>()), 1..12),
    ) {
        let now = start();
        let mode = Mode::Consensus { founders: NonZeroU16::new(2) };
        let restored = Restored { state: restored, ..Restored::default() };
        let Ok(mut ipam) = Ipam::new(config(1, mode), restored, 0, now) else { return Ok(()) };
        let peers = (0..4).map(|index| (name(index), ReachablePeer { free: 9 })).collect();
        ipam.handle_peers(peers, now);
        for (second, (state, from, directed)) in (0..).zip(messages) {
            let now = now + Duration::from_secs(second);
            let universe = ipam.universe_id().unwrap_or(UniverseId(0));
            // The result does not matter: the allocator checks its invariants after each step.
            let _ = if directed {
                let state = Box::new(state);
                ipam.handle_directed(name(from), SpaceMessage::Granted { token: 1, state }, now)
            } else {
                ipam.handle_gossip(name(from), state, now)
            };
            let _ = ipam.handle_directed(
                name(from),
                SpaceMessage::Request { token: second, universe, want: SpaceNeed::Balance { owned: u64::MAX } },
                now,
            );
            ipam.handle_request(RequestId(2 * second), add(&second.to_string()), now);
            let remove = Request::RemovePeer { peer: name(from) };
            ipam.handle_request(RequestId(2 * second + 1), remove, now);
            ipam.handle_timeout(now + Duration::from_millis(500));
            let _ = ipam.status(now);
            drain(&mut ipam);
        }
        ipam.check_invariants();
    }
}

fn states() -> impl Strategy<Value = IpamState> {
    let electing = prop::collection::btree_map(names(), candidacies(), 0..4).prop_map(IpamPhase::Electing);
    let founded = (foundings(), donations(), prop::collection::btree_map(names(), removals(), 0..4))
        .prop_map(|(founding, donations, removals)| {
            IpamPhase::Founded(Box::new(UniverseState { founding, donations, removals }))
        });
    let universes = prop_oneof![9 => Just(range()), 1 => Just("fd00::/120".parse().unwrap())];
    (universes, prop_oneof![electing, founded, checkpointed()])
        .prop_map(|(universe, phase)| IpamState { range: universe, phase })
}

/// Generates states of one universe. Their signatures are valid, so that they are read to the end.
fn checkpointed() -> impl Strategy<Value = IpamPhase> {
    let founding = Founding { founders: (0..3).map(name).collect(), nonce: 0 };
    let id = hash::universe_id(range(), &founding);
    let notary = move |me| Notary { me, universe: id, signer: Arc::new(Named(me)) };
    let signed = (checkpoints(), sets(), donations()).prop_map(move |(checkpoint, by, evidence)| {
        let signatures = by.into_iter().map(|by| (by, notary(by).approve(&checkpoint))).collect();
        Base::Checkpoint(SignedCheckpoint { checkpoint, signatures, evidence })
    });
    let imported = (tokens(), names(), attempts(), attempts())
        .prop_map(|(token, owner, takeovers, version)| ImportedEntry { token, owner, takeovers, version });
    let bases = prop_oneof![
        Just(Base::FirstSplit),
        prop::collection::vec(imported, 0..3).prop_map(Base::Imported),
        signed
    ];
    let stances =
        prop::collection::btree_map(names(), (extreme(), sets(), any::<bool>(), votes(checkpoints())), 0..4);
    (bases, donations(), stances).prop_map(move |(base, donations, stances)| {
        let number = if let Base::Checkpoint(signed) = &base { signed.checkpoint.number } else { 0 };
        let opinions = stances.into_iter().map(|(by, (version, removes, yields, vote))| {
            (by, notary(by).sign_opinion(number, version, Stance { removes, yields, vote, approval: None }))
        });
        let donations =
            donations.iter().map(|it| notary(it.giver).donate(it.number, it.block, it.taker)).collect();
        let universe = UniverseState { founding: founding.clone(), donations, removals: BTreeMap::new() };
        IpamPhase::Checkpointed(Box::new(CheckpointState { universe, base, opinions: opinions.collect() }))
    })
}

fn checkpoints() -> impl Strategy<Value = Checkpoint> {
    let numbers = prop_oneof![4 => extreme(), 1 => Just(u64::MAX >> 16)];
    let removed = prop::collection::vec((names(), names()), 0..3);
    (numbers, prop::collection::btree_map(tokens(), names(), 0..4), extreme(), removed).prop_map(
        |(number, entries, settled, removed)| {
            let names: BTreeSet<PeerName> = entries.values().copied().collect();
            let owners = names.into_iter().map(|name| Owner { name, settled }).collect();
            Checkpoint { number, owners, entries: entries.into_iter().collect(), removed }
        },
    )
}

fn tokens() -> impl Strategy<Value = IpAddr> {
    prop_oneof![Just(0), 0_u8..20].prop_map(|third| [10, 32, third, 0].into())
}

fn candidacies() -> impl Strategy<Value = Candidacy> {
    let leaving = prop::collection::btree_set(electorates(), 0..3);
    (extreme(), 0_u16..4, attempts(), prop::option::of(electorates()), leaving, votes(foundings())).prop_map(
        |(version, founders, attempt, lock, leaving, vote)| Candidacy {
            version,
            founders,
            attempt,
            lock,
            leaving,
            vote,
        },
    )
}

fn removals() -> impl Strategy<Value = Removal> {
    let inheritances = (names(), sets()).prop_map(|(heir, electors)| HeirProposal { heir, electors });
    let opinions = (extreme(), any::<bool>(), votes(inheritances), signatures())
        .prop_map(|(version, asks, vote, signature)| RemovalOpinion { version, asks, vote, signature });
    let acknowledged = prop::collection::btree_map(names(), signatures(), 0..4);
    prop_oneof![
        prop::collection::btree_map(names(), opinions, 0..4).prop_map(Removal::Pending),
        (names(), any::<bool>(), acknowledged).prop_map(|(heir, in_force, acknowledged)| {
            Removal::Decided(Decision { heir, in_force, acknowledged })
        }),
    ]
}

fn donations() -> impl Strategy<Value = Vec<Donation>> {
    let donation = (extreme(), names(), (any::<u8>(), 20_u8..=32), names(), signatures());
    let donation = donation.prop_map(|(number, giver, (last, prefix), taker, signature)| {
        let block = Cidr::containing([10, 32, 0, last].into(), prefix).unwrap();
        Donation { number, giver, block, taker, signature }
    });
    prop::collection::vec(donation, 0..6)
}

fn signatures() -> impl Strategy<Value = Signature> {
    names().prop_map(|peer| Named(peer).sign(b"anything"))
}

fn votes<V: Clone + std::fmt::Debug>(values: impl Strategy<Value = V>) -> impl Strategy<Value = Vote<V>> {
    let accepted = (ballots(), values).prop_map(|(ballot, value)| Accepted { ballot, value });
    (prop::option::of(ballots()), prop::option::of(accepted))
        .prop_map(|(promised, accepted)| Vote { promised, accepted })
}

fn ballots() -> impl Strategy<Value = Ballot> {
    (extreme(), names()).prop_map(|(round, proposer)| Ballot { round, proposer })
}

fn electorates() -> impl Strategy<Value = Electorate> {
    (attempts(), sets()).prop_map(|(attempt, members)| Electorate { attempt, members })
}

fn foundings() -> impl Strategy<Value = Founding> {
    sets().prop_map(|founders| Founding { founders, nonce: 0 })
}

fn sets() -> impl Strategy<Value = BTreeSet<PeerName>> {
    prop::collection::btree_set(names(), 0..4)
}

fn names() -> impl Strategy<Value = PeerName> {
    (0_u8..4).prop_map(name)
}

fn attempts() -> impl Strategy<Value = u32> {
    prop_oneof![4 => 0_u32..4, 1 => Just(u32::MAX)]
}

fn extreme() -> impl Strategy<Value = u64> {
    prop_oneof![4 => 0_u64..4, 1 => Just(u64::MAX)]
}
