//! Keeps the signed lists of one agent, and their merge.
//!
//! One list *covers* another if it has all changes of the other one.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use weave_proto::codec::{member_list_text, policies_text};
use weave_proto::peer::Signer;
use weave_proto::peer::members::{Change, ChangeOutcome, MemberList, PolicyBundle, PolicyHash, SignedList};
use weave_proto::{PeerKey, PeerName};

use crate::admin::{Admin, check_admin_node};
use crate::changes::Draft;
use crate::error::{ChangeError, ListError};
use crate::journal::Journal;
use crate::merge::{covers, merge};

/// The most signed lists that an agent keeps. Each further one needs another admin node that wrote in
/// isolation.
pub const MAX_LISTS: usize = 16;

/// The part of [`Lists`] that is on the disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredLists {
    /// The trusted admin key. `None` if the mesh was never locked.
    pub admin_key: Option<PeerKey>,
    /// Lists with one admin key, of which none covers another. After [`Lists::trust`], that can still be the
    /// former key.
    pub lists: Vec<SignedList>,
    /// This node's edits and warnings, which are never sent. A store of version 0.3.0 lacks the field.
    #[serde(default)]
    pub journal: Journal,
}

/// What a valid list from a peer adds to those of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Received {
    /// It has changes that the agent lacked, and is kept.
    New,
    /// One of the agent's lists has all its changes.
    Known,
}

/// What happens to the stamp of a value that a change names, but leaves as it is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnchangedStamp {
    Keep,
    Renew,
}

/// The member lists of one agent.
#[derive(Debug, Clone)]
pub struct Lists {
    verifier: Arc<dyn Signer>,
    stored: StoredLists,
    merged: Option<Arc<MemberList>>,
}

impl Lists {
    /// Restores the lists. `verifier` is this peer's signer, which signs nothing here.
    pub fn new(verifier: Arc<dyn Signer>, stored: StoredLists) -> Self {
        Self { verifier, merged: merge(&stored.lists).map(Arc::new), stored }
    }

    /// Returns the state to store after each call that reports a change.
    pub fn stored(&self) -> &StoredLists {
        &self.stored
    }

    pub(crate) const fn journal_mut(&mut self) -> &mut Journal {
        &mut self.stored.journal
    }

    /// Returns the trusted admin key.
    pub fn admin_key(&self) -> Option<PeerKey> {
        self.stored.admin_key
    }

    /// Returns the lists to send to a peer.
    pub fn signed(&self) -> &[SignedList] {
        &self.stored.lists
    }

    /// Returns the merge of all lists, on which the agent acts.
    pub fn current(&self) -> Option<&Arc<MemberList>> {
        self.merged.as_ref()
    }

    /// Returns whether only members are admitted. That includes a node that trusts an admin key and has no
    /// list yet.
    pub fn is_locked(&self) -> bool {
        match self.current() {
            Some(list) => list.locked.value,
            None => self.admin_key().is_some(),
        }
    }

    /// Returns whether the peer may take part in the mesh.
    pub fn admits(&self, name: PeerName, key: &PeerKey) -> bool {
        match self.current() {
            Some(list) => list.admits(name, key),
            None => self.admin_key().is_none(),
        }
    }

    /// Accepts only lists of this admin key from now on. The present lists apply until the first of them
    /// arrives. Returns true if the key is new.
    pub fn trust(&mut self, admin_key: PeerKey) -> bool {
        self.stored.admin_key.replace(admin_key) != Some(admin_key)
    }

    /// Adds a list from a peer. A node that trusts no admin key yet trusts that of the list from now on.
    ///
    /// # Errors
    /// Returns an error if the trusted key has not signed the list, or a limit is exceeded.
    pub fn receive(&mut self, signed: SignedList) -> Result<Received, ListError> {
        let list = &signed.list;
        let key = signed.list.admin_key;
        if self.admin_key().is_some_and(|trusted| trusted != key) {
            return Err(ListError::OtherAdminKey(key));
        }
        if self.signed().contains(&signed) {
            return Ok(Received::Known);
        }

        self.verify(&signed)?;

        // The lists of a former key are never merged, because a thief may have signed them.
        let same_key = self.signed().iter().filter(|known| known.list.admin_key == key);
        if same_key.clone().any(|known| covers(&known.list, list)) {
            return Ok(Received::Known);
        }
        let mut lists: Vec<_> = same_key.filter(|known| !covers(list, &known.list)).cloned().collect();
        if lists.len() >= MAX_LISTS {
            return Err(ListError::TooMany);
        }

        if let Some(former) = self.merged.as_ref().filter(|former| former.admin_key != key) {
            self.stored.journal.note_new_key(former, list);
        }
        lists.push(signed);
        self.replace(key, lists);
        Ok(Received::New)
    }

    /// Returns an error unless the list is within its limits, and its own admin key has signed it.
    fn verify(&self, signed: &SignedList) -> Result<(), ListError> {
        let list = &signed.list;
        let signer = self.verifier.name_of(&list.admin_key);
        let signature = signed.signature.with_key(list.admin_key);
        if list.is_valid() && self.verifier.verify(signer, &member_list_text(list), &signature) {
            Ok(())
        } else {
            Err(ListError::Invalid)
        }
    }

    /// Checks that `node` is the admin node.
    ///
    /// # Errors
    /// Returns an error that names the admin node, or says that there is none.
    pub fn check_admin_node(&self, node: PeerName) -> Result<(), ChangeError> {
        match self.current() {
            Some(list) => check_admin_node(list, node),
            None if self.is_locked() => Err(ChangeError::NoList),
            None => Err(ChangeError::NotLocked),
        }
    }

    /// Returns whether the admin node has to apply [`Change::Refresh`]. `now` is in seconds since 1970.
    pub fn needs_refresh(&self, now: u64) -> bool {
        self.signed().len() > 1
            || self.current().is_some_and(|list| list.invitations.iter().any(|open| open.expires_at <= now))
    }

    /// Applies a change to the current list, and signs the result. `now` is in seconds since 1970.
    ///
    /// # Errors
    /// Returns an error if this node may not make the change, or the list does not allow it.
    pub fn change(&mut self, admin: &Admin, change: Change, now: u64) -> Result<ChangeOutcome, ChangeError> {
        self.apply_and_sign(admin, &change, now, UnchangedStamp::Keep)
    }

    /// Like [`Self::change`], but settings or policies that are set to their present value get a new stamp,
    /// too. A list that this node lacks may have another value, and the operator's must win the merge.
    pub(crate) fn change_and_restamp(
        &mut self,
        admin: &Admin,
        change: &Change,
        now: u64,
    ) -> Result<ChangeOutcome, ChangeError> {
        self.apply_and_sign(admin, change, now, UnchangedStamp::Renew)
    }

    /// Returns the list to which a change is applied.
    fn base_for(&self, change: &Change, admin: &Admin) -> Result<MemberList, ChangeError> {
        match (self.merged.as_deref(), self.admin_key()) {
            (Some(list), trusted) if trusted == Some(list.admin_key) => Ok(list.clone()),
            // The list has a key that is no longer trusted. Only a new key may continue it.
            (Some(list), _) if *change == Change::NewKey => Ok(list.clone()),
            (Some(_), _) | (None, Some(_)) => Err(ChangeError::NoList),
            (None, None) if matches!(change, Change::Lock { .. }) => Ok(admin.empty_list()),
            (None, None) => Err(ChangeError::NotLocked),
        }
    }

    /// Applies a change to the merged lists. If the result is new, signs it and replaces all lists with it.
    fn apply_and_sign(
        &mut self,
        admin: &Admin,
        change: &Change,
        now: u64,
        unchanged: UnchangedStamp,
    ) -> Result<ChangeOutcome, ChangeError> {
        let mut draft = Draft::new(self.base_for(change, admin)?, admin, now);
        let mut journal = self.stored.journal.clone();
        let lists: Vec<&MemberList> = self.signed().iter().map(|signed| &signed.list).collect();
        journal.resolve_fork(&lists, &mut draft);

        let before = draft.list().settings.clone();
        draft.apply(change.clone())?;
        if unchanged == UnchangedStamp::Renew {
            draft.restamp(change);
        }

        // The merge of several lists is new even without a change, because nobody has signed it.
        let only_list = if self.signed().len() == 1 { self.merged.as_deref() } else { None };
        let (list, outcome) = draft.finish(only_list)?;
        if outcome.is_new {
            journal.note_change(change, &before, &list);
            self.stored.journal = journal;
            let signature = admin.signer.sign(&member_list_text(&list)).into();
            self.replace(admin.key, vec![SignedList { list, signature }]);
        }
        Ok(outcome)
    }

    fn replace(&mut self, admin_key: PeerKey, lists: Vec<SignedList>) {
        self.merged = merge(&lists).map(Arc::new);
        // The merge of several lists is provisional until the admin node signs it, so it ends no warning.
        if let [only] = &lists[..] {
            self.stored.journal.end_losses(&only.list);
        }
        self.stored.admin_key = Some(admin_key);
        self.stored.lists = lists;
    }
}

/// Returns the hash by which a list names these policies.
pub fn policy_hash(bundle: &PolicyBundle) -> PolicyHash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, &policies_text(bundle)).as_ref());
    PolicyHash(hash)
}
