//! Logs what a new member list has changed, one line per difference.

use tracing::info;
use weave_proto::name::bytes_to_hex;
use weave_proto::peer::members::MemberList;

use crate::differences::{differing_keys, value_or_empty, values};
use crate::merge::Values;

/// The log target. Operators may filter by it, so it does not follow the name of this module.
const TARGET: &str = "weave_members::differences";

/// Logs the changed values, then the new entries, then the ended ones.
pub(crate) fn log_changes(before: &MemberList, after: &MemberList) {
    log_values(before, after);
    log_additions(before, after);
    log_removals(before, after);
}

fn log_values(before: &MemberList, after: &MemberList) {
    let old = values_with_admin(before);
    let new = values_with_admin(after);
    for key in differing_keys(&old, &new) {
        let old = value_or_empty(&old, key);
        let new = value_or_empty(&new, key);
        info!(target: TARGET, %key, %new, %old, "changed the mesh");
    }
}

/// Returns [`values`], with the admin node and the admin key.
fn values_with_admin(list: &MemberList) -> Values {
    let mut values = values(list);
    values.insert("admin-node".to_owned(), list.admin_node.value.to_string());
    values.insert("public-admin-key".to_owned(), bytes_to_hex(&list.admin_key.0));
    values
}

fn log_additions(before: &MemberList, after: &MemberList) {
    for open in &after.invitations {
        if before.invitations.iter().all(|known| known.key != open.key) {
            info!(
                target: TARGET,
                id = %open.id(),
                uses = open.uses,
                expires_at = open.expires_at,
                "opened an invitation"
            );
        }
    }
    for member in &after.members {
        if before.member(member.name).is_none() {
            info!(target: TARGET, peer = %member.name, nickname = %member.nickname, "admitted a member");
        }
    }
}

fn log_removals(before: &MemberList, after: &MemberList) {
    for ended in &after.ended {
        if before.ended.iter().all(|known| known.id != ended.id) {
            info!(target: TARGET, id = %ended.id, reason = ?ended.reason, "ended an invitation");
        }
    }
    for member in &before.members {
        if after.member(member.name).is_none() && !after.is_revoked(member.name) {
            info!(target: TARGET, peer = %member.name, nickname = %member.nickname, "dropped a member");
        }
    }
    for peer in &after.revoked {
        if !before.is_revoked(peer.name) {
            let nickname = peer.nickname.as_ref().map(tracing::field::display);
            info!(target: TARGET, peer = %peer.name, nickname, "revoked a node");
        }
    }
}
