//! Connects the member list of a locked mesh to the agent's start, its files and the operator.
//!
//! The control plane exchanges and enforces the list. This file decides with which list the agent starts. The first
//! row that fits applies:
//!
//! | the store has | the start has | action |
//! |---|---|---|
//! | a list | anything | keep the list and its admin key: a token or `--locked` in a unit may be older than they are |
//! | no list | an invitation | trust its admin key, and ask to be admitted |
//! | no list, but the node has had one | anything | refuse, because the node would accept revoked peers |
//! | nothing | `--locked` | create an admin key and the first list; refuse if there is a key already |
//!
//! Before that, [`finish_restore`] installs a staged backup. Afterwards, [`members_config`] passes the list to
//! the control plane.

mod absence;
mod admin_key;
mod commands;
mod monitor;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail};
use weave_links::InvitationKeys;
use weave_members::{Admin, Lists, MembersConfig, sign_request};
use weave_os::random::random_bytes;
use weave_os::time::unix_time;
use weave_proto::PeerKey;
use weave_proto::peer::members::{Change, MemberAction};
use weave_settings::Settings;
use weave_settings::resolve::Resolved;
use weave_settings::sources::Source;
use weave_state_files::data_dir::{ADMIN_KEY, LOCKED, RESTORE};
use weave_state_files::identity::{Identity, Machine};
use weave_store::backup::{Backup, read_text};
use weave_store::{Loaded, SavedRequest, Store, StoreOp};

pub use self::admin_key::AdminKeyFile;
use self::admin_key::UNUSED_UID;
pub use self::commands::MemberCommands;
pub use self::monitor::MembershipMonitor;
use super::trust;

const FOUNDS_ALONE: &str = "--locked (or WEAVE_LOCKED) starts a new mesh on one node, but this node is set up to join others: to \
                            join a locked mesh, use the command that `weave invite` prints on its admin node; to lock another \
                            mesh, start without the option, and run `weave lock`";

/// Where the member list of a start comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListOrigin {
    /// This start founds a locked mesh, and creates its first list.
    Founded,
    /// The store or the other nodes have the list, if the mesh has one.
    Existing,
}

/// What a starting node has of a member list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListState {
    Stored,
    /// An invitation, of this start or an earlier one, has named the admin key. The list has not arrived yet.
    Awaited,
    Absent,
}

impl ListState {
    fn new(settings: &Settings, loaded: &Loaded) -> Self {
        if !loaded.members.lists.lists.is_empty() {
            return Self::Stored;
        }
        let is_invited = match &settings.identity.join {
            Some(token) => token.invitation.is_some(),
            None => loaded.members.lists.admin_key.is_some(),
        };
        if is_invited { Self::Awaited } else { Self::Absent }
    }
}

/// What this start does about the member list.
pub struct MembershipPlan {
    pub origin: ListOrigin,
    /// Whether the node only starts in order to join. If it is refused, the agent ends.
    pub must_join: bool,
    token: TokenKind,
}

/// Which token the start has.
enum TokenKind {
    Missing,
    /// A token of `weave token`, which names no admin key.
    Plain,
    Invitation(InvitationKeys),
}

/// Installs the backup that `weave admin restore` has left in the data directory, if there is one.
pub fn finish_restore(data_dir: &Path, machine: &Machine) -> Result<()> {
    let staged = RESTORE.at(data_dir);
    if !staged.exists() {
        return Ok(());
    }

    let failed = || format!("cannot restore the backup {}", staged.path().display());
    let text = read_text(RESTORE, data_dir)?.with_context(failed)?;
    let backup = Backup::read(&text, data_dir).with_context(failed)?;
    let _lock = backup.install(data_dir, machine).with_context(failed)?;
    let former = AdminKeyFile::at(data_dir).replace(&backup.key, || Ok(()))?;

    let former_key = former.map(|path| path.display().to_string());
    tracing::info!(peer = %backup.peer, former_key, "restored the admin node from a backup");
    Ok(staged.remove()?)
}

/// Applies the table above. Changes nothing.
pub fn plan(settings: &Settings, loaded: &Loaded) -> Result<MembershipPlan> {
    let token = settings.identity.join.as_ref();
    let list = ListState::new(settings, loaded);

    let mark = LOCKED.at(&settings.paths.data_dir);
    if list == ListState::Absent && mark.exists() {
        return Err(missing_list_error(&settings.paths.data_dir));
    }
    let is_locked = match list {
        ListState::Stored => loaded.members.is_locked(),
        ListState::Awaited => true,
        ListState::Absent => false,
    };
    if is_locked && let Some(option) = settings.option_against_lock() {
        bail!("this node belongs to a locked mesh: remove {option}, or leave that mesh with `weave reset`");
    }

    let is_new = loaded.founding().is_none();
    let founds = settings.identity.locked && is_new && list == ListState::Absent;
    if founds && (token.is_some() || !trust::founds_alone(settings) || trust::has_saved_peers(loaded)) {
        bail!(FOUNDS_ALONE);
    }

    let key_file = ADMIN_KEY.at(&settings.paths.data_dir);
    // With stored targets, the key is that of an interrupted first start.
    if founds && key_file.exists() && loaded.targets.is_none() {
        bail!(
            "{} is the admin key of another mesh: to bring its admin node back, run `weave admin restore FILE` with a backup; \
             to start a new mesh, move that file away",
            key_file.path().display()
        );
    }

    let must_join = match list {
        ListState::Stored => false,
        ListState::Awaited => true,
        ListState::Absent => is_new && !founds,
    };
    let origin = if founds { ListOrigin::Founded } else { ListOrigin::Existing };
    let token = match token {
        Some(token) => token.invitation.clone().map_or(TokenKind::Plain, TokenKind::Invitation),
        None => TokenKind::Missing,
    };
    Ok(MembershipPlan { origin, must_join, token })
}

/// Returns the error for a node that was in a locked mesh, and has lost its member list.
fn missing_list_error(data_dir: &Path) -> anyhow::Error {
    let restore = if ADMIN_KEY.at(data_dir).exists() {
        format!(
            " (if this replaces the lost admin node, run `weave admin restore` with its backup, or with {})",
            data_dir.display()
        )
    } else {
        String::new()
    };
    anyhow!(
        "this node was in a locked mesh, but has no member list (was its store deleted, or its disk copied?): \
         start it with the command that `weave invite` prints on the admin node{restore}; if the mesh is no \
         longer locked, delete {}; to start a new mesh, run `weave reset` first",
        LOCKED.at(data_dir).path().display()
    )
}

impl MembershipPlan {
    /// Stores the first list, or the admin key of the token and the request to join.
    pub fn save(&self, resolved: &Resolved, store: &Store, loaded: &mut Loaded) -> Result<()> {
        if self.origin == ListOrigin::Founded {
            loaded.members.lists = create_key_and_first_list(resolved, &loaded.identity)?.stored().clone();
            return Ok(store.commit(vec![StoreOp::Members(loaded.members.lists.clone())])?);
        }

        match &self.token {
            TokenKind::Missing => Ok(()),
            TokenKind::Plain => save_trusted_key(None, store, loaded),
            TokenKind::Invitation(keys) => {
                save_join_request(keys, &resolved.settings, store, loaded)?;
                save_trusted_key(Some(keys.admin_key), store, loaded)
            }
        }
    }
}

/// Signs a request to join with an invitation and saves it, unless that invitation has been used before.
fn save_join_request(
    keys: &InvitationKeys,
    settings: &Settings,
    store: &Store,
    loaded: &mut Loaded,
) -> Result<()> {
    let signer = Identity::from_seed(keys.seed, UNUSED_UID)?;
    let invitation = Some(signer.key());
    // A node that has changed its identity has saved a request to succeed its former self. The invitation of
    // an earlier start must not replace that request.
    if loaded.members.request.as_ref().is_some_and(|saved| saved.invitation == invitation) {
        return Ok(());
    }

    let action = MemberAction::Join { key: loaded.identity.key(), nickname: settings.nickname() };
    let saved = SavedRequest { invitation, request: sign_request(action, &signer) };
    store.save_request(&saved)?;
    loaded.members.request = Some(saved);
    Ok(())
}

/// Saves the admin key of the latest token as the trusted one, unless the node has a list already. With
/// `None`, the node trusts no admin key.
fn save_trusted_key(admin_key: Option<PeerKey>, store: &Store, loaded: &mut Loaded) -> Result<()> {
    let stored = &mut loaded.members.lists;
    if stored.lists.is_empty() && stored.admin_key != admin_key {
        stored.admin_key = admin_key;
        store.commit(vec![StoreOp::Members(stored.clone())])?;
    }
    Ok(())
}

/// Creates and saves an admin key, and returns a list with this node as the only member.
fn create_key_and_first_list(resolved: &Resolved, identity: &Identity) -> Result<Lists> {
    let settings = &resolved.settings;
    let key = Identity::generate(UNUSED_UID)?;
    AdminKeyFile::at(&settings.paths.data_dir).replace(&key, || Ok(()))?;

    let admin = Admin {
        key: key.key(),
        signer: Arc::new(key),
        writer: u64::from_ne_bytes(random_bytes()),
        node: identity.key(),
        nickname: settings.nickname(),
    };
    let mut lists = Lists::new(Arc::new(identity.clone()), Default::default());
    let lock = Change::Lock { peers: Vec::new(), settings: resolved.values_from(Source::Mesh) };
    lists.change(&admin, lock, unix_time())?;
    Ok(lists)
}

/// Returns what the control plane needs to enforce the list.
pub fn members_config(settings: &Settings, loaded: &Loaded) -> MembersConfig {
    if settings.option_against_lock().is_some() {
        return MembersConfig::default();
    }

    let members = loaded.members.clone();
    // The monitor reports an unreadable key. Packets and containers do not need it.
    let key = AdminKeyFile::at(&settings.paths.data_dir).read().unwrap_or_else(|error| {
        tracing::debug!(%error, "starting without the admin key");
        None
    });
    let trusts_an_admin = members.lists.admin_key.is_some();
    MembersConfig {
        is_enabled: true,
        request: if trusts_an_admin { members.request.map(|saved| saved.request) } else { None },
        saved: members.lists,
        policies: members.policies,
        admin: key.map(admin_key::signer),
    }
}

#[cfg(test)]
mod tests;
