use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::peer::ipam::{Decision, Donation, Removal, UniverseState};
use weave_simnet::Named;

use super::*;
use weave_proto::peer::Signer;

#[test]
fn universe_id_is_the_same_in_all_versions() {
    let founding = Founding { founders: BTreeSet::from([name(1), name(2)]), nonce: 7 };

    // The value must never change, because peers of different versions compare it.
    assert_eq!(universe_id(range("10.32.0.0/12"), &founding), UniverseId(0x7b0e_6fbd_8773_3418));
}

#[test]
fn universe_id_depends_on_range_founders_and_nonce() {
    let founding = Founding { founders: BTreeSet::from([name(1), name(2)]), nonce: 7 };
    let ids = BTreeSet::from([
        universe_id(range("10.32.0.0/12"), &founding),
        universe_id(range("10.32.0.0/13"), &founding),
        universe_id(range("10.32.0.0/12"), &Founding { nonce: 8, ..founding.clone() }),
        universe_id(range("10.32.0.0/12"), &Founding { founders: BTreeSet::from([name(1)]), ..founding }),
    ]);

    assert_eq!(ids.len(), 4);
}

#[test]
fn digest_depends_on_each_donation_and_removal() {
    let donation = Donation {
        number: 1,
        giver: name(1),
        block: range("10.32.0.0/14"),
        taker: name(2),
        signature: Named(name(1)).sign(b""),
    };
    let other = Donation { taker: name(3), ..donation };
    let removal = |in_force| {
        let decision = Decision { heir: name(1), in_force, acknowledged: BTreeMap::new() };
        BTreeMap::from([(name(2), Removal::Decided(decision))])
    };
    let states = [
        founded(vec![], BTreeMap::new()),
        founded(vec![donation], BTreeMap::new()),
        founded(vec![other], BTreeMap::new()),
        founded(vec![donation], removal(false)),
        founded(vec![donation], removal(true)),
    ];

    assert_eq!(BTreeSet::from(states.each_ref().map(digest)).len(), 5);
    assert_eq!(digest(&states[0]), digest(&states[0].clone()));
}

fn founded(donations: Vec<Donation>, removals: BTreeMap<PeerName, Removal>) -> IpamState {
    let founding = Founding { founders: BTreeSet::from([name(1)]), nonce: 1 };
    let founded = UniverseState { founding, donations, removals };
    IpamState { range: range("10.32.0.0/12"), phase: IpamPhase::Founded(Box::new(founded)) }
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}

fn range(text: &str) -> Cidr {
    text.parse().unwrap()
}
