//! Carries out the operator's requests about a locked mesh.

mod backup;
mod commit;
mod configure;
mod invite;
mod lock;

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::task::block_in_place;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use weave_event_loop::{EventLoopHandle, MembersReceiver, internal};
use weave_members::{ChangeError, MembersCommand, MembersView, sign_request};
use weave_os::text::trim;
use weave_proto::PeerKey;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::members::{MembersAnswer, MembersRequest};
use weave_proto::local::status::MembershipStatus;
use weave_proto::name::bytes_from_hex;
use weave_proto::peer::members::{Change, MemberAction};
use weave_settings::Settings;
use weave_state_files::identity::Identity;
use weave_status::membership;
use weave_store::Store;

use self::invite::InvitationRequest;
use super::admin_key::{AdminKeyFile, UNUSED_UID};
use crate::membership::invitation::Inviter;

/// How long a leaving member waits for a connected admin node. An entry that stays in the list admits no
/// node, because its key is gone.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(8);

/// Reads and changes the member list for the operator. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MemberCommands {
    pub event_loop: EventLoopHandle,
    pub members: MembersReceiver,
    /// Locked during each change, because the file and the control plane may have different keys meanwhile.
    pub key_file: Arc<Mutex<AdminKeyFile>>,
    pub identity: Identity,
    pub inviter: Inviter,
    pub settings: Arc<Settings>,
    /// It must not keep the store open after the agent has closed it.
    pub store: Weak<Store>,
    /// Restarts the agent, which then installs a backup.
    pub restore: Arc<Notify>,
}

impl MemberCommands {
    /// Carries out a request. A change is on the disk when this returns.
    pub async fn run(&self, request: MembersRequest) -> Result<MembersAnswer, Failure> {
        // After a start, a peer may have a newer list than this node.
        let mut members = self.members.clone();
        let view = members.wait_for(|view| !view.is_comparing).await.map_err(internal)?.clone();
        if needs_admin_key(&request) && view.admin_key.is_none() {
            return Err(refused(ChangeError::NotLocked));
        }

        let changed = |()| MembersAnswer::Changed(Box::new(self.status()));
        match request {
            MembersRequest::Preview {} => self.preview().await.map(MembersAnswer::Preview),
            MembersRequest::ShowPolicies {} => Ok(MembersAnswer::Policies(view.policies.as_deref().cloned())),
            MembersRequest::PreviousPolicies {} => {
                let previous = block_in_place(|| Store::previous_policies(&self.settings.paths.data_dir));
                previous.map(MembersAnswer::Policies).map_err(internal)
            }
            MembersRequest::Restore { backup } => {
                block_in_place(|| self.stage_restore(&backup.0)).map(changed)
            }
            MembersRequest::Lock { keys } => self.lock(&view, keys).await.map(changed),
            MembersRequest::Invite { seconds, uses, addresses, mark } => {
                self.invite(&view, InvitationRequest { lifetime_secs: seconds, uses, addresses, mark }).await
            }
            MembersRequest::Backup {} => self.backup(&view).await,
            MembersRequest::Unlock {} => self.unlock().await.map(changed),
            MembersRequest::Cancel { invitation } => {
                let id = trim(&invitation).parse().map_err(invalid)?;
                self.change(Change::Cancel(id)).await.map(changed)
            }
            MembersRequest::Revoke { peers, keep_invitations } => {
                self.change(Change::Revoke { peers, keep_invitation: keep_invitations }).await.map(changed)
            }
            MembersRequest::Configuration {} => configure::read(&view).map(MembersAnswer::Configuration),
            MembersRequest::Try { edit } => Ok(MembersAnswer::Tried(self.check_edit(&view, &edit)?.0)),
            MembersRequest::Configure { edit, author } => self.configure(edit, &author).await.map(changed),
            MembersRequest::Accept {} => self.accept(view).await.map(MembersAnswer::Accepted),
            MembersRequest::TakeOver { key } => self.take_over(&view, &key.0).await.map(changed),
            MembersRequest::NewKey {} => self.change_with_key(new_key()?, Change::NewKey).await.map(changed),
            MembersRequest::Trust { key } => self.trust(&key).await.map(changed),
        }
    }

    /// Returns the present member list. It is empty if the node has none.
    fn status(&self) -> MembershipStatus {
        membership::status(&self.members.borrow()).unwrap_or_default()
    }

    /// Accepts the lost changes and a restored list. Returns what was accepted.
    async fn accept(&self, view: MembersView) -> Result<Vec<String>, Failure> {
        self.commit(MembersCommand::Accept, None).await?;
        let mut accepted = Vec::from_iter(view.losses);
        if view.is_restored {
            accepted.push("the restored member list".to_owned());
        }
        Ok(accepted)
    }

    /// Asks the admin node to drop this member from the list. Does nothing in a mesh that is not locked, and
    /// on the admin node itself. Does not wait for an admin node that is unreachable.
    ///
    /// # Errors
    /// Returns an error if the admin node may be connected, and has not dropped this member in time.
    pub async fn leave(&self) -> Result<(), Elapsed> {
        let view = self.members.borrow().clone();
        let Some(list) = view.list else { return Ok(()) };
        if !list.locked.value || list.admin_node.value == self.identity.name() {
            return Ok(());
        }

        let request = sign_request(MemberAction::Leave, &self.identity);
        let sent = self.event_loop.change(move |control_plane, now| {
            control_plane.leave_members(request, now);
            control_plane.topology().is_reachable(list.admin_node.value)
        });
        let may_reach_admin = sent.await.unwrap_or_else(|error| {
            // The request may have been sent all the same.
            tracing::debug!(%error, "the control plane has not confirmed the request to leave");
            true
        });
        if !may_reach_admin {
            return Ok(());
        }

        // Peers refuse a node that the list has dropped. The wait also ends when the agent stops.
        let mut members = self.members.clone();
        timeout(LEAVE_TIMEOUT, members.wait_for(|view| view.refusal.is_some())).await.map(drop)
    }

    /// Makes this node trust another public admin key.
    async fn trust(&self, text: &str) -> Result<(), Failure> {
        // The message does not repeat the text, which may be the private key.
        let key = bytes_from_hex(trim(text)).map(PeerKey).ok_or_else(|| {
            invalid("a public admin key has 64 hexadecimal digits: `weave admin` shows it on the admin node")
        })?;
        self.commit(MembersCommand::Trust(key), None).await
    }
}

/// Returns whether a request makes sense only in a mesh that is locked, or has been.
const fn needs_admin_key(request: &MembersRequest) -> bool {
    !matches!(
        request,
        MembersRequest::Preview {}
            | MembersRequest::ShowPolicies {}
            | MembersRequest::PreviousPolicies {}
            | MembersRequest::Restore { .. }
            | MembersRequest::Lock { .. }
    )
}

/// Creates a key for an admin or an invitation.
fn new_key() -> Result<Identity, Failure> {
    Identity::generate(UNUSED_UID).map_err(internal)
}

fn unchanged(reason: impl std::fmt::Display) -> Failure {
    internal(format!("nothing was changed: {reason}"))
}

fn refused(reason: impl ToString) -> Failure {
    Failure::new(FailureCode::Refused, reason.to_string())
}

fn invalid(reason: impl ToString) -> Failure {
    Failure::new(FailureCode::Invalid, reason.to_string())
}
