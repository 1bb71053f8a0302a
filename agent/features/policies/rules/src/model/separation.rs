//! What separates the networks of containers, next to the labels of pods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weave_proto::networks::Membership;

use super::policy::IpBlock;
use crate::labels::Labels;

/// The addresses to which the separation of networks applies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Separation {
    /// The name of this node, which its containers reach even from internal networks.
    pub node: String,
    /// The addresses whose nodes list the networks of their containers. One that is neither listed nor a node's
    /// shares no network with any container.
    pub separated: BTreeSet<IpBlock>,
    /// The destinations that are in every network: the addresses of multicast and broadcast, whose receivers
    /// decide.
    pub shared: BTreeSet<IpNetwork>,
    /// The labels with the networks of the containers that are no pods, because their other labels are unknown.
    pub unlabelled: BTreeMap<IpAddr, Labels>,
}

impl Separation {
    /// Returns the addresses of the unlabelled containers in which this differs from `old`. `None` if anything
    /// else differs, too.
    pub(crate) fn changed_containers(&self, old: &Self) -> Option<BTreeSet<IpAddr>> {
        let Self { node, separated, shared, unlabelled } = self;
        if (node, separated, shared) != (&old.node, &old.separated, &old.shared) {
            return None;
        }
        let addresses = unlabelled.keys().chain(old.unlabelled.keys()).copied();
        Some(addresses.filter(|address| unlabelled.get(address) != old.unlabelled.get(address)).collect())
    }

    /// Returns the networks of a container: those in the labels of its pod, or else those listed for its address.
    pub(crate) fn networks<'a>(
        &'a self,
        labels: Option<&'a Labels>,
        address: Option<IpAddr>,
    ) -> Option<Membership<'a>> {
        let labels = labels.or_else(|| self.unlabelled.get(&address?))?;
        Some(Membership::new(labels.iter()))
    }
}
