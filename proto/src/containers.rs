//! The *record* of a container: all that the mesh knows about it.
//!
//! The agent of a container's node owns the record, and [lists](crate::peer::containers) it for its peers. Each agent
//! has all records in a [`ContainerTable`], from which DNS and network policies read.
//!
//! Records travel as JSON, so a later version can add fields. Each new field needs a default, and a new value of an enum
//! needs a new field.

mod table;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::table::{ContainerTable, Declaration, Holder, Identified, ListingVersion, Named, PeerState};
use crate::identity::Identity;
use crate::labels::{CONTAINER_LEN, is_valid_name, is_valid_namespace};
use crate::networks::{MAX_NETWORK_LEN, Network, are_all_internal};
use crate::port_mapping::PortMapping;

/// All that the mesh knows about a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerRecord {
    /// The beginning of its ID, at most [`CONTAINER_LEN`] bytes.
    pub id: String,
    /// `None` if it is unknown or invalid. Network policies then isolate the container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<Identity>,
    /// Its IPv4 addresses, from which those of IPv6 follow. Peers ignore one that its node does not own.
    pub addresses: Vec<ContainerAddress>,
    /// A container may send all its packets from one address, so each address is a member of all these networks.
    pub networks: Vec<Network>,
    /// The name of the CNI configuration by which it has joined the network `weave`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cni_network: Option<String>,
    /// Its DNS names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<DnsName>,
    /// `None` without a health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// The ports that its node's agent publishes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortMapping>,
    /// True if it is unknown which of the networks are internal. At least one of them is not.
    #[serde(skip)]
    pub hides_internal_networks: bool,
}

/// One address of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerAddress {
    /// The address.
    pub address: Ipv4Addr,
    /// The name of the network that has assigned it.
    pub network: String,
}

/// One address of a DNS name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DnsName {
    /// The name without the domain: see [`is_valid_name`].
    pub name: String,
    /// The address.
    pub address: IpAddr,
}

/// A name that a namespace has, also while no container with this name runs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct ServiceName {
    pub name: String,
    pub namespace: String,
}

/// The state of a container's health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// The check passes.
    Healthy,
    /// The check has not passed yet, and the runtime still waits for that.
    Starting,
    /// The check fails, or the container has got its stop signal.
    Unhealthy,
}

/// One thing that a node lists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Item {
    /// A container.
    Container(Arc<ContainerRecord>),
    /// A name that belongs to no container.
    Name(DnsName),
    /// A service that has run on the node.
    Service(ServiceName),
    /// An item of a later version.
    #[serde(other)]
    Unknown,
}

/// Returns the beginning of a container's ID, as a record has it.
pub fn short_id(id: &str) -> String {
    id.chars().filter(char::is_ascii_graphic).take(CONTAINER_LEN).collect()
}

impl ContainerRecord {
    /// Returns the name of the network that has assigned an address of this container.
    pub fn network_of(&self, address: IpAddr) -> Option<&str> {
        self.addresses.iter().find(|own| own.address == address).map(|own| own.network.as_str())
    }

    /// Returns whether the container is a member of a network.
    pub fn is_in(&self, name: &str) -> bool {
        self.networks.iter().any(|network| network.name == name)
    }

    /// Returns whether it has only internal networks.
    pub fn is_internal(&self) -> bool {
        are_all_internal(&self.networks)
    }

    /// Returns what the container's node has declared for it.
    pub fn declarations(&self) -> BTreeSet<Declaration> {
        let of_networks = self.networks.iter().map(|Network { name, is_internal }| Declaration::Network {
            name: name.clone(),
            is_internal: (!self.hides_internal_networks).then_some(*is_internal),
        });
        of_networks.chain(self.cni_network.clone().map(Declaration::CniNetwork)).collect()
    }

    fn is_valid(&self) -> bool {
        let networks = self.networks.iter().map(|network| &network.name);
        self.id.len() <= CONTAINER_LEN
            && self.identity.as_ref().is_none_or(Identity::is_valid)
            && networks.chain(&self.cni_network).all(|name| (1..=MAX_NETWORK_LEN).contains(&name.len()))
            && self.names.iter().all(|name| is_valid_name(&name.name))
    }
}

impl Item {
    /// Returns whether all names and labels are within their limits.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Container(record) => record.is_valid(),
            Self::Name(name) => is_valid_name(&name.name),
            Self::Service(service) => is_valid_name(&service.name) && is_valid_namespace(&service.namespace),
            Self::Unknown => true,
        }
    }
}
