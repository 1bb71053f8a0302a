//! Carries out the operator's commands in two steps, so that a command has no effect unless it is stored.
//!
//! [`Gate::propose`] applies a command to a copy of the lists. The caller stores that *proposal*, and then puts
//! it in force with [`Gate::conclude`]. No other change is signed between the two.

use std::sync::Arc;
use std::time::Instant;

use weave_proto::peer::Signer;
use weave_proto::peer::members::Change;

use super::{Gate, MembersCommand, Proposal};
use crate::admin::Admin;
use crate::error::ChangeError;
use crate::lists::{Lists, policy_hash};

impl Gate {
    /// Returns the state after a command. `signer` replaces this node's admin key. Other changes wait for
    /// [`Self::conclude`].
    ///
    /// # Errors
    /// As [`Self::change`], or if the policies are invalid.
    pub fn propose(
        &mut self,
        command: MembersCommand,
        signer: Option<Arc<dyn Signer>>,
        now: Instant,
    ) -> Result<Proposal, ChangeError> {
        if !self.is_enabled {
            return Err(ChangeError::NotLocked);
        }

        let admin = self.admin_with(signer).or_else(|| self.admin.identity.clone());
        let mut lists = self.lists.clone();
        let mut policies = None;
        match command {
            MembersCommand::Change(change) => self.sign_proposed(&mut lists, admin.as_ref(), &change, now)?,
            MembersCommand::Policies(bundle) => {
                if !bundle.is_valid() {
                    return Err(ChangeError::InvalidPolicies);
                }
                let change = Change::Policies(Some(policy_hash(&bundle)));
                self.sign_proposed(&mut lists, admin.as_ref(), &change, now)?;
                policies = Some(Arc::new(bundle));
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

    /// Puts the stored proposal in force. `None` drops the proposal, if there is one.
    pub fn conclude(&mut self, stored: Option<Proposal>) {
        if self.admin.has_proposal {
            self.admin.has_proposal = false;
            // After a failed write, this also makes the status report the disk.
            self.note_changed_lists();
        }

        let Some(Proposal { lists, policies, admin }) = stored else { return };
        self.admin.identity = admin;
        let earlier = std::mem::replace(&mut self.lists, Lists::new(Arc::clone(&self.me.signer), lists));
        for signed in earlier.signed() {
            // A list may have arrived meanwhile. Those of a former admin key are refused.
            let _ = self.lists.receive(signed.clone());
        }
        if let Some(bundle) = policies {
            self.store_policies(policy_hash(&bundle), bundle);
        }
    }
}
