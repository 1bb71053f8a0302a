//! Builds the bytes (the *text*) that a peer signs for its advertisement, its new pods, and its listing in the directory.
//!
//! Each text begins with its purpose, so that a signature of one kind is not valid for another.

use std::net::SocketAddr;

use serde::Serialize;

use super::config;
use crate::PeerUid;
use crate::peer::directory::Content;
use crate::peer::{Advertisement, PodAddress, VersionStamp};

/// Returns the text that is signed for an advertisement. `local` is the address from which the peer connects, before any NAT.
pub fn advertisement_text(advertisement: &Advertisement, local: Option<SocketAddr>) -> Vec<u8> {
    let Advertisement { name, key, uid, version, nickname, overlay, free, features, links, signature: _ } =
        advertisement;
    text("weave record", &(name, key, uid, version, nickname, overlay, free, features, links, local))
}

/// Returns the text that is signed for new pods. `number` is the sender's UID and its count of announcements.
pub fn pods_text(pods: &[PodAddress], number: (PeerUid, u64)) -> Vec<u8> {
    text("weave pods", &(pods, number))
}

/// Returns the text that is signed for a listing.
pub fn listing_text<C: Content>(version: VersionStamp, entries: &C) -> Vec<u8> {
    text(C::PURPOSE, &(version, entries))
}

fn text(purpose: &str, content: &impl Serialize) -> Vec<u8> {
    // Encoding these types into memory cannot fail.
    [purpose.as_bytes(), &bincode::serde::encode_to_vec(content, config()).unwrap_or_default()].concat()
}
