//! Converts between the agent's state and the rows of the store.

use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_control_plane::{OutsideMachines, SavedTrust, StoreOp};
use weave_ipam::Restored;
use weave_paths::SavedPath;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::ipam::{Founding, IpamState};
use weave_proto::peer::members::PolicyBundle;
use weave_proto::{PeerName, PeerUid};
use weave_state_files::identity::{Identity, IdentityError, Machine};
use weave_topology::{SavedPeer, Target};

use super::members::{SavedMembership, SavedRequest};
use super::table::{self, Changes, Table};
use super::{SecretString, StoreError, migrations};

// The keys of single rows. The parent module's header lists the tables.
pub(super) const SELF: &str = "self";
const TRUST: &str = "trust";
const STATE: &str = "state";
const GENERATION: &str = "generation";
const REMOVED: &str = "removed";
const OUTSIDE: &str = "outside";
const UNSAVED: &str = "unsaved";
const ALL: &str = "all";
pub(super) const LISTS: &str = "lists";
const POLICIES: &str = "policies";
const PREVIOUS_POLICIES: &str = "previous-policies";
const REQUEST: &str = "request";

/// The UID of a new identity. A UID counts the starts of its peer.
pub(super) const FIRST_START: PeerUid = PeerUid(1);

/// The state from the last run, and this peer's identity.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// This peer's key pair. Its UID is the number of this start.
    pub identity: Identity,
    pub ipam: Restored,
    /// The targets that the operator set. `None` if the operator has never set any.
    pub targets: Option<Vec<Target>>,
    /// The last known addresses and features of other peers, ordered by name.
    pub peers: Vec<SavedPeer>,
    /// The last path to each peer, ordered by name.
    pub paths: Vec<SavedPath>,
    /// The owners that are machines outside the cluster.
    pub outside: OutsideMachines,
    pub trust: SavedTrust,
    pub members: SavedMembership,
}

impl Loaded {
    /// Returns the first split of the range. `None` if this peer does not know one yet.
    pub fn founding(&self) -> Option<&Founding> {
        Some(&self.ipam.state.as_ref()?.universe_state()?.founding)
    }
}

/// The decoded content of a store. Unlike [`Loaded`], it has the identity of the last start, if any.
#[derive(Default)]
pub(super) struct StoredRows {
    pub(super) identity: Option<IdentityRow>,
    pub(super) ipam: Restored,
    targets: Option<Vec<Target>>,
    pub(super) peers: Vec<SavedPeer>,
    paths: Vec<SavedPath>,
    outside: OutsideMachines,
    trust: SavedTrust,
    pub(super) members: SavedMembership,
}

impl StoredRows {
    /// Returns the state that an agent would find on `machine`, without counting a start. If no identity of
    /// that machine is stored, a random one stands in.
    pub(super) fn preview(self, machine: &Machine) -> Result<Loaded, StoreError> {
        let identity = match &self.identity {
            Some(row) if row.machine.may_be(machine) => row.identity()?,
            // The agent would archive the store of another machine.
            Some(_) => return Self::default().preview(machine),
            None => Identity::generate(FIRST_START)?,
        };
        Ok(self.into_loaded(identity))
    }

    /// Returns the state of an agent that starts with `identity`.
    pub(super) fn into_loaded(self, identity: Identity) -> Loaded {
        let Self { identity: _, ipam, targets, peers, paths, outside, trust, members } = self;
        Loaded { identity, ipam, targets, peers, paths, outside, trust, members }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct IdentityRow {
    /// The private key in hexadecimal.
    seed: SecretString,
    uid: u64,
    pub(super) machine: Machine,
}

impl IdentityRow {
    pub(super) fn new(identity: &Identity, machine: Machine) -> Self {
        let seed = weave_proto::name::bytes_to_hex(identity.seed()).into();
        Self { seed, uid: identity.uid().0, machine }
    }

    pub(super) fn identity(&self) -> Result<Identity, IdentityError> {
        let seed = weave_proto::name::bytes_from_hex(&self.seed).ok_or(IdentityError::Malformed)?;
        Identity::from_seed(seed, PeerUid(self.uid))
    }

    pub(super) fn name(&self) -> Result<PeerName, IdentityError> {
        Ok(self.identity()?.name())
    }
}

/// Reads the rows of an open file, or of its copy in memory.
pub(super) struct RowReader<'a> {
    pub(super) database: &'a redb::Database,
    /// The file that errors name.
    pub(super) path: &'a Path,
}

impl RowReader<'_> {
    /// Reads all rows that an agent needs for its start.
    pub(super) fn load(&self) -> Result<StoredRows, StoreError> {
        Ok(StoredRows {
            identity: self.one(Table::Identity, SELF)?,
            ipam: Restored {
                state: self.ipam_state()?,
                allocations: self.all(Table::Allocations)?,
                lost: self.all(Table::Lost)?,
                freed: self.all(Table::Freed)?,
                generation: self.one(Table::Ipam, GENERATION)?.unwrap_or(0),
                removed: self.one(Table::Ipam, REMOVED)?,
                unsaved: self.one(Table::Ipam, UNSAVED)?.unwrap_or_default(),
            },
            targets: self.one(Table::Targets, ALL)?,
            peers: self.all(Table::Peers)?,
            paths: self.all(Table::Paths)?,
            outside: self.one(Table::Ipam, OUTSIDE)?.unwrap_or_default(),
            trust: self.one(Table::Identity, TRUST)?.unwrap_or_default(),
            members: SavedMembership {
                lists: self.one(Table::Members, LISTS)?.unwrap_or_default(),
                policies: self.one(Table::Members, POLICIES)?,
                request: self.one(Table::Members, REQUEST)?,
            },
        })
    }

    /// Returns the policies that the present ones have replaced.
    pub(super) fn previous_policies(&self) -> Result<Option<PolicyBundle>, StoreError> {
        self.one(Table::Members, PREVIOUS_POLICIES)
    }

    /// Returns the undecoded rows of a table, in the order of keys.
    pub(super) fn raw(&self, table: Table) -> Result<Vec<(String, Vec<u8>)>, StoreError> {
        table::read(self.database, table).map_err(|error| StoreError::damaged(self.path, error))
    }

    /// Reads the allocator's state, in the format of any release.
    fn ipam_state(&self) -> Result<Option<IpamState>, StoreError> {
        let Some(row) = self.one::<serde_json::Value>(Table::Ipam, STATE)? else { return Ok(None) };
        match migrations::decode_state(row) {
            Ok(state) => Ok(Some(state)),
            Err(error) => {
                Err(StoreError::damaged(self.path, format!("ipam {STATE:?} cannot be read: {error}")))
            }
        }
    }

    fn one<T: DeserializeOwned>(&self, table: Table, key: &str) -> Result<Option<T>, StoreError> {
        let row = self.raw(table)?.into_iter().find(|(found, _)| found == key);
        row.map(|(key, value)| self.parse(table, &key, &value)).transpose()
    }

    fn all<T: DeserializeOwned>(&self, table: Table) -> Result<Vec<T>, StoreError> {
        self.raw(table)?.iter().map(|(key, value)| self.parse(table, key, value)).collect()
    }

    fn parse<T: DeserializeOwned>(&self, table: Table, key: &str, value: &[u8]) -> Result<T, StoreError> {
        serde_json::from_slice(value).map_err(|error| {
            // The separator of `attachment_key` is not printable.
            let key = key.replace('\0', "/");
            StoreError::damaged(self.path, format!("{} {key:?} cannot be read: {error}", table.name()))
        })
    }
}

/// Adds the changes of rows that an operation causes.
pub(super) fn add_changes(changes: &mut Changes, op: StoreOp) -> Result<(), StoreError> {
    match op {
        StoreOp::Ipam(op) => add_ipam_changes(changes, op),
        StoreOp::Targets(targets) => put(changes, Table::Targets, ALL, &targets),
        StoreOp::Peers(peers) => {
            peers.iter().try_for_each(|peer| put(changes, Table::Peers, &peer.name.to_string(), peer))
        }
        StoreOp::Path(path) => put(changes, Table::Paths, &path.peer.to_string(), &path),
        StoreOp::Outside(machines) => put(changes, Table::Ipam, OUTSIDE, &machines),
        StoreOp::Trust(trust) => put(changes, Table::Identity, TRUST, &trust),
        StoreOp::Members(lists) => put(changes, Table::Members, LISTS, &lists),
        StoreOp::Policies(bundle) => put(changes, Table::Members, POLICIES, &bundle),
        StoreOp::ForgetPeers(names) => {
            for name in names {
                delete(changes, Table::Peers, name.to_string());
                delete(changes, Table::Paths, name.to_string());
            }
            Ok(())
        }
    }
}

/// If the changes replace the stored policies, adds the row that keeps those.
pub(super) fn keep_previous_policies(
    database: &redb::Database,
    changes: &mut Changes,
) -> Result<(), redb::Error> {
    let Some(new) = changes.get(&(Table::Members, POLICIES.to_owned())) else { return Ok(()) };
    let old = table::read(database, Table::Members)?.into_iter().find(|(key, _)| key == POLICIES);
    let old = old.map(|(_, value)| value);
    if old != *new {
        changes.insert((Table::Members, PREVIOUS_POLICIES.to_owned()), old);
    }
    Ok(())
}

pub(super) fn put_request(changes: &mut Changes, request: &SavedRequest) -> Result<(), StoreError> {
    put(changes, Table::Members, REQUEST, request)
}

fn add_ipam_changes(changes: &mut Changes, op: weave_ipam::StoreOp) -> Result<(), StoreError> {
    use weave_ipam::StoreOp as Op;
    match op {
        Op::PutState(state) => put(changes, Table::Ipam, STATE, &state)?,
        Op::PutRemoved { peer, heir } => put(changes, Table::Ipam, REMOVED, &(peer, heir))?,
        Op::PutUnsaved(ranges) => put(changes, Table::Ipam, UNSAVED, &ranges)?,
        Op::PutGeneration(generation) => put(changes, Table::Ipam, GENERATION, &generation)?,
        Op::PutAllocation(allocation) => {
            put(changes, Table::Allocations, &attachment_key(&allocation.key), &allocation)?;
        }
        Op::DeleteAllocation(key) => delete(changes, Table::Allocations, attachment_key(&key)),
        Op::PutLost(allocation) => {
            put(changes, Table::Lost, &attachment_key(&allocation.key), &allocation)?;
        }
        Op::DeleteLost(key) => delete(changes, Table::Lost, attachment_key(&key)),
        Op::PutFreed(freed) => put(changes, Table::Freed, &freed.address.to_string(), &freed)?,
        Op::DeleteFreed(address) => delete(changes, Table::Freed, address.to_string()),
    }
    Ok(())
}

/// Returns the key of an allocation's row. NUL is a safe separator, because both parts come from environment
/// variables.
fn attachment_key(key: &AttachmentKey) -> String {
    format!("{}\0{}", key.container, key.interface)
}

pub(super) fn put(
    changes: &mut Changes,
    table: Table,
    key: &str,
    value: &impl Serialize,
) -> Result<(), StoreError> {
    let value = serde_json::to_vec(value)
        .map_err(|error| StoreError::Unencodable { table: table.name(), reason: error })?;
    changes.insert((table, key.to_owned()), Some(value));
    Ok(())
}

fn delete(changes: &mut Changes, table: Table, key: String) {
    changes.insert((table, key), None);
}
