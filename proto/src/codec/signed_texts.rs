//! Builds the bytes (the *text*) that are signed for an advertisement, new pods, a listing, a member list,
//! and a request to change it. The text of a policy bundle is hashed, and the member list has that hash.
//!
//! Each text begins with its purpose, so that a signature of one kind is not valid for another. The
//! purposes and the order of the fields are part of the wire format: a change invalidates all signatures.
//! No separator follows a purpose, so no purpose may be a prefix of another.

use std::net::SocketAddr;

use serde::Serialize;

use super::config;
use crate::peer::directory::Content;
use crate::peer::members::{MemberAction, MemberList, PolicyBundle};
use crate::peer::{Advertisement, AnnouncementNumber, PodAddress, VersionStamp};

/// Returns the text that is signed for an advertisement. `local` is the address from which the peer connects,
/// before any NAT.
pub fn advertisement_text(advertisement: &Advertisement, local: Option<SocketAddr>) -> Vec<u8> {
    let Advertisement { name, key, uid, version, nickname, overlay, free, features, links, signature: _ } =
        advertisement;
    text("weave record", &(name, key, uid, version, nickname, overlay, free, features, links, local))
}

/// Returns the text that is signed for new pods.
pub fn pods_text(pods: &[PodAddress], number: AnnouncementNumber) -> Vec<u8> {
    text("weave pods", &(pods, number))
}

/// Returns the text that is signed for a listing.
pub fn listing_text<C: Content>(version: VersionStamp, entries: &C) -> Vec<u8> {
    text(C::PURPOSE, &(version, entries))
}

/// Returns the text that the admin key signs.
pub fn member_list_text(list: &MemberList) -> Vec<u8> {
    text("weave member list", list)
}

/// Returns the text that is signed for a request to the admin node.
pub fn member_request_text(action: &MemberAction) -> Vec<u8> {
    text("weave member request", action)
}

/// Returns the text whose hash names these policies in a member list.
pub fn policies_text(bundle: &PolicyBundle) -> Vec<u8> {
    text("weave policies", bundle)
}

#[expect(
    clippy::expect_used,
    reason = "bincode fails only for a writer's error or a sequence of unknown length, and neither occurs here"
)]
fn text(purpose: &str, content: &impl Serialize) -> Vec<u8> {
    let mut text = purpose.as_bytes().to_vec();
    bincode::serde::encode_into_std_write(content, &mut text, config()).expect("the content can be encoded");
    text
}
