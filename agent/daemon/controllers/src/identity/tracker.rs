//! The task that keeps the identities up to date, and shares those of this node with all peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use weave_cni_server::descriptions::{AttachedContainer, Runtime};
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_dns::NameRegistry;
use weave_event_loop::EventLoopHandle;
use weave_policy::ipv4;
use weave_proto::local::cni::{AttachmentKey, ContainerDescription};
use weave_proto::networks::network_labels;
use weave_proto::peer::labels::{MAX_CONTAINERS, MAX_EXTRA_ADDRESSES, NodeLabels};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_router::{NodeSnapshot, Router};

use super::registry::{Identities, LocalContainers};
use super::rules::{LocalContainer, Unidentified, merged_projects_warning};
use super::updates::UpdateRequests;

/// How long an identity is pending at most. The time includes the start of the container, which is slow on a
/// busy node.
const PENDING_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the ended containers whose descriptions are kept. The flow log takes each at once.
const MAX_DEPARTED: usize = 64;

/// When each unreported container stops being pending.
type Deadlines = BTreeMap<AttachmentKey, Instant>;

/// What the last update of this node's containers leaves for the next.
#[derive(Default)]
struct LocalState {
    deadlines: Deadlines,
    /// When the first container that is pending stops being so.
    next_deadline: Option<Instant>,
    /// The listing that the router has. `None` before the first update.
    listed: Option<NodeLabels>,
}

/// Whose containers may have changed.
#[derive(PartialEq, Eq)]
enum Change {
    Local,
    Remote,
}

/// Derives the identities of this node's containers, and merges them with those that the peers list.
pub struct IdentityTracker<A, P> {
    pub identities: Identities,
    pub cni: Arc<Cni<A, P>>,
    pub dns_names: Option<NameRegistry>,
    pub event_loop: EventLoopHandle,
    pub requests: UpdateRequests,
    pub snapshots: watch::Receiver<Option<NodeSnapshot>>,
    pub label_changes: watch::Receiver<()>,
    /// The hash of this node's policies, which is in the same listing as its containers. `None` without
    /// `--policy-dir`.
    pub policy_hash: watch::Receiver<Option<u64>>,
    /// The TCP port for links, which is also in that listing.
    pub tcp_port: Option<u16>,
    pub notes: Notes,
}

impl<A: AddressAllocator, P: PortManager> IdentityTracker<A, P> {
    /// Runs until the agent stops.
    pub async fn run(mut self) -> Result<()> {
        let mut failing = self.identities.failing.subscribe();
        let mut state = LocalState::default();
        let mut change = Change::Local;
        loop {
            if change == Change::Local {
                self.update_local(&mut state).await?;
            }
            self.publish_table().await?;
            self.requests.confirm();

            // In a busy mesh, the last two branches are always ready, so a waiting container must come first.
            // The last one cannot starve, because `publish_table` reads the peers' labels after any branch.
            change = tokio::select! {
                biased;
                Some(()) = self.requests.accept() => Change::Local,
                Some(()) = OptionFuture::from(state.next_deadline.map(sleep_until)) => Change::Local,
                Ok(()) = failing.changed() => Change::Local,
                Ok(()) = self.policy_hash.changed() => Change::Local,
                // A container loses its address if another peer takes over the ranges of this one.
                changed = self.snapshots.changed() => changed.map(|()| Change::Local)?,
                changed = self.label_changes.changed() => changed.map(|()| Change::Remote)?,
            };
        }
    }

    /// Derives the identities of this node's containers, and publishes them to the router and to the agent.
    async fn update_local(&self, state: &mut LocalState) -> Result<()> {
        let mut local = self.read_containers().await?;
        state.next_deadline = self.mark_pending(&mut local, &mut state.deadlines);

        let listing = self.listing(&local);
        if state.listed.as_ref() != Some(&listing) {
            self.event_loop.set_labels(listing.clone()).await?;
            state.listed = Some(listing);
        }
        self.note_departed(&local);
        replace_if_changed(&self.identities.local, local);
        Ok(())
    }

    async fn read_containers(&self) -> Result<LocalContainers> {
        let mut containers = LocalContainers::new();
        for mut attached in self.cni.containers().await? {
            if attached.description.is_none() {
                attached.description = self.description_without_file(&attached);
            }
            // A DEL removes the file before the address. The container must not join all networks meanwhile.
            if attached.networks.is_empty()
                && let Some(known) = self.identities.local.borrow().get(&attached.key)
                && known.attached.port == attached.port
            {
                attached.networks.clone_from(&known.attached.networks);
            }
            containers.insert(attached.key.clone(), LocalContainer::new(attached));
        }
        Ok(containers)
    }

    /// Returns what other sources know about a container whose description is not on the disk.
    fn description_without_file(&self, container: &AttachedContainer) -> Option<ContainerDescription> {
        // A DEL removes the file before the address. The container keeps its identity until then.
        if let Some(known) = self.identities.local.borrow().get(&container.key)
            && known.attached.port == container.port
        {
            return known.attached.description.clone();
        }
        let is_attached_by_hand = container.runtime() == Runtime::Other
            && container.port.pod.is_none()
            && !container.is_recovered();
        if !is_attached_by_hand {
            return None;
        }
        // Without --policy-dir, version 0.2.0 has stored the name of a container without labels only for DNS.
        let mut entries = self.dns_names.as_ref()?.entries().into_iter();
        let entry = entries.find(|entry| entry.address == container.port.address)?;
        Some(ContainerDescription { name: Some(entry.name), ..ContainerDescription::default() })
    }

    /// Keeps the containers of podman that have ended before their description arrived.
    fn note_departed(&self, local: &LocalContainers) {
        let mut gone = Vec::new();
        for (key, container) in self.identities.local.borrow().iter() {
            if container.is_pending
                && container.attached.runtime() == Runtime::Podman
                && !local.contains_key(key)
            {
                gone.push(container.clone());
            }
        }
        if !gone.is_empty() {
            self.identities.departed.send_modify(|departed| {
                departed.append(&mut gone);
                departed.drain(..departed.len().saturating_sub(MAX_DEPARTED));
            });
        }
    }

    /// Marks the containers whose descriptions are still expected. Returns when the first of them stops being
    /// pending.
    fn mark_pending(&self, local: &mut LocalContainers, deadlines: &mut Deadlines) -> Option<Instant> {
        let now = Instant::now();
        let failing = self.identities.failing.borrow();
        let earlier = std::mem::take(deadlines);
        for (key, container) in local {
            if container.identity == Err(Unidentified::Unreported) {
                let deadline = earlier.get(key).copied().unwrap_or(now + PENDING_TIMEOUT);
                container.is_pending = now < deadline && !failing.contains(&container.attached.runtime());
                deadlines.insert(key.clone(), deadline);
            }
        }
        deadlines.values().copied().filter(|&deadline| now < deadline).min()
    }

    /// Returns what this node lists for its peers.
    fn listing(&self, local: &LocalContainers) -> NodeLabels {
        let containers = local.values().filter_map(LocalContainer::listed);
        let snapshot = self.snapshots.borrow();
        let extra_addresses = snapshot.iter().flat_map(|snapshot| snapshot.extra_addresses.iter().copied());
        NodeLabels {
            policies: *self.policy_hash.borrow(),
            containers: containers.take(MAX_CONTAINERS).collect(),
            extra_addresses: extra_addresses.filter_map(ipv4).take(MAX_EXTRA_ADDRESSES).collect(),
            tcp_port: self.tcp_port,
        }
    }

    async fn publish_table(&mut self) -> Result<()> {
        self.label_changes.mark_unchanged();
        let mut table = self.event_loop.read(Router::remote_identities).await?;
        table.ipv6 = self.snapshots.borrow().as_ref().and_then(|snapshot| snapshot.ipv6);
        for LocalContainer { attached, identity, is_pending } in self.identities.local.borrow().values() {
            // In the table, `None` stands for a container whose identity is pending.
            if identity.is_ok() || *is_pending {
                table.local.insert(attached.port.address, identity.clone().ok());
            }
            if identity.is_err() {
                table.unlabelled.insert(attached.port.address, network_labels(&attached.networks));
            }
        }
        let containers = table.local.values().flatten().chain(table.remote().map(|(_, container)| container));
        self.notes.set(ProblemKind::MergedProjects, merged_projects_warning(containers));
        replace_if_changed(&self.identities.table, table);
        Ok(())
    }
}

fn replace_if_changed<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|value| {
        let has_changed = *value != new;
        *value = new;
        has_changed
    });
}
