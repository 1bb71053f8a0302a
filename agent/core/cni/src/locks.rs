//! Locks that let requests for the same attachment run one after the other.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use weave_os::sync::lock;
use weave_proto::local::cni::AttachmentKey;

type Locks = Arc<Mutex<BTreeMap<AttachmentKey, Arc<AsyncMutex<()>>>>>;

/// One lock for each attachment that a request uses or waits for.
#[derive(Debug, Default)]
pub(super) struct KeyLocks(Locks);

/// The lock of one attachment. Requests get it in the order in which they asked.
#[derive(Debug)]
pub(super) struct KeyGuard {
    key: AttachmentKey,
    locks: Locks,
    /// `None` while the request waits for its turn.
    held: Option<OwnedMutexGuard<()>>,
}

impl KeyLocks {
    pub(super) async fn lock(&self, key: &AttachmentKey) -> KeyGuard {
        let mutex = Arc::clone(lock(&self.0).entry(key.clone()).or_default());
        // Created before the wait. So the entry is also removed if the request is cancelled while it waits.
        let mut guard = KeyGuard { key: key.clone(), locks: Arc::clone(&self.0), held: None };
        guard.held = Some(mutex.lock_owned().await);
        guard
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let mut locks = lock(&self.locks);
        // The held guard refers to the mutex, too, so it must go before the references are counted.
        self.held = None;
        // If only the map refers to the lock, no request uses it or waits for it.
        if locks.get(&self.key).is_some_and(|mutex| Arc::strong_count(mutex) == 1) {
            locks.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests;
