//! Carries out the requests of nodes: to join, to succeed a former key, and to leave.

use weave_proto::PeerKey;
use weave_proto::peer::members::{Denial, InvitationId, Member, MemberAction, MemberRequest};

use super::Draft;
use crate::requests::{RequestState, check_request};

/// How far the clock may be before the creation of an invitation, in seconds. A clock that was set back
/// further would prolong the invitation. Smaller steps are ordinary corrections.
const MAX_CLOCK_STEP_SECS: u64 = 300;

impl Draft<'_> {
    /// Applies a request, if the list allows it.
    pub(super) fn grant(&mut self, request: MemberRequest) -> Result<(), Denial> {
        if check_request(&self.list, &request, &*self.admin.signer)? == RequestState::Fulfilled {
            return Ok(());
        }

        // A join is signed with the invitation's key, and other requests with the member's listed key.
        let signed_by = request.signature.key;
        match request.action {
            MemberAction::Join { key, nickname } => {
                let invitation = self.use_invitation(signed_by)?;
                self.add_member(key, nickname, Some(invitation));
            }
            MemberAction::Succeed { key } => {
                let member = self.take_member(signed_by)?;
                self.add_successor(member, key);
            }
            MemberAction::Leave => self.list.members.retain(|member| member.key != signed_by),
        }
        Ok(())
    }

    /// Counts one use of an invitation. [`check_request`] has found that it has one left.
    fn use_invitation(&mut self, invitation_key: PeerKey) -> Result<InvitationId, Denial> {
        let invitation = self.list.invitations.iter_mut().find(|open| open.key == invitation_key);
        let invitation = invitation.ok_or(Denial::InvitationUnknown)?;
        if invitation.created_at.saturating_sub(self.now) > MAX_CLOCK_STEP_SECS {
            return Err(Denial::ClockBehind);
        }

        invitation.used += 1;
        Ok(invitation.id())
    }

    /// Takes the member with this key out of the list.
    fn take_member(&mut self, key: PeerKey) -> Result<Member, Denial> {
        let index = self.list.members.iter().position(|member| member.key == key).ok_or(Denial::NotMember)?;
        Ok(self.list.members.remove(index))
    }

    /// Lists a member again with a new key, and the name that follows from it. The entry keeps its stamp, so
    /// a merge takes it for a later generation of the same member.
    fn add_successor(&mut self, mut member: Member, key: PeerKey) {
        let former_name = member.name;
        let name = self.admin.signer.name_of(&key);

        member.name = name;
        member.key = key;
        member.predecessor = Some(former_name);
        member.generation = member.generation.saturating_add(1);
        self.list.members.push(member);
        self.list.members.sort_by_key(|member| member.name);

        if self.list.admin_node.value == former_name {
            self.list.admin_node = self.stamped(name);
        }
    }
}
