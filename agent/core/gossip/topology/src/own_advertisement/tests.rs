use weave_proto::{Nickname, PeerUid};

use super::*;
use crate::testing::{advertisement, key, name, now};

#[test]
fn first_change_is_published_at_once_and_the_next_later() {
    let (mut own, start) = (own(), now());
    assert!(!own.update(Vec::new(), start), "nothing has changed");
    assert!(own.update(links(&[2]), start));
    assert!(!own.update(links(&[2, 3]), start));
    let due = own.due().unwrap();
    assert_eq!(due, start + MIN_INTERVAL + 2 * INTERVAL_PER_LINK);
    assert!(own.update(links(&[2, 3]), due));
    assert_eq!(own.due(), None);
    assert_eq!(own.advertisement().version, GossipVersion(3));
}

#[test]
fn large_mesh_learns_late_of_added_links_but_soon_of_lost_ones() {
    let (mut own, start) = (own(), now());
    own.set_mesh_large(true);
    assert!(own.update(links(&[2]), start));
    assert!(!own.update(links(&[2, 3]), start + NEW_LINKS_INTERVAL / 2));
    assert_eq!(own.due(), Some(start + SPARE_LINKS_INTERVAL));
    own.mark_new_links_needed();
    assert!(!own.update(links(&[2, 3, 4]), start + NEW_LINKS_INTERVAL / 2));
    assert_eq!(own.due(), Some(start + NEW_LINKS_INTERVAL));
    assert!(own.update(links(&[3]), start + NEW_LINKS_INTERVAL / 2));
}

#[test]
fn reverted_change_is_never_published() {
    let (mut own, start) = (own(), now());
    own.update(links(&[2]), start);
    own.update(links(&[]), start);
    assert!(!own.update(links(&[2]), start));
    assert_eq!(own.due(), None);
}

#[test]
fn free_count_is_published_late_unless_it_reaches_zero() {
    let (mut own, start) = (own(), now());
    let free = |free| LocalInfo { free, ..LocalInfo::default() };
    own.set_info(free(100));
    assert!(own.update(Vec::new(), start));
    own.set_info(free(99));
    assert!(!own.update(Vec::new(), start + MIN_INTERVAL));
    assert_eq!(own.due(), Some(start + FREE_COUNT_INTERVAL));
    own.set_info(free(0));
    assert!(own.update(Vec::new(), start + MIN_INTERVAL));
}

#[test]
fn larger_uid_keeps_the_count_of_versions() {
    let mut own = own();
    own.raise_uid(PeerUid(6));
    assert!(own.update(links(&[2]), now()));
    assert_eq!((own.advertisement().uid, own.advertisement().version), (PeerUid(6), GossipVersion(2)));
}

#[test]
fn number_of_links_in_the_advertisement_is_limited() {
    let mut own = own();
    let link = links(&[2]).remove(0);
    own.update(vec![link; MAX_ADVERTISED_LINKS + 1], now());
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
