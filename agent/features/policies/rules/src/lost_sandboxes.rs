//! Keeps a pod from getting back the address of a sandbox that it has lost. Another pod may have that address by now.
//!
//! From Kubernetes 1.36 on, the kubelet reports a new sandbox as soon as it exists, in a copy of the pod's last status. That copy has
//! the former address. The new one follows only when the containers have started.

use std::collections::BTreeMap;

use crate::model::{ObjectName, Pod};
use crate::v1;

/// Limits the entries of pods that were deleted by force before they got a new sandbox.
const MAX_PODS: usize = 16_384;

/// The pods whose last sandbox is gone, and that have not reported the address of a new one.
#[derive(Debug, Default)]
pub struct LostSandboxes(BTreeMap<ObjectName, LastStatus>);

/// What a pod has reported while it had no sandbox.
#[derive(Debug, PartialEq, Eq)]
struct LastStatus {
    uid: Option<String>,
    address: String,
    container_ids: Vec<String>,
}

impl LostSandboxes {
    /// Converts a version of a pod. It gets no address while its status is a copy of the one without a sandbox.
    pub fn convert(&mut self, object: &v1::Pod) -> Pod {
        let mut pod = Pod::from(object);
        let (name, status) = (pod.object_name(), LastStatus::of(object));
        let last = self.0.remove(&name);
        // Without a sandbox, the conversion has left the addresses out.
        let is_lost = pod.addresses.is_empty() || status == last;
        if let Some(status) = status.filter(|_| is_lost) {
            pod.addresses = Default::default();
            if !pod.terminating && !pod.finished {
                if self.0.len() >= MAX_PODS {
                    self.0.pop_first();
                }
                self.0.insert(name, status);
            }
        }
        pod
    }
}

impl LastStatus {
    /// `None` if the status has no address.
    fn of(pod: &v1::Pod) -> Option<Self> {
        let status = pod.status.as_ref()?;
        let containers = status.container_statuses.iter().flatten();
        Some(Self {
            uid: pod.metadata.uid.clone(),
            address: status.pod_ip.clone()?,
            container_ids: containers.filter_map(|container| container.container_id.clone()).collect(),
        })
    }
}
