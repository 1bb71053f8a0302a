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
use weave_reporting::notes::{Notes, ProblemKind};

use super::docker_names::{self, container_name, endpoint_id, is_endpoint};

/// The place of the files in the data directory. Released versions have written there, so the name must stay.
const DIRECTORY: &str = "cni/records";

// Only root may use the data directory.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// What a file says about an attachment.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(from = "StoredAttachment", into = "StoredAttachment")]
pub struct Attachment {
    /// The container and its interface.
    pub key: AttachmentKey,
    /// When the ADD started.
    pub(crate) begun: BootTime,
    pub(crate) kind: AttachmentKind,
    /// The container's name and labels. `None` if its runtime has not reported any.
    pub(crate) description: Option<ContainerDescription>,
}

/// Why an attachment needs a file.
#[derive(Debug, Clone)]
pub(crate) enum AttachmentKind {
    /// A pod whose address another IPAM plugin assigned.
    ExternalPod { network: String, port: PodPort },
    /// An address that `weave-ipam` assigned for an interface of another plugin.
    AddressOnly { network: String },
    /// An endpoint of Docker. The allocator has its port.
    Endpoint(Endpoint),
    /// A container with a name or labels. The allocator has everything else.
    DescriptionOnly,
}

/// What Docker has reported about an endpoint.
#[derive(Debug, Clone, Default)]
pub(crate) struct Endpoint {
    /// Whether Docker has requested an IPv6 address. Its `Join` does not repeat the addresses.
    pub(crate) has_ipv6: bool,
    /// `None` until the endpoint has joined its container.
    pub(crate) joined: Option<JoinedEndpoint>,
}

/// How an endpoint of Docker belongs to its container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JoinedEndpoint {
    pub(crate) id: String,
    /// The path of the container's network namespace. Released versions store an empty text if Docker names
    /// none.
    pub(crate) sandbox: String,
    /// False if the container had an interface of weave already.
    pub(crate) has_interface: bool,
}

impl Attachment {
    pub(crate) const fn new(key: AttachmentKey, begun: BootTime, kind: AttachmentKind) -> Self {
        Self { key, begun, kind, description: None }
    }

    /// Returns the port of a pod whose address another IPAM plugin assigned.
    pub fn external_port(&self) -> Option<PodPort> {
        let AttachmentKind::ExternalPod { port, .. } = &self.kind else { return None };
        Some(port.clone())
    }

    pub(crate) const fn is_external_pod(&self) -> bool {
        matches!(self.kind, AttachmentKind::ExternalPod { .. })
    }

    /// Returns whether the file exists only for the container's name and labels.
    pub const fn is_only_description(&self) -> bool {
        matches!(self.kind, AttachmentKind::DescriptionOnly)
    }

    /// Returns the attachment's network. A description has none, so that no GC takes it for its own.
    pub(crate) fn network(&self) -> Option<&str> {
        match &self.kind {
            AttachmentKind::ExternalPod { network, .. } | AttachmentKind::AddressOnly { network } => {
                Some(network)
            }
            AttachmentKind::Endpoint(_) => Some(docker_names::NETWORK),
            AttachmentKind::DescriptionOnly => None,
        }
    }

    /// Returns whether this is an endpoint for which Docker has requested an IPv6 address.
    pub(crate) const fn is_ipv6_endpoint(&self) -> bool {
        matches!(self.kind, AttachmentKind::Endpoint(Endpoint { has_ipv6: true, .. }))
    }

    const fn joined(&self) -> Option<&JoinedEndpoint> {
        let AttachmentKind::Endpoint(endpoint) = &self.kind else { return None };
        endpoint.joined.as_ref()
    }

    pub(crate) fn is_interface_of(&self, sandbox: &str) -> bool {
        self.joined().is_some_and(|joined| joined.has_interface && joined.sandbox == sandbox)
    }

    /// Returns the attachment whose interface this endpoint uses, if it has none itself.
    pub(crate) fn shared_interface<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let joined = self.joined().filter(|joined| !joined.has_interface)?;
        all.iter().find(|other| other.is_interface_of(&joined.sandbox))
    }

    /// Returns whether this endpoint has used the interface of another one, which is gone.
    pub(crate) fn has_lost_interface(&self, all: &[Self]) -> bool {
        self.joined().is_some_and(|joined| !joined.has_interface) && self.shared_interface(all).is_none()
    }
}

/// The JSON of a file. Released versions read and write it, so it has no field for the kind.
#[derive(Serialize, Deserialize)]
struct StoredAttachment {
    key: AttachmentKey,
    /// Empty for an attachment without a network.
    network: String,
    begun: BootTime,
    port: Option<PodPort>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_ipv6: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    description: Option<ContainerDescription>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    joined: Option<JoinedEndpoint>,
}

impl From<StoredAttachment> for Attachment {
    fn from(stored: StoredAttachment) -> Self {
        let StoredAttachment { key, network, begun, port, has_ipv6, description, joined } = stored;
        let kind = match port {
            Some(port) => AttachmentKind::ExternalPod { network, port },
            None if network.is_empty() && joined.is_none() => AttachmentKind::DescriptionOnly,
            None if is_endpoint(&key) => AttachmentKind::Endpoint(Endpoint { has_ipv6, joined }),
            None => AttachmentKind::AddressOnly { network },
        };
        Self { key, begun, kind, description }
    }
}

impl From<Attachment> for StoredAttachment {
    fn from(attachment: Attachment) -> Self {
        Self {
            network: attachment.network().unwrap_or_default().to_owned(),
            port: attachment.external_port(),
            has_ipv6: attachment.is_ipv6_endpoint(),
            joined: attachment.joined().cloned(),
            key: attachment.key,
            begun: attachment.begun,
            description: attachment.description,
        }
    }
}

/// Why the files of attachments cannot be used.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum FileError {
    #[error("cannot write the file of {key}: {error}")]
    Write { key: AttachmentKey, error: io::Error },
    #[error("cannot remove the file of {key}: {error}")]
    Remove { key: AttachmentKey, error: io::Error },
    #[error("cannot list the files of attachments in {}: {error}", dir.display())]
    List { dir: PathBuf, error: io::Error },
}

impl From<FileError> for CniError {
    fn from(error: FileError) -> Self {
        Self::new(ErrorCode::Io, error.to_string())
    }
}

/// The directory with the files of attachments.
#[derive(Debug, Clone)]
pub struct AttachmentFiles {
    dir: PathBuf,
    notes: Notes,
}

impl AttachmentFiles {
    /// Returns the directory in the data directory.
    pub fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join(DIRECTORY), notes: Notes::default() }
    }

    /// Makes the status warn while the directory cannot be read.
    pub(super) fn reporting_to(self, notes: &Notes) -> Self {
        Self { notes: notes.clone(), ..self }
    }

    /// Writes an attachment. It is on the disk when the method returns, unless it is only a description: no
    /// container survives a power failure.
    pub fn put(&self, attachment: &Attachment) -> Result<(), FileError> {
        self.write(attachment).map_err(|error| FileError::Write { key: attachment.key.clone(), error })
    }

    fn write(&self, attachment: &Attachment) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(DIR_MODE).create(&self.dir)?;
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
        removed.map_err(|error| FileError::Remove { key: key.clone(), error })
    }

    /// Like [`Self::try_list`], but returns no attachments after an error, which becomes a warning. This is
    /// for work that also concerns the pods in the store: they need no file, and must keep their network.
    pub fn list(&self) -> Vec<Attachment> {
        self.try_list().unwrap_or_default()
    }

    /// Returns all attachments that have a file. Logs a warning for a file that cannot be read, and leaves it
    /// out. Sets or ends the warning about the directory.
    ///
    /// # Errors
    /// Returns an error if the directory exists and cannot be read.
    pub(super) fn try_list(&self) -> Result<Vec<Attachment>, FileError> {
        let paths = self.file_paths().map_err(|error| FileError::List { dir: self.dir.clone(), error });
        let warning = paths.as_ref().err().map(|error| {
            format!("{error}; containers may lose their labels or their network until that is repaired")
        });
        self.notes.set(ProblemKind::UnreadAttachments, warning);
        Ok(paths?.iter().filter_map(|path| read(path)).collect())
    }

    fn file_paths(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match std::fs::read_dir(&self.dir) {
            Ok(entries) => entries,
            // The first write creates the directory.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };

        let mut paths = Vec::new();
        for entry in entries {
            let entry = entry?;
            // The name of a file that is still being written starts with a dot.
            if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                paths.push(entry.path());
            }
        }
        Ok(paths)
    }

    fn path(&self, key: &AttachmentKey) -> PathBuf {
        self.dir.join(PendingDel::file_name(key))
    }
}

/// Returns the ports of pods whose address another IPAM plugin assigned. The node's desired state needs them
/// in addition to those in the store.
pub fn external_ports(data_dir: &Path) -> Vec<PodPort> {
    AttachmentFiles::new(data_dir).list().iter().filter_map(Attachment::external_port).collect()
}

/// Returns the addresses of Docker's endpoints without an interface, each with that of its container's
/// interface.
pub fn translations(data_dir: &Path, pods: &[PodPort]) -> BTreeMap<IpAddr, IpAddr> {
    // This runs whenever a container starts, so a node without Docker skips the files.
    if !pods.iter().any(|port| container_name(port).is_some()) {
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
    let joined = attachment.joined()?;
    pods.iter().find(|pod| endpoint_id(pod) == joined.id).map(|pod| pod.address)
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
    fn files_without_a_port_keep_their_kind_and_bytes() {
        let read = |container: &str, network: &str, rest: &str| {
            let key = AttachmentKey { container: container.to_owned(), interface: "eth0".to_owned() };
            let key = serde_json::to_string(&key).unwrap();
            let begun = serde_json::to_string(&BootTime { boot: "b".to_owned(), nanoseconds: 1 }).unwrap();
            let text = format!(r#"{{"key":{key},"network":"{network}","begun":{begun},"port":null{rest}}}"#);
            let attachment = parse(text.as_bytes()).unwrap().unwrap();
            assert_eq!(serde_json::to_string(&attachment).unwrap(), text);
            attachment
        };
        assert!(read("a", "", "").is_only_description());
        assert!(matches!(read("a", "net", "").kind, AttachmentKind::AddressOnly { .. }));
        let joined = r#","has_ipv6":true,"joined":{"id":"e","sandbox":"s","has_interface":true}"#;
        let endpoint = read("a@docker", "weave-docker", joined);
        assert!(endpoint.is_ipv6_endpoint() && endpoint.is_interface_of("s"));
    }

    #[test]
    fn unreadable_directory_is_an_error_and_a_warning_until_repaired() {
        let data_dir = tempfile::tempdir().unwrap();
        let notes = Notes::default();
        let files = AttachmentFiles::new(data_dir.path()).reporting_to(&notes);

        // Permissions do not stop root, but a file in the directory's place does.
        std::fs::create_dir_all(files.dir.parent().unwrap()).unwrap();
        std::fs::write(&files.dir, "").unwrap();
        assert!(files.list().is_empty());
        assert!(notes.has(ProblemKind::UnreadAttachments));
        assert!(matches!(files.try_list(), Err(FileError::List { .. })));

        std::fs::remove_file(&files.dir).unwrap();
        assert!(files.try_list().unwrap().is_empty(), "a missing directory is empty");
        assert!(!notes.has(ProblemKind::UnreadAttachments));
    }

    #[test]
    fn truncated_file_is_an_error_unless_it_is_empty() {
        assert!(parse(b"").unwrap().is_none());
        assert_eq!(parse(br#"{"key":"#).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}
