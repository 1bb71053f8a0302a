//! Performs CNI requests: attaches pods to the bridge, checks them, and removes them.
//!
//! The container runtime calls the *shim*, which is the small CNI plugin `weave-net`.
//! The shim sends each request to a unix socket ([`server`]), with descriptors of the pod's network namespace and
//! of a netlink socket inside it. The agent creates the veth pair from the node's side, and configures the pod's end
//! through that socket ([`pod`]). So it never enters the pod's namespace.
//!
//! An *attachment* is one interface of one container, with what the node stores about it. An [`AddressAllocator`] assigns
//! and stores its address. Some attachments, such as external pods, also have a file ([`attachments`]).
//!
//! A [`PortManager`] writes firewall rules and routes for the ports of the bridge. In the agent, both traits are
//! adapters: to the event loop and to `weave_node`.
//!
//! Rules for all requests:
//!
//! * Requests for one attachment run one after the other ([`locks`]), those for different attachments in parallel.
//! * A failed ADD leaves nothing behind: no veth pair, no firewall rules, no address. ADD also fails if the shim disconnects
//!   before it has the answer, because the runtime then reports a failure.
//! * An address is released last. If the veth pair cannot be removed, a container may still use the address.
//! * A request never removes what a later one has created. Each request has the time at which the shim started, and
//!   each veth pair's alias has that of its ADD. Some DELs arrive late, for instance those that the shim saved while the
//!   agent was down ([`pending_dels`]).
//! * DEL succeeds whatever a container has changed in its own namespace.

pub use routes::IPV4_GROUPS;

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, Semaphore, watch};
use weave_dns::NameRegistry;
use weave_ipam::{Allocation, PortPlan};
use weave_kernel::{KernelError, Netlink};
use weave_proto::local::cni::{AttachmentKey, BootTime, CniError, DATA_DIR, ErrorCode, PodPort, RUN_DIR};
use weave_proto::names::USUAL;
use weave_proto::{Cidr, Ipv6Range, Names};
use weave_reporting::notes::Notes;

use self::attachments::{Attachment, AttachmentFiles, FileError};
use self::failures::FailureSeries;
use self::former_addresses::FormerAddresses;
use self::locks::KeyLocks;

mod add;
pub mod attachments;
mod check;
pub mod conflist;
mod del;
pub mod descriptions;
mod device;
pub mod endpoints;
mod failures;
mod former_addresses;
mod forwarding;
mod gc;
mod ipam;
mod locks;
mod other_networks;
pub mod pending_dels;
mod plan;
mod pod;
mod routes;
pub mod running_pods;
pub mod server;
mod status;

/// The error for a pod that would get no address at all.
const NO_IPV6: &str = "the pod can have no IPv6 address, and --ipv6-only is set";

/// The interface that `weave attach` creates in a container, as in Weave Net.
pub const ATTACHED_INTERFACE: &str = "ethwe";

/// Returns whether `weave attach` has created an interface. Further addresses of a container have `ethwe1`, `ethwe2`, ….
pub fn is_attached_interface(name: &str) -> bool {
    name.strip_prefix(ATTACHED_INTERFACE)
        .is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Assigns addresses to attachments. All changes are on the disk before a method returns.
pub trait AddressAllocator: Send + Sync + 'static {
    /// Assigns an address and stores `port` with it. If the attachment already has an address, that address stays, and
    /// `port` replaces the stored one. Waits a limited time for an address of another peer. With `address`, assigns that
    /// one or fails.
    fn allocate(
        &self,
        key: AttachmentKey,
        address: Option<IpAddr>,
        port: Option<PortPlan>,
    ) -> impl Future<Output = Result<Allocation, AddressError>> + Send;

    /// Releases the address of an attachment, if it has one. With `generation`, only if the allocation has that number.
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

    /// Returns [`Self::bridge`], but leaves out its IPv6 range while new pods must get no address from it.
    fn bridge_for_new_pods(&self) -> Result<BridgeInfo, Self::Error> {
        self.bridge()
    }

    /// Waits a limited time until the bridge has an address. Returns [`Self::bridge_for_new_pods`].
    fn wait_for_bridge(&self) -> impl Future<Output = Result<BridgeInfo, Self::Error>> + Send;

    /// Writes the port's state. It is active when the method returns. Network policies know the pod by `pod_uid`.
    fn attach(
        &self,
        port: PodPort,
        pod_uid: Option<String>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Removes what exists of the port's state. The veth pair itself may be gone.
    fn detach(&self, port: PodPort) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Returns an error that says what is missing, if the port's state is incomplete.
    fn check(&self, port: PodPort) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Returns when the identities of containers and the network policies use the present result of [`Cni::containers`].
    fn update_containers(&self) -> impl Future<Output = Result<(), Self::Error>> + Send {
        std::future::ready(Ok(()))
    }
}

/// Why the allocator did not perform a request.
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
    /// The domain of that server. `None` while pods cannot use it: the node is hidden, or the port is taken.
    pub dns_domain: Option<String>,
}

/// The directories of this crate's files, and the names of its plugin and devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    /// For the socket.
    pub run_dir: PathBuf,
    /// For the files of attachments and pending DELs.
    pub data_dir: PathBuf,
    /// The names of the plugin and of the pods' ports.
    pub names: &'static Names,
}

impl Default for Paths {
    fn default() -> Self {
        Self { run_dir: RUN_DIR.into(), data_dir: DATA_DIR.into(), names: &USUAL }
    }
}

/// Threads that configure the kernel at the same time. A thread that removes a veth pair waits most of the time, without the
/// kernel's network lock. Fifty DELs took 0.5 s with four threads and 0.25 s with sixteen. More made no difference.
pub const KERNEL_THREADS: usize = 16;

/// Performs CNI requests. The methods are in the module of each verb.
#[derive(Debug)]
pub struct Cni<A, P> {
    addresses: A,
    ports: P,
    paths: Paths,
    /// The kernel's boot id.
    boot: String,
    locks: KeyLocks,
    files: AttachmentFiles,
    former_addresses: Mutex<FormerAddresses>,
    kernel_threads: Arc<Semaphore>,
    /// `None` in Kubernetes, which has its own DNS.
    names: Option<NameRegistry>,
    notes: Notes,
    failures: watch::Sender<FailureSeries>,
    /// Notified after `weave attach`.
    attached: Notify,
    /// True when the stale addresses of the last run are freed.
    has_started: watch::Sender<bool>,
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Creates the service. [`server::Server`] accepts requests for it.
    pub fn new(addresses: A, ports: P, paths: Paths) -> Self {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self {
            addresses,
            ports,
            boot: boot.trim().to_owned(),
            locks: KeyLocks::default(),
            files: AttachmentFiles::new(&paths.data_dir),
            kernel_threads: Arc::new(Semaphore::new(KERNEL_THREADS)),
            former_addresses: Mutex::default(),
            names: None,
            notes: Notes::default(),
            failures: watch::Sender::default(),
            attached: Notify::new(),
            has_started: watch::Sender::new(false),
            paths,
        }
    }

    /// Registers the names of containers from now on.
    #[must_use]
    pub fn with_names(self, names: Option<NameRegistry>) -> Self {
        Self { names, ..self }
    }

    /// Reports failures of pods and of the regular clean-up to `notes`.
    #[must_use]
    pub fn with_notes(self, notes: Notes) -> Self {
        Self { notes, ..self }
    }

    /// Returns the allocator.
    pub const fn addresses(&self) -> &A {
        &self.addresses
    }

    /// Returns the port manager.
    pub const fn ports(&self) -> &P {
        &self.ports
    }

    /// Returns the IPv6 addresses of pods, if this node has any.
    fn ipv6(&self) -> Option<Ipv6Range> {
        self.ports.bridge().ok()?.ipv6
    }

    /// Returns the error for a bridge that is not ready. If the allocator waits for something, that is the real cause.
    fn not_ready(&self, reason: impl fmt::Display) -> CniError {
        let message = match self.addresses.ready() {
            Ok(()) => reason.to_string(),
            Err(cause) => cause.to_string(),
        };
        CniError::new(ErrorCode::TryAgain, message)
    }

    /// Returns the port that is stored for an attachment: with its address, or in its file.
    async fn stored_port(&self, key: &AttachmentKey) -> Result<Option<PodPort>, AddressError> {
        let allocation = self.addresses.lookup(key.clone()).await?;
        Ok(allocation.and_then(|allocation| allocation.port).or_else(|| self.files.get(key)?.port))
    }

    /// Runs `work` in a thread for blocking calls, with a new netlink socket of the node's namespace.
    async fn with_netlink<T: Send + 'static, E: Send + 'static + From<KernelError>>(
        &self,
        work: impl FnOnce(&Netlink) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        self.blocking(move || work(&Netlink::open_route()?)).await
    }

    /// Writes the file of an attachment. Other tasks continue while the disk works.
    async fn write_attachment(&self, attachment: Attachment) -> Result<(), FileError> {
        let files = self.files.clone();
        self.blocking(move || files.put(&attachment)).await
    }

    /// Removes the file of an attachment, if there is one. Other tasks continue while the disk works.
    async fn remove_attachment_file(&self, key: &AttachmentKey) -> Result<(), FileError> {
        let files = self.files.clone();
        let key = key.clone();
        self.blocking(move || files.remove(&key)).await
    }

    /// Runs `work` in a thread for blocking calls. If it panics, so does the caller.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        // Acquiring fails only if the semaphore is closed, which never happens.
        let permit = Arc::clone(&self.kernel_threads).acquire_owned().await.ok();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    /// Returns the current time since boot.
    pub fn now(&self) -> BootTime {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        let nanoseconds = seconds * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0);
        BootTime { boot: self.boot.clone(), nanoseconds }
    }
}
