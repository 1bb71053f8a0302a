//! The state machine that makes one record from all that is known about a container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use weave_policy::ipv4;
use weave_proto::PeerName;
use weave_proto::containers::{
    ContainerAddress, ContainerRecord, ContainerTable, Declaration, DnsName, Health, Item, short_id,
};
use weave_proto::identity::Identity;
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::{AttachmentKey, ContainerDescription, InterfaceFile, Runtime, StoredInterface};
use weave_proto::networks::Network;
use weave_proto::peer::containers::{ContainerListing, ListedItem, MAX_DETAIL_BYTES};
use weave_proto::text::abridged;

use crate::declarations::{self, nicknames};
use crate::history::{History, HistoryTime, Rights};
use crate::interface::AttachedContainer;
use crate::local::LocalContainer;
use crate::rules::{self, Unidentified, json_len};

/// How long an identity is pending at most. The time includes the start of the container, which is slow on a
/// busy node.
const PENDING_TIMEOUT: Duration = Duration::from_secs(30);
/// The most containers that a warning names.
const MAX_NAMED: usize = 5;

/// What is known when the agent starts.
#[derive(Debug, Clone, Default)]
pub struct Start {
    pub history: History,
    /// Whether the last run has left rules for networks or policies. Without them, all its containers were in the
    /// default network, unless a flush has removed the rules since.
    pub had_rules: bool,
    /// Whether the node serves DNS, and so lists names.
    pub has_dns: bool,
}

/// News from one source.
#[derive(Debug, Clone)]
pub enum Input {
    /// What the node has stored about an interface. `None` if it has no port on the bridge.
    Interface(AttachmentKey, Option<Box<StoredInterface>>),
    /// All DNS names of an interface.
    Names(AttachmentKey, InterfaceNames),
    /// All names that belong to no container, and all services that the node announces.
    OtherItems(Vec<Item>),
    /// The health of all containers of a runtime.
    Health(Runtime, Vec<HealthReport>),
    /// Whether the last request to a runtime's API has failed. Nothing waits for its containers then.
    Failing(Runtime, bool),
    /// The peers whose rules depend on this node's listing.
    Peers(BTreeSet<PeerName>),
    /// A peer's rules are based on the listing of this time, or on a later one.
    Confirmed(PeerName, HistoryTime),
}

/// The DNS names of an interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceNames {
    /// The container's ID at its runtime, if the interface's key has another.
    pub container: Option<String>,
    pub names: Vec<DnsName>,
}

/// What a runtime reports about one address of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthReport {
    /// Its IPv4 address.
    pub address: IpAddr,
    /// The container's full ID.
    pub container: String,
    pub health: Health,
}

/// What the inputs have changed since the last [`Records::poll`].
#[derive(Debug, Default)]
pub struct Update {
    /// The interfaces that may have changed. `None` for one that is gone.
    pub interfaces: BTreeMap<AttachmentKey, Option<LocalContainer>>,
    /// The items that have left the listing.
    pub removed: Vec<ListedItem>,
    pub added: Vec<ListedItem>,
    /// Whether [`Records::history`] must be saved.
    pub has_new_history: bool,
}

/// Why a container may not be attached.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the container cannot be attached, because {0}: remove labels")]
    Labels(Unidentified),
    #[error("{0}")]
    Disagreement(String),
}

/// What all interfaces of a container have in common. The key of an endpoint of Docker does not name its container.
type ContainerId = String;

#[derive(Debug, Default)]
struct Container {
    keys: BTreeSet<AttachmentKey>,
    /// When it stops being pending.
    deadline: Option<Instant>,
    listed: Option<ListedItem>,
    /// Its share of [`MAX_DETAIL_BYTES`].
    detail_bytes: usize,
}

/// The records of a host's containers.
#[derive(Debug, Default)]
pub struct Records {
    start: Start,
    interfaces: BTreeMap<AttachmentKey, StoredInterface>,
    names: BTreeMap<AttachmentKey, InterfaceNames>,
    health: BTreeMap<Runtime, BTreeMap<IpAddr, HealthReport>>,
    failing: BTreeSet<Runtime>,
    containers: BTreeMap<ContainerId, Container>,
    /// The containers whose record may have changed.
    outdated: BTreeSet<ContainerId>,
    pending: BTreeMap<ContainerId, Instant>,
    /// The addresses in use that have had other rights.
    reused: BTreeSet<Ipv4Addr>,
    other_items: BTreeSet<ListedItem>,
    items: BTreeSet<ListedItem>,
    serial: u64,
    detail_bytes: usize,
    update: Update,
}

impl Records {
    /// Sets what the last run has left, with the `inputs` about all containers that the node has now.
    pub fn start(&mut self, start: Start, inputs: Vec<Input>) {
        self.start = start;
        inputs.into_iter().for_each(|input| self.handle(input));
        let is_first_run = self.start.history.holders().is_empty();
        if is_first_run && self.interfaces.values().any(|interface| interface.runtime != Runtime::Docker) {
            self.start.history.note_unnamed_cni_network();
        }
        let mut ended = self.start.history.holders().clone();
        ended.retain(|&address, (key, _)| {
            self.interfaces.get(key).is_none_or(|it| it.port.address != address)
        });
        ended.into_keys().for_each(|address| self.set_holder(address, None));
    }

    pub fn handle(&mut self, input: Input) {
        match input {
            Input::Interface(key, stored) => self.set_interface(key, stored.map(|stored| *stored)),
            Input::Names(key, names) => {
                self.outdated.extend(self.interfaces.get(&key).map(container_id));
                if names.names.is_empty() {
                    self.names.remove(&key);
                } else {
                    self.names.insert(key, names);
                }
            }
            Input::OtherItems(items) => {
                let new = items.into_iter().filter(|_| self.start.has_dns).map(ListedItem::from).collect();
                let old = std::mem::replace(&mut self.other_items, new);
                self.update.removed.extend(old.difference(&self.other_items).cloned());
                self.update.added.extend(self.other_items.difference(&old).cloned());
            }
            Input::Health(runtime, reports) => {
                let new = BTreeMap::from_iter(reports.into_iter().map(|report| (report.address, report)));
                let old = self.health.remove(&runtime).unwrap_or_default();
                let changed =
                    old.keys().chain(new.keys()).filter(|address| old.get(address) != new.get(address));
                let keys = changed.filter_map(|&address| self.start.history.holders().get(&ipv4(address)?));
                self.outdated.extend(keys.filter_map(|(key, _)| self.interfaces.get(key)).map(container_id));
                self.health.insert(runtime, new);
            }
            Input::Failing(runtime, is_failing) => {
                let has_changed =
                    if is_failing { self.failing.insert(runtime) } else { self.failing.remove(&runtime) };
                if has_changed {
                    let waiting =
                        self.containers.iter().filter(|(_, container)| container.deadline.is_some());
                    self.outdated.extend(waiting.map(|(id, _)| id.clone()));
                }
            }
            Input::Peers(peers) => self.update.has_new_history |= self.start.history.set_peers(&peers),
            Input::Confirmed(peer, time) => {
                self.start.history.confirm(peer, time);
                self.reused.retain(|&address| self.start.history.has_former(address));
                self.update.has_new_history = true;
            }
        }
    }

    fn set_interface(&mut self, key: AttachmentKey, mut new: Option<StoredInterface>) {
        if let Some(old) = self.interfaces.remove(&key) {
            let id = container_id(&old);
            self.containers.entry(id.clone()).or_default().keys.remove(&key);
            self.outdated.insert(id);
            self.update.interfaces.insert(key.clone(), None);
            let is_same = |new: &&mut StoredInterface| {
                (new.port.address, &new.port.netns) == (old.port.address, &old.port.netns)
            };
            match new.as_mut().filter(is_same) {
                Some(new) => new.file = merged(new.file.take(), old.file),
                None => self.release(&old),
            }
        }
        if let Some(new) = new {
            let id = container_id(&new);
            self.containers.entry(id.clone()).or_default().keys.insert(key.clone());
            self.outdated.insert(id);
            self.interfaces.insert(key, new);
        }
    }

    /// Notes that an interface has left its address.
    fn release(&mut self, interface: &StoredInterface) {
        if let Some(address) = ipv4(interface.port.address)
            && self.start.history.holders().get(&address).is_some_and(|(key, _)| *key == interface.key)
        {
            self.set_holder(address, None);
        }
    }

    fn set_holder(&mut self, address: Ipv4Addr, new: Option<(AttachmentKey, Rights)>) {
        let is_in_use = new.is_some();
        self.update.has_new_history |= self.start.history.set_holder(address, new);
        if is_in_use && self.start.history.has_former(address) {
            self.reused.insert(address);
        } else {
            self.reused.remove(&address);
        }
    }

    /// Brings the records up to date, and returns what has changed.
    pub fn poll(&mut self, now: Instant) -> Update {
        self.outdated
            .extend(self.pending.iter().filter(|&(_, &deadline)| deadline <= now).map(|(id, _)| id.clone()));
        for id in std::mem::take(&mut self.outdated) {
            self.update_container(&id, now);
        }

        let mut update = std::mem::take(&mut self.update);
        // An item can leave and return between two calls, as when a container learns its network namespace.
        update.added.retain(|item| {
            let position = update.removed.iter().position(|removed| removed == item);
            position.map(|position| update.removed.swap_remove(position)).is_none()
        });
        for item in &update.removed {
            self.items.remove(item);
        }
        self.items.extend(update.added.iter().cloned());
        if self.serial == 0 || !update.removed.is_empty() || !update.added.is_empty() {
            self.serial += 1;
        }
        update
    }

    /// Returns whether an input may have changed the record of a container since the last [`Self::poll`].
    pub fn is_outdated(&self) -> bool {
        !self.outdated.is_empty()
    }

    /// Returns when to call [`Self::poll`] even without an input.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.pending.values().copied().min()
    }

    fn update_container(&mut self, id: &ContainerId, now: Instant) {
        let Some(old) = self.containers.remove(id) else { return };
        self.pending.remove(id);
        self.detail_bytes -= old.detail_bytes;
        self.update.removed.extend(old.listed);

        let stored = Vec::from_iter(old.keys.iter().filter_map(|key| self.interfaces.get(key)));
        let attached = self.attached(&stored);
        // A runtime knows its container better than `weave attach` does.
        let Some(first) = attached.iter().min_by_key(|it| (it.description.is_none(), it.runtime)) else {
            return;
        };
        let mut room = MAX_DETAIL_BYTES - self.detail_bytes;
        let identity = rules::identify(first).and_then(|identity| {
            room = room.checked_sub(json_len(&identity.labels)).ok_or(Unidentified::NoRoomForLabels)?;
            Ok(identity)
        });
        let mut record = self.record(&stored, &attached, identity.clone().ok());
        match room.checked_sub(json_len(&record.ports)) {
            Some(rest) => room = rest,
            None => record.ports.clear(),
        }
        let detail_bytes = MAX_DETAIL_BYTES - self.detail_bytes - room;
        self.detail_bytes += detail_bytes;

        let is_unreported = identity == Err(Unidentified::Unreported);
        let deadline = is_unreported.then(|| old.deadline.unwrap_or(now + PENDING_TIMEOUT));
        let pending = deadline.filter(|&deadline| now < deadline && !self.failing.contains(&first.runtime));
        self.pending.extend(pending.map(|deadline| (id.clone(), deadline)));

        for declaration in record.declarations() {
            self.update.has_new_history |= self.start.history.note_use(declaration);
        }
        let rights = Rights::from(&record);
        for attached in attached {
            if let Some(address) = ipv4(attached.port.address) {
                self.set_holder(address, Some((attached.key.clone(), rights.clone())));
            }
            let interface =
                LocalContainer { attached, identity: identity.clone(), is_pending: pending.is_some() };
            self.update.interfaces.insert(interface.attached.key.clone(), Some(interface));
        }
        let listed = (!record.addresses.is_empty()).then(|| ListedItem::from(Item::Container(record.into())));
        self.update.added.extend(listed.clone());
        self.containers.insert(id.clone(), Container { keys: old.keys, deadline, listed, detail_bytes });
    }

    /// Returns the interfaces of one container, each with the networks of all.
    fn attached(&self, stored: &[&StoredInterface]) -> Vec<AttachedContainer> {
        let networks = BTreeSet::from_iter(stored.iter().map(|interface| self.network_of(interface)));
        let shares_interface =
            |it: &StoredInterface| it.file.as_ref().is_some_and(|file| file.shares_interface);
        let has_lost_interface = stored.iter().all(|interface| shares_interface(interface));
        let attached = stored.iter().map(|&interface| {
            let StoredInterface { key, port, runtime, file } = interface;
            let own = self.network_of(interface);
            let others = networks.iter().filter(|&network| *network != own).cloned();
            let asks_runtime = *runtime != Runtime::Other;
            let description = file.as_ref().and_then(|file| file.description.clone());
            AttachedContainer {
                key: key.clone(),
                port: port.clone(),
                runtime: *runtime,
                description: description.or_else(|| self.description_from_names(interface)),
                has_lost_interface,
                networks: [own.clone()].into_iter().chain(others).collect(),
                has_assumed_networks: asks_runtime && file.as_ref().is_none_or(|file| file.network.is_none()),
                // A recovered pod of another runtime looks like a container of podman, but may never have had a file.
                has_lost_file: asks_runtime
                    && !port.netns.is_empty()
                    && file.as_ref().is_none_or(|file| file.is_replacement),
            }
        });
        attached.collect()
    }

    fn network_of(&self, interface: &StoredInterface) -> Network {
        match interface.file.as_ref().and_then(|file| file.network.clone()) {
            Some(network) => network,
            None if interface.runtime != Runtime::Other && self.start.had_rules => {
                Network::lost(interface.port.address)
            }
            None => Network::default(),
        }
    }

    /// Without `--policy-dir`, version 0.2.0 has stored the name of a container from `weave attach` only for DNS.
    fn description_from_names(&self, interface: &StoredInterface) -> Option<ContainerDescription> {
        let StoredInterface { key, port, runtime, .. } = interface;
        if *runtime != Runtime::Other || port.pod.is_some() || port.netns.is_empty() {
            return None;
        }
        let name = self.names.get(key)?.names.iter().find(|name| name.address == port.address)?;
        Some(ContainerDescription { name: Some(name.name.clone()), ..ContainerDescription::default() })
    }

    fn record(
        &self,
        stored: &[&StoredInterface],
        attached: &[AttachedContainer],
        identity: Option<Identity>,
    ) -> ContainerRecord {
        let mut record = ContainerRecord { identity, ..ContainerRecord::default() };
        let names = Vec::from_iter(stored.iter().filter_map(|interface| self.names.get(&interface.key)));
        let id = names.iter().find_map(|names| names.container.as_ref());
        record.id = id
            .or_else(|| stored.first().map(|it| &it.key.container))
            .map(|id| short_id(id))
            .unwrap_or_default();
        if self.start.has_dns {
            record.names = names.iter().flat_map(|names| names.names.iter().cloned()).collect();
        }
        for AttachedContainer { port, runtime, networks, .. } in attached {
            let own = ipv4(port.address).zip(networks.first());
            record.addresses.extend(
                own.map(|(address, network)| ContainerAddress { address, network: network.name.clone() }),
            );
            record.networks.extend(networks.first().cloned());
            // The next container at an address must not get the health of the last one.
            let report = self.health.get(runtime).and_then(|reports| reports.get(&port.address));
            let report = report.filter(|report| short_id(&report.container) == record.id);
            record.health = record.health.or_else(|| report.map(|report| report.health));
        }
        record.networks.sort();
        record.networks.dedup();
        for file in stored.iter().filter_map(|interface| interface.file.as_ref()) {
            record.ports.extend(&file.ports);
            record.cni_network = record.cni_network.or_else(|| file.cni_network.clone());
        }
        record
    }

    /// Remembers which rules the other nodes in the table need.
    pub fn note_peers(&mut self, table: &ContainerTable) {
        self.update.has_new_history |= self.start.history.note_peers(table);
    }

    /// Returns the number of the present listing.
    pub const fn serial(&self) -> u64 {
        self.serial
    }

    /// Returns what the node lists, as of the last [`Self::poll`].
    pub fn listing(&self) -> ContainerListing {
        ContainerListing { serial: self.serial, items: self.items.iter().cloned().collect() }
    }

    pub const fn history(&self) -> &History {
        &self.start.history
    }

    /// Returns the time that a peer confirms with the present listing.
    pub const fn time(&self) -> HistoryTime {
        self.start.history.now()
    }

    pub fn is_failing(&self, runtime: Runtime) -> bool {
        self.failing.contains(&runtime)
    }

    /// Returns the addresses of the containers whose identity is expected in a moment.
    pub fn pending_addresses(&self) -> BTreeSet<IpAddr> {
        let keys = self.pending.keys().filter_map(|id| self.containers.get(id)).flat_map(|it| &it.keys);
        keys.filter_map(|key| self.interfaces.get(key)).map(|interface| interface.port.address).collect()
    }

    /// Returns the peers that must be asked to confirm the present listing.
    pub fn unaware_peers(&self) -> BTreeSet<PeerName> {
        self.reused_addresses()
            .flat_map(|(address, rights)| self.start.history.unaware(address, rights))
            .collect()
    }

    /// Returns the addresses that must exchange no packets with some nodes, each with these nodes.
    pub fn withheld(&self, table: &ContainerTable) -> BTreeMap<IpAddr, BTreeSet<PeerName>> {
        let history = &self.start.history;
        let mut withheld = BTreeMap::<_, BTreeSet<_>>::new();
        for (address, rights) in self.reused_addresses() {
            for peer in history.unaware(address, rights) {
                let has_policies = table.peers().get(&peer).is_none_or(|peer| peer.has_policies);
                if history.must_withhold(address, rights, peer, has_policies) {
                    withheld.entry(address.into()).or_default().insert(peer);
                }
            }
        }
        withheld
    }

    fn reused_addresses(&self) -> impl Iterator<Item = (Ipv4Addr, &Rights)> {
        self.reused
            .iter()
            .filter_map(|address| Some((*address, &self.start.history.holders().get(address)?.1)))
    }

    /// Returns a warning about the addresses that are withheld from peers that do not answer.
    pub fn withheld_warning(table: &ContainerTable, silent: &BTreeSet<PeerName>) -> Option<String> {
        let (mut containers, mut nodes) = (Vec::new(), BTreeSet::new());
        for (&address, peers) in table.withheld.iter().filter(|(_, peers)| !peers.is_disjoint(silent)) {
            let identity = table.record_at(address).and_then(|record| record.identity.as_ref());
            containers
                .push(identity.map_or_else(|| address.to_string(), |it| format!("{} at {address}", it.name)));
            nodes.extend(peers.intersection(silent));
        }
        (!containers.is_empty()).then(|| {
            format!(
                "containers cannot exchange packets with {}, which may still take them for earlier ones at their \
                 addresses: {}; start the agent there, or remove the node with `weave rmpeer`",
                nicknames(table, nodes),
                abridged(containers, MAX_NAMED)
            )
        })
    }

    /// Decides whether a container with these labels may be attached. A node that has used a declaration before may use it
    /// again, so that its containers restart although other nodes disagree.
    ///
    /// # Errors
    /// Returns an error if the labels exceed a limit, or other containers have declared the network differently.
    pub fn admit(
        &self,
        table: &ContainerTable,
        declarations: &[Declaration],
        labels: &ContainerLabels,
    ) -> Result<(), Refusal> {
        let labels = rules::selectable(labels.clone()).map_err(Refusal::Labels)?;
        if !labels.is_empty() && self.detail_bytes + json_len(&labels) > MAX_DETAIL_BYTES {
            return Err(Refusal::Labels(Unidentified::NoRoomForLabels));
        }
        let mut new =
            declarations.iter().filter(|declaration| !self.start.history.may_have_used(declaration));
        new.find_map(|declaration| declarations::refusal(table, declaration))
            .map(Refusal::Disagreement)
            .map_or(Ok(()), Err)
    }
}

fn container_id(interface: &StoredInterface) -> ContainerId {
    interface
        .file
        .as_ref()
        .and_then(|file| file.sandbox.clone())
        .unwrap_or_else(|| interface.key.container.clone())
}

/// Returns the `new` file of an interface, with what only the `old` one has known. A DEL removes the file before the port.
fn merged(new: Option<InterfaceFile>, old: Option<InterfaceFile>) -> Option<InterfaceFile> {
    match (new, old) {
        (Some(new), Some(old)) => Some(InterfaceFile {
            description: new.description.or(old.description),
            network: new.network.or(old.network),
            sandbox: new.sandbox.or(old.sandbox),
            ..new
        }),
        (new, old) => new.or(old),
    }
}

#[cfg(test)]
mod tests;
