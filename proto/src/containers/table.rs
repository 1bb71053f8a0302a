//! The records of all containers of the mesh, by their addresses, names and networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::{ContainerRecord, DnsName, Item, ServiceName};
use crate::identity::Identity;
use crate::ipv6::to_ipv4;
use crate::networks::{DEFAULT_NETWORK, Network};
use crate::{Ipv6Range, Nickname, PeerName, PeerUid};

/// What is known about the container at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Identified<'a> {
    /// The container has this identity.
    Known(&'a Identity),
    /// The identity is expected in a moment: the agent is starting, or is asking the runtime of a container
    /// of this node.
    Pending,
    /// No container has the address, its runtime does not answer, or its node does not list it.
    Unknown,
}

/// The container that has an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Its node.
    pub peer: PeerName,
    /// Its record.
    pub record: Arc<ContainerRecord>,
}

/// An address of a DNS name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Named {
    /// The node that lists the name.
    pub peer: PeerName,
    /// The address.
    pub address: IpAddr,
    /// `None` if the name belongs to no container.
    pub record: Option<Arc<ContainerRecord>>,
}

/// How a node has set up a network that its containers use. All nodes should agree on that.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Declaration {
    /// A network of Docker or podman, or the network `weave`.
    Network {
        /// Its name.
        name: String,
        /// `None` if the node does not say.
        is_internal: Option<bool>,
    },
    /// A CNI configuration with this name, which leads into the network `weave`.
    CniNetwork(String),
}

impl From<&Network> for Declaration {
    fn from(network: &Network) -> Self {
        Self::Network { name: network.name.clone(), is_internal: Some(network.is_internal) }
    }
}

/// Orders the listings of one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListingVersion {
    /// The run of its agent.
    pub uid: PeerUid,
    /// See [`ContainerListing::serial`](crate::peer::containers::ContainerListing::serial).
    pub serial: u64,
}

/// Another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerState {
    /// Its host name.
    pub nickname: Nickname,
    /// The version of its items in the table. `None` if none have arrived.
    pub version: Option<ListingVersion>,
    /// `None` while links lead to it.
    pub unreachable_since: Option<Instant>,
    /// Whether it lists the networks of all its containers, and separates them. A Node of Kubernetes does not.
    pub separates_networks: bool,
    /// Whether it enforces policies for containers.
    pub has_policies: bool,
}

/// The containers and DNS names of all nodes.
#[derive(Debug, Clone)]
pub struct ContainerTable {
    me: PeerName,
    /// True until the agent has read its containers for the first time.
    pub is_starting: bool,
    /// The range that maps the IPv6 address of a container to its IPv4 address. `None` without IPv6.
    pub ipv6: Option<Ipv6Range>,
    /// The addresses of this node's containers whose identity is expected in a moment.
    pub pending: BTreeSet<IpAddr>,
    /// The reused addresses of this node, each with the nodes that may still take it for an earlier container.
    pub withheld: BTreeMap<IpAddr, BTreeSet<PeerName>>,
    peers: BTreeMap<PeerName, PeerState>,
    /// The peers whose [`PeerState::unreachable_since`] is set. Each DNS query reads them.
    unreachable: BTreeMap<PeerName, Instant>,
    /// Another IPAM plugin may have given one of these an address of another node.
    local: BTreeMap<IpAddr, Holder>,
    remote: BTreeMap<IpAddr, Holder>,
    names: BTreeMap<String, Vec<Named>>,
    services: BTreeMap<ServiceName, Vec<PeerName>>,
    /// Has the node of each container.
    declarations: BTreeMap<Declaration, Vec<PeerName>>,
}

impl ContainerTable {
    /// Returns the empty table of the node `me`.
    pub const fn new(me: PeerName) -> Self {
        Self {
            me,
            is_starting: false,
            ipv6: None,
            pending: BTreeSet::new(),
            withheld: BTreeMap::new(),
            peers: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            local: BTreeMap::new(),
            remote: BTreeMap::new(),
            names: BTreeMap::new(),
            services: BTreeMap::new(),
            declarations: BTreeMap::new(),
        }
    }

    /// Returns this node.
    pub const fn me(&self) -> PeerName {
        self.me
    }

    /// Adds an item of a node. A container counts only at the addresses that this node owns, because a member must not give
    /// rights to the containers of another.
    pub fn insert(&mut self, peer: PeerName, item: &Item, is_owned: impl Fn(IpAddr) -> bool) {
        match item {
            Item::Container(record) => {
                let addresses = record.addresses.iter().map(|own| IpAddr::V4(own.address));
                let owned = Vec::from_iter(addresses.filter(|&address| is_owned(address)));
                if owned.is_empty() {
                    return;
                }
                for address in owned {
                    self.holders_of(peer).insert(address, Holder { peer, record: Arc::clone(record) });
                }
                for name in &record.names {
                    self.names.entry(name.name.clone()).or_default().push(named(peer, name, Some(record)));
                }
                for declaration in record.declarations() {
                    self.declarations.entry(declaration).or_default().push(peer);
                }
            }
            Item::Name(name) => {
                self.names.entry(name.name.clone()).or_default().push(named(peer, name, None))
            }
            Item::Service(service) => self.services.entry(service.clone()).or_default().push(peer),
            Item::Unknown => {}
        }
    }

    /// Undoes [`Self::insert`] with the same arguments.
    pub fn remove(&mut self, peer: PeerName, item: &Item, was_owned: impl Fn(IpAddr) -> bool) {
        match item {
            Item::Container(record) => {
                if !record.addresses.iter().any(|own| was_owned(own.address.into())) {
                    return;
                }
                let removed = Holder { peer, record: Arc::clone(record) };
                let holders = self.holders_of(peer);
                for address in record.addresses.iter().map(|own| IpAddr::V4(own.address)) {
                    if holders.get(&address) == Some(&removed) {
                        holders.remove(&address);
                    }
                }
                for name in &record.names {
                    remove_one(&mut self.names, &name.name, &named(peer, name, Some(record)));
                }
                for declaration in record.declarations() {
                    remove_one(&mut self.declarations, &declaration, &peer);
                }
            }
            Item::Name(name) => remove_one(&mut self.names, &name.name, &named(peer, name, None)),
            Item::Service(service) => remove_one(&mut self.services, service, &peer),
            Item::Unknown => {}
        }
    }

    fn holders_of(&mut self, peer: PeerName) -> &mut BTreeMap<IpAddr, Holder> {
        if peer == self.me { &mut self.local } else { &mut self.remote }
    }

    /// Replaces what is known about the other nodes.
    pub fn set_peers(&mut self, peers: BTreeMap<PeerName, PeerState>) {
        self.unreachable =
            peers.iter().filter_map(|(&peer, state)| Some((peer, state.unreachable_since?))).collect();
        self.peers = peers;
    }

    /// Returns the other nodes.
    pub const fn peers(&self) -> &BTreeMap<PeerName, PeerState> {
        &self.peers
    }

    /// Returns since when no link leads to each unreachable node.
    pub const fn unreachable(&self) -> &BTreeMap<PeerName, Instant> {
        &self.unreachable
    }

    /// Returns the containers of this node by their addresses.
    pub const fn local(&self) -> &BTreeMap<IpAddr, Holder> {
        &self.local
    }

    /// Returns the containers of the other nodes by their addresses.
    pub const fn remote(&self) -> &BTreeMap<IpAddr, Holder> {
        &self.remote
    }

    /// Returns the identity at each address of this node.
    pub fn local_identities(&self) -> impl Iterator<Item = &Identity> {
        self.local.values().filter_map(|holder| holder.record.identity.as_ref())
    }

    /// Returns the identity at each address of the other nodes.
    pub fn remote_identities(&self) -> impl Iterator<Item = &Identity> {
        self.remote.values().filter_map(|holder| holder.record.identity.as_ref())
    }

    /// Returns the container at an address of either family.
    pub fn record_at(&self, address: IpAddr) -> Option<&ContainerRecord> {
        let address = to_ipv4(self.ipv6, address);
        self.local.get(&address).or_else(|| self.remote.get(&address)).map(|holder| &*holder.record)
    }

    /// Returns what is known about an address of either family.
    pub fn identity_at(&self, address: IpAddr) -> Identified<'_> {
        match self.record_at(address).and_then(|record| record.identity.as_ref()) {
            Some(identity) => Identified::Known(identity),
            None if self.is_starting || self.pending.contains(&to_ipv4(self.ipv6, address)) => {
                Identified::Pending
            }
            None => Identified::Unknown,
        }
    }

    /// Returns the addresses of a DNS name.
    pub fn named(&self, name: &str) -> &[Named] {
        self.names.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns each address of each DNS name.
    pub fn names(&self) -> impl Iterator<Item = (&str, &Named)> {
        self.names.iter().flat_map(|(name, all)| all.iter().map(|named| (name.as_str(), named)))
    }

    /// Returns the nodes that announce each service.
    pub const fn services(&self) -> &BTreeMap<ServiceName, Vec<PeerName>> {
        &self.services
    }

    /// Returns the node of each container that uses a declaration.
    pub const fn declarations(&self) -> &BTreeMap<Declaration, Vec<PeerName>> {
        &self.declarations
    }

    /// Returns whether any container is in another network than `weave`, or in an internal one.
    pub fn needs_separation(&self) -> bool {
        self.declarations.keys().any(|declaration| match declaration {
            Declaration::Network { name, is_internal } => {
                name != DEFAULT_NETWORK || *is_internal == Some(true)
            }
            Declaration::CniNetwork(_) => false,
        })
    }
}

fn named(peer: PeerName, name: &DnsName, record: Option<&Arc<ContainerRecord>>) -> Named {
    Named { peer, address: name.address, record: record.cloned() }
}

/// Removes one copy of a value from the list of a key, and the key with its last value.
fn remove_one<K: Ord, V: PartialEq>(lists: &mut BTreeMap<K, Vec<V>>, key: &K, value: &V) {
    let Some(list) = lists.get_mut(key) else { return };
    if let Some(index) = list.iter().position(|other| other == value) {
        list.swap_remove(index);
    }
    if list.is_empty() {
        lists.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::containers::ContainerAddress;

    #[test]
    fn container_counts_only_at_owned_addresses_and_leaves_nothing() {
        let [me, peer] = [2, 4].map(|number| PeerName::from_bits([number; 6]));
        let [own, stolen] = [1, 2].map(|last| std::net::Ipv4Addr::new(10, 32, 0, last));
        let record = ContainerRecord {
            addresses: [own, stolen]
                .map(|address| ContainerAddress { address, network: "back".into() })
                .into(),
            networks: vec![Network { name: "back".into(), is_internal: true }],
            names: vec![DnsName { name: "db".into(), address: own.into() }],
            ..ContainerRecord::default()
        };
        let item = Item::Container(record.into());
        let mut table = ContainerTable::new(me);
        table.insert(peer, &item, |_| false);
        assert!(table.named("db").is_empty() && !table.needs_separation());

        table.insert(peer, &item, |address| address == own);
        assert_eq!([own, stolen].map(|address| table.record_at(address.into()).is_some()), [true, false]);
        assert!(table.named("db").len() == 1 && table.needs_separation());

        table.remove(peer, &item, |address| address == own);
        assert!(table.remote.is_empty() && table.names.is_empty() && table.declarations.is_empty());
    }
}
