//! Carries out `weave invite`: adds an invitation to the member list, and returns the command that uses it.

use tracing::Span;
use weave_event_loop::internal;
use weave_links::InvitationKeys;
use weave_members::{ChangeError, MembersCommand, MembersView};
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::members::{AbsenceMark, MembersAnswer, SecretText};
use weave_proto::peer::members::{Change, InvitationId};
use weave_settings::values::parse_targets;
use weave_status::absence::with_mark;
use weave_status::membership;

use super::{MemberCommands, new_key, refused};

/// The invitation that the operator asks for.
pub(super) struct InvitationRequest {
    pub(super) lifetime_secs: u64,
    /// How many nodes it admits.
    pub(super) uses: u32,
    /// The addresses at which these nodes reach this one. If there are none, the agent finds them.
    pub(super) addresses: Vec<String>,
    /// How the mesh treats the absence of these nodes.
    pub(super) mark: Option<AbsenceMark>,
}

impl MemberCommands {
    /// Adds an invitation to the member list. The command is built first, so that its failure changes nothing.
    pub(super) async fn invite(
        &self,
        view: &MembersView,
        request: InvitationRequest,
    ) -> Result<MembersAnswer, Failure> {
        let InvitationRequest { lifetime_secs, uses, addresses, mark } = request;
        if view.is_restored {
            return Err(refused(
                "this node is restored from a backup, so a new node could get addresses that are in use: see in `weave status` who is \
                 back, and then run `weave admin accept`",
            ));
        }

        let admin_key = view.admin_key.ok_or_else(|| refused(ChangeError::NotLocked))?;
        let signer = new_key()?;
        let keys = InvitationKeys { admin_key, seed: *signer.seed() };
        let command = self.inviter.command(parse_targets(&addresses)?, Some(keys));
        let command = command.map_err(|error| Failure::new(FailureCode::NotReady, format!("{error:#}")))?;
        self.change(Change::Invite { key: signer.key(), lifetime_secs, uses }).await?;

        let id = InvitationId::from_key(&signer.key());
        let id_text = id.to_string();
        let invitation = self.status().invitations.into_iter().find(|invitation| invitation.id == id_text);
        let invitation = invitation.ok_or_else(|| internal("the member list lacks the new invitation"))?;
        if let Some(mark) = mark {
            self.mark_or_cancel(id, mark).await?;
        }
        Ok(MembersAnswer::Invited { invitation, command: SecretText(command) })
    }

    /// Stores the mark of a new invitation in the settings of the mesh. Cancels the invitation if that fails.
    async fn mark_or_cancel(&self, id: InvitationId, mark: AbsenceMark) -> Result<(), Failure> {
        let add_mark = move |view: &MembersView| {
            let mesh = membership::status(view).unwrap_or_default();
            Ok(MembersCommand::Change(Change::Set(with_mark(&mesh, &id.to_string(), mark))))
        };
        let Err(failure) = self.commit_with(add_mark, None, Span::none()).await else { return Ok(()) };

        // An invitation that stays admits no node either, because the operator does not get its token.
        if let Err(error) = self.change(Change::Cancel(id)).await {
            tracing::warn!(invitation = %id, %error, "cannot cancel an incomplete invitation");
        }
        Err(failure)
    }
}
