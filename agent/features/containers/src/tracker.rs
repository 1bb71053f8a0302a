//! The task that passes news to the [`Records`] of this node, publishes what follows, and adds the records of all peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::sleep_until;
use weave_cni_server::attachments::AttachmentFiles;
use weave_container_records::rules::merged_projects_warning;
use weave_container_records::{
    Input, InterfaceNames, LocalContainer, Records, Start, Update, disagreement_warning,
};
use weave_control_plane::{ControlPlane, NodeSnapshot};
use weave_dns::{NameRegistry, ServiceRegistry};
use weave_event_loop::{Allocations, EventLoopHandle};
use weave_os::changes::ChangedKeys;
use weave_os::sync::lock;
use weave_policy::ipv4;
use weave_proto::containers::Item;
use weave_proto::local::cni::{AttachmentKey, Runtime};
use weave_proto::peer::labels::{MAX_EXTRA_ADDRESSES, NodeLabels};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::{CONTAINER_HISTORY, json};
use weave_state_files::saved::Saved;

use super::confirmations::Confirmations;
use super::peers::PeerItems;
use super::registry::Identities;
use super::saved::SharedHistory;
use super::updates::UpdateRequests;

/// Limits the ended containers whose descriptions are kept. The flow log takes each at once.
const MAX_DEPARTED: usize = 64;
/// The minimum interval between two writes of the history, and between two searches for warnings.
const PAUSE: Duration = Duration::from_millis(500);

/// The sources of the records.
pub struct IdentityTracker {
    pub identities: Identities,
    pub allocations: Allocations,
    pub attachments: AttachmentFiles,
    pub dns_names: NameRegistry,
    /// `None` without a DNS server.
    pub dns_services: Option<ServiceRegistry>,
    pub event_loop: EventLoopHandle,
    pub requests: UpdateRequests,
    pub snapshots: watch::Receiver<Option<NodeSnapshot>>,
    pub label_changes: watch::Receiver<()>,
    /// The hash of this node's policies. `None` without a source of policies.
    pub policy_hash: watch::Receiver<Option<u64>>,
    pub tcp_port: Option<u16>,
    /// See [`Start::had_rules`].
    pub had_rules: bool,
    pub data_dir: PathBuf,
    pub notes: Notes,
}

/// What has changed in each source since the last round.
struct Changes {
    allocations: ChangedKeys<(AttachmentKey, IpAddr)>,
    files: ChangedKeys<AttachmentKey>,
    names: ChangedKeys<Option<AttachmentKey>>,
}

impl IdentityTracker {
    /// Reads the history and the containers of the last run. Returns the task that keeps the records up to date, and the one that saves the history. That one
    /// returns after `shutdown` has become true.
    pub fn start(
        self,
        mut shutdown: watch::Receiver<bool>,
    ) -> (impl Future<Output = Result<()>>, impl Future<Output = ()>) {
        let file = CONTAINER_HISTORY.at(&self.data_dir).reporting_to(&self.notes);
        let (identities, notes) = (self.identities.clone(), self.notes.clone());
        let changes = Changes {
            allocations: self.allocations.changes(),
            files: self.attachments.changes(),
            names: self.dns_names.changed_interfaces(),
        };
        let mut keys = BTreeSet::from_iter(self.attachments.list().iter().map(|file| file.key.clone()));
        keys.extend(self.allocations.subscribe().borrow().iter().map(|allocation| allocation.key.clone()));
        let named = keys.iter().cloned().map(Some).chain([None]).collect();
        let inputs = self.read_inputs(keys, &named);
        let history = file.load(json).unwrap_or_default();
        let start = Start { history, had_rules: self.had_rules, has_dns: self.dns_services.is_some() };
        lock(&identities.records).start(start, inputs);

        let history = watch::Sender::new(SharedHistory(identities.records.clone()));
        let saved = Saved::new(file, &history);

        let tracking = async move {
            tokio::select! {
                result = self.track(changes, move || history.send_modify(|_| {})) => result,
                () = warn(&identities, &notes) => Ok(()),
            }
        };
        let saving = async move {
            tokio::select! {
                () = saved.clone().keep(PAUSE, PAUSE) => {}
                _ = shutdown.wait_for(|stops| *stops) => {}
            }
            // The file reports its own error.
            let _ = tokio::task::spawn_blocking(move || saved.flush()).await;
        };
        (tracking, saving)
    }

    async fn track(mut self, changes: Changes, save_history: impl Fn()) -> Result<()> {
        let mut names = self.dns_names.subscribe();
        let mut services = self.dns_services.as_ref().map(ServiceRegistry::subscribe);
        let mut named = BTreeSet::from([None]);
        let mut peers = PeerItems::default();
        let mut confirmations = Confirmations::new(self.event_loop.clone());
        let (mut serial, mut labels) = (0, None);
        let mut has_new_peers = true;
        loop {
            if has_new_peers || self.label_changes.has_changed()? {
                self.label_changes.mark_unchanged();
                peers.update(self.event_loop.read(ControlPlane::peer_containers).await?, &self.identities);
            }
            let keys = changes
                .allocations
                .take()
                .into_iter()
                .map(|(key, _)| key)
                .chain(changes.files.take())
                .collect();
            named.extend(changes.names.take());
            let inputs = self.read_inputs(keys, &std::mem::take(&mut named));

            let (update, listing, timeout) = {
                let mut records = lock(&self.identities.records);
                inputs.into_iter().for_each(|input| records.handle(input));
                self.note_peers(&mut records);
                let update = records.poll(Instant::now());
                self.publish_table(&records, &update);
                let is_new = std::mem::replace(&mut serial, records.serial()) != serial;
                (update, is_new.then(|| records.listing()), records.poll_timeout())
            };
            if update.has_new_history {
                save_history();
            }
            self.note_departed(&update.interfaces);
            self.identities.replace_local(update.interfaces);
            if let Some(listing) = listing {
                self.event_loop.set_containers(listing).await?;
            }
            let own = self.node_labels();
            if labels.replace(own.clone()).as_ref() != Some(&own) {
                self.event_loop.set_labels(own).await?;
            }
            self.identities.table.send_if_modified(|table| std::mem::take(&mut table.is_starting));
            self.requests.confirm();
            confirmations.update(&self.identities, &self.notes);

            // In a busy mesh, the last two branches are always ready, so a waiting container must come first. The
            // last one cannot starve, because each round looks for such a change.
            has_new_peers = false;
            tokio::select! {
                biased;
                Some(()) = self.requests.accept() => {}
                () = self.identities.reported.notified() => {}
                () = confirmations.wait(&self.identities) => {}
                Ok(()) = names.changed() => {}
                Some(Ok(())) = OptionFuture::from(services.as_mut().map(watch::Receiver::changed)) => {
                    named.insert(None);
                }
                Some(()) = OptionFuture::from(timeout.map(|at| sleep_until(at.into()))) => {}
                Ok(()) = self.policy_hash.changed() => {}
                // A container loses its address if another peer takes over the ranges of this one.
                changed = self.snapshots.changed() => changed?,
                changed = self.label_changes.changed() => has_new_peers = changed.map(|()| true)?,
            }
        }
    }

    /// Reads what is stored about the interfaces with these `keys`, and the names of the `named` ones. There, `None` stands for
    /// the node itself.
    fn read_inputs(
        &self,
        keys: BTreeSet<AttachmentKey>,
        named: &BTreeSet<Option<AttachmentKey>>,
    ) -> Vec<Input> {
        let mut inputs = Vec::new();
        for key in keys {
            let stored = self.attachments.interface(&key, self.allocations.get(&key).and_then(|it| it.port));
            inputs.push(Input::Interface(key, stored.map(Box::new)));
        }

        let mut names = self.dns_names.by_interface(|key| key.is_some() && named.contains(key));
        for key in named.iter().flatten() {
            let (container, names) = names.remove(&Some(key.clone())).unwrap_or_default();
            inputs.push(Input::Names(key.clone(), InterfaceNames { container, names }));
        }
        if !named.is_empty() {
            // An address without a port belongs to the node, or to an interface of another plugin.
            let allocations = self.allocations.subscribe();
            let of_node = BTreeSet::from_iter(
                allocations.borrow().iter().filter(|it| it.port.is_none()).map(|it| it.key.clone()),
            );
            let others =
                self.dns_names.by_interface(|key| key.as_ref().is_none_or(|key| of_node.contains(key)));
            let others = others.into_values().flat_map(|(_, names)| names).map(Item::Name);
            let services =
                self.dns_services.iter().flat_map(ServiceRegistry::announcements).map(Item::Service);
            inputs.push(Input::OtherItems(others.chain(services).collect()));
        }
        inputs
    }

    /// Keeps the networks separate while the listing of a peer that needs that is missing.
    fn note_peers(&self, records: &mut Records) {
        let table = self.identities.table.borrow();
        records.note_peers(&table);
        let misses_networks = records.history().misses_networks(&table);
        if self.identities.misses_networks.swap(misses_networks, Ordering::Relaxed) != misses_networks {
            self.identities.mesh.send_replace(());
        }
    }

    /// Applies the changes of this node's records to the table.
    fn publish_table(&self, records: &Records, update: &Update) {
        let ipv6 = self.snapshots.borrow().as_ref().and_then(|snapshot| snapshot.ipv6);
        let mut has_other_rules = false;
        self.identities.table.send_if_modified(|table| {
            let me = table.me();
            update.removed.iter().for_each(|listed| table.remove(me, listed.item(), |_| true));
            update.added.iter().for_each(|listed| table.insert(me, listed.item(), |_| true));
            let (pending, withheld) = (records.pending_addresses(), records.withheld(table));
            has_other_rules = table.withheld != withheld;
            let has_changed = has_other_rules || table.pending != pending || table.ipv6 != ipv6;
            (table.pending, table.withheld, table.ipv6) = (pending, withheld, ipv6);
            has_changed || !update.removed.is_empty() || !update.added.is_empty()
        });
        if has_other_rules {
            self.identities.mesh.send_replace(());
        }
    }

    /// Keeps the containers of podman that have ended before their description arrived.
    fn note_departed(&self, interfaces: &BTreeMap<AttachmentKey, Option<LocalContainer>>) {
        let ended = interfaces.iter().filter(|(_, container)| container.is_none());
        let mut gone =
            Vec::from_iter(ended.filter_map(|(key, _)| self.identities.local.borrow().get(key).cloned()));
        gone.retain(|container| container.is_pending && container.attached.runtime == Runtime::Podman);
        if !gone.is_empty() {
            self.identities.departed.send_modify(|departed| {
                departed.append(&mut gone);
                departed.drain(..departed.len().saturating_sub(MAX_DEPARTED));
            });
        }
    }

    fn node_labels(&self) -> NodeLabels {
        let snapshot = self.snapshots.borrow();
        let extra_addresses = snapshot.iter().flat_map(|snapshot| snapshot.extra_addresses.iter().copied());
        NodeLabels {
            policies: *self.policy_hash.borrow(),
            containers: Vec::new(),
            extra_addresses: extra_addresses.filter_map(ipv4).take(MAX_EXTRA_ADDRESSES).collect(),
            tcp_port: self.tcp_port,
        }
    }
}

/// Keeps the warnings about all containers of the mesh up to date. Never returns.
async fn warn(identities: &Identities, notes: &Notes) {
    let mut table = identities.table();
    while table.changed().await.is_ok() {
        {
            let table = table.borrow_and_update();
            let all = table.local_identities().chain(table.remote_identities());
            notes.set(ProblemKind::MergedProjects, merged_projects_warning(all));
            notes.set(ProblemKind::DifferentNetworks, disagreement_warning(&table));
        }
        tokio::time::sleep(PAUSE).await;
    }
}
