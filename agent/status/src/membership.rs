//! Describes the member list of a locked mesh for the status.

use weave_members::MembersView;
use weave_proto::local::status::{
    InvitationState, InvitationStatus, MemberStatus, MembershipStatus, RevokedStatus,
};
use weave_proto::name::bytes_to_hex;
use weave_proto::peer::members::{EndReason, MemberList};
use weave_proto::{Nickname, PeerName};

/// Returns the settings that give this node a task, which no other node takes over by itself.
pub fn settings_naming(mesh: &MembershipStatus, peer: PeerName) -> impl Iterator<Item = &'static str> {
    let peer = peer.to_string();
    let keys = [weave_settings::table::GATEWAYS.name, weave_settings::table::FLOW_READERS.name];
    keys.into_iter().filter(move |&key| mesh.settings.get(key).is_some_and(|value| value.contains(&peer)))
}

/// Why a restored admin node is not ready. No member can end that wait: each may be as outdated as the backup, or revoked since.
pub const RESTORED: &str =
    "this node is restored from a backup, so joins and new containers wait for `weave admin accept`";

/// Returns whether only members are admitted. That includes a node that waits for its first list.
pub fn is_locked(view: &MembersView) -> bool {
    view.list.as_ref().map_or_else(|| view.admin_key.is_some(), |list| list.locked.value)
}

/// Returns a member's host name, or else the peer's name.
pub fn label(list: &MemberList, peer: PeerName) -> String {
    list.member(peer).map_or_else(|| peer.to_string(), |member| member.nickname.to_string())
}

/// Returns the section of the status. `None` if the mesh has never been locked.
pub fn status(view: &MembersView) -> Option<MembershipStatus> {
    let admin_key = bytes_to_hex(&view.admin_key?.0);
    let locked = is_locked(view);
    let Some(list) = &view.list else {
        return Some(MembershipStatus { locked, admin_key, ..Default::default() });
    };
    let members = list.members.iter().map(|member| MemberStatus {
        name: member.name,
        nickname: member.nickname.clone(),
        admitted_at: member.admitted_at,
        has_admin_key: member.has_admin_key,
        invitation: member.invitation.map(|id| id.to_string()),
    });
    let revoked = list.revoked.iter().map(|peer| RevokedStatus {
        name: peer.name,
        nickname: peer.nickname.clone().unwrap_or_else(|| Nickname::lossy(&peer.name.to_string())),
    });
    Some(MembershipStatus {
        locked,
        admin_key,
        admin: Some(list.admin_node.value),
        admin_nickname: list.member(list.admin_node.value).map(|admin| admin.nickname.clone()),
        has_admin_key: view.is_admin,
        members: members.collect(),
        invitations: invitations(list),
        revoked: revoked.collect(),
        settings: list.settings.value.clone(),
        policies: list.policies.value.map(|hash| bytes_to_hex(&hash.0)),
    })
}

fn invitations(list: &MemberList) -> Vec<InvitationStatus> {
    let open = list.invitations.iter().map(|open| InvitationStatus {
        id: open.id().to_string(),
        state: InvitationState::Open,
        uses_left: open.uses.saturating_sub(open.used),
        expires_at: Some(open.expires_at),
    });
    let ended = list.ended.iter().map(|ended| {
        let state = match ended.reason {
            EndReason::Used => InvitationState::Used,
            EndReason::Expired => InvitationState::Expired,
            EndReason::Cancelled => InvitationState::Cancelled,
        };
        InvitationStatus { id: ended.id.to_string(), state, uses_left: 0, expires_at: None }
    });
    open.chain(ended).collect()
}

/// Returns the value of the line `Members` in `weave status`.
pub(super) fn summary(status: &MembershipStatus, admin_name: Option<String>) -> String {
    let Some(admin) = admin_name else { return "unknown (this node waits to be admitted)".to_owned() };
    if !status.locked {
        return "all nodes with the mesh secret (the mesh is unlocked)".to_owned();
    }
    format!("{} (the mesh is locked; its admin node is {admin})", status.members.len())
}
