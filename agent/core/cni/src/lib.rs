//! Performs CNI requests: attaches pods to the bridge, checks them, and removes them.
//!
//! The container runtime calls the *shim*, which is the small CNI plugin `weave-net`.
//! The shim sends each request to a unix socket ([`server`]), with descriptors of the pod's network namespace
//! and of a netlink socket inside it. The agent creates the veth pair from the node's side, and configures
//! the pod's end through that socket ([`pod`]). So it never enters the pod's namespace.
//!
//! An *attachment* is one interface of one container, with what the node stores about it. An
//! [`AddressAllocator`] assigns and stores its address. Some attachments, such as external pods, also have a
//! file ([`attachments`]).
//!
//! A [`PortManager`] writes firewall rules and routes for the ports of the bridge. In the agent, both traits
//! are adapters: to the event loop and to `weave_node`.
//!
//! Rules for all requests:
//!
//! * Requests for one attachment run one after the other ([`locks`]), those for different attachments in
//!   parallel.
//! * A failed ADD leaves nothing behind: no veth pair, no firewall rules, no address. ADD also fails if the
//!   shim disconnects before it has the answer, because the runtime then reports a failure.
//! * An address is released last. If the veth pair cannot be removed, a container may still use the address.
//! * A request never removes what a later one has created. Each request has the time at which the shim
//!   started, and each veth pair's alias has that of its ADD. Some DELs arrive late, for instance those that
//!   the shim saved while the agent was down ([`pending_dels`]).
//! * DEL succeeds whatever a container has changed in its own namespace.

pub use routes::IPV4_GROUPS;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, Semaphore, watch};
use weave_dns::NameRegistry;
use weave_kernel::{KernelError, Netlink};
use weave_proto::local::cni::{AttachmentKey, BootTime, CniError, DATA_DIR, ErrorCode, PodPort, RUN_DIR};
use weave_proto::names::USUAL;
use weave_proto::{Ipv6Range, Names};
use weave_reporting::notes::Notes;

pub use self::adapters::{AddressAllocator, AddressError, BridgeInfo, PortManager};
use self::attachments::{Attachment, AttachmentFiles, FileError};
use self::failures::FailureSeries;
use self::former_addresses::FormerAddresses;
use self::locks::KeyLocks;
use self::port_reservations::Reservation;

mod adapters;
mod add;
mod add_plan;
pub mod attachments;
mod check;
pub mod conflist;
mod del;
mod descriptions;
mod device;
mod device_settings;
mod directory;
mod docker_names;
mod ended_containers;
pub mod endpoints;
mod failures;
mod former_addresses;
mod forwarding;
mod gc;
mod host_ports;
mod ipam;
mod locks;
mod neighbours;
mod networks;
pub mod other_networks;
pub mod pending_dels;
mod plan;
mod pod;
mod port_reservations;
mod routes;
pub mod running_pods;
pub mod server;
mod status;
mod veth;

/// The error for a pod that would get no address at all.
const NO_IPV6: &str = "the pod can have no IPv6 address, and --ipv6-only is set";

const NANOSECONDS_PER_SECOND: u64 = 1_000_000_000;

/// The interface that `weave attach` creates in a container, as in Weave Net.
pub const ATTACHED_INTERFACE: &str = "ethwe";

/// Returns whether `weave attach` has created an interface. Further addresses of a container have `ethwe1`,
/// `ethwe2`, ….
pub fn is_attached_interface(name: &str) -> bool {
    name.strip_prefix(ATTACHED_INTERFACE)
        .is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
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

/// Threads that configure the kernel at the same time. A thread that removes a veth pair waits most of the
/// time, without the kernel's network lock. Fifty DELs took 0.5 s with four threads and 0.25 s with sixteen.
/// More made no difference.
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
    /// Wakes the search for ended containers after `weave attach`.
    attached: Notify,
    /// True when the stale addresses of the last run are freed.
    has_started: watch::Sender<bool>,
    /// Locked while the host ports are read from the files and written to the kernel.
    host_ports_update: tokio::sync::Mutex<()>,
    /// The sockets that hold the published ports of Docker's endpoints. Locked from the choice of a port until it is stored.
    reservations: tokio::sync::Mutex<BTreeMap<AttachmentKey, Reservation>>,
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Creates the service. [`server::Server`] accepts requests for it.
    pub fn new(addresses: A, ports: P, paths: Paths) -> Self {
        Self {
            addresses,
            ports,
            boot: read_boot_id(),
            locks: KeyLocks::default(),
            files: AttachmentFiles::new(&paths.data_dir),
            kernel_threads: Arc::new(Semaphore::new(KERNEL_THREADS)),
            former_addresses: Mutex::default(),
            names: None,
            notes: Notes::default(),
            failures: watch::Sender::default(),
            attached: Notify::new(),
            has_started: watch::Sender::new(false),
            host_ports_update: tokio::sync::Mutex::default(),
            reservations: tokio::sync::Mutex::default(),
            paths,
        }
    }

    /// Sets the registry for the DNS names of containers. With `None`, they get no names.
    #[must_use]
    pub fn with_names(self, names: Option<NameRegistry>) -> Self {
        Self { names, ..self }
    }

    /// Shares the attachments with the other parts of the agent that read `files`.
    #[must_use]
    pub fn with_files(self, files: AttachmentFiles) -> Self {
        Self { files, ..self }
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

    /// Returns the IPv6 range of pods. `None` if the bridge has no such range, or does not exist yet.
    fn ipv6(&self) -> Option<Ipv6Range> {
        self.ports.bridge().ok()?.ipv6
    }

    /// Returns the error for a bridge that is not ready. If the allocator waits for something, that is the
    /// real cause.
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
        Ok(match allocation.and_then(|allocation| allocation.port) {
            Some(port) => Some(port),
            None => self.external_port(key).await,
        })
    }

    /// Returns the port in an attachment's file, if another IPAM plugin has assigned its address.
    async fn external_port(&self, key: &AttachmentKey) -> Option<PodPort> {
        self.read_attachment(key).await?.external_port()
    }

    /// Runs `work` in a thread for blocking calls, with a new netlink socket of the node's namespace.
    async fn with_netlink<T: Send + 'static, E: Send + 'static + From<KernelError>>(
        &self,
        work: impl FnOnce(&Netlink) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        self.blocking(move || work(&Netlink::open_route()?)).await
    }

    /// Calls [`AttachmentFiles::get`] without blocking other tasks.
    async fn read_attachment(&self, key: &AttachmentKey) -> Option<Attachment> {
        let files = self.files.clone();
        let key = key.clone();
        self.blocking(move || files.get(&key)).await
    }

    /// Calls [`AttachmentFiles::list`] without blocking other tasks.
    async fn list_attachments(&self) -> Vec<Arc<Attachment>> {
        let files = self.files.clone();
        self.blocking(move || files.list()).await
    }

    /// Calls [`AttachmentFiles::try_list`] without blocking other tasks.
    async fn try_list_attachments(&self) -> Result<Vec<Arc<Attachment>>, FileError> {
        let files = self.files.clone();
        self.blocking(move || files.try_list()).await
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
        // The semaphore is never closed, so the result always holds a permit.
        let permit = Arc::clone(&self.kernel_threads).acquire_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        match task.await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // Only the runtime's shutdown cancels the task, and that drops the caller, too.
            Err(_cancelled) => std::future::pending().await,
        }
    }

    /// Returns the current time since boot.
    pub fn now(&self) -> BootTime {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        // This clock is never negative.
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        let nanoseconds = seconds * NANOSECONDS_PER_SECOND + u64::try_from(time.tv_nsec).unwrap_or(0);
        BootTime { boot: self.boot.clone(), nanoseconds }
    }
}

/// Returns the kernel's boot id. If that cannot be read, it is empty, as in the shim. Times of different
/// boots then look alike, but pods can still be attached.
fn read_boot_id() -> String {
    match std::fs::read_to_string("/proc/sys/kernel/random/boot_id") {
        Ok(text) => text.trim().to_owned(),
        Err(error) => {
            tracing::warn!(%error, "cannot read the kernel's boot id");
            String::new()
        }
    }
}
