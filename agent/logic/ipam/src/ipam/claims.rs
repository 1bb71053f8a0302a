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
use super::requests::{Operation, Pending, Reply};
use crate::api::{Answer, ClaimConflict, RequestError};
use crate::donation::OpenRequest;
use crate::space::Unavailable;

/// Limits the number of single addresses that have moved between peers. Each splits a range into up to 20
/// routes on every node. The ring must also keep room for donations to new nodes.
pub(super) const MAX_MOVED_ADDRESSES: usize = 1024;

impl Ipam {
    /// Returns the reply to a claim if this peer can decide it. Otherwise asks the owner of the address.
    /// Returns `None` for a request that is no claim.
    pub(super) fn claim(&mut self, waiting: &mut Pending, now: Instant) -> Option<Reply> {
        let Operation::Address { key, claimed, port } = &waiting.operation else { return None };
        let address = (*claimed)?;

        if let Some(reason) = self.claim_conflict(key, address) {
            // An earlier request of the same key may have got the address just now.
            if let Some(renewed) = self.renew(&waiting.operation) {
                return Some(renewed);
            }
            return Some(Err(RequestError::Conflict { address, reason }));
        }
        if self.allocations.space.owns(address) {
            let allocation = self.allocations.allocate(key.clone(), address, port.clone());
            return Some(Ok(Answer::Allocated { allocation, fresh: true }));
        }

        self.ask_owner(address, &mut waiting.asked, now);
        None
    }

    /// Asks the owner of `address` to donate it, if the owner is in reach and the `last` request to it has
    /// timed out.
    fn ask_owner(&mut self, address: IpAddr, last: &mut Option<OpenRequest>, now: Instant) {
        let Some(owner) = self.owner_of(address) else { return };
        if !self.peers.contains_key(&owner) {
            return;
        }

        let want = SpaceNeed::Address(address);
        if let Some(request) = OpenRequest::repeat_if_due(last, owner, want, &mut self.rng, now) {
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
        match self.allocations.space.available(address) {
            Ok(()) => None,
            Err(Unavailable::Reserved) => Some(ClaimConflict::Reserved(range)),
            Err(Unavailable::Taken) => {
                let holder = self.allocations().find(|allocation| allocation.address == address)?;
                Some(ClaimConflict::Held(holder.key.clone()))
            }
            Err(Unavailable::Foreign) if self.may_move(address) => None,
            Err(Unavailable::Foreign) => Some(ClaimConflict::TooManyMoved(MAX_MOVED_ADDRESSES)),
        }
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
