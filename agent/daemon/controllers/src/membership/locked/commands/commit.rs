//! Changes the member list in three steps: the control plane signs a proposal, the store saves it, and only then the
//! control plane uses it. So no peer receives a list that a restart would forget.

use std::io;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tracing::Span;
use weave_event_loop::internal;
use weave_members::{MembersCommand, MembersView, Proposal};
use weave_proto::PeerKey;
use weave_proto::local::control::Failure;
use weave_proto::peer::members::Change;
use weave_state_files::identity::Identity;
use weave_store::StoreOp;

use super::{MemberCommands, refused, unchanged};
use crate::membership::locked::admin_key::{self, AdminKeyFile};

impl MemberCommands {
    pub(super) async fn change(&self, change: Change) -> Result<(), Failure> {
        self.commit(MembersCommand::Change(change), None).await
    }

    /// Makes a change with `key`, which becomes this node's admin key.
    pub(super) async fn change_with_key(&self, key: Identity, change: Change) -> Result<(), Failure> {
        self.commit(MembersCommand::Change(change), Some(key)).await
    }

    /// Stores the result of a command, and only then lets the control plane use it. `key` becomes this
    /// node's admin key.
    pub(super) async fn commit(&self, command: MembersCommand, key: Option<Identity>) -> Result<(), Failure> {
        self.commit_with(|_| Ok(command), key, Span::none()).await
    }

    /// Like [`Self::commit`], for a command that depends on the present list. The list cannot change between
    /// `decide` and the signature. The log entries of the change get the fields of `span`.
    pub(super) async fn commit_with(
        &self,
        decide: impl FnOnce(&MembersView) -> Result<MembersCommand, Failure> + Send + 'static,
        key: Option<Identity>,
        span: Span,
    ) -> Result<(), Failure> {
        let file = Arc::clone(&self.key_file).lock_owned().await;
        let commands = self.clone();
        // Unlike this future, a thread cannot be cancelled between the steps.
        let committed = spawn_blocking(move || {
            let (stored, result) = match commands.store_proposal(decide, key, &file) {
                Ok(proposal) => (Some(proposal), Ok(())),
                Err(failure) => (None, Err(failure)),
            };
            // The control plane must also learn of a failure, which `None` reports.
            let concluded = commands.event_loop.change(move |control_plane, now| {
                span.in_scope(|| control_plane.conclude_members(stored, now))
            });
            // A stored change holds, even if the disk is full by now or the agent stops.
            if let Err(error) = Handle::current().block_on(concluded) {
                tracing::debug!(%error, "the control plane has not confirmed the end of a member list change");
            }
            result
        });
        committed.await.map_err(internal)?
    }

    /// Lets the control plane sign the result of a command, and writes it to the store. Blocks.
    fn store_proposal(
        &self,
        decide: impl FnOnce(&MembersView) -> Result<MembersCommand, Failure> + Send + 'static,
        key: Option<Identity>,
        file: &AdminKeyFile,
    ) -> Result<Proposal, Failure> {
        let trusted = self.members.borrow().admin_key;
        let signer = key.clone().map(admin_key::signer);
        let proposed = self.event_loop.change(|control_plane, now| {
            let command = decide(control_plane.members())?;
            control_plane.propose_members(command, signer, now).map_err(refused)
        });
        let proposal = Handle::current().block_on(proposed).map_err(unchanged)??;

        let mut ops = vec![StoreOp::Members(proposal.lists.clone())];
        ops.extend(proposal.policies.clone().map(StoreOp::Policies));
        let store = self.store.upgrade().ok_or_else(|| unchanged("the agent is stopping"))?;
        let write = || store.commit_or_discard(ops).map_err(io::Error::other);
        match key {
            Some(key) => replace_key(file, &key, trusted, write)?,
            None => write().map_err(unchanged)?,
        }
        Ok(proposal)
    }
}

/// Saves a new admin key together with the list that `write` stores. Deletes the former key only if it is the
/// `trusted` one: the operator has asked to replace this mesh's key, but no other.
fn replace_key(
    file: &AdminKeyFile,
    key: &Identity,
    trusted: Option<PeerKey>,
    write: impl FnOnce() -> io::Result<()>,
) -> Result<(), Failure> {
    // An unreadable file counts as the key of another mesh, so it is kept.
    let had_trusted_key = matches!(file.read(), Ok(Some(former)) if Some(former.key()) == trusted);
    let Some(former) = file.replace(key, write).map_err(unchanged)? else { return Ok(()) };

    if !had_trusted_key {
        tracing::warn!(file = %former.display(), "kept the admin key that this node had before");
        return Ok(());
    }
    // The change is stored, so a file that stays must not fail it.
    if let Err(error) = std::fs::remove_file(&former) {
        tracing::warn!(file = %former.display(), %error, "kept the admin key that this node had before");
    }
    Ok(())
}
