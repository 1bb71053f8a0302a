//! Lists who has signed the parts of the allocator's state, so that [`super::keys`] can check their keys.
//!
//! A *donation* passes free addresses from its *giver* to another peer. A *removal* takes the addresses of a
//! peer that is gone. A *checkpoint* sums up both, once the owners' signed *opinions* approve it.

use weave_proto::peer::IpamState;
use weave_proto::peer::checkpoint::Base;
use weave_proto::peer::ipam::{Donation, IpamPhase, Removal};
use weave_proto::{PeerKey, PeerName};

/// A peer that is said to have signed, and the key in that signature.
#[derive(Debug, Clone, Copy)]
pub(super) struct SignedBy {
    pub(super) name: PeerName,
    pub(super) key: PeerKey,
}

/// Returns the signers of all signatures in a state.
pub(super) fn signers(state: &IpamState) -> Vec<SignedBy> {
    let Some(universe) = state.universe_state() else { return Vec::new() };
    let mut signers = givers(&universe.donations);
    for removal in universe.removals.values() {
        // The allocator ignores removals that are not decided.
        if let Removal::Decided(decision) = removal {
            for (peer, signature) in &decision.acknowledged {
                signers.push(SignedBy { name: *peer, key: signature.key });
            }
        }
    }

    let IpamPhase::Checkpointed(state) = &state.phase else { return signers };
    if let Base::Checkpoint(signed) = &state.base {
        for (peer, signature) in &signed.signatures {
            signers.push(SignedBy { name: *peer, key: signature.key });
        }
        signers.extend(givers(&signed.evidence));
    }
    for (peer, opinion) in &state.opinions {
        signers.push(SignedBy { name: *peer, key: opinion.signature.key });
        if let Some(approval) = opinion.stance.approval {
            signers.push(SignedBy { name: *peer, key: approval.key });
        }
    }
    signers
}

/// Returns the givers of donations.
pub(super) fn givers(donations: &[Donation]) -> Vec<SignedBy> {
    donations.iter().map(|donation| SignedBy { name: donation.giver, key: donation.signature.key }).collect()
}
