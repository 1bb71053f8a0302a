//! Leads ports of the node to containers of Docker and podman, and to pods on a node without the CNI plugin `portmap`.
//!
//! The table `inet weave_ports` ([`rules`]) exists only while a pod has a host port. It stays when the agent
//! stops. Open connections do not notice a change, because only their first packet passes the rules.

mod rules;
mod targets;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::sleep;
use weave_kernel::nftables::{reconcile, remove_table};
use weave_kernel::{KernelError, Netlink, conntrack};
use weave_nftables::uapi::IPPROTO_UDP;
use weave_nftables::{IpFamily, TableFamily};
use weave_proto::local::cni::HostPorts;
use weave_reporting::notes::{Notes, ProblemKind};

pub use self::rules::Precedence;
use self::targets::Targets;
use crate::firewall::elements::PORTS_TABLE;
use crate::net::{FirewallWatch, own};

/// The device that kube-proxy creates in IPVS mode.
const IPVS_DEVICE: &str = "kube-ipvs0";
/// How often a failed change is repeated, and a node with IPVS is checked for new addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two repairs, so that a program that keeps deleting the table costs little.
const REPAIR_DELAY: Duration = Duration::from_millis(200);

/// Keeps the host ports of the node's pods in the kernel.
#[derive(Debug, Clone)]
pub struct HostPortTable(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The lock is held while the kernel is changed. `None` until the pods are known.
    pods: Mutex<Option<Arc<[HostPorts]>>>,
    /// Whether the last change of the kernel has failed.
    has_failed: AtomicBool,
    changed: Notify,
    precedence: Precedence,
    netfilter: Netlink,
    notes: Notes,
}

impl HostPortTable {
    /// Opens the socket. The kernel does not change before [`Self::set`].
    pub fn open(precedence: Precedence, notes: Notes) -> Result<Self, KernelError> {
        let netfilter = Netlink::open_netfilter()?;
        Ok(Self(Arc::new(Shared {
            pods: Mutex::default(),
            has_failed: AtomicBool::new(false),
            changed: Notify::new(),
            precedence,
            netfilter,
            notes,
        })))
    }

    /// Replaces the host ports of all pods. If several pods want one port, the last of them gets it.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses. The status then says so, and [`Self::keep`] tries again.
    pub async fn set(&self, pods: Vec<HostPorts>) -> Result<(), KernelError> {
        let mut current = self.0.pods.lock().await;
        let pods = Arc::clone(current.insert(pods.into()));
        let written = self.write(pods).await;
        self.0.changed.notify_one();
        written
    }

    /// Restores or removes the table whenever another program has changed or created it. Never returns.
    pub async fn keep(self) {
        let mut watch = FirewallWatch::open(PORTS_TABLE, &self.0.netfilter)
            .inspect_err(|error| tracing::debug!(%error, "the table of host ports is only polled"))
            .ok();
        loop {
            self.repair().await;
            sleep(REPAIR_DELAY).await;
            let is_watched = watch.is_some();
            tokio::select! {
                Some(()) = async { watch.as_mut()?.changed().await; Some(()) } => {}
                () = self.wait_until_outdated() => {}
                () = sleep(CHECK_INTERVAL), if !is_watched => {}
            }
        }
    }

    /// Returns when the table may be wrong, although no other program has changed it. Comparing it takes time for
    /// each port, so a node without IPVS does that only after a failure.
    async fn wait_until_outdated(&self) {
        let had_ipvs = own::has_device(IPVS_DEVICE);
        loop {
            let has_ports = self.0.pods.lock().await.as_ref().is_some_and(|pods| !pods.is_empty());
            if !has_ports && !self.0.has_failed.load(Ordering::Relaxed) {
                self.0.changed.notified().await;
                continue;
            }
            sleep(CHECK_INTERVAL).await;
            if had_ipvs || own::has_device(IPVS_DEVICE) || self.0.has_failed.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    async fn repair(&self) {
        let current = self.0.pods.lock().await;
        if let Some(pods) = &*current
            && let Err(error) = self.write(Arc::clone(pods)).await
        {
            tracing::debug!(%error, "cannot restore the table of host ports");
        }
    }

    /// Makes the kernel match `pods`, and sets or ends the warning.
    async fn write(&self, pods: Arc<[HostPorts]>) -> Result<(), KernelError> {
        let shared = Arc::clone(&self.0);
        let written = tokio::task::spawn_blocking(move || apply(&shared.netfilter, &pods, shared.precedence))
            .await
            .unwrap_or_else(|error| Err(write_error(error.into())));
        self.0.has_failed.store(written.is_err(), Ordering::Relaxed);
        let warning = written.as_ref().err().map(|error| format!("host ports of pods may not work: {error}"));
        self.0.notes.set(ProblemKind::HostPorts, warning);
        written
    }
}

/// Writes or removes the table, unless the kernel already has it as desired.
fn apply(netfilter: &Netlink, pods: &[HostPorts], precedence: Precedence) -> Result<(), KernelError> {
    let mut targets = Targets::new(pods);
    if targets.is_empty() {
        return remove_table(netfilter, TableFamily::Inet, PORTS_TABLE);
    }

    let families = IpFamily::enabled(targets.has_ipv6());
    let node_addresses = || own::local_addresses(|device| device != IPVS_DEVICE, families);
    // With IPVS, the address of each Service is one of the node's. A host port 443 on all of them would take
    // the connections to the API server.
    if own::has_device(IPVS_DEVICE) {
        targets = targets.only_at(&node_addresses()?);
    }

    let has_changed = reconcile(netfilter, &rules::table(&targets, precedence))?;

    // A steady UDP sender keeps its connection alive, which would lead to the node or to an earlier pod for ever.
    if has_changed && targets.has_udp() {
        let own = node_addresses()?;
        let deleted = conntrack::delete_connections(netfilter, |original, replies, _| {
            original.protocol == IPPROTO_UDP
                && (original.destination.is_loopback() || own.contains(&original.destination))
                && targets
                    .of_udp((original.destination, original.destination_port).into())
                    .is_some_and(|target| target != (replies.source, replies.source_port).into())
        });
        deleted.map_err(|error| KernelError::Step {
            step: "end old connections to host ports".to_owned(),
            error,
        })?;
    }
    Ok(())
}

fn write_error(error: std::io::Error) -> KernelError {
    KernelError::Step { step: format!("write the nftables table {PORTS_TABLE}"), error }
}
