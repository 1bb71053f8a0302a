//! Finds the pods that the policy engine must replace after containers have changed. It has no I/O.
//!
//! The name of a container's pod depends on its *namesakes*: the other containers with its namespace and name. So all
//! namesakes are replaced together, and the result equals that of adding all containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_containers::LocalContainers;
use weave_policy_engine::RemovedContainers;
use weave_proto::containers::Holder;
use weave_proto::identity::Identity;
use weave_proto::local::cni::AttachmentKey;

use super::cluster::{Objects, pod_names};

/// The containers of the other nodes, by their addresses.
pub(super) type RemoteContainers = BTreeMap<IpAddr, Holder>;

/// The containers that the engine has.
pub(super) struct KnownContainers {
    local: LocalContainers,
    remote: RemoteContainers,
}

impl KnownContainers {
    /// Adds the containers of this node and those of the other nodes to `objects`.
    pub(super) fn add_all(objects: &mut Objects, local: &LocalContainers, remote: &RemoteContainers) -> Self {
        local.values().for_each(|container| objects.add_local(container));
        remote.iter().for_each(|(&address, holder)| objects.add_remote(address, holder));
        Self { local: local.clone(), remote: remote.clone() }
    }

    /// Adds only the changed containers, their namesakes and the pending ones to `objects`. Each side comes with the keys that
    /// have changed. Returns what the engine must remove, unless `objects` has it.
    pub(super) fn add_changed(
        &mut self,
        objects: &mut Objects,
        (local, keys): (&LocalContainers, &BTreeSet<AttachmentKey>),
        (remote, addresses): (&RemoteContainers, &BTreeSet<IpAddr>),
    ) -> RemovedContainers {
        let mut removed = RemovedContainers::default();
        // The old and the new identities of the changed containers.
        let mut identities = Vec::new();
        for key in keys {
            let (old, new) = (self.local.remove(key), local.get(key));
            for container in old.iter().chain(new) {
                identities
                    .extend(container.identity.clone().ok().map(|it| (container.attached.port.address, it)));
            }
            removed.ports.extend(old.map(|old| old.attached.port));
            self.local.extend(new.map(|new| (key.clone(), new.clone())));
        }
        for &address in addresses {
            let (old, new) = (self.remote.remove(&address), remote.get(&address));
            identities
                .extend(old.iter().chain(new).filter_map(|it| Some((address, it.record.identity.clone()?))));
            self.remote.extend(new.map(|new| (address, new.clone())));
        }

        removed.pods.extend(identities.iter().flat_map(|(address, identity)| pod_names(*address, identity)));
        let names: BTreeSet<_> = identities.iter().map(|(_, identity)| name_of(identity)).collect();
        let mut is_namesake = |address, identity: Option<&Identity>| {
            let affected = identity.filter(|identity| names.contains(&name_of(identity)));
            removed.pods.extend(affected.into_iter().flat_map(|identity| pod_names(address, identity)));
            affected.is_some()
        };
        for container in self.local.values() {
            if container.is_pending
                || is_namesake(container.attached.port.address, container.identity.as_ref().ok())
            {
                objects.add_local(container);
            }
        }
        for (&address, holder) in &self.remote {
            if is_namesake(address, holder.record.identity.as_ref()) {
                objects.add_remote(address, holder);
            }
        }
        removed
    }
}

fn name_of(identity: &Identity) -> (&str, &str) {
    (&identity.name, &identity.namespace)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::FolderPolicies;
    use weave_container_records::samples::container;
    use weave_proto::PeerName;

    #[test]
    fn changes_lead_to_the_same_pods_as_a_complete_list() {
        let objects = || Objects::new(FolderPolicies::default(), PeerName::from_bits([2; 6]), None);
        let mut local = LocalContainers::new();
        let mut known = KnownContainers::add_all(&mut objects(), &local, &BTreeMap::new());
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
            let removed = known.add_changed(
                &mut changed,
                (&local, &[key].into()),
                (&BTreeMap::new(), &BTreeSet::new()),
            );
            assert_eq!(changed.cluster.pods.keys().any(|pod| &*pod.name == "other"), name == "other");
            pods.retain(|name, _| !removed.pods.contains(name));
            pods.extend(changed.cluster.pods);

            let mut all = objects();
            KnownContainers::add_all(&mut all, &local, &BTreeMap::new());
            assert_eq!(pods, all.cluster.pods, "after {last} {name}");
        }
    }
}
