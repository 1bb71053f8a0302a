//! Publishes this node's allocations to other tasks, with the keys of those that have changed.

use std::net::IpAddr;

use tokio::sync::watch;
use weave_ipam::Allocation;
use weave_os::changes::{ChangeFeed, ChangedKeys};
use weave_proto::local::cni::AttachmentKey;

/// This node's allocations. A change is published before its request is answered. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Allocations {
    /// Sorted by key.
    list: watch::Sender<Vec<Allocation>>,
    changes: ChangeFeed<(AttachmentKey, IpAddr)>,
}

impl Allocations {
    pub fn subscribe(&self) -> watch::Receiver<Vec<Allocation>> {
        self.list.subscribe()
    }

    /// Returns a reader of the keys and addresses of the allocations that change from now on.
    pub fn changes(&self) -> ChangedKeys<(AttachmentKey, IpAddr)> {
        self.changes.subscribe()
    }

    pub fn get(&self, key: &AttachmentKey) -> Option<Allocation> {
        let list = self.list.borrow();
        list.get(list.binary_search_by(|allocation| allocation.key.cmp(key)).ok()?).cloned()
    }

    /// Makes the list equal to `current`, which is sorted by key. Copies only what has changed.
    pub(crate) fn publish<'a>(&self, current: impl Iterator<Item = &'a Allocation>) {
        self.list.send_if_modified(|list| {
            let mut has_changed = false;
            let mut mark = |allocation: &Allocation| {
                self.changes.mark(&(allocation.key.clone(), allocation.address));
                has_changed = true;
            };
            let mut index = 0;
            for allocation in current {
                while list.get(index) != Some(allocation) {
                    if list.get(index).is_some_and(|old| old.key <= allocation.key) {
                        mark(&list.remove(index));
                    } else {
                        list.insert(index, allocation.clone());
                        mark(allocation);
                    }
                }
                index += 1;
            }
            list.drain(index..).for_each(|old| mark(&old));
            has_changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_added_changed_and_removed_allocations_are_marked() {
        let allocation = |(container, last): (&str, u8)| Allocation {
            key: AttachmentKey { container: container.to_owned(), interface: "eth0".to_owned() },
            address: [10, 32, 0, last].into(),
            port: None,
            generation: 1,
        };
        let allocations = Allocations::default();
        allocations.publish([("a", 1), ("b", 2), ("d", 4), ("e", 5), ("f", 6)].map(allocation).iter());

        let changes = allocations.changes();
        let current = [("b", 2), ("c", 3), ("d", 7), ("e", 5)].map(allocation);
        allocations.publish(current.iter());
        assert_eq!(*allocations.subscribe().borrow(), current);
        let marked = [("a", 1), ("c", 3), ("d", 4), ("d", 7), ("f", 6)].map(allocation);
        assert_eq!(changes.take(), marked.map(|marked| (marked.key, marked.address)).into());
    }
}
