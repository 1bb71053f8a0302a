//! Records of attachments that the allocator does not store completely, one file each.
//!
//! These are pods whose address another IPAM plugin assigned, and addresses that `weave-ipam` assigned for interfaces
//! of other plugins. All other pods are in the store, and need no file.

use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_proto::local::cni::{AttachmentKey, BootTime, CniError, ErrorCode, PendingDel, PodPort};

/// The directory of the records in the data directory.
const DIRECTORY: &str = "cni/records";

/// The record of an attachment.
#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    /// The attachment.
    pub key: AttachmentKey,
    pub(crate) network: String,
    /// When the ADD started.
    pub(crate) begun: BootTime,
    /// `None` if the interface belongs to another plugin.
    pub port: Option<PodPort>,
    /// Whether Docker has requested an IPv6 address. Its `Join` does not repeat the addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_ipv6: bool,
}

impl Record {
    pub(crate) const fn new(
        key: AttachmentKey,
        network: String,
        begun: BootTime,
        port: Option<PodPort>,
    ) -> Self {
        Self { key, network, begun, port, has_ipv6: false }
    }
}

/// A record could not be written or removed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} the record of {key}: {error}")]
pub struct RecordError {
    action: &'static str,
    key: AttachmentKey,
    error: io::Error,
}

impl From<RecordError> for CniError {
    fn from(error: RecordError) -> Self {
        Self::new(ErrorCode::Io, error.to_string())
    }
}

/// The directory of records.
#[derive(Debug, Clone)]
pub struct Records(PathBuf);

impl Records {
    /// Returns the directory in the data directory.
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join(DIRECTORY))
    }

    /// Writes a record. It is on the disk when the method returns.
    pub fn put(&self, record: &Record) -> Result<(), RecordError> {
        let write = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            let mut document = serde_json::to_vec(record)?;
            document.push(b'\n');
            weave_files::replace(&self.path(&record.key), &document, 0o600)
        };
        write().map_err(|error| RecordError { action: "write", key: record.key.clone(), error })
    }

    /// Returns the record of an attachment. `None` if it is missing or invalid: DEL then searches for the link.
    pub(super) fn get(&self, key: &AttachmentKey) -> Option<Record> {
        read(&self.path(key)).filter(|record| record.key == *key)
    }

    /// Removes the record of an attachment, if there is one.
    pub(super) fn remove(&self, key: &AttachmentKey) -> Result<(), RecordError> {
        weave_files::remove(&self.path(key)).map_err(|error| RecordError {
            action: "remove",
            key: key.clone(),
            error,
        })
    }

    /// Returns all records.
    pub fn list(&self) -> Vec<Record> {
        let Ok(entries) = std::fs::read_dir(&self.0) else { return Vec::new() };
        let is_record = |entry: &std::fs::DirEntry| !entry.file_name().as_encoded_bytes().starts_with(b".");
        entries.filter_map(Result::ok).filter(is_record).filter_map(|entry| read(&entry.path())).collect()
    }

    fn path(&self, key: &AttachmentKey) -> PathBuf {
        self.0.join(PendingDel::file_name(key))
    }
}

/// Returns the ports of pods whose address another IPAM plugin assigned. The node's desired state needs them in
/// addition to those in the store.
#[must_use]
pub fn external_ports(data_dir: &Path) -> Vec<PodPort> {
    Records::new(data_dir).list().into_iter().filter_map(|record| record.port).collect()
}

fn read(path: &Path) -> Option<Record> {
    let record = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    match record {
        Ok(record) => Some(record),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the record of an attachment");
            None
        }
    }
}
