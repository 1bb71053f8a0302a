//! Makes the texts that peers sign for their records, their new pods and their listings.

use std::net::SocketAddr;

use serde::Serialize;

use super::config;
use crate::PeerUid;
use crate::peer::directory::Entries;
use crate::peer::{PeerRecord, PodAddress, RecordDigest};

/// Returns the text that the seal of a record signs.
#[must_use]
pub fn record_text(record: &PeerRecord, local: Option<SocketAddr>) -> Vec<u8> {
    let PeerRecord { name, key, uid, version, nickname, overlay, free, features, links, seal: _ } = record;
    text("weave record", &(name, key, uid, version, nickname, overlay, free, features, links, local))
}

/// Returns the text that the seal of an announcement signs.
#[must_use]
pub fn pods_text(pods: &[PodAddress], number: (PeerUid, u64)) -> Vec<u8> {
    text("weave pods", &(pods, number))
}

/// Returns the text that the signature of a listing signs.
#[must_use]
pub fn listing_text(version: RecordDigest, entries: &Entries) -> Vec<u8> {
    text("weave listing", &(version, entries))
}

fn text(purpose: &str, content: &impl Serialize) -> Vec<u8> {
    // Encoding into memory fails only for types that these are not.
    [purpose.as_bytes(), &bincode::serde::encode_to_vec(content, config()).unwrap_or_default()].concat()
}
