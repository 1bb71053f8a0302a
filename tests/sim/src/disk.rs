//! Simulates the store of a peer. It loses only uncommitted changes when the peer crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_control_plane::{OutsideMachines, SavedTrust, StoreOp};
use weave_members::StoredLists;
use weave_paths::SavedPath;
use weave_proto::PeerName;
use weave_proto::peer::IpamState;
use weave_proto::peer::members::{MemberRequest, PolicyBundle};
use weave_simnet::IpamDisk;
use weave_topology::{SavedPeer, Target};

/// The content of a peer's store.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    /// How often the peer has started.
    pub starts: u64,
    /// The targets that the operator has set, if any.
    pub targets: Option<Vec<Target>>,
    pub(crate) ipam: IpamDisk,
    pub(crate) peers: BTreeMap<PeerName, SavedPeer>,
    pub(crate) paths: BTreeMap<PeerName, SavedPath>,
    pub(crate) outside: OutsideMachines,
    pub(crate) trust: SavedTrust,
    /// The member lists of a locked mesh.
    pub members: StoredLists,
    pub(crate) policies: Option<Arc<PolicyBundle>>,
    pub(crate) has_admin_key: bool,
    pub(crate) request: Option<MemberRequest>,
    /// All revocations that an agent with this disk has ever reported. Only the invariants read them.
    pub(crate) known_revocations: BTreeSet<PeerName>,
}

impl Disk {
    /// Returns the addresses that the node has given out.
    pub fn addresses(&self) -> Vec<std::net::IpAddr> {
        self.ipam.allocations.values().map(|allocation| allocation.address).collect()
    }

    /// Returns the allocator's stored state.
    pub const fn ipam_state(&self) -> Option<&IpamState> {
        self.ipam.state.as_ref()
    }

    /// Returns whether the address of one of these peers is stored.
    pub fn knows_any(&self, mut peers: impl Iterator<Item = PeerName>) -> bool {
        peers.any(|peer| self.peers.contains_key(&peer))
    }

    /// Returns a copy with the member lists of an `earlier` one.
    #[must_use]
    pub fn with_lists_of(&self, earlier: &Self) -> Self {
        Self {
            members: earlier.members.clone(),
            known_revocations: earlier.known_revocations.clone(),
            ..self.clone()
        }
    }

    /// Stores the changes of one transaction.
    pub fn commit(&mut self, ops: Vec<StoreOp>) {
        for op in ops {
            match op {
                StoreOp::Ipam(op) => self.ipam.write(op),
                StoreOp::Targets(targets) => self.targets = Some(targets),
                StoreOp::ForgetPeers(names) => {
                    self.peers.retain(|name, _| !names.contains(name));
                    self.paths.retain(|name, _| !names.contains(name));
                }
                StoreOp::Outside(machines) => self.outside = machines,
                StoreOp::Trust(trust) => self.trust = trust,
                StoreOp::Members(lists) => self.members = lists,
                StoreOp::Policies(bundle) => self.policies = Some(bundle),
                StoreOp::Path(path) => drop(self.paths.insert(path.peer, path)),
                StoreOp::Peers(peers) => self.peers.extend(peers.into_iter().map(|peer| (peer.name, peer))),
            }
        }
    }
}
