//! Whether the cluster lets this peer give out addresses.

/// Whether this peer may give out addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    /// The peer may give out addresses. Outside Kubernetes, this is the only state.
    Confirmed,
    /// The own Node lacked the annotations of this peer and its universe. The peer waits for a confirmation from another peer.
    Unregistered,
    /// The agent's store and pods belong to another cluster.
    OtherCluster,
}

impl Membership {
    /// Returns why this peer gives out no addresses. `None` if it does.
    pub const fn refusal(self) -> Option<&'static str> {
        match self {
            Self::Confirmed => None,
            Self::Unregistered => Some(
                "no Node names this peer, so it may have been removed while it was away: no address can be given out until \
                 another peer that owns addresses is connected",
            ),
            Self::OtherCluster => Some(
                "this node's addresses come from another cluster, and pods still use them: delete these pods or reboot the \
                 node; the agent then joins this cluster as a new peer",
            ),
        }
    }

    pub fn is_confirmed(&self) -> bool {
        *self == Self::Confirmed
    }
}
