//! The task that keeps the identities up to date, and shares those of this node with all peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use weave_cni_server::attachments::AttachmentFiles;
use weave_cni_server::descriptions::{AttachedContainer, Runtime};
use weave_control_plane::{ControlPlane, NodeSnapshot};
use weave_dns::NameRegistry;
use weave_event_loop::{Allocations, EventLoopHandle};
use weave_policy::ipv4;
use weave_proto::identity::IdentityTable;
use weave_proto::local::cni::{AttachmentKey, ContainerDescription};
use weave_proto::networks::{Network, network_labels};
use weave_proto::peer::labels::{
    ContainerLabels, LabelledContainer, MAX_CONTAINERS, MAX_EXTRA_ADDRESSES, NodeLabels,
};
use weave_reporting::notes::{Notes, ProblemKind};

use super::registry::Identities;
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
    /// The container of each attachment that has a port: see [`AttachmentFiles::container_id`].
    container_ids: BTreeMap<AttachmentKey, String>,
    /// When the first container that is pending stops being so.
    next_deadline: Option<Instant>,
    /// The listing that the control plane has, without its containers. `None` before the first update.
    listed: Option<NodeLabels>,
}

/// Whose containers may have changed.
#[derive(PartialEq, Eq)]
enum Change {
    Local,
    Remote,
    Both,
}

/// Derives the identities of this node's containers, and merges them with those that the peers list.
pub struct IdentityTracker {
    pub identities: Identities,
    pub allocations: Allocations,
    pub attachments: AttachmentFiles,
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
    /// Whether the last run has left rules for networks or policies. Without them, all its containers were in the
    /// default network, unless a flush has removed the rules since.
    pub had_rules: bool,
    pub notes: Notes,
}

impl IdentityTracker {
    /// Runs until the agent stops.
    pub async fn run(mut self) -> Result<()> {
        let mut failing = self.identities.failing.subscribe();
        let mut table_changes = self.identities.table();
        let mut state = LocalState::default();
        let mut change = Change::Both;
        let mut remote_unlabelled = BTreeMap::new();
        let (changed_allocations, changed_files) = (self.allocations.changes(), self.attachments.changes());
        let mut outdated: BTreeSet<_> = self.attachments.list().iter().map(|file| file.key.clone()).collect();
        outdated
            .extend(self.allocations.subscribe().borrow().iter().map(|allocation| allocation.key.clone()));
        loop {
            if change != Change::Remote {
                outdated.extend(changed_allocations.take().into_iter().map(|(key, _)| key));
                outdated.extend(changed_files.take());
                self.update_local(std::mem::take(&mut outdated), &mut state).await?;
            }
            let remote = self.read_remote(change).await?;
            if let Some(remote) = &remote {
                remote_unlabelled.clone_from(&remote.unlabelled);
            }
            self.publish_table(remote, remote_unlabelled.clone(), &mut table_changes)?;
            self.requests.confirm();

            // In a busy mesh, the last two branches are always ready, so a waiting container must come first.
            // The last one cannot starve, because `read_remote` looks for such a change after any branch.
            change = tokio::select! {
                biased;
                Some(()) = self.requests.accept() => Change::Local,
                Some(()) = OptionFuture::from(state.next_deadline.map(sleep_until)) => Change::Local,
                Ok(()) = failing.changed() => Change::Local,
                Ok(()) = self.policy_hash.changed() => Change::Local,
                // A container loses its address if another peer takes over the ranges of this one.
                changed = self.snapshots.changed() => changed.map(|()| Change::Both)?,
                changed = self.label_changes.changed() => changed.map(|()| Change::Remote)?,
            };
        }
    }

    /// Derives the identities of the `outdated` containers, and publishes them to the control plane and to the agent.
    async fn update_local(
        &self,
        mut outdated: BTreeSet<AttachmentKey>,
        state: &mut LocalState,
    ) -> Result<()> {
        outdated.extend(state.deadlines.keys().cloned());
        // The attachments of one container share their networks, and with Docker their interface.
        let mut ids = BTreeSet::new();
        for key in &outdated {
            let id = self.attachments.container_id(key);
            ids.extend(state.container_ids.insert(key.clone(), id.clone()));
            ids.insert(id);
        }
        let related = state.container_ids.iter().filter(|(_, id)| ids.contains(*id));
        outdated.extend(related.map(|(key, _)| key.clone()));

        let mut current = self.read_containers(outdated);
        state.next_deadline = self.mark_pending(current.values_mut().flatten(), &mut state.deadlines);
        let current: Vec<_> = current.into_iter().collect();
        for (key, _) in current.iter().filter(|(_, container)| container.is_none()) {
            state.container_ids.remove(key);
        }
        self.note_departed(current.iter().filter(|(_, container)| container.is_none()).map(|(key, _)| key));
        let has_other_identities = self.identities.replace_local(current);

        let listing = self.listing();
        if has_other_identities || state.listed.as_ref() != Some(&listing) {
            let containers = self.listed_containers();
            self.event_loop.set_labels(NodeLabels { containers, ..listing.clone() }).await?;
            state.listed = Some(listing);
        }
        Ok(())
    }

    /// Returns the container of each attachment. `None` for one that has no port.
    fn read_containers(
        &self,
        keys: BTreeSet<AttachmentKey>,
    ) -> BTreeMap<AttachmentKey, Option<LocalContainer>> {
        let port = |key: &AttachmentKey| self.allocations.get(key).and_then(|allocation| allocation.port);
        let ports = keys.iter().map(|key| (key.clone(), port(key))).collect();
        let mut containers: BTreeMap<_, _> = keys.into_iter().map(|key| (key, None)).collect();
        for mut attached in AttachedContainer::read(&self.attachments, ports) {
            if attached.description.is_none() {
                attached.description = self.description_without_file(&attached);
            }
            if attached.networks.is_empty() {
                self.assume_networks(&mut attached);
            }
            containers.insert(attached.key.clone(), Some(LocalContainer::new(attached)));
        }
        containers
    }

    /// Sets the networks of a container whose files lack them.
    fn assume_networks(&self, container: &mut AttachedContainer) {
        // A DEL removes the file before the address. That is no loss.
        if let Some(known) = self.identities.local.borrow().get(&container.key)
            && known.attached.port == container.port
        {
            container.networks.clone_from(&known.attached.networks);
            container.has_assumed_networks = known.attached.has_assumed_networks;
            container.has_lost_file = known.attached.has_lost_file;
            return;
        }
        let network = if self.had_rules { Network::lost(container.port.address) } else { Network::default() };
        container.networks = vec![network];
        container.has_assumed_networks = true;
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
    fn note_departed<'a>(&self, ended: impl Iterator<Item = &'a AttachmentKey>) {
        let mut gone: Vec<_> =
            ended.filter_map(|key| self.identities.local.borrow().get(key).cloned()).collect();
        gone.retain(|container| container.is_pending && container.attached.runtime() == Runtime::Podman);
        if !gone.is_empty() {
            self.identities.departed.send_modify(|departed| {
                departed.append(&mut gone);
                departed.drain(..departed.len().saturating_sub(MAX_DEPARTED));
            });
        }
    }

    /// Marks the containers whose descriptions are still expected. Returns when the first of them stops being
    /// pending.
    fn mark_pending<'a>(
        &self,
        containers: impl Iterator<Item = &'a mut LocalContainer>,
        deadlines: &mut Deadlines,
    ) -> Option<Instant> {
        let now = Instant::now();
        let failing = self.identities.failing.borrow();
        let earlier = std::mem::take(deadlines);
        for container in containers {
            let key = &container.attached.key;
            if container.identity == Err(Unidentified::Unreported) {
                let deadline = earlier.get(key).copied().unwrap_or(now + PENDING_TIMEOUT);
                container.is_pending = now < deadline && !failing.contains(&container.attached.runtime());
                deadlines.insert(key.clone(), deadline);
            }
        }
        deadlines.values().copied().filter(|&deadline| now < deadline).min()
    }

    fn listed_containers(&self) -> Vec<LabelledContainer> {
        let local = self.identities.local.borrow();
        local.values().filter_map(LocalContainer::listed).take(MAX_CONTAINERS).collect()
    }

    /// Returns what this node lists for its peers, except its containers.
    fn listing(&self) -> NodeLabels {
        let snapshot = self.snapshots.borrow();
        let extra_addresses = snapshot.iter().flat_map(|snapshot| snapshot.extra_addresses.iter().copied());
        NodeLabels {
            policies: *self.policy_hash.borrow(),
            containers: Vec::new(),
            extra_addresses: extra_addresses.filter_map(ipv4).take(MAX_EXTRA_ADDRESSES).collect(),
            tcp_port: self.tcp_port,
        }
    }

    /// Returns a table with the containers of the other nodes. `None` if they cannot have changed, because the reading takes
    /// time for each peer and container.
    async fn read_remote(&mut self, change: Change) -> Result<Option<IdentityTable>> {
        if change == Change::Local && !self.label_changes.has_changed()? && !self.snapshots.has_changed()? {
            return Ok(None);
        }
        self.label_changes.mark_unchanged();
        let mut table = self.event_loop.read(ControlPlane::remote_identities).await?;
        table.ipv6 = self.snapshots.borrow().as_ref().and_then(|snapshot| snapshot.ipv6);
        Ok(Some(table))
    }

    /// Publishes a new table of the other nodes, if there is one, and adds this node's containers to their `unlabelled` ones.
    /// Updates the warning if `changes` has any change of the table.
    fn publish_table(
        &self,
        remote: Option<IdentityTable>,
        mut unlabelled: BTreeMap<IpAddr, ContainerLabels>,
        changes: &mut watch::Receiver<IdentityTable>,
    ) -> Result<()> {
        for LocalContainer { attached, identity, .. } in self.identities.local.borrow().values() {
            if identity.is_err() {
                unlabelled.insert(attached.port.address, network_labels(&attached.networks));
            }
        }
        self.identities.table.send_if_modified(|published| {
            let Some(mut table) = remote else {
                return std::mem::replace(&mut published.unlabelled, unlabelled) != published.unlabelled;
            };
            table.unlabelled = unlabelled;
            let local = std::mem::take(&mut published.local);
            let has_changed = *published != table;
            *published = table;
            published.local = local;
            has_changed
        });

        if changes.has_changed()? {
            let table = changes.borrow_and_update();
            let containers =
                table.local.values().flatten().chain(table.remote().map(|(_, container)| container));
            self.notes.set(ProblemKind::MergedProjects, merged_projects_warning(containers));
        }
        Ok(())
    }
}
