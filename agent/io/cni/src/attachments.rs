//! Stores the attachments that the allocator does not know completely, one file each.
//!
//! These are pods whose address another IPAM plugin assigned, addresses that `weave-ipam` assigned for
//! interfaces of other plugins, Docker's endpoints, and containers with labels. All other pods are in the
//! store, and need no file.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_proto::local::cni::{
    AttachmentKey, BootTime, CniError, ContainerDescription, ErrorCode, PendingDel, PodPort,
};

/// The place of the files in the data directory. Released versions have written there, so the name must stay.
const DIRECTORY: &str = "cni/records";

// Only root may use the data directory.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// What a file says about an attachment.
#[derive(Debug, Serialize, Deserialize)]
pub struct Attachment {
    /// The container and its interface.
    pub key: AttachmentKey,
    pub(crate) network: String,
    /// When the ADD started.
    pub(crate) begun: BootTime,
    /// `None` if the interface belongs to another plugin, or if the allocator has the port.
    pub port: Option<PodPort>,
    /// Whether Docker has requested an IPv6 address. Its `Join` does not repeat the addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_ipv6: bool,
    /// The container's name and labels. `None` if its runtime has not reported any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) description: Option<ContainerDescription>,
    /// `None` unless this is an endpoint of Docker that has joined its container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) joined: Option<JoinedEndpoint>,
}

/// How an endpoint of Docker belongs to its container.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JoinedEndpoint {
    pub(crate) id: String,
    /// The path of the container's network namespace.
    pub(crate) sandbox: String,
    /// False if the container had an interface of weave already.
    pub(crate) has_interface: bool,
}

impl Attachment {
    pub(crate) const fn new(
        key: AttachmentKey,
        network: String,
        begun: BootTime,
        port: Option<PodPort>,
    ) -> Self {
        Self { key, network, begun, port, has_ipv6: false, description: None, joined: None }
    }

    pub(crate) fn is_interface_of(&self, sandbox: &str) -> bool {
        self.joined.as_ref().is_some_and(|joined| joined.has_interface && joined.sandbox == sandbox)
    }

    /// Returns the attachment whose interface this endpoint uses, if it has none itself.
    pub(crate) fn shared_interface<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let joined = self.joined.as_ref().filter(|joined| !joined.has_interface)?;
        all.iter().find(|other| other.is_interface_of(&joined.sandbox))
    }

    /// Returns whether this endpoint has used the interface of another one, which is gone.
    pub(crate) fn has_lost_interface(&self, all: &[Self]) -> bool {
        self.joined.as_ref().is_some_and(|joined| !joined.has_interface)
            && self.shared_interface(all).is_none()
    }

    /// Returns whether the file exists only for the container's name and labels. It then names no network, so
    /// that no GC of `weave-ipam` takes it for its own.
    pub const fn is_only_description(&self) -> bool {
        self.network.is_empty() && self.port.is_none()
    }
}

/// The file of an attachment could not be written or removed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} the file of {key}: {error}")]
pub struct FileError {
    action: &'static str,
    key: AttachmentKey,
    error: io::Error,
}

impl From<FileError> for CniError {
    fn from(error: FileError) -> Self {
        Self::new(ErrorCode::Io, error.to_string())
    }
}

/// The directory with the files of attachments.
#[derive(Debug, Clone)]
pub struct AttachmentFiles(PathBuf);

impl AttachmentFiles {
    /// Returns the directory in the data directory.
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join(DIRECTORY))
    }

    /// Writes an attachment. It is on the disk when the method returns, unless it is only a description: no
    /// container survives a power failure.
    pub fn put(&self, attachment: &Attachment) -> Result<(), FileError> {
        self.write(attachment).map_err(|error| FileError {
            action: "write",
            key: attachment.key.clone(),
            error,
        })
    }

    fn write(&self, attachment: &Attachment) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(DIR_MODE).create(&self.0)?;
        let mut document = serde_json::to_vec(attachment)?;
        document.push(b'\n');
        let path = self.path(&attachment.key);
        if attachment.is_only_description() {
            weave_files::replace_without_sync(&path, &document, FILE_MODE)
        } else {
            weave_files::replace(&path, &document, FILE_MODE)
        }
    }

    /// Returns an attachment. `None` if its file is missing or invalid: DEL then searches for the veth pair.
    pub(super) fn get(&self, key: &AttachmentKey) -> Option<Attachment> {
        read(&self.path(key)).filter(|attachment| attachment.key == *key)
    }

    /// Removes the file of an attachment, if there is one.
    pub(super) fn remove(&self, key: &AttachmentKey) -> Result<(), FileError> {
        let removed = weave_files::remove(&self.path(key));
        removed.map_err(|error| FileError { action: "remove", key: key.clone(), error })
    }

    /// Returns all attachments that have a file.
    pub fn list(&self) -> Vec<Attachment> {
        let Ok(entries) = std::fs::read_dir(&self.0) else { return Vec::new() };
        let mut attachments = Vec::new();
        for entry in entries.flatten() {
            // The name of a file that is still being written starts with a dot.
            if !entry.file_name().as_encoded_bytes().starts_with(b".")
                && let Some(attachment) = read(&entry.path())
            {
                attachments.push(attachment);
            }
        }
        attachments
    }

    fn path(&self, key: &AttachmentKey) -> PathBuf {
        self.0.join(PendingDel::file_name(key))
    }
}

/// Returns the ports of pods whose address another IPAM plugin assigned. The node's desired state needs them
/// in addition to those in the store.
pub fn external_ports(data_dir: &Path) -> Vec<PodPort> {
    AttachmentFiles::new(data_dir).list().into_iter().filter_map(|attachment| attachment.port).collect()
}

/// Returns the addresses of Docker's endpoints without an interface, each with that of its container's
/// interface.
pub fn translations(data_dir: &Path, pods: &[PodPort]) -> BTreeMap<IpAddr, IpAddr> {
    // This runs whenever a container starts, so a node without Docker skips the files.
    if !pods.iter().any(|port| port.pod.as_ref().is_some_and(|name| name.starts_with("docker/"))) {
        return BTreeMap::new();
    }

    let all = AttachmentFiles::new(data_dir).list();
    let mut translations = BTreeMap::new();
    for attachment in &all {
        if let Some(shared) = attachment.shared_interface(&all)
            && let Some(from) = endpoint_address(attachment, pods)
            && let Some(to) = endpoint_address(shared, pods)
        {
            translations.insert(from, to);
        }
    }
    translations
}

/// Returns the address of an endpoint of Docker that has joined its container.
fn endpoint_address(attachment: &Attachment, pods: &[PodPort]) -> Option<IpAddr> {
    let joined = attachment.joined.as_ref()?;
    pods.iter().find(|pod| pod.netns == joined.id).map(|pod| pod.address)
}

fn read(path: &Path) -> Option<Attachment> {
    match std::fs::read(path).and_then(|bytes| parse(&bytes)) {
        Ok(attachment) => attachment,
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the file of an attachment");
            None
        }
    }
}

fn parse(bytes: &[u8]) -> io::Result<Option<Attachment>> {
    // A power failure can leave a description empty. Its file is removed with the container's address.
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(bytes)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_file_is_an_error_unless_it_is_empty() {
        assert!(parse(b"").unwrap().is_none());
        assert_eq!(parse(br#"{"key":"#).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}
