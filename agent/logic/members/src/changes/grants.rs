//! Carries out the requests of nodes: to join, to succeed a former key, and to leave.

use weave_proto::peer::members::{Denial, InvitationId, MemberAction, MemberRequest};
use weave_proto::{Nickname, PeerKey};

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

        let signer = request.signature.key;
        match request.action {
            MemberAction::Join { key, nickname } => self.join(signer, key, nickname)?,
            MemberAction::Succeed { key } => self.succeed(signer, key)?,
            MemberAction::Leave => self.list.members.retain(|member| member.key != signer),
        }
        Ok(())
    }

    /// Adds a member, and counts the use of its invitation.
    fn join(&mut self, invitation_key: PeerKey, key: PeerKey, nickname: Nickname) -> Result<(), Denial> {
        let invitation = self.list.invitations.iter_mut().find(|open| open.key == invitation_key);
        let invitation = invitation.ok_or(Denial::InvitationUnknown)?;
        if invitation.created_at.saturating_sub(self.now) > MAX_CLOCK_STEP_SECS {
            return Err(Denial::ClockBehind);
        }

        invitation.used += 1;
        self.add_member(key, nickname, Some(InvitationId::from_key(&invitation_key)));
        Ok(())
    }

    /// Gives a member a new key, and the name that follows from it.
    fn succeed(&mut self, former_key: PeerKey, key: PeerKey) -> Result<(), Denial> {
        let member = self.list.members.iter_mut().find(|member| member.key == former_key);
        let member = member.ok_or(Denial::NotMember)?;
        let former_name = member.name;
        let name = self.admin.signer.name_of(&key);

        member.name = name;
        member.key = key;
        member.predecessor = Some(former_name);
        member.generation = member.generation.saturating_add(1);
        self.list.members.sort_by_key(|member| member.name);

        if self.list.admin_node.value == former_name {
            self.list.admin_node = self.stamped(name);
        }
        Ok(())
    }
}
