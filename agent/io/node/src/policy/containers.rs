//! Names the containers of a node without Kubernetes, whose ports do not say to which pod they belong.

use std::collections::BTreeMap;

use weave_policy::ObjectName;
use weave_proto::local::cni::PodPort;

/// The pods that stand for this node's containers, by host interface and network namespace. The host
/// interface alone is not enough, because a later container can have the same.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerNames(BTreeMap<PortKey, ObjectName>);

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

    /// Returns the pod of a port. If there is none yet, returns a name without a namespace, which the rules
    /// isolate.
    pub(super) fn get(&self, port: &PodPort) -> ObjectName {
        self.0.get(&key(port)).cloned().unwrap_or_else(|| ObjectName::new("", &port.host_interface))
    }
}

fn key(port: &PodPort) -> PortKey {
    PortKey { host_interface: port.host_interface.clone(), netns: port.netns.clone() }
}
