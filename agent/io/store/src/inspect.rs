//! Answers questions about the store in a data directory, without counting a start of the agent.

use std::path::Path;

use weave_proto::peer::members::PolicyBundle;
use weave_state_files::identity::Machine;

use super::rows::{Loaded, StoredRows};
use super::snapshot::Snapshot;
use super::{FILE_NAME, Store, StoreError, file};

impl Store {
    /// Returns what [`Self::open`] would load, but changes no file. An agent may be using the store.
    ///
    /// # Errors
    /// Returns an error if the store is damaged, unusable or of another format.
    pub fn preview(data_dir: &Path, machine: &Machine) -> Result<Loaded, StoreError> {
        let path = data_dir.join(FILE_NAME);
        if path.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
            return StoredRows::default().preview(machine);
        }
        Snapshot::read(&path)?.rows().load()?.preview(machine)
    }

    /// Returns the policies that the present ones have replaced. An agent may be using the store.
    pub fn previous_policies(data_dir: &Path) -> Result<Option<PolicyBundle>, StoreError> {
        Snapshot::read(&data_dir.join(FILE_NAME))?.rows().previous_policies()
    }

    /// Returns the stored peer if it is in a mesh: it knows other peers and their ring, and was not removed.
    ///
    /// # Errors
    /// Returns an error if the directory has a store that is in use or unreadable.
    pub fn mesh_member(data_dir: &Path) -> Result<Option<weave_proto::PeerName>, StoreError> {
        let found = Self::load_if_present(data_dir)?;
        let Some(identity) = &found.identity else { return Ok(None) };
        let name = identity.name()?;
        let has_ring = found.ipam.state.as_ref().is_some_and(|state| state.universe_state().is_some());
        let is_member = has_ring && !found.peers.is_empty() && found.ipam.heir_of(name).is_none();
        Ok(is_member.then_some(name))
    }

    /// Returns whether the directory has a store, readable or not.
    pub fn exists(data_dir: &Path) -> bool {
        data_dir.join(FILE_NAME).exists()
    }

    /// Returns the number of members in the longest stored list. `None` if no list is stored.
    ///
    /// # Errors
    /// Returns an error if the directory has a store that is in use or unreadable.
    pub fn member_count(data_dir: &Path) -> Result<Option<usize>, StoreError> {
        let lists = Self::load_if_present(data_dir)?.members.lists.lists;
        Ok(lists.iter().map(|signed| signed.list.members.len()).max())
    }

    /// Reads the rows without counting a start. A missing store has none, and is not created.
    fn load_if_present(data_dir: &Path) -> Result<StoredRows, StoreError> {
        if !data_dir.join(FILE_NAME).is_file() {
            return Ok(StoredRows::default());
        }
        Self::open_or_create(data_dir, file::lock(data_dir)?)?.load()
    }
}
