//! Gives a container the address that the operator has chosen.
//!
//! Such a request is a *claim*. Packets go to the peer that owns their destination. So if another peer owns
//! the address, that peer must donate it first:
//!
//! | the asked peer | its reply | the claim |
//! |---|---|---|
//! | owns the address, which is free | its state, with the donation | succeeds |
//! | owns the address, which is in use | a denial | fails |
//! | does not own the address | its state | goes to the owner that the merged ring names |
//! | cannot be reached | | waits until the request times out |

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::ipam::SpaceNeed;
use weave_proto::{AddressRange, PeerName};

use super::Ipam;
use super::requests::{Operation, Pending};
use crate::api::{Answer, ClaimConflict, RequestError};
use crate::donation::OpenRequest;

/// Limits the number of single addresses that have moved between peers. Each splits a range into up to 20
/// routes on every node. The ring must also keep room for donations to new nodes.
pub(super) const MAX_MOVED_ADDRESSES: usize = 1024;

impl Ipam {
    /// Answers the waiting claims that this peer can decide. For the others, asks the owners of the
    /// addresses.
    pub(super) fn process_claims(&mut self, now: Instant) {
        self.answer_pending(|ipam, waiting| {
            let Operation::Address { key, claimed: Some(address), port } = &waiting.operation else {
                return None;
            };
            // An earlier request of the same key may have got the address just now.
            if let Some(renewed) = ipam.renew(&waiting.operation) {
                return Some(renewed);
            }

            let address = *address;
            if let Some(reason) = ipam.claim_conflict(key, address) {
                return Some(Err(RequestError::Conflict { address, reason }));
            }
            if !ipam.allocations.space.owns(address) {
                ipam.ask_owner(address, waiting, now);
                return None;
            }
            let allocation = ipam.allocations.allocate(key.clone(), address, port.clone());
            Some(Ok(Answer::Allocated { allocation, fresh: true }))
        });
    }

    /// Asks the owner of `address` to donate it, unless the owner is out of reach or still has time to
    /// answer.
    fn ask_owner(&mut self, address: IpAddr, claim: &mut Pending, now: Instant) {
        let Some(owner) = self.owner_of(address) else { return };
        if !self.peers.contains_key(&owner) {
            return;
        }

        let want = SpaceNeed::Address(address);
        if let Some(request) = OpenRequest::next_attempt(claim.asked, owner, want, &mut self.rng, now) {
            claim.asked = Some(request);
            self.send_request(request);
        }
    }

    /// Returns why `key` cannot have the address. `None` if it is free, or if its owner must decide.
    fn claim_conflict(&self, key: &AttachmentKey, address: IpAddr) -> Option<ClaimConflict> {
        let range = self.config.range;
        if let Some(found) = self.allocations.by_key.get(key) {
            return Some(ClaimConflict::HasAnother(found.address));
        }
        if !range.contains(address) {
            return Some(ClaimConflict::Outside(range));
        }
        if let Some(holder) = self.allocations().find(|allocation| allocation.address == address) {
            return Some(ClaimConflict::Held(holder.key.clone()));
        }
        if self.allocations.space.is_reserved(address) {
            return Some(ClaimConflict::Reserved(range));
        }
        if !self.allocations.space.owns(address) && !self.may_move(address) {
            return Some(ClaimConflict::TooManyMoved(MAX_MOVED_ADDRESSES));
        }
        None
    }

    /// Returns whether the ring has room for this single address. One that has moved before adds no routes.
    pub(super) fn may_move(&self, address: IpAddr) -> bool {
        let Some(founded) = self.founded() else { return true };
        let donated = founded.ring.donations().map(|donation| AddressRange::from(donation.block));
        // After a checkpoint, a moved address has no donation any more, only its entry.
        let ranges = donated.chain(founded.ring.spans().map(|(span, _)| span));
        let moved: BTreeSet<IpAddr> =
            ranges.filter(|range| range.len() == 1).map(AddressRange::first).collect();
        moved.len() < MAX_MOVED_ADDRESSES || moved.contains(&address)
    }

    /// Fails the claim whose request the owner has denied.
    pub(super) fn on_claim_denied(&mut self, from: PeerName, token: u64) {
        self.answer_pending(|_, waiting| {
            let Operation::Address { claimed: Some(address), .. } = waiting.operation else { return None };
            if !waiting.asked?.is_answered_by(from, token) {
                return None;
            }
            Some(Err(RequestError::Conflict { address, reason: ClaimConflict::Denied(from) }))
        });
    }
}
