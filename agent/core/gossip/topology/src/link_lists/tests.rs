use std::cell::Cell;
use std::net::Ipv4Addr;

use weave_proto::{Nickname, PeerUid};

use super::*;
use crate::testing::{addr, name};

/// Links of each peer. Six updates are needed for all.
const LINKS: usize = 1_000;

#[test]
fn update_reads_a_portion_and_the_last_one_completes_the_lists() {
    let mut lists = LinkLists::default();
    let mut peers: Vec<PeerStatus> = (0..=u8::MAX).map(peer).collect();
    let version = Cell::new(1);
    let read = Cell::new(0);
    let links_of = |_| {
        read.set(read.get() + LINKS);
        vec![link(version.get()); LINKS]
    };
    lists.mark_changed();
    lists.update(&mut peers, links_of);
    assert!(lists.is_outdated());
    for newest in [1, 2] {
        version.set(newest);
        lists.mark_changed();
        for _ in 0..peers.len() * LINKS / LINKS_PER_UPDATE + 1 {
            assert!(lists.is_outdated());
            read.set(0);
            lists.update(&mut peers, links_of);
            assert!(read.get() < LINKS_PER_UPDATE + LINKS, "{} links were read", read.get());
        }
        assert!(!lists.is_outdated());
        assert!(peers.iter().all(|peer| peer.links[..] == vec![link(newest); LINKS]));
    }
    lists.update(&mut peers[..1], |_| panic!("the lists are up to date"));
    assert_eq!(lists.lists.len(), 1, "the lists of gone peers are dropped");
}

fn peer(number: u8) -> PeerStatus {
    PeerStatus {
        name: name(number),
        nickname: Nickname::lossy("host"),
        uid: PeerUid(1),
        version: 1,
        overlay: Some(Ipv4Addr::LOCALHOST.into()),
        reachable: true,
        links: Arc::default(),
        method: None,
    }
}

fn link(to: u8) -> PeerLinkStatus {
    PeerLinkStatus { peer: name(to), nickname: None, address: addr(to), outbound: true, established: true }
}
