//! Restores a backup into a data directory.
//!
//! The node returns as the same peer, so the members accept it however old its list is, and refuse it while
//! the original runs.

use std::io;
use std::path::Path;

use weave_members::StoredLists;
use weave_state_files::data_dir::{RESTORE, SECRET};
use weave_state_files::identity::Machine;

use super::{Backup, BackupError, read_text};
use crate::rows::{self, LISTS, SELF, StoredRows};
use crate::snapshot::Snapshot;
use crate::table::{Changes, Table};
use crate::{FILE_NAME, SecretString, Store, StoreError, file};

/// What a store of the backup's node has in place of a part of the backup.
#[derive(Debug, thiserror::Error)]
pub enum Difference {
    #[error("another mesh secret than the backup")]
    Secret,
    #[error("an older member list than the backup, or another admin key")]
    Members,
}

/// Whose store a data directory has.
enum PresentStore {
    Missing,
    /// A restore must work in spite of such a store. It archives the file and logs this reason.
    Unreadable(StoreError),
    SamePeer(StoredRows),
    OtherPeer(StoredRows),
}

/// Where a restored node gets its state from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateSource {
    /// The data directory already has a store of the same node.
    PresentStore,
    Backup,
}

impl Backup {
    fn present_store(&self, data_dir: &Path) -> PresentStore {
        let found = Snapshot::read(&data_dir.join(FILE_NAME)).and_then(|snapshot| snapshot.rows().load());
        let found = match found {
            Ok(found) => found,
            Err(StoreError::Unusable { error, .. }) if error.kind() == io::ErrorKind::NotFound => {
                return PresentStore::Missing;
            }
            Err(error) => return PresentStore::Unreadable(error),
        };
        let is_same_peer =
            found.identity.as_ref().is_some_and(|row| row.name().is_ok_and(|name| name == self.peer));
        if is_same_peer { PresentStore::SamePeer(found) } else { PresentStore::OtherPeer(found) }
    }

    /// Returns which state a restore into `data_dir` would use. Fails if that is the present store, and it
    /// lacks a part of the backup.
    pub fn check_present_store(&self, data_dir: &Path) -> Result<StateSource, BackupError> {
        let PresentStore::SamePeer(found) = self.present_store(data_dir) else {
            return Ok(StateSource::Backup);
        };
        let present_secret = read_text(SECRET, data_dir)?.map(SecretString::from);
        if let (Some(own), Some(present)) = (&self.state.secret, &present_secret)
            && own != present
        {
            return Err(BackupError::Conflict(Difference::Secret));
        }
        if !self.is_included_in(&found.members.lists) {
            return Err(BackupError::Conflict(Difference::Members));
        }
        Ok(StateSource::PresentStore)
    }

    /// Returns true if the `present` lists have every change of the backup's lists, under the same admin key.
    fn is_included_in(&self, present: &StoredLists) -> bool {
        let mut stamps = self.members.lists.iter().flat_map(|signed| signed.list.seen.stamps());
        stamps.all(|stamp| {
            let mut lists = present.lists.iter().map(|signed| &signed.list);
            lists.any(|list| list.admin_key == self.key.key() && list.seen.contains(stamp))
        })
    }

    /// Leaves the backup for the agent's next start. Fails if the directory belongs to another node that is
    /// in use.
    pub fn stage(&self, data_dir: &Path) -> Result<(), BackupError> {
        if let PresentStore::OtherPeer(found) = self.present_store(data_dir)
            && has_peers_or_containers(&found)
        {
            return Err(BackupError::NodeInUse);
        }
        Ok(RESTORE.at(data_dir).write(self.to_text()?)?)
    }

    /// Gives a data directory the state of the backup, and returns the open store. It can be repeated
    /// after a crash.
    ///
    /// A store of the same peer stays, even if it is older than the backup: [`Self::check_present_store`]
    /// detects that case. Any other store is archived.
    pub fn install(&self, data_dir: &Path, machine: &Machine) -> Result<Store, BackupError> {
        let store = match self.present_store(data_dir) {
            PresentStore::SamePeer(_) => self.complete_present_state(data_dir)?,
            PresentStore::OtherPeer(_) | PresentStore::Missing => self.replace_present_state(data_dir)?,
            PresentStore::Unreadable(error) => {
                tracing::info!(%error, "replacing an unreadable store by the backup");
                self.replace_present_state(data_dir)?
            }
        };
        bind_to_machine(&store, machine)?;
        Ok(store)
    }

    /// Opens the store in `data_dir`, and adds the files of the backup that are missing there.
    fn complete_present_state(&self, data_dir: &Path) -> Result<Store, BackupError> {
        let open = || Store::open_or_create(data_dir, file::lock(data_dir)?);
        let store = file::open_with_retry(data_dir, open)?;
        for (kind, content) in self.state.files() {
            let file = kind.at(data_dir);
            if let Some(content) = content
                && !file.exists()
            {
                file.write(content)?;
            }
        }
        Ok(store)
    }

    /// Replaces the store and the files in `data_dir` by those of the backup.
    fn replace_present_state(&self, data_dir: &Path) -> Result<Store, BackupError> {
        let store = file::open_with_retry(data_dir, || replace_store(data_dir))?;
        for (kind, content) in self.state.files() {
            let file = kind.at(data_dir);
            match content {
                Some(content) => file.write(content)?,
                None => file.remove()?,
            }
        }
        // Write the rows last. Once the store has this peer's identity, a restore after a crash would keep
        // the old files.
        store.apply(self.state.to_changes())?;
        Ok(store)
    }
}

/// Archives the store in `data_dir` if there is one, and creates an empty one.
fn replace_store(data_dir: &Path) -> Result<Store, StoreError> {
    let lock = file::lock(data_dir)?;
    if data_dir.join(FILE_NAME).exists() {
        file::archive(data_dir, "replaced")?;
    }
    Store::open_or_create(data_dir, lock)
}

fn has_peers_or_containers(found: &StoredRows) -> bool {
    !found.peers.is_empty() || found.ipam.allocations.iter().any(|allocation| allocation.port.is_some())
}

/// Binds a store to this machine, and marks its lists as restored.
fn bind_to_machine(store: &Store, machine: &Machine) -> Result<(), StoreError> {
    let mut found = store.load()?;
    let mut changes = Changes::new();
    if let Some(identity) = &mut found.identity {
        identity.machine = machine.clone();
        rows::put(&mut changes, Table::Identity, SELF, &*identity)?;
    }
    found.members.lists.journal.is_restored = true;
    rows::put(&mut changes, Table::Members, LISTS, &found.members.lists)?;
    store.apply(changes)
}
