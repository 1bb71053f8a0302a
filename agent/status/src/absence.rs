//! Says for which nodes it is normal to be unreachable.
//!
//! The operator can *mark* a node or an invitation as often off or as temporary. The mark of an invitation
//! applies to all nodes that have joined with it. Marks are two settings of the mesh, so they travel and merge
//! with the member list. Each setting is a list with commas:
//!
//! | setting | items |
//! |---|---|
//! | [`OFTEN_OFF`] | a peer name, or the ID of an invitation |
//! | [`TEMPORARY`] | `ID:SECONDS`, with the absence after which the invitation's nodes are revoked |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Serialize, Serializer};
use weave_proto::PeerName;
use weave_proto::local::members::AbsenceMark;
use weave_proto::local::status::{InvitationState, MemberStatus, MembershipStatus, Status};
use weave_settings::table::{OFTEN_OFF, Setting, TEMPORARY, Values};

/// The shortest absence after which a temporary node is revoked. An agent repeats a failed dial after at most
/// 38 s.
pub const MIN_ABSENCE_SECS: u32 = 60;

/// Why it is no problem that a node is unreachable. JSON has the same text as messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excuse {
    OftenOff,
    Temporary,
    Revoked,
    /// Its Kubernetes Node no longer exists.
    NodeDeleted,
}

impl From<AbsenceMark> for Excuse {
    fn from(mark: AbsenceMark) -> Self {
        match mark {
            AbsenceMark::OftenOff => Self::OftenOff,
            AbsenceMark::Temporary(_) => Self::Temporary,
        }
    }
}

impl fmt::Display for Excuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OftenOff => "often off",
            Self::Temporary => "temporary",
            Self::Revoked => "revoked",
            Self::NodeDeleted => "Node deleted",
        })
    }
}

impl Serialize for Excuse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Returns the items of a setting. There are none if it is not set.
fn items<'a>(mesh: &'a MembershipStatus, setting: &Setting) -> Vec<&'a str> {
    match mesh.settings.get(setting.name) {
        Some(value) => value.split(',').collect(),
        None => Vec::new(),
    }
}

/// The two settings with marks. Items that cannot be parsed mark nothing, because a later version may have
/// written them.
#[derive(Default)]
struct MarkSettings<'a> {
    often_off_peers: BTreeSet<PeerName>,
    /// The items of [`OFTEN_OFF`] that are no peer names.
    often_off_invitations: BTreeSet<&'a str>,
    /// The longest absence in seconds, by the ID of the invitation.
    temporary_invitations: BTreeMap<&'a str, u32>,
}

impl<'a> MarkSettings<'a> {
    fn parse(mesh: &'a MembershipStatus) -> Self {
        let mut settings = Self::default();
        for item in items(mesh, &OFTEN_OFF) {
            if let Ok(peer) = item.parse() {
                settings.often_off_peers.insert(peer);
            } else {
                settings.often_off_invitations.insert(item);
            }
        }
        for item in items(mesh, &TEMPORARY) {
            if let Some((invitation, seconds)) = item.split_once(':')
                && let Ok(seconds) = seconds.parse()
            {
                settings.temporary_invitations.insert(invitation, seconds);
            }
        }
        settings
    }

    /// Returns the mark of a member. If it has both, "often off" counts.
    fn mark_of(&self, member: &MemberStatus) -> Option<AbsenceMark> {
        if self.often_off_peers.contains(&member.name) {
            return Some(AbsenceMark::OftenOff);
        }

        let invitation = member.invitation.as_deref()?;
        if self.often_off_invitations.contains(invitation) {
            return Some(AbsenceMark::OftenOff);
        }
        let seconds = *self.temporary_invitations.get(invitation)?;
        Some(AbsenceMark::Temporary(seconds))
    }
}

/// Returns the marked members of a locked mesh.
pub fn marks(mesh: &MembershipStatus) -> BTreeMap<PeerName, AbsenceMark> {
    if !mesh.locked {
        return BTreeMap::new();
    }

    let settings = MarkSettings::parse(mesh);
    let mut marks = BTreeMap::new();
    for member in &mesh.members {
        if let Some(mark) = settings.mark_of(member) {
            marks.insert(member.name, mark);
        }
    }
    marks
}

/// Returns the setting that marks one more invitation. It drops the items that can never apply again.
pub fn with_mark(mesh: &MembershipStatus, invitation: &str, mark: AbsenceMark) -> Values {
    let (setting, new) = match mark {
        AbsenceMark::OftenOff => (OFTEN_OFF, invitation.to_owned()),
        AbsenceMark::Temporary(seconds) => (TEMPORARY, format!("{invitation}:{seconds}")),
    };

    let open = mesh.invitations.iter().filter(|invitation| invitation.state == InvitationState::Open);
    let mut in_use = BTreeSet::from_iter(open.map(|invitation| invitation.id.clone()));
    in_use.extend(mesh.members.iter().filter_map(|member| member.invitation.clone()));
    in_use.extend(mesh.members.iter().map(|member| member.name.to_string()));

    let mut kept = items(mesh, &setting);
    // An item is a whole peer name or ID, or else `ID:SECONDS`.
    kept.retain(|item| {
        in_use.contains(*item) || item.split_once(':').is_some_and(|(id, _)| in_use.contains(id))
    });
    kept.push(&new);
    [(setting.name.to_owned(), kept.join(","))].into()
}

/// Returns the unreachable nodes whose absence is no problem, each with the reason.
pub fn excused(status: &Status) -> BTreeMap<PeerName, Excuse> {
    let mut excused = BTreeMap::new();
    if let Some(mesh) = status.membership.as_deref().filter(|mesh| mesh.locked) {
        for (peer, mark) in marks(mesh) {
            excused.insert(peer, Excuse::from(mark));
        }
        excused.extend(mesh.revoked.iter().map(|peer| (peer.name, Excuse::Revoked)));
    }

    // A reachable node needs no excuse. The brief status of a large mesh lists no peers, so the shares of the
    // pod CIDR are checked as well.
    for share in status.ipam.iter().flat_map(|ipam| &ipam.shares) {
        if share.reachable {
            excused.remove(&share.peer);
        } else if share.node_deleted {
            excused.insert(share.peer, Excuse::NodeDeleted);
        }
    }
    for peer in status.router.peers.iter().filter(|peer| peer.reachable) {
        excused.remove(&peer.name);
    }
    excused
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{nickname, peer};

    #[test]
    fn empty_item_marks_no_member_without_invitation() {
        let founder = MemberStatus {
            name: peer(1),
            nickname: nickname(1),
            admitted_at: 0,
            invitation: None,
            has_admin_key: true,
        };
        let mut mesh =
            MembershipStatus { locked: true, members: vec![founder], ..MembershipStatus::default() };
        mesh.settings.insert(OFTEN_OFF.name.to_owned(), "00000002,".to_owned());
        mesh.settings.insert(TEMPORARY.name.to_owned(), ":90".to_owned());
        assert!(marks(&mesh).is_empty());
    }

    #[test]
    fn new_mark_keeps_only_those_that_are_in_use() {
        let member = |number: u8| MemberStatus {
            name: peer(number),
            nickname: nickname(number),
            admitted_at: 0,
            invitation: Some(format!("0000000{number}")),
            has_admin_key: false,
        };
        let members = (1..=4).map(member).collect();
        let mut mesh = MembershipStatus { locked: true, members, ..MembershipStatus::default() };
        let temporary = AbsenceMark::Temporary(90);
        mesh.settings.insert(OFTEN_OFF.name.to_owned(), peer(1).to_string());
        for (id, mark) in [(9, temporary), (2, temporary), (1, temporary), (3, AbsenceMark::OftenOff)] {
            let changed = with_mark(&mesh, &format!("0000000{id}"), mark);
            mesh.settings.extend(changed);
        }
        assert_eq!(mesh.settings[TEMPORARY.name], "00000002:90,00000001:90");
        let expected = [AbsenceMark::OftenOff, temporary, AbsenceMark::OftenOff];
        assert_eq!(Vec::from_iter(marks(&mesh).into_values()), expected);
        mesh.locked = false;
        assert!(marks(&mesh).is_empty());
    }
}
