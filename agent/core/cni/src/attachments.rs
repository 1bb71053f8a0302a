//! Describes the attachments that the allocator does not know completely. Each has a file
//! ([`AttachmentFiles`]).
//!
//! An *attachment* is one interface of one container, which Docker calls an *endpoint*. [`AttachmentKind`]
//! lists those that need a file. The allocator's store has everything about the others.

mod files;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_proto::local::cni::{AttachmentKey, BootTime, ContainerDescription, HostPorts, PodPort};
use weave_proto::networks::Network;

pub use self::files::{AttachmentFiles, FileError};
use super::docker_names::{self, has_endpoint_id, is_endpoint};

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
    /// `None` unless the agent maps ports of the node to the container.
    pub(crate) host_ports: Option<HostPorts>,
    /// The network of Docker or podman. `None` for other runtimes, and in the files of releases before 0.7.0.
    pub(crate) member_of: Option<Network>,
    /// The name of the CNI configuration by which a container of a host has joined the network `weave`.
    pub(crate) cni_network: Option<String>,
    /// Whether this replaces a lost file. The runtime reports names, labels and networks again, but no host ports.
    pub(crate) is_replacement: bool,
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
    /// A container with a name, labels, a network of podman or host ports. The allocator has everything else.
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
    /// The path of the container's network namespace. `None` if Docker names none.
    #[serde(with = "none_as_empty")]
    pub(crate) sandbox: Option<String>,
    /// False if the container had an interface of weave already.
    pub(crate) has_interface: bool,
    /// Whether its network was created with `--internal`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_internal: bool,
}

impl Attachment {
    pub(crate) const fn new(key: AttachmentKey, begun: BootTime, kind: AttachmentKind) -> Self {
        Self {
            key,
            begun,
            kind,
            description: None,
            host_ports: None,
            member_of: None,
            cni_network: None,
            is_replacement: false,
        }
    }

    /// Returns the port of a pod whose address another IPAM plugin assigned.
    pub fn external_port(&self) -> Option<PodPort> {
        let AttachmentKind::ExternalPod { port, .. } = &self.kind else { return None };
        Some(port.clone())
    }

    pub(crate) const fn is_external_pod(&self) -> bool {
        matches!(self.kind, AttachmentKind::ExternalPod { .. })
    }

    /// Returns whether the file exists only for the container's name, labels and host ports.
    pub const fn is_only_description(&self) -> bool {
        matches!(self.kind, AttachmentKind::DescriptionOnly)
    }

    /// Returns the attachment's network. A description has none, so that no network's CNI GC removes it.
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

    pub(crate) const fn joined(&self) -> Option<&JoinedEndpoint> {
        let AttachmentKind::Endpoint(endpoint) = &self.kind else { return None };
        endpoint.joined.as_ref()
    }

    /// Returns the path of the network namespace that an endpoint has joined.
    pub(crate) fn sandbox(&self) -> Option<&str> {
        self.joined()?.sandbox.as_deref()
    }

    /// Returns whether this endpoint has its own interface in the network namespace at the path `sandbox`.
    pub(crate) fn is_interface_of(&self, sandbox: &str) -> bool {
        self.joined().is_some_and(|joined| joined.has_interface && joined.sandbox.as_deref() == Some(sandbox))
    }

    /// Returns the attachment whose interface this endpoint uses, if it has none itself.
    pub(crate) fn shared_interface<'a>(
        &self,
        all: impl IntoIterator<Item = &'a Arc<Self>>,
    ) -> Option<&'a Self> {
        if !self.lacks_own_interface() {
            return None;
        }
        all.into_iter().map(Arc::as_ref).find(|other| self.shares_interface_of(other))
    }

    /// Returns whether this endpoint has no interface itself, and uses that of `other`.
    pub(crate) fn shares_interface_of(&self, other: &Self) -> bool {
        // Joining leaves an endpoint without an interface only if Docker has named its namespace.
        self.joined().zip(other.joined()).is_some_and(|(own, other)| {
            !own.has_interface && other.has_interface && other.sandbox == own.sandbox
        })
    }

    pub(crate) fn lacks_own_interface(&self) -> bool {
        self.joined().is_some_and(|joined| !joined.has_interface)
    }
}

/// The JSON of a file. Released versions read and write it, so it has no field for the kind.
#[derive(Serialize, Deserialize)]
struct StoredAttachment {
    key: AttachmentKey,
    /// Empty for [`AttachmentKind::DescriptionOnly`], because released versions require a string.
    network: String,
    begun: BootTime,
    port: Option<PodPort>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_ipv6: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    description: Option<ContainerDescription>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    joined: Option<JoinedEndpoint>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    host_ports: Option<HostPorts>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member_of: Option<Network>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cni_network: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_replacement: bool,
}

/// Stores `None` as `""`, because released versions require a string.
mod none_as_empty {
    use serde::{Deserialize as _, Deserializer, Serializer};

    #[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(super) fn serialize<S: Serializer>(text: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text.as_deref().unwrap_or_default())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<String>, D::Error> {
        let text = String::deserialize(deserializer)?;
        Ok(if text.is_empty() { None } else { Some(text) })
    }
}

impl From<StoredAttachment> for Attachment {
    fn from(stored: StoredAttachment) -> Self {
        let StoredAttachment {
            key,
            network,
            begun,
            port,
            has_ipv6,
            description,
            joined,
            host_ports,
            member_of,
            cni_network,
            is_replacement,
        } = stored;
        // Only an external pod has its port in the file. A description has no network and has joined nothing.
        // The two other kinds differ by their keys.
        let kind = match port {
            Some(port) => AttachmentKind::ExternalPod { network, port },
            None if network.is_empty() && joined.is_none() => AttachmentKind::DescriptionOnly,
            None if is_endpoint(&key) => AttachmentKind::Endpoint(Endpoint { has_ipv6, joined }),
            None => AttachmentKind::AddressOnly { network },
        };
        Self { key, begun, kind, description, host_ports, member_of, cni_network, is_replacement }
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
            host_ports: attachment.host_ports,
            member_of: attachment.member_of,
            cni_network: attachment.cni_network,
            is_replacement: attachment.is_replacement,
        }
    }
}

impl AttachmentFiles {
    /// Returns the ports of pods whose address another IPAM plugin assigned. The node's desired state needs them
    /// in addition to those in the store.
    pub fn external_ports(&self) -> Vec<PodPort> {
        self.inspect(|all| all.values().filter_map(|attachment| attachment.external_port()).collect())
    }

    /// Returns whether a CNI runtime has attached another interface of the container.
    pub(crate) fn has_other_cni_interface(&self, key: &AttachmentKey) -> bool {
        let first = AttachmentKey { container: key.container.clone(), interface: String::new() };
        self.inspect(|all| {
            let mut own = all.range(first..).take_while(|(other, _)| other.container == key.container);
            own.any(|(other, file)| other != key && file.cni_network.is_some())
        })
    }

    /// Returns the addresses that the firewall must translate. A container of Docker has one interface for all
    /// its endpoints. Each key is the address of a further endpoint, and its value the address of that interface.
    /// `port_of` returns the port of an attachment.
    pub fn translations(
        &self,
        port_of: impl Fn(&AttachmentKey) -> Option<PodPort>,
    ) -> BTreeMap<IpAddr, IpAddr> {
        let address = |attachment: &Attachment| {
            let id = &attachment.joined()?.id;
            port_of(&attachment.key).filter(|port| has_endpoint_id(port, id)).map(|port| port.address)
        };
        self.inspect(|all| {
            let translation = |further: &Arc<Attachment>| {
                let shared = further.shared_interface(all.values())?;
                Some((address(further)?, address(shared)?))
            };
            all.values().filter_map(translation).collect()
        })
    }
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
            let attachment: Attachment = serde_json::from_str(&text).unwrap();
            assert_eq!(serde_json::to_string(&attachment).unwrap(), text);
            attachment
        };
        assert!(read("a", "", "").is_only_description());
        assert!(matches!(read("a", "net", "").kind, AttachmentKind::AddressOnly { .. }));
        let joined = r#","has_ipv6":true,"joined":{"id":"e","sandbox":"s","has_interface":true}"#;
        let endpoint = read("a@docker", "weave-docker", joined);
        assert!(endpoint.is_ipv6_endpoint() && endpoint.is_interface_of("s"));
        let without_sandbox = r#","joined":{"id":"e","sandbox":"","has_interface":true}"#;
        assert_eq!(read("a@docker", "weave-docker", without_sandbox).joined().unwrap().sandbox, None);
    }
}
