//! The protocol between the CNI shim and the agent. The shim sends one JSON line with file descriptors, the
//! agent replies with one JSON line, and the connection is closed.
//!
//! Shim and agent are not updated at the same moment, so either may be older. Each request contains the
//! version ([`PROTOCOL`]), both sides ignore unknown keys, and the agent answers an unknown request with a
//! [`CniError`].
//!
//! Both sides compute the names and MAC addresses of an attachment's interfaces from its [`AttachmentKey`].
//! If the agent does not answer a DEL, the shim stores a [`PendingDel`].

mod attachment_key;
mod error;
mod host_ports;
mod interface;

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use self::attachment_key::AttachmentKey;
pub use self::error::{CniError, ErrorCode};
pub use self::host_ports::{HostPorts, MapPorts};
pub use self::interface::{InterfaceFile, Runtime, StoredInterface};
use crate::Cidr;
use crate::labels::ContainerLabels;
pub use crate::name::{mac_from_text, mac_to_text};
use crate::networks::Network;
pub use crate::port_mapping::{PortMapping, PortProtocol};

/// The version of this protocol. It is increased when an old agent could misread a new request.
pub const PROTOCOL: u32 = 1;

/// File name of the socket in the run directory.
pub const SOCKET: &str = "cni.sock";

/// The default run directory.
pub const RUN_DIR: &str = "/run/weave";

/// The default data directory.
pub const DATA_DIR: &str = "/var/lib/weave";

/// The folder of pending DELs in the data directory.
pub const PENDING_DELS: &str = "cni/del";

/// The longest request or answer in bytes. A GC request with a thousand attachments takes about a tenth.
pub const MAX_LINE: usize = 1 << 20;

/// A pod's port on the bridge, as ADD created it. It is sufficient to filter, check and remove the port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodPort {
    /// The name of the host interface.
    pub host_interface: String,
    /// The MAC address of the pod's interface.
    pub mac: [u8; 6],
    /// The pod's address.
    pub address: IpAddr,
    /// The path of the network namespace at ADD (CNI_NETNS), to show it and to find pods that are gone after
    /// a start.
    pub netns: String,
    /// `namespace/name` of the pod, if Kubernetes passed it. It is only shown.
    pub pod: Option<String>,
}

/// A time on this node. Only times of the same boot can be compared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootTime {
    /// The kernel's boot id. Empty if the client could not read it.
    pub boot: String,
    /// Nanoseconds since boot, including suspend (CLOCK_BOOTTIME).
    pub nanoseconds: u64,
}

impl BootTime {
    /// Returns whether this time is later than `other`. False if they are of different boots.
    pub fn is_after(&self, other: &Self) -> bool {
        self.boot == other.boot && self.nanoseconds > other.nanoseconds
    }
}

/// A request of the shim. [`Call`] lists the file descriptors that are sent with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// [`PROTOCOL`].
    pub protocol: u32,
    /// The call.
    #[serde(flatten)]
    pub call: Call,
}

/// What a client asks the agent to do.
///
/// The plugin `weave-net` sends the calls that are named after CNI verbs. For ADD, DEL, CHECK and GC,
/// `weave-ipam` sends `Allocate`, `Release`, `Verify` and `Prune` instead. `weave attach` sends `Describe`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case")]
pub enum Call {
    /// Attaches a pod. Descriptors: the network namespace, and a route netlink socket that was opened in it.
    Add(Add),
    /// Detaches a pod. Descriptors: as for ADD, or none if the namespace is gone.
    Del(Del),
    /// Compares a pod with the result of ADD. Descriptors: as for ADD.
    Check(Check),
    /// Removes the attachments that no container uses. No descriptors.
    Gc(Gc),
    /// Returns whether ADD is possible. No descriptors.
    Status,
    /// Allocates an address for the interface of another plugin. No descriptors.
    Allocate(Allocate),
    /// Frees an address from [`Self::Allocate`]. No descriptors.
    Release(Release),
    /// Returns whether an address from [`Self::Allocate`] is still allocated. No descriptors.
    Verify(Verify),
    /// Frees the addresses from [`Self::Allocate`] that no container uses. No descriptors.
    Prune(Gc),
    /// Replaces the name and the labels of an attached container. No descriptors.
    Describe(Describe),
    /// Follows ADD if the runtime requests host ports. No descriptors.
    MapPorts(MapPorts),
}

/// Replaces the name and the labels of an attached container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Describe {
    /// The container's interface.
    pub key: AttachmentKey,
    /// The new name and labels.
    pub description: ContainerDescription,
}

/// The name and the labels that a runtime has reported. The identity of the container follows from them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerDescription {
    /// `None` if the container has only an ID.
    pub name: Option<String>,
    /// The labels as the runtime has them. They may exceed the limits in [`crate::identity`].
    pub labels: ContainerLabels,
    /// The keys of those labels that the container's image has too, with the same value.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub of_image: BTreeSet<String>,
    /// Whether `of_image` is unknown, because the runtime has lost the image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_unknown_image: bool,
}

/// Attaches a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Add {
    /// The container's interface.
    pub key: AttachmentKey,
    /// The network's name in the configuration.
    pub network: String,
    /// The namespace's path, to show it and to find pods that are gone after a start.
    pub netns: String,
    /// When the shim started.
    pub begun: BootTime,
    /// `namespace/name` of the pod, if Kubernetes passed it.
    pub pod: Option<String>,
    /// The pod's UID, if Kubernetes passed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_uid: Option<String>,
    /// The container's DNS names. One that ends with a dot counts only if it is in the agent's domain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The container's labels, for network policies without Kubernetes.
    #[serde(default, skip_serializing_if = "ContainerLabels::is_empty")]
    pub labels: ContainerLabels,
    /// See [`ContainerDescription::of_image`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub labels_of_image: BTreeSet<String>,
    /// The network of podman that the container joins. `None` for the one that all CNI runtimes share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_of: Option<Network>,
    /// The settings in the configuration.
    pub settings: Settings,
    /// The address from a delegated IPAM plugin.
    pub given: Option<DelegatedAddress>,
}

/// The keys of the network configuration that are sent to the agent. The agent refuses values that contradict
/// its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The expected name of the bridge.
    pub bridge: Option<String>,
    /// Whether a pod can reach itself through a Service.
    pub hairpin: Option<bool>,
    /// The largest MTU. The overlay's own is used if it is smaller.
    pub mtu: Option<u32>,
    /// The expected address range of the overlay.
    pub subnet: Option<Cidr>,
    /// Routes instead of a default route. An empty list means no routes.
    pub routes: Option<Vec<Route>>,
    /// The address that the operator has chosen. With `None`, the agent chooses one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The IPv6 address that the operator has chosen. It ends with `address`, and must have the prefix of the
    /// node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_address: Option<IpAddr>,
}

/// A route in the pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The destination.
    pub dst: Cidr,
    /// The gateway. `None` means the network's own.
    pub gw: Option<IpAddr>,
}

/// An address from another IPAM plugin.
pub type DelegatedAddress = Address;

/// Detaches a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Del {
    /// The container's interface.
    pub key: AttachmentKey,
    /// The network's name in the configuration.
    pub network: String,
    /// When the shim started. Attachments that were created later are kept.
    pub begun: BootTime,
}

/// Compares a pod with the result of ADD.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The container's interface.
    pub key: AttachmentKey,
    /// The network's name in the configuration.
    pub network: String,
    /// The result of ADD, from the runtime's prevResult.
    pub expected: ExpectedAttachment,
}

/// The part of a prevResult that describes this attachment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedAttachment {
    /// The node's ends of weave's veth pairs.
    pub host: Vec<Device>,
    /// The pod's end. `None` if the prevResult does not list it.
    pub pod: Option<Device>,
    /// The addresses of the pod's end.
    pub addresses: Vec<Address>,
    /// The routes in the pod.
    pub routes: Vec<Route>,
}

/// Removes what no container uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gc {
    /// The network's name. Attachments to other networks are kept.
    pub network: String,
    /// When the shim started. Attachments that were created later are kept.
    pub begun: BootTime,
    /// The interfaces of existing containers.
    pub valid: Vec<AttachmentKey>,
}

/// Allocates an address for the interface of another plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocate {
    /// The container's interface.
    pub key: AttachmentKey,
    /// The network's name in the configuration.
    pub network: String,
    /// The namespace's path. It is only shown.
    pub netns: String,
    /// When the shim started.
    pub begun: BootTime,
    /// `namespace/name` of the pod, if Kubernetes passed it.
    pub pod: Option<String>,
    /// The settings in the configuration. Only the range and the requested addresses are used.
    pub settings: Settings,
}

/// Frees the address of another plugin's interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The container's interface.
    pub key: AttachmentKey,
    /// When the shim started. An address that was allocated later is kept.
    pub begun: BootTime,
}

/// Asks whether an address is still allocated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verify {
    /// The container's interface.
    pub key: AttachmentKey,
    /// The addresses of its interface, from the runtime's prevResult.
    pub addresses: Vec<Address>,
}

/// The agent's answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The result of ADD of `weave-net`.
    Attached(AddResult),
    /// The result of ADD of `weave-ipam`.
    Allocated(Allocated),
    /// Any other call succeeded.
    Done,
    /// The call failed. This is also the negative answer to `Status`, `Check` and `Verify`.
    Refused(CniError),
}

/// The interfaces, addresses and routes that ADD created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct AddResult {
    pub bridge: Device,
    /// The node's end of the veth pair.
    pub host: Device,
    /// The pod's end of the veth pair.
    pub pod: Device,
    pub addresses: Vec<Address>,
    /// The pod's routes, except those to the gateways.
    pub routes: Vec<Route>,
    /// The domain of the agent's DNS server, if the pod can ask it at
    /// [`DNS_ADDRESS`](crate::ports::DNS_ADDRESS).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_domain: Option<String>,
}

/// The result of ADD of `weave-ipam`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocated {
    /// The addresses, with the range's prefix length and the node's own address as gateway.
    pub addresses: Vec<Address>,
}

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct Device {
    pub name: String,
    #[serde(with = "mac_text")]
    pub mac: [u8; 6],
    pub mtu: Option<u32>,
}

/// An address of an interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Address {
    pub address: IpAddr,
    /// The prefix length of its network.
    pub prefix: u8,
    pub gateway: Option<IpAddr>,
}

/// A DEL that is stored as a file because the agent did not answer. The agent executes it later like any
/// other DEL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingDel {
    /// The DEL.
    #[serde(flatten)]
    pub del: Del,
    /// The name of the host interface, if the runtime's prevResult has it.
    pub host_interface: Option<String>,
    /// Whether it is a DEL of `weave-ipam`, which has no host interface.
    #[serde(default)]
    pub ipam_only: bool,
}

impl PendingDel {
    /// Returns the name of the file: the key with a colon as separator, or a digest if it is too long.
    pub fn file_name(key: &AttachmentKey) -> String {
        key.label().replace('/', ":")
    }
}

mod mac_text {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(mac: &[u8; 6], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&super::mac_to_text(*mac))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<[u8; 6], D::Error> {
        let text = String::deserialize(deserializer)?;
        super::mac_from_text(&text)
            .ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not a MAC address")))
    }
}

#[cfg(test)]
mod tests;
