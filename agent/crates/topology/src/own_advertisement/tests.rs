use weave_proto::{Nickname, PeerUid};

use super::*;
use crate::testing::{advertisement, key, name, now};

#[test]
fn first_change_is_published_at_once_and_the_next_later() {
    let (mut own, start) = (own(), now());
    let info = LocalInfo::default();
    assert!(!own.update(&info, Vec::new(), start), "nothing has changed");
    assert!(own.update(&info, links(&[2]), start));
    assert!(!own.update(&info, links(&[2, 3]), start));
    let due = own.due().unwrap();
    assert_eq!(due, start + MIN_INTERVAL + 2 * INTERVAL_PER_LINK);
    assert!(own.update(&info, links(&[2, 3]), due));
    assert_eq!(own.due(), None);
    assert_eq!(own.advertisement().version, GossipVersion(3));
}

#[test]
fn large_mesh_learns_late_of_added_links_but_soon_of_lost_ones() {
    let (mut own, start, info) = (own(), now(), LocalInfo::default());
    own.is_mesh_large = true;
    assert!(own.update(&info, links(&[2]), start));
    assert!(!own.update(&info, links(&[2, 3]), start + NEW_LINKS_INTERVAL / 2));
    assert_eq!(own.due(), Some(start + SPARE_LINKS_INTERVAL));
    own.has_new_peer = true;
    assert!(!own.update(&info, links(&[2, 3, 4]), start + NEW_LINKS_INTERVAL / 2));
    assert_eq!(own.due(), Some(start + NEW_LINKS_INTERVAL));
    assert!(own.update(&info, links(&[3]), start + NEW_LINKS_INTERVAL / 2));
}

#[test]
fn reverted_change_is_never_published() {
    let (mut own, start) = (own(), now());
    own.update(&LocalInfo::default(), links(&[2]), start);
    own.update(&LocalInfo::default(), links(&[]), start);
    assert!(!own.update(&LocalInfo::default(), links(&[2]), start));
    assert_eq!(own.due(), None);
}

#[test]
fn free_count_is_published_late_unless_it_reaches_zero() {
    let (mut own, start) = (own(), now());
    let free = |free| LocalInfo { free, ..LocalInfo::default() };
    assert!(own.update(&free(100), Vec::new(), start));
    assert!(!own.update(&free(99), Vec::new(), start + MIN_INTERVAL));
    assert_eq!(own.due(), Some(start + FREE_COUNT_INTERVAL));
    assert!(own.update(&free(0), Vec::new(), start + MIN_INTERVAL));
}

#[test]
fn advertisement_of_an_earlier_start_is_replaced() {
    let mut own = own();
    assert_eq!(
        own.on_conflicting_advertisement(&advertisement(1, 4, 900, &[]), true, now()),
        ConflictAction::Ignore
    );
    assert_eq!(
        own.on_conflicting_advertisement(&advertisement(1, 5, 900, &[]), true, now()),
        ConflictAction::Publish
    );
    assert_eq!((own.advertisement().uid, own.advertisement().version), (PeerUid(6), GossipVersion(1)));
    assert_eq!(
        own.on_conflicting_advertisement(&advertisement(1, 8, 3, &[]), true, now()),
        ConflictAction::Publish
    );
    assert_eq!(own.advertisement().uid, PeerUid(9));
}

#[test]
fn invented_advertisements_do_not_exhaust_the_counters() {
    let (mut own, start) = (own(), now());
    assert_eq!(
        own.on_conflicting_advertisement(&advertisement(1, u64::MAX, u64::MAX, &[]), true, start),
        ConflictAction::Ignore
    );
    assert_eq!(
        own.on_conflicting_advertisement(&advertisement(1, 5, u64::MAX, &[]), true, start),
        ConflictAction::Publish
    );
    assert!(own.update(&LocalInfo::default(), links(&[2]), start));
    assert_eq!((own.advertisement().uid, own.advertisement().version), (PeerUid(6), GossipVersion(2)));
}

#[test]
fn another_running_agent_is_reported_and_no_longer_answered() {
    for (is_settled, answers) in [(true, MAX_CONFLICTS), (false, MAX_CLONE_CONFLICTS)] {
        let (mut own, start) = (own(), now());
        let other = |round: usize| advertisement(1, 10 * round as u64, 1000, &[]);
        for round in 1..=answers {
            assert_eq!(
                own.on_conflicting_advertisement(&other(round), is_settled, start),
                ConflictAction::Publish
            );
        }
        assert_eq!(own.on_conflicting_advertisement(&other(99), is_settled, start), ConflictAction::GiveUp);
        own.note_duplicate("there".to_owned(), start);
        assert_eq!(own.on_conflicting_advertisement(&other(99), true, start), ConflictAction::GiveUp);
        let later = start + CONFLICT_WINDOW;
        assert_eq!(own.on_conflicting_advertisement(&other(99), is_settled, later), ConflictAction::Publish);
    }
}

#[test]
fn duplicate_holder_is_reported_once_and_expires() {
    let (mut own, start) = (own(), now());
    assert_eq!(own.duplicate_holder(start), None);
    assert!(own.note_duplicate("there".to_owned(), start));
    assert!(!own.note_duplicate("still there".to_owned(), start + CONFLICT_WINDOW / 2));
    assert_eq!(own.duplicate_holder(start + CONFLICT_WINDOW), Some("still there"));
    let end = own.duplicate_expires_at().unwrap();
    assert_eq!((own.duplicate_holder(end), end), (None, start + CONFLICT_WINDOW * 3 / 2));
    assert!(
        !own.expire_duplicate(start + CONFLICT_WINDOW)
            && own.expire_duplicate(end)
            && !own.expire_duplicate(end)
    );
    assert!(own.note_duplicate("again".to_owned(), end));
}

#[test]
fn number_of_links_in_the_advertisement_is_limited() {
    let mut own = own();
    let link = links(&[2]).remove(0);
    own.update(&LocalInfo::default(), vec![link; MAX_ADVERTISED_LINKS + 1], now());
    assert_eq!(own.advertisement().links.len(), MAX_ADVERTISED_LINKS);
}

fn links(to: &[u8]) -> Vec<AdvertisedLink> {
    advertisement(1, 1, 1, to).links
}

fn own() -> OwnAdvertisement {
    OwnAdvertisement::new(&Config {
        name: name(1),
        key: key(1),
        name_of: crate::testing::name_of,
        signer: Arc::new(crate::testing::Named(name(1))),
        uid: PeerUid(5),
        nickname: Nickname::lossy("host1"),
        features: Features::default(),
        wire: weave_proto::peer::SUPPORTED_VERSIONS,
        targets: Vec::new(),
        discovery: true,
        conn_limit: None,
        port: 6783,
        range: None,
        founders: None,
        known: Vec::new(),
    })
}
