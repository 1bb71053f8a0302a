//! Tells the readers of a large table which of its entries have changed, so that they need not read the others.
//!
//! The writer changes an entry, marks its key, and then wakes the readers. A reader takes the keys, and then reads
//! these entries. So it may read an entry twice, but misses no change.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};

use crate::sync::lock;

type Keys<K> = Mutex<BTreeSet<K>>;

/// The writer's end. Its clones share their readers.
#[derive(Debug, Clone)]
pub struct ChangeFeed<K>(Arc<Mutex<Vec<Weak<Keys<K>>>>>);

/// The keys that one reader has not taken yet. Its clones share them.
#[derive(Debug, Clone)]
pub struct ChangedKeys<K>(Arc<Keys<K>>);

impl<K> Default for ChangeFeed<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Ord + Clone> ChangeFeed<K> {
    /// Adds a reader, which gets the keys of all later changes.
    pub fn subscribe(&self) -> ChangedKeys<K> {
        let keys = Arc::default();
        lock(&self.0).push(Arc::downgrade(&keys));
        ChangedKeys(keys)
    }

    /// Reports that an entry was added, changed or removed.
    pub fn mark(&self, key: &K) {
        lock(&self.0).retain(|reader| {
            let Some(keys) = reader.upgrade() else { return false };
            lock(&keys).insert(key.clone());
            true
        });
    }
}

impl<K> ChangedKeys<K> {
    /// Returns the keys that were marked since the last call.
    pub fn take(&self) -> BTreeSet<K> {
        std::mem::take(&mut lock(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reader_takes_each_later_key_once() {
        let feed = ChangeFeed::default();
        let early = feed.subscribe();
        feed.mark(&1);
        let late = feed.subscribe();
        feed.mark(&2);
        feed.mark(&2);
        assert_eq!((early.take(), late.take()), ([1, 2].into(), [2].into()));
        assert!(early.take().is_empty());
    }
}
