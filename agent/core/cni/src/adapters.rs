//! The traits by which CNI requests use the rest of the agent: the address allocator and the bridge's ports.
//!
//! An *attachment* is one interface of one container. Its *port* is the node's end of its veth pair.

use std::fmt;
use std::net::IpAddr;

use weave_ipam::{Allocation, PortPlan};
use weave_proto::containers::Declaration;
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode, HostPorts, PodPort};
use weave_proto::{Cidr, Ipv6Range};

/// Assigns addresses to attachments. All changes are on the disk before a method returns.
pub trait AddressAllocator: Send + Sync + 'static {
    /// Assigns an address and stores `port` with it. If the attachment already has an address, that address
    /// stays, and `port` replaces the stored one. With `address`, assigns that one or fails.
    ///
    /// If this node has no free address, waits a limited time for another peer to donate some.
    fn allocate(
        &self,
        key: AttachmentKey,
        address: Option<IpAddr>,
        port: Option<PortPlan>,
    ) -> impl Future<Output = Result<Allocation, AddressError>> + Send;

    /// Releases the address of an attachment, if it has one. With `generation`, only if the allocation has
    /// that number.
    fn free(
        &self,
        key: AttachmentKey,
        generation: Option<u64>,
    ) -> impl Future<Output = Result<(), AddressError>> + Send;

    /// Returns the allocation of an attachment.
    fn lookup(
        &self,
        key: AttachmentKey,
    ) -> impl Future<Output = Result<Option<Allocation>, AddressError>> + Send;

    /// Returns all allocations of this node, also that of the node's own address.
    fn list(&self) -> impl Future<Output = Result<Vec<Allocation>, AddressError>> + Send;

    /// Returns an error that says what the allocator waits for, if it cannot assign addresses now.
    fn ready(&self) -> Result<(), AddressError>;
}

/// Writes the kernel state of pods' ports: firewall rules, route, neighbour entry, FDB entry and port flags.
pub trait PortManager: Send + Sync + 'static {
    /// Why an operation has failed. The text becomes part of the error that the runtime gets.
    type Error: fmt::Display + Send;

    /// Returns the bridge, or why there is none yet.
    fn bridge(&self) -> Result<BridgeInfo, Self::Error>;

    /// Returns [`Self::bridge`] as it applies to new pods, by default unchanged. An implementation leaves out
    /// the IPv6 range while new pods must get no address from it.
    fn bridge_for_new_pods(&self) -> Result<BridgeInfo, Self::Error> {
        self.bridge()
    }

    /// Waits a limited time until the bridge has an address. Returns [`Self::bridge_for_new_pods`].
    fn wait_for_bridge(&self) -> impl Future<Output = Result<BridgeInfo, Self::Error>> + Send;

    /// Returns an error if a container with these labels must not join a network that this node has declared so.
    fn admit(&self, declarations: &[Declaration], labels: &ContainerLabels) -> Result<(), Self::Error>;

    /// Writes the port's state. It is active when the method returns. Network policies know the pod by
    /// `pod_uid`.
    fn attach(
        &self,
        port: PodPort,
        pod_uid: Option<String>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Removes what exists of the port's state. The veth pair itself may be gone.
    fn detach(&self, port: PodPort) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Returns an error that says what is missing, if the port's state is incomplete.
    fn check(&self, port: PodPort) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Replaces the host ports of all pods. If several pods want one port, the last of them gets it.
    fn set_host_ports(&self, pods: Vec<HostPorts>) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Updates the identities of containers and the network policies from the attachments, and waits until
    /// they are in force. Does nothing by default.
    fn update_containers(&self) -> impl Future<Output = Result<(), Self::Error>> + Send {
        std::future::ready(Ok(()))
    }
}

/// Why the allocator did not perform a request.
///
/// The causes belong to the event loop, which this crate does not know. So each variant has the text that the
/// runtime shows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The request may succeed later.
    #[error("{0}")]
    Later(String),
    /// The request fails until the operator changes something.
    #[error("{0}")]
    Failed(String),
}

impl From<AddressError> for CniError {
    fn from(error: AddressError) -> Self {
        let code = match error {
            AddressError::Later(_) => ErrorCode::TryAgain,
            AddressError::Failed(_) => ErrorCode::Internal,
        };
        Self::new(code, error.to_string())
    }
}

/// The bridge, and settings that apply to all pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeInfo {
    /// The bridge's name.
    pub name: String,
    /// The bridge's interface index.
    pub index: u32,
    /// The bridge's MAC address.
    pub mac: [u8; 6],
    /// The node's own address on the bridge. It is the pods' gateway.
    pub address: Option<IpAddr>,
    /// The MTU of pods.
    pub mtu: u32,
    /// The range that the peers share.
    pub range: Cidr,
    /// The IPv6 addresses that belong to that range, if pods have IPv6.
    pub ipv6: Option<Ipv6Range>,
    /// Whether Kubernetes pods that get an IPv6 address get no IPv4 address.
    pub is_ipv6_only: bool,
    /// Whether pods can use multicast.
    pub has_multicast: bool,
    /// Whether the agent has a DNS server, so that pods need a route to it.
    pub has_dns: bool,
    /// The domain of that server. `None` while pods cannot use it, as after `weave hide`.
    pub dns_domain: Option<String>,
}
