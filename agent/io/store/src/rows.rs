//! Converts between the agent's state and the rows of the store.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_ipam::Restored;
use weave_paths::SavedPath;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::ipam::{Founding, IpamState};
use weave_proto::{PeerName, PeerUid};
use weave_router::{OutsideMachines, SavedTrust, StoreOp};
use weave_state_files::identity::{Identity, IdentityError, Machine};
use weave_topology::{SavedPeer, Target};

use super::members::{SavedMembership, SavedRequest};
use super::table::{self, Changes, Table};
use super::{Store, StoreError, migrations};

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
pub(super) const PREVIOUS_POLICIES: &str = "previous-policies";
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
        Some(&self.ipam.state.as_ref()?.founded()?.founding)
    }
}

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
    /// Returns the state with which an agent would start on a machine.
    pub(super) fn preview(self, machine: &Machine) -> Result<Loaded, StoreError> {
        let Self { identity, ipam, targets, peers, paths, outside, trust, members } = self;
        let identity = match identity {
            Some(row) if row.machine.may_be(machine) => row.identity()?,
            Some(_) => return Self::default().preview(machine),
            None => Identity::generate(FIRST_START)?,
        };
        Ok(Loaded { identity, ipam, targets, peers, paths, outside, trust, members })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct IdentityRow {
    /// The private key in hexadecimal.
    seed: String,
    uid: u64,
    pub(super) machine: Machine,
}

impl IdentityRow {
    fn new(identity: &Identity, machine: Machine) -> Self {
        let seed = weave_proto::name::bytes_to_hex(identity.seed());
        Self { seed, uid: identity.uid().0, machine }
    }

    fn identity(&self) -> Result<Identity, IdentityError> {
        let seed = weave_proto::name::bytes_from_hex(&self.seed).ok_or(IdentityError::Malformed)?;
        Identity::from_seed(seed, PeerUid(self.uid))
    }

    pub(super) fn name(&self) -> Result<PeerName, IdentityError> {
        Ok(self.identity()?.name())
    }
}

pub(super) fn load(store: &Store) -> Result<StoredRows, StoreError> {
    Ok(StoredRows {
        identity: read_one(store, Table::Identity, SELF)?,
        ipam: Restored {
            state: read_state(store)?,
            allocations: read_all(store, Table::Allocations)?,
            lost: read_all(store, Table::Lost)?,
            freed: read_all(store, Table::Freed)?,
            generation: read_one(store, Table::Ipam, GENERATION)?.unwrap_or(0),
            removed: read_one(store, Table::Ipam, REMOVED)?,
            unsaved: read_one(store, Table::Ipam, UNSAVED)?.unwrap_or_default(),
        },
        targets: read_one(store, Table::Targets, ALL)?,
        peers: read_all(store, Table::Peers)?,
        paths: read_all(store, Table::Paths)?,
        outside: read_one(store, Table::Ipam, OUTSIDE)?.unwrap_or_default(),
        trust: read_one(store, Table::Identity, TRUST)?.unwrap_or_default(),
        members: SavedMembership {
            lists: read_one(store, Table::Members, LISTS)?.unwrap_or_default(),
            policies: read_one(store, Table::Members, POLICIES)?,
            request: read_one(store, Table::Members, REQUEST)?,
        },
    })
}

/// Determines this start's identity and saves it. `replaced` is the peer whose store has been archived.
pub(super) fn save_start(
    store: Store,
    found: StoredRows,
    machine: &Machine,
    replaced: Option<PeerName>,
) -> Result<(Store, Loaded), StoreError> {
    let old = found.identity.as_ref().map(IdentityRow::identity).transpose()?;
    // A peer has an heir if the mesh has removed it. Any other known peer keeps its key, and counts this
    // start in its UID.
    let identity = match &old {
        Some(old) if found.ipam.heir_of(old.name()).is_some() => replace_removed(old.name())?,
        Some(old) => old.clone().with_uid(PeerUid(old.uid().0.saturating_add(1))),
        None => Identity::generate(FIRST_START)?,
    };
    let machine = match found.identity {
        Some(row) => machine.clone().or(row.machine),
        None => machine.clone(),
    };

    if let Some(old) = replaced {
        tracing::warn!(
            old = %old,
            new = %identity.name(),
            "the store was made on another machine, so it was archived, and this node is a new peer; if the old one \
             no longer exists, run `weave rmpeer` with its name on any node to free its addresses"
        );
    }
    if machine.is_unknown() {
        tracing::warn!(
            "cannot read /sys/class/dmi/id/product_uuid or /etc/machine-id, so a copy of this store on another machine \
             would not be detected; start each agent with its own --machine-id"
        );
    }

    let is_known = old.as_ref().is_some_and(|old| old.key() == identity.key());
    let mut changes = Changes::new();
    put(&mut changes, Table::Identity, SELF, &IdentityRow::new(&identity, machine))?;
    let mut members = found.members;
    store.writer().is_locked = members.is_locked();
    // This transaction deletes the old key, so it is the last chance to name a successor.
    if let Some(old) = old
        && !is_known
        && members.lists.admin_key.is_some()
    {
        let request = members.successor_request(&old, &identity);
        put_request(&mut changes, members.request.insert(request))?;
    }

    match store.apply(changes) {
        // A known peer must start even if the disk is full. It then uses its last start number again. The
        // first contact with the mesh corrects that (`weave_topology::own_advertisement`).
        Err(error @ StoreError::Commit { .. }) if is_known => {
            tracing::warn!(%error, "cannot save the number of this start");
        }
        saved => saved?,
    }
    let StoredRows { ipam, targets, peers, paths, outside, trust, .. } = found;
    Ok((store, Loaded { identity, ipam, targets, peers, paths, outside, trust, members }))
}

/// Generates the identity of the peer that replaces a removed one on this node. The new peer keeps the old
/// one's ring, so that it cannot found another universe. It owns no addresses.
fn replace_removed(old: PeerName) -> Result<Identity, IdentityError> {
    let new = Identity::generate(FIRST_START)?;
    tracing::warn!(%old, new = %new.name(), "this peer was removed from the mesh; the node joins again as a new peer");
    Ok(new)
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

fn read_state(store: &Store) -> Result<Option<IpamState>, StoreError> {
    let Some(row) = read_one::<serde_json::Value>(store, Table::Ipam, STATE)? else { return Ok(None) };
    match migrations::decode_state(row) {
        Ok(state) => Ok(Some(state)),
        Err(error) => {
            Err(StoreError::damaged(store.path(), format!("ipam {STATE:?} cannot be read: {error}")))
        }
    }
}

pub(super) fn read_one<T: DeserializeOwned>(
    store: &Store,
    table: Table,
    key: &str,
) -> Result<Option<T>, StoreError> {
    let row = store.read(table)?.into_iter().find(|(found, _)| found == key);
    row.map(|(key, value)| parse(store, table, &key, &value)).transpose()
}

fn read_all<T: DeserializeOwned>(store: &Store, table: Table) -> Result<Vec<T>, StoreError> {
    store.read(table)?.iter().map(|(key, value)| parse(store, table, key, value)).collect()
}

fn parse<T: DeserializeOwned>(store: &Store, table: Table, key: &str, value: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(value).map_err(|error| {
        let key = key.replace('\0', "/");
        StoreError::damaged(store.path(), format!("{} {key:?} cannot be read: {error}", table.name()))
    })
}
