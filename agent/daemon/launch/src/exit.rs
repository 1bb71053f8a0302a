//! The ways in which an agent ends without a failure.

use weave_controllers::mesh_settings::restart::Restart;

/// Why the agent ends. [`launch`](crate::launch) acts on it, after all tasks have ended.
#[derive(Debug)]
pub(crate) enum Exit {
    /// A signal, `weave stop` or `weave reset` has stopped the agent. The process ends.
    Stop,
    /// The agent starts again in the same process, with other settings of the mesh or with a restored backup.
    Restart(Restart),
    /// A successor takes the node over. The process waits until the store is free again.
    StandBy,
    /// The mesh has removed this peer. The agent archives its store, and starts again as a new peer.
    NewIdentity,
}

impl Exit {
    /// Returns whether commands and the CNI plugin should wait for the next agent.
    pub(crate) const fn keeps_clients_waiting(&self) -> bool {
        match self {
            Self::Restart(_) | Self::StandBy => true,
            Self::Stop | Self::NewIdentity => false,
        }
    }
}
