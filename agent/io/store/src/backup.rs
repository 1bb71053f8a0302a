//! Reads and writes the backup of an admin node.
//!
//! Its first line is the private admin key, which is all that a backup of 0.3.0 has. JSON with the node's
//! state follows, and then the checksum of that JSON. The key needs none, because it must match the member
//! list.

mod node_state;
mod restore;

use std::io;
use std::path::Path;

use weave_members::StoredLists;
use weave_os::text;
use weave_proto::PeerName;
use weave_proto::name::{bytes_from_hex, bytes_to_hex};
use weave_state_files::data_dir::{FileKind, MESH_OPTIONS, SECRET};
use weave_state_files::identity::Identity;

pub use self::node_state::{InvalidState, NodeState};
pub use self::restore::{Difference, StateSource};
use super::rows::{FIRST_START, IdentityRow, LISTS, SELF};
use super::table::Table;
use super::{SecretString, StoreError, file};

/// The largest backup that is read. The state of the largest mesh takes a few MiB.
pub const MAX_BACKUP_MIB: usize = 64;
/// Tells the private key from the public one, which has as many digits.
const KEY_PREFIX: &str = "weave-admin-secret-";

/// Why a backup cannot be read or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    File(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("its first line is no admin key: use an unchanged file of `weave admin backup`")]
    NoKey,
    #[error("it is incomplete or damaged: use another copy")]
    Damaged(InvalidState),
    #[error(
        "it has only the admin key, so it is cut off or from 0.3.0: name another backup or a copy of the lost \
         data directory, or run `weave admin take-over FILE` on a member"
    )]
    OnlyKey,
    #[error(
        "this machine already has the node's state, with {0}: if the backup is the newer of the two, copy the \
         data directory to a safe place, run `weave reset --force --delete-admin-key`, and restore again"
    )]
    Conflict(Difference),
    #[error(
        "this node has peers or containers: on a member, run `weave admin take-over FILE`; otherwise run `weave reset` first"
    )]
    NodeInUse,
}

/// Returns the first line of a backup, which is also the content of a key's file.
pub fn key_to_text(key: &Identity) -> String {
    let digits = SecretString::from(bytes_to_hex(key.seed()));
    [KEY_PREFIX, &digits, "\n"].concat()
}

/// Returns the admin key of a backup or of a key's file.
pub fn parse_key(text: &str) -> Option<Identity> {
    let digits = text::trim(text).split_whitespace().next()?.strip_prefix(KEY_PREFIX)?;
    Identity::from_seed(bytes_from_hex(digits)?, FIRST_START).ok()
}

/// Returns the text of a file in the data directory. `None` if it is missing.
pub fn read_text(kind: &'static FileKind, data_dir: &Path) -> io::Result<Option<String>> {
    kind.at(data_dir).read(|reader| text::decode(text::read_bytes(reader, MAX_BACKUP_MIB)?))
}

/// An admin key, and the state of a node that trusts it.
pub struct Backup {
    pub key: Identity,
    pub peer: PeerName,
    pub state: NodeState,
    /// The member lists in `state`, decoded.
    members: StoredLists,
}

impl Backup {
    /// Checks that `state` has a valid identity, and a member list of this admin key.
    fn new(key: &Identity, state: NodeState) -> Result<Self, InvalidState> {
        let peer = state.row::<IdentityRow>(Table::Identity, SELF)?.name()?;
        let members: StoredLists = state.row(Table::Members, LISTS)?;
        if members.lists.first().is_none_or(|signed| signed.list.admin_key != key.key()) {
            return Err(InvalidState::OtherAdminKey);
        }
        Ok(Self { key: key.clone(), peer, state, members })
    }

    /// Reads a backup. If it has only the key, takes the state from `data_dir`, where an agent may be
    /// running.
    pub fn read(text: &str, data_dir: &Path) -> Result<Self, BackupError> {
        let key = parse_key(text).ok_or(BackupError::NoKey)?;
        let Some((_, after_key)) = text::trim(text).split_once(char::is_whitespace) else {
            return Self::from_data_dir(&key, data_dir);
        };
        match NodeState::parse(after_key).and_then(|state| Self::new(&key, state)) {
            Ok(backup) => Ok(backup),
            Err(reason) => {
                tracing::debug!(%reason, "refusing a backup");
                Err(BackupError::Damaged(reason))
            }
        }
    }

    /// Takes the state from the first store in `data_dir` that trusts `key`. An agent archives the store of
    /// another machine, so the archives count, too.
    pub fn from_data_dir(key: &Identity, data_dir: &Path) -> Result<Self, BackupError> {
        let mut last_error = None;
        for path in file::files(data_dir)? {
            let state = match NodeState::from_store(&path) {
                Ok(state) => state,
                Err(error) => {
                    last_error = Some(error);
                    continue;
                }
            };
            match Self::new(key, state) {
                Ok(mut backup) => {
                    backup.state.secret = read_text(SECRET, data_dir)?.map(SecretString::from);
                    backup.state.mesh_options = read_text(MESH_OPTIONS, data_dir)?;
                    return Ok(backup);
                }
                Err(reason) => tracing::debug!(%reason, store = %path.display(), "skipping a store"),
            }
        }

        // An unreadable store may be the right one, so its error says more.
        match last_error {
            Some(unreadable) => Err(unreadable.into()),
            None => Err(BackupError::OnlyKey),
        }
    }

    /// Returns the content of the backup's file.
    pub fn to_text(&self) -> io::Result<String> {
        let state = self.state.to_text()?;
        Ok(format!("{}{state}", key_to_text(&self.key)))
    }
}
