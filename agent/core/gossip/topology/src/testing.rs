//! Helpers for the tests of this crate.
#![expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Instant;

use weave_proto::codec::advertisement_text;
use weave_proto::peer::{
    AdvertisedLink, Advertisement, AdvertisementSignature, Features, GossipVersion, Hello, Signer as _,
    WireVersion,
};
use weave_proto::{Nickname, PeerKey, PeerName, PeerUid};
pub(crate) use weave_simnet::Named;

use crate::links::{Link, Links};
use crate::{Direction, LinkId, LinkUp};

pub(crate) fn now() -> Instant {
    Instant::now()
}

pub(crate) fn name(number: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, number])
}

pub(crate) fn key(number: u8) -> PeerKey {
    PeerKey([number; 32])
}

/// Stands for the hash of a key. The first byte of a test key is the number of its peer.
pub(crate) fn name_of(key: &PeerKey) -> PeerName {
    name(key.0[0])
}

pub(crate) fn addr(number: u8) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, number)), 6783)
}

pub(crate) fn advertisement(number: u8, uid: u64, version: u64, links: &[u8]) -> Advertisement {
    let link = |&peer: &u8| AdvertisedLink { peer: name(peer), addr: addr(peer), outbound: number < peer };
    let mut links: Vec<AdvertisedLink> = links.iter().map(link).collect();
    links.sort();
    let advertisement = Advertisement {
        name: name(number),
        key: key(number),
        uid: PeerUid(uid),
        version: GossipVersion(version),
        nickname: Nickname::lossy(&format!("host{number}")),
        overlay: None,
        free: 0,
        features: Features::REQUIRED,
        links,
        signature: None,
    };
    signed(advertisement, number)
}

/// Returns the advertisement with a signature of the peer `signer`.
pub(crate) fn signed(advertisement: Advertisement, signer: u8) -> Advertisement {
    let signature = Named(name(signer)).sign(&advertisement_text(&advertisement, None)).into();
    Advertisement {
        signature: Some(AdvertisementSignature { local: None, value: signature }),
        ..advertisement
    }
}

pub(crate) fn hello(number: u8, uid: u64, nonce: u64) -> Hello {
    Hello {
        lowest: WireVersion(1),
        highest: WireVersion(1),
        name: name(number),
        uid: PeerUid(uid),
        nickname: Nickname::lossy(&format!("host{number}")),
        nonce,
        instance: u64::from(number) << 32 | uid,
        range: None,
        universe: None,
        founders: None,
        features: Features::REQUIRED,
    }
}

/// Returns a connection with `other`. `nonce` is in this peer's hello, `their_nonce` in the other one.
pub(crate) fn link_up(id: u64, direction: Direction, other: u8, nonce: u64, their_nonce: u64) -> LinkUp {
    LinkUp {
        link: LinkId(id),
        dial: None,
        direction,
        addr: addr(other),
        local: None,
        is_tcp: false,
        key: key(other),
        nonce,
        hello: hello(other, 1, their_nonce),
    }
}

/// Returns the confirmed links of `me` with these peers.
pub(crate) fn links_with(me: u8, others: &[u8], now: Instant) -> Links {
    let mut links = Links::default();
    for &other in others {
        let up = link_up(u64::from(other), Direction::Outbound, other, 0, 0);
        links.add(Link::new(name(me), up, now), now);
        links.confirm(LinkId(u64::from(other)), now);
    }
    links
}
