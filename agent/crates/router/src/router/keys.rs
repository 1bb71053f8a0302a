//! Makes the allocator and the topology agree on the key of each peer.
//!
//! The allocator accepts a signature of any key that gives the signer's name. The topology binds each name to one whole key, and
//! calls every other key with that name a *rival*. So the router keeps signatures of rivals from the allocator, and passes the
//! keys in the ring to the topology.

use std::collections::BTreeSet;
use std::time::Instant;

use weave_proto::peer::IpamState;
use weave_proto::peer::checkpoint::Base;
use weave_proto::peer::ipam::{Donation, IpamPhase, Removal};
use weave_proto::{PeerKey, PeerName};

use super::Router;
use crate::{Output, StoreOp};

/// A peer that is said to have signed, and the key in that signature.
pub(super) type SignedBy = (PeerName, PeerKey);

/// Why a message for the allocator is ignored.
pub(super) struct RivalSignature(PeerName);

impl std::fmt::Display for RivalSignature {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the ring is signed in the name of {} with another key than that peer's", self.0)
    }
}

impl Router {
    /// Sets the keys that the Kubernetes Nodes list.
    pub fn set_node_keys(&mut self, keys: &BTreeSet<PeerKey>, now: Instant) {
        let forgotten = self.topology.set_node_keys(keys, now);
        if !forgotten.is_empty() {
            self.persist(StoreOp::ForgetPeers(forgotten));
        }
        self.run_until_idle(now);
    }

    /// Passes the keys in the ring to the topology, if the ring has changed.
    pub(super) fn update_ring_keys(&mut self) {
        let digest = Some(self.ipam.digest());
        if self.ring_keys_at_digest != digest {
            self.ring_keys_at_digest = digest;
            let keys = signers(&self.ipam.state()).into_iter().map(|(_, key)| key).collect();
            self.topology.set_ring_keys(&keys);
        }
    }

    /// Returns an error if a rival is among the signers. Two exceptions keep honest peers from ignoring each other for good:
    ///
    /// * The key is already in this peer's ring.
    /// * The signer is long absent. A member may have two keys with one name, and show each to other peers. Their rings must
    ///   merge once it is shut out. SECURITY.md says what a rival gains by that.
    pub(super) fn check_signers(&self, signers: &[SignedBy], now: Instant) -> Result<(), RivalSignature> {
        for &(name, key) in signers {
            let topology = &self.topology;
            if !topology.is_in_ring(name, key)
                && topology.is_rival(name, key)
                && !topology.is_long_absent(name, now)
            {
                return Err(RivalSignature(name));
            }
        }
        Ok(())
    }

    /// Ends all that the data plane has agreed with a peer, because its name may be bound to another key from now on.
    pub(super) fn on_key_forgotten(&mut self, peer: PeerName) {
        // This comes first, so that no running handshake opens another session.
        self.publish_unlinked_peers(&BTreeSet::from([peer]));
        self.outputs.push_back(Output::CloseSessions(peer));
    }

    /// Returns a warning if rivals have appeared.
    pub(super) fn rival_warning(&self) -> Option<String> {
        let describe = |name: PeerName| match self.nickname(name) {
            Some(nickname) => format!("{name}({nickname})"),
            None => name.to_string(),
        };
        let names: Vec<String> = self.topology.contested_names().into_iter().map(describe).collect();
        (!names.is_empty()).then(|| {
            format!(
                "a second key has claimed the name of {}, and is refused: a member may try to pose as another peer; see \
                 \"Names and keys\" in SECURITY.md",
                names.join(", ")
            )
        })
    }
}

/// Returns the givers of donations.
pub(super) fn givers(donations: &[Donation]) -> Vec<SignedBy> {
    donations.iter().map(|donation| (donation.giver, donation.signature.key)).collect()
}

/// Returns the signers of all signatures in a state.
pub(super) fn signers(state: &IpamState) -> Vec<SignedBy> {
    let Some(universe) = state.founded() else { return Vec::new() };
    let mut signers = givers(&universe.donations);
    for removal in universe.removals.values() {
        // The allocator ignores removals that are not decided.
        if let Removal::Decided(decision) = removal {
            signers.extend(decision.acknowledged.iter().map(|(peer, signature)| (*peer, signature.key)));
        }
    }
    let IpamPhase::Checkpointed(state) = &state.phase else { return signers };
    if let Base::Checkpoint(signed) = &state.base {
        signers.extend(signed.signatures.iter().map(|(peer, signature)| (*peer, signature.key)));
        signers.extend(givers(&signed.evidence));
    }
    for (peer, opinion) in &state.opinions {
        signers.push((*peer, opinion.signature.key));
        signers.extend(opinion.stance.approval.map(|approval| (*peer, approval.key)));
    }
    signers
}

#[cfg(test)]
mod tests;
