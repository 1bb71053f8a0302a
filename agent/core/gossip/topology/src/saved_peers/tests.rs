use std::net::{IpAddr, Ipv4Addr};

use super::*;
use crate::testing::{addr, advertisement, name, now};

const OVERLAY: Option<IpAddr> = Some(IpAddr::V4(Ipv4Addr::new(10, 32, 0, 1)));

#[test]
fn tunnel_address_is_forgotten_with_its_peer() {
    let mut saved = SavedPeers::default();
    saved.update(&advertisement(1, 1, 1, &[]), now());
    saved.set_tunnel_address(name(1), addr(8).ip());
    saved.set_tunnel_address(name(2), addr(9).ip());
    assert_eq!(saved.tunnel_addresses.len(), 1, "the second peer is unknown");
    saved.forget(name(1));
    assert!(saved.tunnel_addresses.is_empty());
}

#[test]
fn changes_are_saved_once_and_a_restart_keeps_the_overlay_address() {
    let mut saved = SavedPeers::default();
    saved.update(&Advertisement { overlay: OVERLAY, ..advertisement(1, 1, 1, &[]) }, now());
    saved.set_address(name(1), addr(1));
    let unsaved = saved.take_unsaved();
    assert_eq!(unsaved.len(), 1);
    assert_eq!((unsaved[0].overlay, unsaved[0].underlay), (OVERLAY, Some(addr(1))));
    saved.update(&advertisement(1, 2, 1, &[]), now());
    assert!(!saved.has_unsaved(), "the restarted peer does not know its address yet");
    saved.set_address(name(1), addr(1));
    assert!(!saved.has_unsaved());
    saved.choose_address(name(1), &[addr(2), addr(1)]);
    assert!(!saved.has_unsaved(), "another peer still sees it at the old address");
    saved.choose_address(name(1), &[addr(2)]);
    assert_eq!(saved.take_unsaved()[0].underlay, Some(addr(2)));
}

#[test]
fn only_a_new_path_to_pods_must_be_saved_at_once() {
    let mut saved = SavedPeers::default();
    saved.update(&advertisement(1, 1, 1, &[]), now());
    saved.set_address(name(1), addr(1));
    assert!(saved.has_unsaved() && !saved.path_unsaved, "there is no overlay address yet");
    saved.take_unsaved();
    saved.update(&Advertisement { overlay: OVERLAY, ..advertisement(1, 1, 2, &[]) }, now());
    assert!(saved.path_unsaved);
    saved.take_unsaved();
    assert!(!saved.path_unsaved);
    saved.set_address(name(1), addr(2));
    assert!(saved.path_unsaved, "the peer has moved");
}

#[test]
fn restored_peer_is_searched_for_until_the_timeout() {
    let start = now();
    let mut before = SavedPeers::default();
    before.update(&advertisement(1, 1, 1, &[]), start);
    before.set_address(name(1), addr(1));
    let mut saved = SavedPeers::new(before.take_unsaved(), start);
    assert_eq!(saved.lost().map(|it| (it.name, it.underlay)).collect::<Vec<_>>(), [(name(1), Some(addr(1)))]);
    assert_eq!(saved.next_expiry(), Some(start + SEARCH_TIMEOUT));
    assert_eq!(saved.expire(start + SEARCH_TIMEOUT), [name(1)]);
    assert_eq!(saved.lost().count(), 0);
    assert_eq!(saved.next_expiry(), None);
    assert_eq!(saved.iter().count(), 1);
}
