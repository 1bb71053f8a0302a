//! Reads and restores the backup of an admin node.
//!
//! Its first line is the private admin key, which is all that a backup of 0.3.0 has. JSON with the node's
//! state follows, and then the checksum of that JSON. The key needs none, because it must match the member
//! list.
//!
//! The node returns as the same peer, so the members accept it however old its list is, and refuse it while
//! the original runs.

use std::collections::BTreeMap;
use std::io::{self, Error};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_members::StoredLists;
use weave_os::text;
use weave_proto::PeerName;
use weave_proto::hash::fnv1a;
use weave_proto::name::{bytes_from_hex, bytes_to_hex};
use weave_state_files::data_dir::{FileKind, MESH_OPTIONS, RESTORE, SECRET};
use weave_state_files::identity::{Identity, Machine};

use super::rows::{self, FIRST_START, IdentityRow, LISTS, SELF, StoredRows};
use super::table::{Changes, Table};
use super::{FILE_NAME, Store, StoreError, file};

/// The largest backup that is read. The state of the largest mesh takes a few MiB.
pub const MAX_BACKUP_MIB: usize = 64;
/// Tells the private key from the public one, which has as many digits.
const KEY_PREFIX: &str = "weave-admin-secret-";
/// The other tables describe the containers and paths of the lost machine.
const TABLES: [Table; 6] =
    [Table::Meta, Table::Identity, Table::Ipam, Table::Targets, Table::Peers, Table::Members];

/// Returns the first line of a backup, which is also the content of a key's file.
pub fn key_to_text(key: &Identity) -> String {
    format!("{KEY_PREFIX}{}\n", bytes_to_hex(key.seed()))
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
    pub secret: Option<String>,
    /// The options on which all nodes must agree.
    pub mesh_options: Option<String>,
    /// The options for the ports that other nodes dial.
    pub port_options: Vec<String>,
    tables: BTreeMap<String, BTreeMap<String, String>>,
}

impl NodeState {
    /// Reads the lines after the key. `None` if the checksum is missing or wrong.
    fn parse(lines: &str) -> Option<Self> {
        let (json, last_line) = lines.rsplit_once(char::is_whitespace)?;
        if last_line != checksum(json.trim()) {
            return None;
        }
        serde_json::from_str(json).ok()
    }

    fn row<T: DeserializeOwned>(&self, table: Table, key: &str) -> Option<T> {
        serde_json::from_str(self.tables.get(table.name())?.get(key)?).ok()
    }

    fn from_store(path: &Path) -> Result<Self, StoreError> {
        let store = Store::copy_of(path)?;
        let mut state = Self::default();
        for table in TABLES {
            let rows = store.read(table)?.into_iter();
            let texts = rows.map(|(key, value)| (key, String::from_utf8_lossy(&value).into_owned()));
            state.tables.insert(table.name().to_owned(), texts.collect());
        }
        Ok(state)
    }

    /// Returns the changes that write these rows to a store.
    fn to_changes(&self) -> Changes {
        let mut changes = Changes::new();
        for table in TABLES {
            let Some(rows) = self.tables.get(table.name()) else { continue };
            for (key, value) in rows {
                changes.insert((table, key.clone()), Some(value.clone().into_bytes()));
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
}

impl Backup {
    fn new(key: &Identity, state: NodeState) -> Option<Self> {
        let peer = state.row::<IdentityRow>(Table::Identity, SELF)?.name().ok()?;
        let stored: StoredLists = state.row(Table::Members, LISTS)?;
        if stored.lists.first()?.list.admin_key != key.key() {
            return None;
        }
        Some(Self { key: key.clone(), peer, state })
    }

    /// Reads a backup. If it has only the key, takes the state from `data_dir`, where an agent may be
    /// running.
    pub fn read(text: &str, data_dir: &Path) -> io::Result<Self> {
        let key = parse_key(text).ok_or_else(|| {
            Error::other("its first line is no admin key: use an unchanged file of `weave admin backup`")
        })?;
        if let Some((_, rest)) = text::trim(text).split_once(char::is_whitespace) {
            let backup = NodeState::parse(rest).and_then(|state| Self::new(&key, state));
            return backup.ok_or_else(|| Error::other("it is incomplete or damaged: use another copy"));
        }

        let mut error = Error::other(
            "it has only the admin key, so it is cut off or from 0.3.0: name another backup or a copy of the lost \
             data directory, or run `weave admin take-over FILE` on a member",
        );
        // An agent archives the store of another machine, so the archives count, too.
        for path in file::files(data_dir) {
            match NodeState::from_store(&path).map(|state| Self::new(&key, state)) {
                Ok(Some(mut backup)) => {
                    backup.state.secret = read_text(SECRET, data_dir)?;
                    backup.state.mesh_options = read_text(MESH_OPTIONS, data_dir)?;
                    return Ok(backup);
                }
                Ok(None) => {}
                Err(unreadable) => error = Error::other(unreadable),
            }
        }
        Err(error)
    }

    /// Returns the content of the backup's file.
    pub fn to_text(&self) -> io::Result<String> {
        let json = serde_json::to_string(&self.state)?;
        Ok(format!("{}{json}\n{}\n", key_to_text(&self.key), checksum(&json)))
    }

    fn has_peer_of(&self, found: &StoredRows) -> bool {
        found.identity.as_ref().and_then(|row| row.name().ok()) == Some(self.peer)
    }

    /// Returns whether the directory has a store of the same node, which a restore keeps. Fails if that would
    /// lose a part of the backup.
    pub fn check_present_store(&self, data_dir: &Path) -> io::Result<bool> {
        let Some(found) = stored_rows(data_dir) else { return Ok(false) };
        if !self.has_peer_of(&found) {
            return Ok(false);
        }

        let has_other_secret = match (&self.state.secret, read_text(SECRET, data_dir)?) {
            (Some(own), Some(present)) => *own != present,
            (None, _) | (_, None) => false,
        };
        let difference = if has_other_secret {
            "another mesh secret than the backup"
        } else if !self.is_included_in(&found.members.lists) {
            "an older member list than the backup, or another admin key"
        } else {
            return Ok(true);
        };
        Err(Error::other(format!(
            "this machine already has the node's state, with {difference}: if the backup is the newer of the two, copy the \
             data directory to a safe place, run `weave reset --force --delete-admin-key`, and restore again"
        )))
    }

    /// Returns true if the `present` lists have every change of the backup's lists, under the same admin key.
    fn is_included_in(&self, present: &StoredLists) -> bool {
        let own: StoredLists = self.state.row(Table::Members, LISTS).unwrap_or_default();
        let mut stamps = own.lists.iter().flat_map(|signed| signed.list.seen.stamps());
        stamps.all(|stamp| {
            let mut lists = present.lists.iter().map(|signed| &signed.list);
            lists.any(|list| list.admin_key == self.key.key() && list.seen.contains(stamp))
        })
    }

    /// Leaves the backup for the agent's next start. Fails if the directory belongs to another node that is
    /// in use.
    pub fn stage(&self, data_dir: &Path) -> io::Result<()> {
        if let Some(found) = stored_rows(data_dir)
            && !self.has_peer_of(&found)
            && has_peers_or_containers(&found)
        {
            return Err(Error::other(
                "this node has peers or containers: on a member, run `weave admin take-over FILE`; otherwise run `weave reset` first",
            ));
        }
        RESTORE.at(data_dir).write(self.to_text()?)
    }

    /// Gives a data directory the state of the backup, and returns its lock. It can be repeated after a
    /// crash.
    ///
    /// The store of another peer is archived. One of the same peer stays, because
    /// [`Self::check_present_store`] has found it no older.
    pub fn install(&self, data_dir: &Path, machine: &Machine) -> io::Result<Store> {
        let keeps_store = stored_rows(data_dir).is_some_and(|found| self.has_peer_of(&found));
        let store = file::open_with_retry(data_dir, || {
            let lock = file::lock(data_dir)?;
            if !keeps_store && data_dir.join(FILE_NAME).exists() {
                file::archive(data_dir, "replaced")?;
            }
            Store::open_or_create(data_dir, lock)
        })
        .map_err(Error::other)?;

        for (kind, content) in [(SECRET, &self.state.secret), (MESH_OPTIONS, &self.state.mesh_options)] {
            let file = kind.at(data_dir);
            if keeps_store && file.exists() {
                continue;
            }
            match content {
                Some(content) => file.write(content)?,
                None => file.remove()?,
            }
        }

        let changes = if keeps_store { Changes::new() } else { self.state.to_changes() };
        store.apply(changes).map_err(Error::other)?;
        adopt(&store, machine).map_err(Error::other)?;
        Ok(store)
    }
}

fn has_peers_or_containers(found: &StoredRows) -> bool {
    !found.peers.is_empty() || found.ipam.allocations.iter().any(|allocation| allocation.port.is_some())
}

/// Returns `None` if the store is missing or unreadable.
fn stored_rows(data_dir: &Path) -> Option<StoredRows> {
    let store = Store::copy_of(&data_dir.join(FILE_NAME)).ok()?;
    rows::load(&store).ok()
}

/// Binds a store to this machine, and marks its lists as restored.
fn adopt(store: &Store, machine: &Machine) -> Result<(), StoreError> {
    let mut found = rows::load(store)?;
    let mut changes = Changes::new();
    if let Some(identity) = &mut found.identity {
        identity.machine = machine.clone();
        rows::put(&mut changes, Table::Identity, SELF, &*identity)?;
    }
    found.members.lists.journal.is_restored = true;
    rows::put(&mut changes, Table::Members, LISTS, &found.members.lists)?;
    store.apply(changes)
}
