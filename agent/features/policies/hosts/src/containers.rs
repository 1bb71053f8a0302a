//! Finds the pods that the policy engine must replace after containers have changed. It has no I/O.
//!
//! The name of a container's pod depends on its *namesakes*: the other containers with its namespace and name. So all
//! namesakes are replaced together, and the result equals that of adding all containers.

use std::collections::{BTreeMap, BTreeSet};

use weave_policy_engine::RemovedContainers;
use weave_proto::PeerName;
use weave_proto::identity::IdentityTable;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::labels::LabelledContainer;

use super::cluster::{Objects, pod_names};
use weave_containers::LocalContainers;

/// The containers that the engine has.
pub(super) struct KnownContainers {
    local: LocalContainers,
    remote: IdentityTable,
}

impl KnownContainers {
    /// Adds the containers of this node and those of the other nodes to `objects`.
    pub(super) fn add_all(objects: &mut Objects, local: &LocalContainers, remote: IdentityTable) -> Self {
        for container in local.values() {
            objects.add_local(container);
        }
        for (peer, container) in remote.remote() {
            objects.add_pod(peer, container);
        }
        Self { local: local.clone(), remote }
    }

    /// Adds only the changed containers, their namesakes and the pending ones to `objects`. `changed` has the keys of
    /// the local ones. Returns what the engine must remove, unless `objects` has it.
    pub(super) fn add_changed(
        &mut self,
        objects: &mut Objects,
        local: &LocalContainers,
        changed: &BTreeSet<AttachmentKey>,
        remote: IdentityTable,
    ) -> RemovedContainers {
        let mut removed = RemovedContainers::default();
        // The old and the new identities of the changed containers.
        let mut identities = changed_remote(&self.remote, &remote);
        for key in changed {
            if let Some(old) = self.local.remove(key) {
                identities.extend(old.identity.ok());
                removed.ports.push(old.attached.port);
            }
            if let Some(new) = local.get(key) {
                identities.extend(new.identity.clone().ok());
                self.local.insert(key.clone(), new.clone());
            }
        }
        self.remote = remote;

        removed.pods.extend(identities.iter().flat_map(pod_names));
        let names: BTreeSet<_> = identities.iter().map(name_of).collect();
        let mut is_namesake = |container: &LabelledContainer| {
            let is_affected = names.contains(&name_of(container));
            if is_affected {
                removed.pods.extend(pod_names(container));
            }
            is_affected
        };
        for container in self.local.values() {
            if container.is_pending || container.identity.as_ref().is_ok_and(&mut is_namesake) {
                objects.add_local(container);
            }
        }
        for (peer, container) in self.remote.remote().filter(|(_, container)| is_namesake(container)) {
            objects.add_pod(peer, container);
        }
        removed
    }
}

fn name_of(container: &LabelledContainer) -> (&str, &str) {
    (&container.name, &container.namespace)
}

/// Returns the old and the new versions of the containers in which two tables differ.
fn changed_remote(old: &IdentityTable, new: &IdentityTable) -> Vec<LabelledContainer> {
    if old == new {
        return Vec::new();
    }
    let [old, new] = [old, new].map(|table| -> BTreeMap<_, (PeerName, &LabelledContainer)> {
        table.remote().map(|listed| (listed.1.address, listed)).collect()
    });
    let differing = old.iter().chain(&new).filter(|(address, _)| old.get(*address) != new.get(*address));
    differing.map(|(_, &(_, container))| container.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::FolderPolicies;
    use weave_containers::samples::container;

    #[test]
    fn changes_lead_to_the_same_pods_as_a_complete_list() {
        let objects = || Objects::new(FolderPolicies::default(), PeerName::from_bits([2; 6]), None);
        let mut local = LocalContainers::new();
        let mut known = KnownContainers::add_all(&mut objects(), &local, IdentityTable::default());
        let mut pods = BTreeMap::<weave_policy::ObjectName, _>::new();

        // Each step starts, renames or ends the container with this address.
        let steps = [
            (9, "other"),
            (3, "db"),
            (2, "db"),
            (4, "db"),
            (2, ""),
            (3, "web"),
            (4, "web"),
            (3, ""),
            (4, ""),
        ];
        for (last, name) in steps {
            let key = AttachmentKey { container: format!("c{last}"), interface: "eth0".to_owned() };
            if name.is_empty() {
                local.remove(&key);
            } else {
                local.insert(key.clone(), container(last, name, &[]));
            }
            let mut changed = objects();
            let removed = known.add_changed(&mut changed, &local, &[key].into(), IdentityTable::default());
            assert_eq!(changed.cluster.pods.keys().any(|pod| &*pod.name == "other"), name == "other");
            pods.retain(|name, _| !removed.pods.contains(name));
            pods.extend(changed.cluster.pods);

            let mut all = objects();
            KnownContainers::add_all(&mut all, &local, IdentityTable::default());
            assert_eq!(pods, all.cluster.pods, "after {last} {name}");
        }
    }
}
