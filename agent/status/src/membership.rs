//! Describes the member list of a locked mesh for the status. A *locked* mesh admits only the nodes on that list.

use weave_members::MembersView;
use weave_proto::local::status::{
    InvitationState, InvitationStatus, MemberStatus, MembershipStatus, RevokedStatus, Status,
};
use weave_proto::name::bytes_to_hex;
use weave_proto::peer::members::{EndReason, Member, MemberList, RevokedPeer};
use weave_proto::{Nickname, PeerName};
use weave_settings::table::{FLOW_READERS, GATEWAYS};
use weave_settings::values::list_items;

/// The settings that list the nodes with a certain role. If such a node is lost, no other takes its place.
const ROLE_SETTINGS: [&str; 2] = [GATEWAYS.name, FLOW_READERS.name];

/// Returns the names of the settings that give `peer` a role, such as that of a gateway.
pub fn settings_naming(mesh: &MembershipStatus, peer: PeerName) -> impl Iterator<Item = &'static str> {
    let peer = peer.to_string();
    ROLE_SETTINGS.into_iter().filter(move |&key| {
        mesh.settings.get(key).is_some_and(|value| list_items(value).any(|item| item == peer))
    })
}

/// Returns whether the other nodes show their problems and connections to this one.
pub fn may_read_other_nodes(status: &Status) -> bool {
    let Some(mesh) = status.membership.as_deref().filter(|mesh| mesh.locked) else { return true };
    let own = status.name.to_string();
    let is_reader = |readers: &String| list_items(readers).any(|reader| reader == "all" || reader == own);
    mesh.admin == Some(status.name) || mesh.settings.get(FLOW_READERS.name).is_some_and(is_reader)
}

/// Returns whether only members are admitted. That includes a node that waits for its first list.
pub fn is_locked(view: &MembersView) -> bool {
    match &view.list {
        Some(list) => list.locked.value,
        None => view.admin_key.is_some(),
    }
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

    let admin = list.admin_node.value;
    Some(MembershipStatus {
        locked,
        admin_key,
        admin: Some(admin),
        admin_nickname: list.member(admin).map(|member| member.nickname.clone()),
        has_admin_key: view.is_admin,
        restored: view.is_restored,
        members: list.members.iter().map(member_status).collect(),
        invitations: invitations(list),
        revoked: list.revoked.iter().map(revoked_status).collect(),
        settings: list.settings.value.clone(),
        policies: list.policies.value.map(|hash| bytes_to_hex(&hash.0)),
    })
}

fn member_status(member: &Member) -> MemberStatus {
    MemberStatus {
        name: member.name,
        nickname: member.nickname.clone(),
        admitted_at: member.admitted_at,
        has_admin_key: member.has_admin_key,
        invitation: member.invitation.map(|id| id.to_string()),
    }
}

fn revoked_status(peer: &RevokedPeer) -> RevokedStatus {
    let nickname = match &peer.nickname {
        Some(nickname) => nickname.clone(),
        // The peer was no member when it was revoked.
        None => Nickname::lossy(&peer.name.to_string()),
    };
    RevokedStatus { name: peer.name, nickname }
}

/// Returns the open invitations, and then the ended ones.
fn invitations(list: &MemberList) -> Vec<InvitationStatus> {
    let mut statuses = Vec::new();
    for open in &list.invitations {
        statuses.push(InvitationStatus {
            id: open.id().to_string(),
            state: InvitationState::Open,
            uses_left: open.uses.saturating_sub(open.used),
            expires_at: Some(open.expires_at),
        });
    }
    for ended in &list.ended {
        let state = match ended.reason {
            EndReason::Used => InvitationState::Used,
            EndReason::Expired => InvitationState::Expired,
            EndReason::Cancelled => InvitationState::Cancelled,
        };
        statuses.push(InvitationStatus { id: ended.id.to_string(), state, uses_left: 0, expires_at: None });
    }
    statuses
}

/// Returns the value of the line `Members` in `weave status`. `admin_name` is `None` until the node has its
/// first list.
pub(super) fn summary(status: &MembershipStatus, admin_name: Option<String>) -> String {
    let Some(admin) = admin_name else { return "unknown (this node waits to be admitted)".to_owned() };
    if !status.locked {
        return "all nodes with the mesh secret (the mesh is unlocked)".to_owned();
    }
    format!("{} (the mesh is locked; its admin node is {admin})", status.members.len())
}
