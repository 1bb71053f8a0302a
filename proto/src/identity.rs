//! The *identities* of containers: their namespaces, workloads, names and labels.
//!
//! The agent of a container's node derives the identity from what the runtime knows, and lists it as a
//! [`LabelledContainer`]. An [`IdentityTable`] has those of the whole mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ipv6::to_ipv4;
use crate::networks::Membership;
use crate::peer::directory::Listing;
use crate::peer::labels::{ContainerLabels, LabelledContainer, NodeLabels};
use crate::text::one_line;
use crate::{Ipv6Range, PeerName};

/// The namespace of a container that names none.
pub const DEFAULT_NAMESPACE: &str = "default";
/// The label with a container's service of Compose.
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The label with a container's job of Nomad. Nomad's driver for Docker has the same key.
pub const NOMAD_JOB: &str = "com.hashicorp.nomad.job_id";
/// The label with a container's task group of Nomad.
pub const NOMAD_GROUP: &str = "com.hashicorp.nomad.task_group_name";
/// The label with a container's namespace of Nomad.
pub const NOMAD_NAMESPACE: &str = "com.hashicorp.nomad.namespace";

/// The names by which DNS, network policies, the flow log and the commands know a container or a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ContainerIdentity {
    /// The namespace of Kubernetes or Nomad, the project of Compose, the label `works.weave.namespace`, or
    /// `default`.
    pub namespace: String,
    /// The name that all replicas share, such as that of a Deployment or of a service of Compose. Otherwise
    /// equal to `name`.
    pub workload: String,
    /// The name of this container or pod, or else the beginning of its ID.
    pub name: String,
}

/// The group of replicas to which a container belongs, according to its labels.
#[derive(Debug, Clone, Copy)]
enum Workload<'a> {
    Compose {
        service: &'a str,
    },
    Nomad {
        job: &'a str,
        group: &'a str,
    },
    /// The container has no replicas, and is its own workload.
    Container,
}

impl<'a> From<&'a ContainerLabels> for Workload<'a> {
    fn from(labels: &'a ContainerLabels) -> Self {
        if let Some(service) = labels.get(COMPOSE_SERVICE) {
            return Self::Compose { service };
        }
        match (labels.get(NOMAD_JOB), labels.get(NOMAD_GROUP)) {
            (Some(job), Some(group)) => Self::Nomad { job, group },
            _ => Self::Container,
        }
    }
}

impl LabelledContainer {
    /// Returns the name of the container's workload: see [`ContainerIdentity::workload`].
    pub fn workload_name(&self) -> String {
        match Workload::from(&self.labels) {
            Workload::Compose { service } => one_line(service),
            Workload::Nomad { job, group } => nomad_workload(job, group),
            Workload::Container => self.name.clone(),
        }
    }

    /// Returns whether the container belongs to no service of Compose and no group of Nomad.
    pub fn is_own_workload(&self) -> bool {
        matches!(Workload::from(&self.labels), Workload::Container)
    }

    /// Returns the text that is shown where a pod has the kind of its workload, such as `Deployment`.
    pub fn workload_kind(&self) -> &'static str {
        match Workload::from(&self.labels) {
            Workload::Compose { .. } => "Compose",
            Workload::Nomad { .. } => "Nomad",
            Workload::Container => "Container",
        }
    }
}

impl From<&LabelledContainer> for ContainerIdentity {
    fn from(container: &LabelledContainer) -> Self {
        Self {
            namespace: container.namespace.clone(),
            workload: container.workload_name(),
            name: container.name.clone(),
        }
    }
}

/// Returns `JOB-GROUP`, or `JOB` if both are equal, as a label of DNS: shortened, in lower case, and with a
/// hyphen for each character that is no ASCII letter or digit.
pub fn nomad_workload(job: &str, group: &str) -> String {
    /// A label of DNS has 63 characters. The name of one replica appends a hyphen and eight of its ID.
    const MAX_LEN: usize = 54;
    let text = if job == group { job.to_owned() } else { format!("{job}-{group}") };
    text.chars().take(MAX_LEN).map(to_dns_character).collect()
}

const fn to_dns_character(character: char) -> char {
    if character.is_ascii_alphanumeric() { character.to_ascii_lowercase() } else { '-' }
}

/// What is known about the container at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Identified<'a> {
    /// The container has this identity.
    Known(&'a LabelledContainer),
    /// The identity is expected in a moment: the agent is starting, or is asking the runtime of a container
    /// of this node.
    Pending,
    /// No container has the address, its runtime does not answer, or its node does not list it.
    Unknown,
}

/// A container of another node. It refers to that node's listing, so that the labels are in memory only once.
#[derive(Debug, Clone, Eq)]
struct ListedContainer {
    listing: Arc<Listing<NodeLabels>>,
    /// The container's position in the listing.
    index: usize,
}

/// Compares only the container and its peer. A new version of the listing alone is no change.
impl PartialEq for ListedContainer {
    fn eq(&self, other: &Self) -> bool {
        self.listing.owner == other.listing.owner && self.get() == other.get()
    }
}

impl ListedContainer {
    fn get(&self) -> Option<&LabelledContainer> {
        self.listing.entries.containers.get(self.index)
    }
}

/// The identities of all containers of the mesh, by address. The default answers [`Identified::Unknown`] for
/// every address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IdentityTable {
    /// True until the agent has read its containers for the first time.
    pub is_starting: bool,
    /// The range that maps the IPv6 address of a container to its IPv4 address. `None` without IPv6.
    pub ipv6: Option<Ipv6Range>,
    /// The containers of this node by their IPv4 addresses. `None` while the identity is pending.
    pub local: BTreeMap<IpAddr, Option<LabelledContainer>>,
    remote: BTreeMap<IpAddr, ListedContainer>,
    /// The labels with the networks of the containers that have no identity, on any node.
    pub unlabelled: BTreeMap<IpAddr, ContainerLabels>,
    /// The other peers that list the networks of all their containers.
    pub separating_peers: BTreeSet<PeerName>,
}

impl IdentityTable {
    /// Returns what is known about an address of either family.
    pub fn of(&self, address: IpAddr) -> Identified<'_> {
        let address = to_ipv4(self.ipv6, address);
        if let Some(local) = self.local.get(&address) {
            return local.as_ref().map_or(Identified::Pending, Identified::Known);
        }
        match self.remote.get(&address).and_then(ListedContainer::get) {
            Some(container) => Identified::Known(container),
            None if self.is_starting => Identified::Pending,
            None => Identified::Unknown,
        }
    }

    /// Returns the namespace of the container at an address, if it is known.
    pub fn namespace_of(&self, address: IpAddr) -> Option<&str> {
        if let Identified::Known(container) = self.of(address) { Some(&container.namespace) } else { None }
    }

    /// Returns the networks of the container at an address. `None` if its node has not listed it.
    pub fn networks_of(&self, address: IpAddr) -> Option<Membership<'_>> {
        match self.of(address) {
            Identified::Known(container) => Some(Membership::from(&container.labels)),
            Identified::Pending | Identified::Unknown => {
                self.unlabelled.get(&to_ipv4(self.ipv6, address)).map(Membership::from)
            }
        }
    }

    /// Adds the containers of another peer's listing whose addresses that peer owns. A member must not give
    /// an identity to the containers of another.
    pub fn add_listing(&mut self, listing: &Arc<Listing<NodeLabels>>, is_owned: impl Fn(IpAddr) -> bool) {
        for (index, container) in listing.entries.containers.iter().enumerate() {
            let unlabelled = container.unlabelled_address();
            let address = unlabelled.unwrap_or(container.address).into();
            if !is_owned(address) {
                continue;
            }
            if unlabelled.is_some() {
                self.unlabelled.insert(address, container.labels.clone());
            } else {
                self.remote.insert(address, ListedContainer { listing: Arc::clone(listing), index });
            }
        }
    }

    /// Returns the containers of the other nodes, each with its peer.
    pub fn remote(&self) -> impl Iterator<Item = (PeerName, &LabelledContainer)> {
        self.remote.values().filter_map(|listed| Some((listed.listing.owner, listed.get()?)))
    }
}
