//! Reads and restores the backup of an admin node.
//!
//! Its first line is the private admin key, which is all that a backup of 0.3.0 has. JSON with the node's
//! state follows, and then the checksum of that JSON. The key needs none, because it must match the member
//! list.
//!
//! The node returns as the same peer, so the members accept it however old its list is, and refuse it while
//! the original runs.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_members::StoredLists;
use weave_os::text;
use weave_proto::PeerName;
use weave_proto::hash::fnv1a;
use weave_proto::name::{bytes_from_hex, bytes_to_hex};
use weave_state_files::data_dir::{FileKind, MESH_OPTIONS, RESTORE, SECRET};
use weave_state_files::identity::{Identity, IdentityError, Machine};

use super::rows::{self, FIRST_START, IdentityRow, LISTS, SELF, StoredRows};
use super::snapshot::Snapshot;
use super::table::{Changes, Table};
use super::{FILE_NAME, SecretString, Store, StoreError, file};

/// The largest backup that is read. The state of the largest mesh takes a few MiB.
pub const MAX_BACKUP_MIB: usize = 64;
/// Tells the private key from the public one, which has as many digits.
const KEY_PREFIX: &str = "weave-admin-secret-";
/// The other tables describe the containers and paths of the lost machine.
const TABLES: [Table; 6] =
    [Table::Meta, Table::Identity, Table::Ipam, Table::Targets, Table::Peers, Table::Members];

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

/// Why a node's state is no backup of an admin key.
#[derive(Debug, thiserror::Error)]
pub enum InvalidState {
    #[error("the checksum is missing or wrong")]
    Checksum,
    /// Shows only the position, because serde's message could quote a secret.
    #[error("malformed JSON at column {}", .0.column())]
    Json(serde_json::Error),
    #[error("the row {0:?} is missing")]
    MissingRow(&'static str),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("it has no member list of this admin key")]
    OtherAdminKey,
}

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

/// Returns the last line of a backup. It reveals accidental damage, not forgery.
fn checksum(json: &str) -> String {
    format!("checksum-{:016x}", fnv1a(json.bytes()))
}

/// The part of a backup that follows the key.
#[derive(Default, Serialize, Deserialize)]
pub struct NodeState {
    /// `None` if only an option of the node has the mesh secret.
    pub secret: Option<SecretString>,
    /// The options on which all nodes must agree.
    pub mesh_options: Option<String>,
    /// The options for the ports that other nodes dial.
    pub port_options: Vec<String>,
    /// The rows by table and key. One has the peer's private key.
    tables: BTreeMap<String, BTreeMap<String, SecretString>>,
}

impl NodeState {
    /// Reads the lines after the key.
    fn parse(lines: &str) -> Result<Self, InvalidState> {
        let (json, last_line) = lines.rsplit_once(char::is_whitespace).ok_or(InvalidState::Checksum)?;
        if last_line != checksum(json.trim()) {
            return Err(InvalidState::Checksum);
        }
        serde_json::from_str(json).map_err(InvalidState::Json)
    }

    fn row<T: DeserializeOwned>(&self, table: Table, key: &'static str) -> Result<T, InvalidState> {
        let row = self.tables.get(table.name()).and_then(|rows| rows.get(key));
        serde_json::from_str(row.ok_or(InvalidState::MissingRow(key))?).map_err(InvalidState::Json)
    }

    fn from_store(path: &Path) -> Result<Self, StoreError> {
        let snapshot = Snapshot::read(path)?;
        let mut state = Self::default();
        for table in TABLES {
            let texts = state.tables.entry(table.name().to_owned()).or_default();
            for (key, value) in snapshot.rows().raw(table)? {
                let text = String::from_utf8(value).unwrap_or_else(|error| {
                    tracing::warn!(table = table.name(), key, %error, "replacing invalid bytes of a row");
                    String::from_utf8_lossy(error.as_bytes()).into_owned()
                });
                texts.insert(key, text.into());
            }
        }
        Ok(state)
    }

    /// Returns the files next to the store, each with its content. `None` if the node lacks that file.
    fn files(&self) -> [(&'static FileKind, Option<&str>); 2] {
        [(SECRET, self.secret.as_deref()), (MESH_OPTIONS, self.mesh_options.as_deref())]
    }

    /// Returns the changes that write these rows to a store.
    fn to_changes(&self) -> Changes {
        let mut changes = Changes::new();
        for table in TABLES {
            let Some(rows) = self.tables.get(table.name()) else { continue };
            for (key, value) in rows {
                changes.insert((table, key.clone()), Some(value.as_bytes().to_vec()));
            }
        }
        changes
    }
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
        let json = serde_json::to_string(&self.state)?;
        Ok(format!("{}{json}\n{}\n", key_to_text(&self.key), checksum(&json)))
    }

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
        adopt(&store, machine)?;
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
fn adopt(store: &Store, machine: &Machine) -> Result<(), StoreError> {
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
