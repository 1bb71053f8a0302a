//! The node's state in a backup: rows of its store and the files next to it, as JSON with a checksum.

use std::collections::BTreeMap;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_proto::hash::fnv1a;
use weave_state_files::data_dir::{FileKind, MESH_OPTIONS, SECRET};
use weave_state_files::identity::IdentityError;

use crate::snapshot::Snapshot;
use crate::table::{Changes, Table};
use crate::{SecretString, StoreError};

/// The tables in a backup. The others describe the containers and paths of the lost machine.
const TABLES: [Table; 6] =
    [Table::Meta, Table::Identity, Table::Ipam, Table::Targets, Table::Peers, Table::Members];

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
    pub(super) fn parse(lines: &str) -> Result<Self, InvalidState> {
        let (json, last_line) = lines.rsplit_once(char::is_whitespace).ok_or(InvalidState::Checksum)?;
        if last_line != checksum(json.trim()) {
            return Err(InvalidState::Checksum);
        }
        serde_json::from_str(json).map_err(InvalidState::Json)
    }

    /// Returns the lines after the key: the JSON, and its checksum.
    pub(super) fn to_text(&self) -> serde_json::Result<String> {
        let json = serde_json::to_string(self)?;
        Ok(format!("{json}\n{}\n", checksum(&json)))
    }

    /// Decodes one row of the store.
    pub(super) fn row<T: DeserializeOwned>(
        &self,
        table: Table,
        key: &'static str,
    ) -> Result<T, InvalidState> {
        let row = self.tables.get(table.name()).and_then(|rows| rows.get(key));
        serde_json::from_str(row.ok_or(InvalidState::MissingRow(key))?).map_err(InvalidState::Json)
    }

    /// Copies the rows of the store at `path`. The files and the options stay empty.
    pub(super) fn from_store(path: &Path) -> Result<Self, StoreError> {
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
    pub(super) fn files(&self) -> [(&'static FileKind, Option<&str>); 2] {
        [(SECRET, self.secret.as_deref()), (MESH_OPTIONS, self.mesh_options.as_deref())]
    }

    /// Returns the changes that write these rows to a store.
    pub(super) fn to_changes(&self) -> Changes {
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

/// Returns the last line of a backup. It reveals accidental damage, not forgery.
fn checksum(json: &str) -> String {
    format!("checksum-{:016x}", fnv1a(json.bytes()))
}
