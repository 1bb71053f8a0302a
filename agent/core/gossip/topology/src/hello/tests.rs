use weave_proto::peer::{Features, UniverseId};
use weave_proto::{Nickname, PeerName, PeerUid};

use super::*;

#[test]
fn highest_common_version_is_chosen() {
    let (mine, theirs) = (hello(1), hello(2));
    assert_eq!(check(&mine, &theirs), Ok(WireVersion(5)));
}

#[test]
fn versions_must_overlap() {
    for (mine, theirs, expected) in [
        ((4, 5), (5, 6), Some(5)),
        ((1, 5), (3, 4), Some(4)),
        ((5, 5), (4, 5), Some(5)),
        ((1, 2), (3, 4), None),
        ((4, 3), (3, 4), None),
    ] {
        let mine = Hello { lowest: WireVersion(mine.0), highest: WireVersion(mine.1), ..hello(1) };
        let theirs = Hello { lowest: WireVersion(theirs.0), highest: WireVersion(theirs.1), ..hello(2) };
        match (check(&mine, &theirs), expected) {
            (Ok(version), Some(expected)) => assert_eq!(version, WireVersion(expected)),
            (Err(refusal), None) => assert_eq!(refusal.code, RefusalCode::Version),
            (result, expected) => panic!("{result:?} instead of {expected:?}"),
        }
    }
}

#[test]
fn hello_without_a_required_feature_is_refused() {
    // These bits are in every hello of 0.6.0, which in turn needs them from its peers.
    let bits = [5, 6, 7, 9, 12, 14, 19, 22].map(|bit| 1 << bit);
    assert_eq!(Features::REQUIRED, Features(bits.iter().sum()));
    for bit in bits {
        let old = Hello { features: Features(!bit), ..hello(2) };
        let refusal = check(&hello(1), &old).unwrap_err();
        assert_eq!(refusal.code, RefusalCode::Version);
        assert!(refusal.text.contains("(host2) runs"), "{}", refusal.text);
    }
}

#[test]
fn self_connection_differs_from_a_cloned_agent() {
    let mine = hello(1);
    assert_eq!(check(&mine, &mine).unwrap_err().code, RefusalCode::SelfConnection);
    let clone = Hello { instance: 77, nickname: Nickname::lossy("clone"), ..hello(1) };
    let refusal = check(&mine, &clone).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::NameCollision);
    assert!(refusal.text.contains("host1") && refusal.text.contains("clone"), "{}", refusal.text);
}

#[test]
fn second_key_for_a_name_is_refused() {
    let mine = hello(1);
    let same_name =
        check_hellos(HelloSide { hello: &mine, key: key(1) }, HelloSide { hello: &mine, key: key(9) }, None);
    assert_eq!(same_name.unwrap_err().code, RefusalCode::NameCollision);
    let theirs = hello(2);
    let known_otherwise = check_hellos(
        HelloSide { hello: &mine, key: key(1) },
        HelloSide { hello: &theirs, key: key(2) },
        Some(key(3)),
    );
    let refusal = known_otherwise.unwrap_err();
    assert_eq!(refusal.code, RefusalCode::NameCollision);
    assert!(refusal.text.contains(&key(2).to_string()) && refusal.text.contains(&key(3).to_string()));
}

#[test]
fn range_is_checked_before_split_and_founders() {
    let mine = hello(1);
    let theirs = Hello {
        range: Some("10.40.0.0/13".parse().unwrap()),
        universe: Some(UniverseId(2)),
        founders: Some(5),
        ..hello(2)
    };
    let mine = Hello { universe: Some(UniverseId(1)), ..mine };
    assert_eq!(check(&mine, &theirs).unwrap_err().code, RefusalCode::Range);
    let theirs = Hello { range: mine.range, ..theirs };
    assert_eq!(check(&mine, &theirs).unwrap_err().code, RefusalCode::Universe);
    let theirs = Hello { universe: None, ..theirs };
    assert!(check(&mine, &theirs).is_ok(), "after the split, the number of founders does not matter");
    let mine = Hello { universe: None, ..mine };
    assert_eq!(check(&mine, &theirs).unwrap_err().code, RefusalCode::FounderCount);
    assert!(check(&mine, &Hello { founders: None, range: None, ..theirs }).is_ok());
}

#[test]
fn both_ends_get_the_same_refusal() {
    let mine = Hello { universe: Some(UniverseId(1)), ..hello(1) };
    let others = [
        Hello { range: Some("10.40.0.0/13".parse().unwrap()), ..hello(2) },
        Hello { universe: Some(UniverseId(2)), ..hello(2) },
        Hello { lowest: WireVersion(8), highest: WireVersion(9), ..hello(2) },
    ];
    for theirs in others {
        let here = check(&mine, &theirs).unwrap_err();
        assert_eq!(here, check(&theirs, &mine).unwrap_err());
        assert!(here.text.contains("host1") && here.text.contains("host2"), "{}", here.text);
    }
    let (one, other) = (hello(1), Hello { founders: Some(7), ..hello(2) });
    let here = check(&one, &other).unwrap_err();
    assert_eq!(here, check(&other, &one).unwrap_err());
    assert!(here.text.contains('3') && here.text.contains('7'), "{}", here.text);
    let clone = Hello { instance: 77, ..one.clone() };
    assert_eq!(check(&one, &clone), check(&clone, &one));
}

fn check(mine: &Hello, theirs: &Hello) -> Result<WireVersion, Refusal> {
    let key_of = |hello: &Hello| key(hello.name.mac()[5]);
    check_hellos(
        HelloSide { hello: mine, key: key_of(mine) },
        HelloSide { hello: theirs, key: key_of(theirs) },
        None,
    )
}

fn key(number: u8) -> PeerKey {
    PeerKey([number; 32])
}

fn hello(number: u8) -> Hello {
    Hello {
        lowest: WireVersion(4),
        highest: WireVersion(5),
        name: PeerName::from_bits([2, 0, 0, 0, 0, number]),
        uid: PeerUid(1),
        nickname: Nickname::lossy(&format!("host{number}")),
        nonce: 0,
        instance: u64::from(number),
        range: Some("10.32.0.0/12".parse().unwrap()),
        universe: None,
        founders: Some(3),
        features: Features::REQUIRED,
    }
}
