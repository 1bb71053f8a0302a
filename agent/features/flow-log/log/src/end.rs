//! The ends of flows: what had an address at the time of a connection.
//!
//! The *details* of an end are what only the evaluation of policies needs: the labels and named ports of a
//! workload, and the address of a node. An answer includes them only if the query asks for them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_policy::{Labels, NamedPort, Pod, WorkloadRef};

use crate::controller::{CONTAINER_KIND, CONTAINER_NAME_LABEL, Controller, controller, lasting_labels};

/// Limits the labels and named ports of a workload, in bytes. Kubernetes allows more than a megabyte.
const MAX_DETAIL_BYTES: usize = 4096;
/// The memory of an end without its texts: the value, the headers of its allocations, and its place in a set.
const END_BYTES: usize = 256;

/// One end of a flow.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum End {
    /// Pods of Kubernetes, or containers of a node that reads policies from `--policy-dir`.
    Workload(Workload),
    /// Any other container.
    Container {
        /// Its name, or else its DNS names with commas between them, or else the beginning of its ID.
        name: String,
        /// `None` if its identity was not known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        workload: Option<Box<Workload>>,
    },
    /// A node, or a pod in its network.
    Node {
        /// Its host name.
        name: String,
        /// The address that the connections used. `None` without details.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        address: Option<IpAddr>,
    },
    /// A host outside the mesh.
    ///
    /// Its names are one list. The released format of saved logs and of answers splits that into `domain` and
    /// `other_domains`. [`End::outside`] and [`End::domains`] convert between the two forms.
    Outside {
        /// Its address.
        address: IpAddr,
        /// The name that the source has resolved to this address, if it is known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        domain: Option<String>,
        /// Further such names, which follow `domain` in alphabetical order. [`End::domains`] returns all.
        #[serde(default, skip_serializing_if = "is_default")]
        other_domains: Vec<String>,
        /// The node through which this source has reached a pod of another node. Policies see that node as
        /// the source.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gateway: Option<String>,
        /// The exit node of the route by which the source has reached this destination.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exit: Option<String>,
    },
    /// More outside hosts than the log lists: the clients of a public server, or the addresses of a name.
    Hosts {
        /// The names that the source has resolved to each of their addresses.
        #[serde(default, skip_serializing_if = "is_default")]
        domains: Vec<String>,
        /// As for a single host.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gateway: Option<String>,
        /// As for a single host.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exit: Option<String>,
    },
    /// An address in the range of pods. No pod had it, or the agent of its node did not name it.
    Unnamed {
        /// The address.
        address: IpAddr,
    },
    /// The unknown ends of connections that did not fit into the log, and are summed in one flow.
    Many,
}

/// The pods of one controller that have the same labels, apart from those that change with each rollout.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Workload {
    /// The namespace.
    pub namespace: String,
    /// The name of the controller, or of a pod without one.
    pub name: String,
    /// The kind of the controller, such as `Deployment` or `CronJob`, or `Pod`.
    pub kind: String,
    /// Empty without details.
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: Labels,
    /// Empty without details.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ports: Vec<NamedPort>,
    /// Whether labels and ports are missing, because the API server did not report the pod or they are too
    /// long.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_partial: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl From<&Pod> for Workload {
    fn from(pod: &Pod) -> Self {
        let Controller { name, kind } = controller(pod);
        let workload = Self {
            namespace: pod.namespace.to_string(),
            name: name.into_owned(),
            kind: kind.to_owned(),
            labels: lasting_labels(pod),
            ports: pod.ports.to_vec(),
            is_partial: false,
        };
        if workload.detail_bytes() > MAX_DETAIL_BYTES {
            return Self { is_partial: true, ..workload.without_details() };
        }
        workload
    }
}

impl Workload {
    /// Returns whether this is a single container, which belongs to no service of Compose and no job of
    /// Nomad.
    pub fn is_container(&self) -> bool {
        self.kind == CONTAINER_KIND
    }

    /// Returns a pod of the workload, for the evaluation of policies. It has no address and no node.
    pub fn to_pod(&self) -> Pod {
        let mut labels = self.labels.clone();
        if self.is_container() {
            labels.insert(CONTAINER_NAME_LABEL, &self.name);
        }
        Pod {
            namespace: self.namespace.as_str().into(),
            name: self.name.as_str().into(),
            workload: WorkloadRef::new(&self.name, &self.kind),
            labels,
            ports: Arc::new(self.ports.clone()),
            ..Pod::default()
        }
    }

    fn without_details(&self) -> Self {
        let Self { namespace, name, kind, .. } = self;
        Self { namespace: namespace.clone(), name: name.clone(), kind: kind.clone(), ..Self::default() }
    }

    fn text_bytes(&self) -> usize {
        self.namespace.len() + self.name.len() + self.kind.len() + self.detail_bytes()
    }

    fn detail_bytes(&self) -> usize {
        let labels = self.labels.iter().map(|(key, value)| key.len() + value.len() + "=,".len());
        labels.chain(self.ports.iter().map(|port| size_of::<NamedPort>() + port.name.len())).sum()
    }
}

impl End {
    /// Returns an outside host, with the names that the source has resolved to its address.
    pub fn outside(address: IpAddr, domains: impl IntoIterator<Item = String>) -> Self {
        Self::behind_exit(address, domains, None)
    }

    /// Like [`Self::outside`], for a host that the source may have reached through an exit node.
    pub fn behind_exit(
        address: IpAddr,
        domains: impl IntoIterator<Item = String>,
        exit: Option<String>,
    ) -> Self {
        let mut domains = BTreeSet::from_iter(domains).into_iter();
        Self::Outside {
            address,
            domain: domains.next(),
            other_domains: domains.collect(),
            gateway: None,
            exit,
        }
    }

    /// Returns all domain names of outside hosts.
    pub fn domains(&self) -> impl Iterator<Item = &str> {
        let (first, others) = match self {
            Self::Outside { domain, other_domains, .. } => (domain.as_ref(), other_domains.as_slice()),
            Self::Hosts { domains, .. } => (None, domains.as_slice()),
            Self::Workload(_)
            | Self::Container { .. }
            | Self::Node { .. }
            | Self::Unnamed { .. }
            | Self::Many => (None, &[][..]),
        };
        first.into_iter().chain(others).map(String::as_str)
    }

    /// Returns the workload of a pod or container.
    pub fn workload(&self) -> Option<&Workload> {
        match self {
            Self::Workload(workload) => Some(workload),
            Self::Container { workload, .. } => workload.as_deref(),
            Self::Node { .. }
            | Self::Outside { .. }
            | Self::Hosts { .. }
            | Self::Unnamed { .. }
            | Self::Many => None,
        }
    }

    /// Returns the namespace of a pod or container.
    pub fn namespace(&self) -> Option<&str> {
        Some(&self.workload()?.namespace)
    }

    /// Returns the end without what only policies need. A workload is then one end, whatever labels its pods
    /// have.
    pub(crate) fn without_details(&self) -> Self {
        match self {
            Self::Workload(workload) => Self::Workload(workload.without_details()),
            Self::Node { name, .. } => Self::Node { name: name.clone(), address: None },
            Self::Container { name, workload } => {
                let workload = workload.as_ref().map(|workload| Box::new(workload.without_details()));
                Self::Container { name: name.clone(), workload }
            }
            Self::Outside { .. } | Self::Hosts { .. } | Self::Unnamed { .. } | Self::Many => self.clone(),
        }
    }

    /// Returns about how much memory the end takes.
    pub(crate) fn bytes(&self) -> usize {
        let texts = match self {
            Self::Workload(workload) => workload.text_bytes(),
            Self::Container { name, workload: Some(workload) } => {
                name.len() + size_of::<Workload>() + workload.text_bytes()
            }
            Self::Container { name, workload: None } | Self::Node { name, .. } => name.len(),
            Self::Outside { gateway, exit, .. } | Self::Hosts { gateway, exit, .. } => {
                let names = self.domains().chain(gateway.as_deref()).chain(exit.as_deref());
                names.map(|name| size_of::<String>() + name.len()).sum()
            }
            Self::Unnamed { .. } | Self::Many => 0,
        };
        END_BYTES + texts
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let domains = Vec::from_iter(self.domains()).join(", ");
        match self {
            Self::Workload(Workload { namespace, name, .. }) => write!(f, "{namespace}/{name}"),
            Self::Container { workload: Some(workload), .. } => {
                write!(f, "{}/{}", workload.namespace, workload.name)
            }
            Self::Container { name, workload: None } => f.write_str(name),
            Self::Node { name, .. } => write!(f, "node {name}"),
            Self::Outside { address, gateway: Some(node), .. } => write!(f, "{address} via {node}"),
            Self::Outside { address, domain: Some(_), .. } => write!(f, "{domains} ({address})"),
            Self::Outside { address, .. } | Self::Unnamed { address } => write!(f, "{address}"),
            Self::Hosts { gateway: Some(node), .. } => write!(f, "(outside hosts) via {node}"),
            Self::Hosts { .. } if domains.is_empty() => f.write_str("(outside hosts)"),
            Self::Hosts { .. } => write!(f, "{domains} (many addresses)"),
            Self::Many => f.write_str("(many)"),
        }?;
        if let Self::Outside { exit: Some(node), .. } | Self::Hosts { exit: Some(node), .. } = self {
            write!(f, " via {node}")?;
        }
        Ok(())
    }
}

/// Lets equal ends share one allocation, and knows how much memory they take.
#[derive(Debug, Default)]
pub(crate) struct EndPool {
    ends: BTreeSet<Arc<End>>,
    bytes: usize,
}

impl EndPool {
    /// Returns the pool's copy of an end. Adds the end if it is new.
    pub(crate) fn intern(&mut self, end: &Arc<End>) -> Arc<End> {
        if let Some(known) = self.ends.get(end) {
            return Arc::clone(known);
        }
        self.bytes += end.bytes();
        self.ends.insert(Arc::clone(end));
        Arc::clone(end)
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}
