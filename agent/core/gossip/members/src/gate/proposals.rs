//! Carries out the operator's commands in two steps, so that a command has no effect unless it is stored.
//!
//! [`Gate::propose`] applies a command to a copy of the lists. The caller stores that *proposal*, and then
//! puts it in force with [`Gate::commit_proposal`], or drops it with [`Gate::end_proposal`]. No other change
//! is signed in between.

use std::sync::Arc;
use std::time::Instant;

use weave_proto::peer::Signer;
use weave_proto::peer::members::Change;

use super::{Gate, MembersCommand, Proposal};
use crate::admin::Admin;
use crate::error::{ChangeError, ListError};
use crate::lists::{Lists, policy_hash};

impl Gate {
    /// Returns the state after a command. A `signer` replaces this node's admin key. Until the proposal ends,
    /// other commands and changes fail with [`ChangeError::Busy`].
    ///
    /// # Errors
    /// As [`Self::change`], or if the policies are invalid.
    pub fn propose(
        &mut self,
        command: MembersCommand,
        signer: Option<Arc<dyn Signer>>,
        now: Instant,
    ) -> Result<Proposal, ChangeError> {
        // A disabled gate never has a list, so its mesh is never locked.
        if !self.is_enabled {
            return Err(ChangeError::NotLocked);
        }
        if self.admin.has_proposal {
            return Err(ChangeError::Busy);
        }

        let admin = self.admin_with(signer).or_else(|| self.admin.identity.clone());
        let mut lists = self.lists.clone();
        let mut policies = None;
        match command {
            MembersCommand::Change(change) => self.sign_proposed(&mut lists, admin.as_ref(), &change, now)?,
            // Only the last list is stored and sent, so no node ever has a part of the change.
            MembersCommand::Configure { settings, policies: bundle } => {
                if !settings.is_empty() {
                    self.sign_proposed(&mut lists, admin.as_ref(), &Change::Set(settings), now)?;
                }
                if let Some(bundle) = bundle {
                    if !bundle.is_valid() {
                        return Err(ChangeError::InvalidPolicies);
                    }
                    let change = Change::Policies(Some(policy_hash(&bundle)));
                    self.sign_proposed(&mut lists, admin.as_ref(), &change, now)?;
                    policies = Some(Arc::new(bundle));
                }
            }
            MembersCommand::Trust(key) => {
                lists.trust(key);
            }
            MembersCommand::Accept => lists.journal_mut().accept(),
        }

        self.admin.has_proposal = true;
        Ok(Proposal { lists: lists.stored().clone(), policies, admin })
    }

    /// Signs the operator's change in `lists`, the copy that a proposal is made of.
    fn sign_proposed(
        &self,
        lists: &mut Lists,
        admin: Option<&Admin>,
        change: &Change,
        now: Instant,
    ) -> Result<(), ChangeError> {
        let author = self.check_author(admin, change)?;
        lists.change_and_restamp(author, change, self.admin.unix_seconds(now))?;
        Ok(())
    }

    /// Ends the open proposal, if there is one, without putting it in force.
    ///
    /// This takes no [`Proposal`], because a caller in another task must also end one that never reached it.
    pub fn end_proposal(&mut self) {
        if self.admin.has_proposal {
            self.admin.has_proposal = false;
            // Store the lists in force again. If the disk has failed, that write shows the fault in the
            // status.
            self.note_changed_lists();
        }
    }

    /// Puts a proposal in force that the caller has stored.
    pub fn commit_proposal(&mut self, Proposal { lists, policies, admin }: Proposal) {
        self.admin.has_proposal = false;
        self.admin.identity = admin;
        let earlier = std::mem::replace(&mut self.lists, Lists::new(Arc::clone(&self.me.signer), lists));
        // A list may have arrived while the proposal was being stored.
        for signed in earlier.signed() {
            match self.lists.receive(signed.clone()) {
                // If the command has replaced the admin key, the lists of the former one no longer count.
                Ok(_) | Err(ListError::OtherAdminKey(_)) => {}
                Err(error) => tracing::warn!(%error, "dropping a member list that arrived during a change"),
            }
        }
        self.note_changed_lists();

        if let Some(bundle) = policies {
            self.store_policies(policy_hash(&bundle), bundle);
        }
    }
}
