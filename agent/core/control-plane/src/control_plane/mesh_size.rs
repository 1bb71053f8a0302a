//! Tells a small mesh from a large one, in which the control plane batches the changes of other peers.

use weave_topology::Topology;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MeshSize {
    Small,
    /// Too large for links between all peers.
    Large,
}

impl MeshSize {
    pub(super) const fn of(topology: &Topology) -> Self {
        if topology.is_large() { Self::Large } else { Self::Small }
    }
}
