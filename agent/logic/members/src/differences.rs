//! Compares two lists, and logs their differences.

use std::collections::BTreeSet;

use weave_proto::name::bytes_to_hex;
use weave_proto::peer::members::{MemberList, Stamp};

use crate::merge::Values;

pub(crate) const POLICIES: &str = "policies";
pub(crate) const LOCKED: &str = "locked";

/// The hexadecimal digits of the policies' hash that logs and warnings show.
const SHORT_HASH_LEN: usize = 8;

/// Returns the settings of a list, with its policies and its lock as two more keys.
pub(crate) fn values(list: &MemberList) -> Values {
    let mut values = list.settings.value.clone();
    values.insert(LOCKED.to_owned(), list.locked.value.to_string());
    if let Some(hash) = list.policies.value {
        let short_hash = bytes_to_hex(&hash.0)[..SHORT_HASH_LEN].to_owned();
        values.insert(POLICIES.to_owned(), short_hash);
    }
    values
}

/// Returns the stamp of a key of [`values`]. All settings share one.
pub(crate) fn stamp_of(list: &MemberList, key: &str) -> Stamp {
    match key {
        POLICIES => list.policies.stamp,
        LOCKED => list.locked.stamp,
        _ => list.settings.stamp,
    }
}

/// Returns the value of a key. It is empty if the key is not set.
pub(crate) fn value<'a>(values: &'a Values, key: &str) -> &'a str {
    values.get(key).map_or("", String::as_str)
}

pub(crate) fn differing_keys<'a>(one: &'a Values, other: &'a Values) -> BTreeSet<&'a String> {
    one.keys().chain(other.keys()).filter(|key| one.get(*key) != other.get(*key)).collect()
}

/// Returns [`values`], with the admin node and the admin key.
fn values_with_admin(list: &MemberList) -> Values {
    let mut values = values(list);
    values.insert("admin-node".to_owned(), list.admin_node.value.to_string());
    values.insert("public-admin-key".to_owned(), bytes_to_hex(&list.admin_key.0));
    values
}

/// Logs one line per difference.
pub(crate) fn log(before: &MemberList, after: &MemberList) {
    let old = values_with_admin(before);
    let new = values_with_admin(after);
    for key in differing_keys(&old, &new) {
        tracing::info!(%key, new = %value(&new, key), old = %value(&old, key), "changed the mesh");
    }

    for open in &after.invitations {
        if before.invitations.iter().all(|known| known.key != open.key) {
            tracing::info!(id = %open.id(), uses = open.uses, expires_at = open.expires_at, "opened an invitation");
        }
    }
    for member in &after.members {
        if before.member(member.name).is_none() {
            tracing::info!(peer = %member.name, nickname = %member.nickname, "admitted a member");
        }
    }

    for ended in &after.ended {
        if before.ended.iter().all(|known| known.id != ended.id) {
            tracing::info!(id = %ended.id, reason = ?ended.reason, "ended an invitation");
        }
    }
    for member in &before.members {
        if after.member(member.name).is_none() && !after.is_revoked(member.name) {
            tracing::info!(peer = %member.name, nickname = %member.nickname, "dropped a member");
        }
    }
    for peer in &after.revoked {
        if !before.is_revoked(peer.name) {
            let nickname = peer.nickname.as_ref().map(tracing::field::display);
            tracing::info!(peer = %peer.name, nickname, "revoked a node");
        }
    }
}
