//! Opens, cancels and ends the invitations of a list.

use weave_proto::PeerKey;
use weave_proto::peer::members::{EndReason, EndedInvitation, Invitation, InvitationId, MAX_INVITATIONS};

use super::Draft;
use crate::error::ChangeError;
use crate::stamps::next_stamp;

impl Draft<'_> {
    /// Opens an invitation, whose nodes sign their requests with `key`.
    pub(super) fn invite(&mut self, key: PeerKey, lifetime_secs: u64, uses: u32) -> Result<(), ChangeError> {
        let id = InvitationId::from_key(&key);
        if lifetime_secs == 0 || uses == 0 {
            return Err(ChangeError::EmptyInvitation);
        }
        if self.list.invitations.len() >= MAX_INVITATIONS {
            return Err(ChangeError::TooManyInvitations);
        }
        if self.is_known_invitation(id) {
            return Err(ChangeError::DuplicateInvitation(id));
        }

        let stamp = self.next_stamp();
        let expires_at = self.now.saturating_add(lifetime_secs);
        self.list.invitations.push(Invitation {
            stamp,
            key,
            created_at: self.now,
            expires_at,
            uses,
            used: 0,
        });
        Ok(())
    }

    fn is_known_invitation(&self, id: InvitationId) -> bool {
        self.list.invitations.iter().any(|open| open.id() == id)
            || self.list.ended.iter().any(|ended| ended.id == id)
            || self.has_member_invited_by(id)
    }

    fn has_member_invited_by(&self, id: InvitationId) -> bool {
        self.list.members.iter().any(|member| member.invitation == Some(id))
    }

    /// Cancels an invitation. It is no error if it has expired or was cancelled before, as long as the list
    /// remembers that. Fails if it is used up or unknown.
    pub(super) fn cancel(&mut self, id: InvitationId) -> Result<(), ChangeError> {
        self.end_invitations(EndReason::Cancelled, |open| open.id() == id);
        match self.list.ended.iter().find(|ended| ended.id == id) {
            Some(ended) if ended.reason == EndReason::Used => Err(ChangeError::InvitationUsed(id)),
            Some(_) => Ok(()),
            // The list forgets old ended invitations, but each member still names its own.
            None if self.has_member_invited_by(id) => Err(ChangeError::InvitationUsed(id)),
            None => Err(ChangeError::UnknownInvitation(id)),
        }
    }

    /// Moves the open invitations that `has_ended` selects to the ended ones.
    pub(super) fn end_invitations(&mut self, reason: EndReason, has_ended: impl Fn(&Invitation) -> bool) {
        for invitation in self.list.invitations.extract_if(.., |open| has_ended(open)) {
            let stamp = next_stamp(&mut self.list.seen, self.admin.writer, self.now);
            let id = invitation.id();
            self.list.ended.push(EndedInvitation { stamp, id, reason, ended_at: self.now });
            if reason == EndReason::Cancelled {
                self.cancelled.push(id);
            }
        }
    }
}
