//! Lets new pods wait while policies exist that the agent cannot enforce yet.
//!
//! In a large cluster, an agent waits a while before it lists the pods from the API server. It cannot enforce policies without
//! that list, so `kube::policies` keeps the gate closed meanwhile. The ADD of a new pod waits at the gate, and its arrival
//! makes the agent begin the list at once.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// How long after an ADD `wait_for_new_pod` still returns at once. It covers the time that an agent needs to begin a list.
const NEW_POD_LIFETIME: Duration = Duration::from_secs(10);

/// The gate that each ADD, the CNI request for a new pod, passes. Its copies are the same gate.
#[derive(Debug, Clone, Default)]
pub struct AttachGate {
    last_arrival: watch::Sender<Option<Instant>>,
    /// Each receiver keeps the gate closed.
    holds: watch::Sender<()>,
}

impl AttachGate {
    /// Closes the gate until the result is dropped.
    #[must_use = "the gate opens when the result is dropped"]
    pub fn hold(&self) -> impl Send + use<> {
        self.holds.subscribe()
    }

    /// Reports a new pod, and returns when the gate is open.
    pub async fn pass(&self) {
        self.last_arrival.send_replace(Some(Instant::now()));
        self.holds.closed().await;
    }

    /// Returns when a pod arrives, or at once if one has just arrived.
    pub async fn wait_for_new_pod(&self) {
        let is_recent = |arrival: &Option<Instant>| arrival.is_some_and(|at| at.elapsed() < NEW_POD_LIFETIME);
        // `self` has the sender, so the channel stays open.
        let _ = self.last_arrival.subscribe().wait_for(is_recent).await;
    }
}
