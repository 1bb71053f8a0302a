//! Reads the stores of earlier releases, and refuses those of later ones.
//!
//! The *schema* is a number in the store that says which formats its rows may have. Only one row differs
//! between releases: the row `state` of the table `ipam`, which holds the ring.
//!
//! | schema | written by | the ring is stored as |
//! |---|---|---|
//! | 1 | preview 1 (43ffc2c) | a list of owners without signatures (`ring`), which this file converts |
//! | 1 | preview 2 (a583988) and later | signed `donations` |
//! | 2 | 0.1.0 and later | also with a checkpoint, a vote on one, or a converted list of preview 1 |
//! | 3 | releases after 0.2.0, while the mesh is locked | in schema 2 |
//!
//! A store keeps schema 1 until its ring needs schema 2, so that earlier releases can open it for as long as
//! possible. Schema 3 keeps those releases from starting that would ignore the member list. `weave unlock`
//! returns to schema 2.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use redb::Database;
use serde::Deserialize;
use serde_json::Value;
use weave_proto::PeerName;
use weave_proto::peer::checkpoint::{Base, CheckpointState, ImportedEntry};
use weave_proto::peer::ipam::{Founding, IpamPhase, IpamState, UniverseState};

use super::table::{self, Changes, Table};
use super::{FormatLayer, StoreError};

/// The highest schema that this version reads and writes.
pub(super) const SCHEMA: u32 = LOCKED_SCHEMA;
/// The schema of a node whose mesh is locked.
pub(super) const LOCKED_SCHEMA: u32 = 3;
/// The highest schema of a node whose mesh is not locked.
pub(super) const UNLOCKED_SCHEMA: u32 = 2;
/// The schema of a new store.
const FIRST_SCHEMA: u32 = 1;

/// The key of the schema's row in the table `meta`.
const KEY: &str = "schema";
const NO_SCHEMA: &str = "it does not say which schema it has";

/// The allocator's state after the first split, as preview 1 stored it.
#[derive(Deserialize)]
struct UnsignedUniverse {
    founding: Founding,
    ring: Vec<UnsignedEntry>,
    /// The removals of peers. One that is decided names the *heir*: the peer that gets the removed one's
    /// addresses.
    removals: BTreeMap<PeerName, Value>,
}

/// The owner of the addresses from `token` up to the next entry's `token`.
#[derive(Deserialize)]
struct UnsignedEntry {
    token: IpAddr,
    owner: PeerName,
    /// How often the entry has changed since the last takeover.
    version: u32,
    era: Era,
}

#[derive(Deserialize)]
struct Era {
    /// How often the addresses have passed from a removed owner to its heir.
    takeovers: u32,
}

impl UnsignedUniverse {
    /// Returns `None` unless the removal of `peer` is decided and names a valid heir.
    fn heir_of(&self, peer: PeerName) -> Option<PeerName> {
        let heir = self.removals.get(&peer)?.pointer("/Decided/heir")?;
        match PeerName::deserialize(heir) {
            Ok(heir) => Some(heir),
            // Earlier releases open such a store, so an upgrade must too. The addresses keep their stored owner.
            Err(error) => {
                tracing::warn!(%peer, %error, "ignoring a stored removal with a malformed heir");
                None
            }
        }
    }

    /// Converts an entry. A removed owner's addresses belong to its heir, but the stored entry may not show
    /// that yet.
    fn import(&self, stored: &UnsignedEntry) -> ImportedEntry {
        let UnsignedEntry { token, owner, version, era: Era { takeovers } } = *stored;
        let mut entry = ImportedEntry { token, owner, takeovers, version };
        // The heir may have been removed too. The limit ends a cycle of heirs.
        for _ in 0..self.removals.len() {
            let Some(heir) = self.heir_of(entry.owner) else { break };
            entry = ImportedEntry {
                token,
                owner: heir,
                takeovers: entry.takeovers.saturating_add(1),
                version: 0,
            };
        }
        entry
    }
}

/// Returns the rows of a new store. It has no ring, so schema 1 is enough.
pub(super) fn initial_rows() -> Changes {
    schema_row(FIRST_SCHEMA)
}

pub(super) fn schema_row(schema: u32) -> Changes {
    Changes::from([((Table::Meta, KEY.to_owned()), Some(schema.to_string().into_bytes()))])
}

/// Refuses a store that has no schema, or one that this version cannot read. `copy` has the content of the
/// file at `path`.
pub(super) fn check_schema(copy: &Database, path: &Path) -> Result<(), StoreError> {
    let rows = table::read(copy, Table::Meta).map_err(|error| StoreError::damaged(path, error))?;
    let Some((_, value)) = rows.iter().find(|(key, _)| key == KEY) else {
        return Err(StoreError::damaged(path, NO_SCHEMA));
    };
    match serde_json::from_slice::<u32>(value) {
        Err(error) => Err(StoreError::damaged(path, format!("{NO_SCHEMA}: {error}"))),
        Ok(..FIRST_SCHEMA) => Err(StoreError::damaged(path, NO_SCHEMA)),
        Ok(FIRST_SCHEMA..=SCHEMA) => Ok(()),
        Ok(found) => Err(StoreError::TooNew {
            path: path.to_owned(),
            layer: FormatLayer::Schema,
            found,
            supported: SCHEMA,
        }),
    }
}

/// Decodes the row `state` in any of its formats.
pub(super) fn decode_state(row: Value) -> serde_json::Result<IpamState> {
    let founded = &row["phase"]["Founded"];
    let is_from_preview_1 = founded.get("ring").is_some();
    if !is_from_preview_1 {
        return serde_json::from_value(row);
    }

    let old = UnsignedUniverse::deserialize(founded)?;
    let base = Base::Imported(old.ring.iter().map(|entry| old.import(entry)).collect());
    let universe = UniverseState { founding: old.founding, donations: Vec::new(), removals: BTreeMap::new() };
    let phase =
        IpamPhase::Checkpointed(Box::new(CheckpointState { universe, base, opinions: BTreeMap::new() }));
    // The field `universe` of the row is the range of addresses.
    Ok(IpamState { range: Deserialize::deserialize(&row["universe"])?, phase })
}
