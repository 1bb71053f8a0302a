//! Makes the allocator and the topology agree on the key of each peer.
//!
//! A peer's name is derived from its key, but is shorter, so two keys can have one name. The *ring* is the
//! allocator's signed record of who owns each range of addresses.
//!
//! The allocator accepts a signature of any key that gives the signer's name. The topology binds each name to
//! one whole key, and calls every other key with that name a *rival*. So the control plane keeps signatures of
//! rivals from the allocator, and passes the keys in the ring to the topology.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_proto::peer::IpamState;
use weave_proto::{PeerKey, PeerName};

use super::ControlPlane;
use super::signers::{SignedBy, signers};
use crate::{Output, StoreOp};

/// The most names that a warning lists.
pub(super) const MAX_NAMED: usize = 16;

/// The effects of rivals on the rings, for the status.
#[derive(Debug, Default)]
pub(super) struct RingRivals {
    /// The names in which a rival has signed this peer's ring. They stay after a checkpoint has replaced the
    /// signatures.
    pub(super) accepted: BTreeSet<PeerName>,
    /// The neighbours whose last ring was ignored, each with the name in which a rival has signed it.
    pub(super) ignored: BTreeMap<PeerName, PeerName>,
    /// The hash of the allocator's state when its ring was last searched for rivals.
    searched_digest: Option<u64>,
}

impl RingRivals {
    /// Notes that a neighbour has the same ring as this peer, so that it is no longer ignored.
    pub(super) fn on_same_ring(&mut self, neighbour: PeerName) {
        self.ignored.remove(&neighbour);
    }

    /// Adds names to [`Self::accepted`], until it has [`MAX_NAMED`].
    fn note_accepted(&mut self, names: impl Iterator<Item = PeerName>) {
        for name in names {
            if self.accepted.len() >= MAX_NAMED {
                break;
            }
            self.accepted.insert(name);
        }
    }
}

/// Why a message for the allocator is ignored.
pub(super) struct RivalSignature(PeerName);

impl std::fmt::Display for RivalSignature {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the ring is signed in the name of {} with another key than that peer's", self.0)
    }
}

impl ControlPlane {
    /// Sets the keys that the Kubernetes Nodes list.
    pub fn set_node_keys(&mut self, keys: &BTreeSet<PeerKey>, now: Instant) {
        let forgotten = self.topology.set_node_keys(keys, now);
        if !forgotten.is_empty() {
            self.persist(StoreOp::ForgetPeers(forgotten));
        }
        self.ring_rivals.note_accepted(self.topology.rivals_in_ring());
        self.run_until_idle(now);
    }

    /// Passes the keys in the ring to the topology, if the ring has changed.
    pub(super) fn update_ring_keys(&mut self) {
        let digest = self.ipam.digest();
        if self.ring_rivals.searched_digest != Some(digest) {
            self.ring_rivals.searched_digest = Some(digest);
            let keys = signers(&self.ipam.state()).into_iter().map(|signer| signer.key).collect();
            self.topology.set_ring_keys(&keys);
            self.ring_rivals.note_accepted(self.topology.rivals_in_ring());
        }
    }

    /// Checks the signers of a neighbour's state, and notes for the status whether the state is ignored.
    pub(super) fn check_ring(
        &mut self,
        from: PeerName,
        state: &IpamState,
        now: Instant,
    ) -> Result<(), RivalSignature> {
        let result = self.check_signers(&signers(state), now);
        let ignored = &mut self.ring_rivals.ignored;
        ignored.retain(|peer, _| *peer != from && self.topology.link_to(*peer).is_some());
        if let Err(RivalSignature(signer)) = &result {
            ignored.insert(from, *signer);
        }
        result
    }

    /// Returns an error if a rival is among the signers, and is not tolerated.
    pub(super) fn check_signers(&self, signers: &[SignedBy], now: Instant) -> Result<(), RivalSignature> {
        for &SignedBy { name, key } in signers {
            if self.topology.is_rival(name, key) && !self.tolerates_rival(name, key, now) {
                return Err(RivalSignature(name));
            }
        }
        Ok(())
    }

    /// Returns whether a rival's signature is accepted. Two exceptions keep honest peers from ignoring each
    /// other for good:
    ///
    /// * The key is already in this peer's ring.
    /// * The signer is long absent, and no Node lists its key. A member may have two keys with one name, and
    ///   show each to other peers. Their rings must merge once it is shut out. docs/development/security.md
    ///   says what a rival gains by that.
    fn tolerates_rival(&self, name: PeerName, key: PeerKey, now: Instant) -> bool {
        let topology = &self.topology;
        topology.is_in_ring(name, key) || (topology.is_long_absent(name, now) && !topology.has_node_key(name))
    }

    /// Ends all that the data plane has agreed with a peer, because its name may be bound to another key from
    /// now on.
    pub(super) fn on_key_forgotten(&mut self, peer: PeerName) {
        // This comes first, so that no running handshake opens another session.
        self.publish_unlinked_peers(&BTreeSet::from([peer]));
        self.outputs.push_back(Output::CloseSessions(peer));
    }
}

#[cfg(test)]
mod tests;
