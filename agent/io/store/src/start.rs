//! Decides with which identity an agent starts, and saves it.
//!
//! A peer keeps its key, and counts its starts in its UID. A peer that the mesh has removed gets a new key. It
//! keeps the old one's ring, which records who owns which addresses. So it cannot bootstrap a second, conflicting
//! allocation of the same addresses.

use weave_proto::{PeerName, PeerUid};
use weave_state_files::identity::{Identity, IdentityError, Machine};

use super::rows::{self, FIRST_START, IdentityRow, Loaded, SELF, StoredRows};
use super::table::{Changes, Table};
use super::{Store, StoreError};

/// What the store knows of this node's peer.
enum StoredPeer {
    /// The store is new.
    Missing,
    Known(Identity),
    /// The mesh has given its addresses to an heir.
    Removed(Identity),
}

impl StoredPeer {
    fn from_rows(found: &StoredRows) -> Result<Self, IdentityError> {
        let Some(row) = &found.identity else { return Ok(Self::Missing) };
        let identity = row.identity()?;
        let is_removed = found.ipam.heir_of(identity.name()).is_some();
        Ok(if is_removed { Self::Removed(identity) } else { Self::Known(identity) })
    }

    /// Returns the identity of this start.
    fn next_identity(&self) -> Result<Identity, IdentityError> {
        match self {
            Self::Known(old) => Ok(old.clone().with_uid(PeerUid(old.uid().0.saturating_add(1)))),
            Self::Missing | Self::Removed(_) => Identity::generate(FIRST_START),
        }
    }
}

/// Saves this start's identity, and returns it with the `found` state. `archived` is the peer of another
/// machine whose store this one has replaced.
pub(super) fn save(
    store: &Store,
    mut found: StoredRows,
    machine: &Machine,
    archived: Option<PeerName>,
) -> Result<Loaded, StoreError> {
    let stored = StoredPeer::from_rows(&found)?;
    let identity = stored.next_identity()?;
    // An ID of the machine that this start cannot read keeps its stored value.
    let machine = match found.identity.take() {
        Some(row) => machine.clone().or(row.machine),
        None => machine.clone(),
    };
    warn_of_identity(&stored, archived, identity.name(), &machine);

    let mut changes = Changes::new();
    rows::put(&mut changes, Table::Identity, SELF, &IdentityRow::new(&identity, machine))?;
    // Later commits choose the store's schema by this.
    store.writer().set_locked(found.members.is_locked());

    // This transaction deletes the old key, so it is the last chance to name a successor.
    if let StoredPeer::Removed(old) = &stored
        && found.members.lists.admin_key.is_some()
    {
        let request = found.members.successor_request(old, &identity);
        rows::put_request(&mut changes, &request)?;
        found.members.request = Some(request);
    }

    match store.apply(changes) {
        // A known peer must start even if the disk is full. It then uses its last start number again. The
        // first contact with the mesh corrects that (`weave_topology::own_advertisement`).
        Err(error @ StoreError::Commit { .. }) if matches!(stored, StoredPeer::Known(_)) => {
            tracing::warn!(%error, "cannot save the number of this start");
        }
        saved => saved?,
    }
    Ok(found.into_loaded(identity))
}

/// Warns if the peer `new` replaces another one, or if a copy of its store would go unnoticed.
fn warn_of_identity(stored: &StoredPeer, archived: Option<PeerName>, new: PeerName, machine: &Machine) {
    if let StoredPeer::Removed(old) = stored {
        tracing::warn!(
            old = %old.name(),
            %new,
            "this peer was removed from the mesh; the node joins again as a new peer"
        );
    }
    if let Some(old) = archived {
        tracing::warn!(
            %old,
            %new,
            "the store was made on another machine, so it was archived, and this node is a new peer; if the old one \
             no longer exists, run `weave rmpeer` with its name on any node to free its addresses (in Kubernetes, \
             the agents do that themselves)"
        );
    }
    if machine.is_unknown() {
        tracing::warn!(
            "cannot read /sys/class/dmi/id/product_uuid or /etc/machine-id, so a copy of this store on another machine \
             would not be detected; start each agent with its own --machine-id"
        );
    }
}
