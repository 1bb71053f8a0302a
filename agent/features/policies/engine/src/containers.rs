//! Names the containers of a node without Kubernetes, whose ports do not say to which pod they belong.

use std::collections::{BTreeMap, BTreeSet};

use weave_policy::ObjectName;
use weave_proto::local::cni::PodPort;

/// The pods that stand for this node's containers, by host interface and network namespace. The host
/// interface alone is not enough, because a later container can have the same.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerNames(BTreeMap<PortKey, ObjectName>);

/// What ends with a change of containers, unless the same change adds it again.
#[derive(Debug, Default)]
pub struct RemovedContainers {
    /// The names of pods.
    pub pods: BTreeSet<ObjectName>,
    /// The ports that lose their pods.
    pub ports: Vec<PodPort>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PortKey {
    host_interface: String,
    netns: String,
}

impl ContainerNames {
    /// Sets the pod of a port.
    pub fn insert(&mut self, port: &PodPort, pod: ObjectName) {
        self.0.insert(key(port), pod);
    }

    /// Removes the pods of the `removed` ports, and sets those of `added`. Returns the host interfaces of both.
    pub(super) fn change(&mut self, removed: &[PodPort], added: Self) -> BTreeSet<String> {
        let mut changed: BTreeSet<_> = added.0.keys().map(|key| key.host_interface.clone()).collect();
        for port in removed {
            self.0.remove(&key(port));
            changed.insert(port.host_interface.clone());
        }
        self.0.extend(added.0);
        changed
    }

    /// Returns the pod of a port. If there is none yet, returns a name without a namespace, which the rules
    /// isolate.
    pub(super) fn get(&self, port: &PodPort) -> ObjectName {
        self.0.get(&key(port)).cloned().unwrap_or_else(|| ObjectName::new("", &port.host_interface))
    }
}

fn key(port: &PodPort) -> PortKey {
    PortKey { host_interface: port.host_interface.clone(), netns: port.netns.clone() }
}
