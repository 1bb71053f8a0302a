//! Gives a container the address that the operator has chosen.
//!
//! Packets go to the peer that owns their destination. So if another peer owns the address, it must donate it first:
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

use rand::Rng as _;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::SpaceMessage;
use weave_proto::peer::ipam::SpaceNeed;
use weave_proto::{AddressRange, PeerName};

use super::Ipam;
use crate::api::{ClaimConflict, Output, RequestError};
use crate::donation::DONOR_TIMEOUT;
use crate::pending::{Operation, PendingRequest};
use crate::space::Unavailable;

/// The most single addresses that were donated. Each splits a range into up to 20 routes on every node. The ring
/// must also keep room for donations to new nodes.
pub(super) const MAX_MOVED_ADDRESSES: usize = 1024;

/// A request to the owner of a claimed address.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClaimRequest {
    owner: PeerName,
    /// Identifies the request in the reply. It stays the same in repetitions, so that a slow denial counts.
    token: u64,
    repeat_at: Instant,
}

impl Ipam {
    /// Answers the claims that this peer can decide, and asks the owners of the other addresses.
    pub(super) fn process_claims(&mut self, now: Instant) {
        let claims = self.pending.iter().filter(|waiting| waiting.operation.claimed().is_some());
        let mut foreign = BTreeSet::new();
        for PendingRequest { request, operation, .. } in claims.cloned().collect::<Vec<_>>() {
            let Operation::Claim { key, address, port } = operation else { continue };
            let conflict = self.claim_conflict(&key, address);
            if conflict.is_none() && !self.allocations.space().owns(address) {
                foreign.insert(address);
            } else if !self.pending.take(|waiting| waiting.request == request).is_empty() {
                let result = match conflict {
                    Some(reason) => Err(RequestError::Conflict { address, reason }),
                    None => Ok(self.allocate(key, address, port)),
                };
                self.reply(request, result);
                // The same key may have a second request.
                self.answer_existing();
            }
        }
        self.claim_requests.retain(|address, _| foreign.contains(address));
        foreign.into_iter().for_each(|address| self.ask_owner(address, now));
    }

    /// Returns why `key` cannot have the address. `None` if it is free, or if its owner must decide.
    fn claim_conflict(&self, key: &AttachmentKey, address: IpAddr) -> Option<ClaimConflict> {
        let range = self.config.universe;
        if let Some(found) = self.allocations.get(key) {
            return Some(ClaimConflict::HasAnother(found.address));
        }
        if !range.contains(address) {
            return Some(ClaimConflict::Outside(range));
        }
        match self.allocations.space().available(address).err()? {
            Unavailable::Reserved => Some(ClaimConflict::Reserved(range)),
            Unavailable::Taken => {
                Some(ClaimConflict::Held(self.allocations.holder(address).unwrap_or(key).clone()))
            }
            Unavailable::Foreign => {
                (!self.may_move(address)).then_some(ClaimConflict::TooManyMoved(MAX_MOVED_ADDRESSES))
            }
        }
    }

    /// Returns whether the ring has room for this single address. One that has moved before adds no routes.
    pub(super) fn may_move(&self, address: IpAddr) -> bool {
        let blocks = self.ring().into_iter().flat_map(|ring| ring.donations()).map(|donation| donation.block);
        let spans = self.ring().into_iter().flat_map(|ring| ring.spans()).map(|(span, _)| span);
        let moved = blocks.map(AddressRange::from).chain(spans).filter(|span| span.len() == 1);
        let moved: BTreeSet<IpAddr> = moved.map(AddressRange::first).collect();
        moved.len() < MAX_MOVED_ADDRESSES || moved.contains(&address)
    }

    /// Sends a request to the owner of an address, unless it may still reply to the last one.
    fn ask_owner(&mut self, address: IpAddr, now: Instant) {
        let owner = self.owner_of(address).filter(|owner| self.peers.contains_key(owner));
        let Some((owner, universe)) = owner.zip(self.universe_id()) else { return };
        let token = match self.claim_requests.get(&address).filter(|sent| sent.owner == owner) {
            Some(sent) if now < sent.repeat_at => return,
            Some(sent) => sent.token,
            None => self.rng.random(),
        };
        self.claim_requests.insert(address, ClaimRequest { owner, token, repeat_at: now + DONOR_TIMEOUT });
        let body = SpaceMessage::SpaceRequest { token, universe, want: SpaceNeed::Address(address) };
        self.outputs.push(Output::Directed { to: owner, body });
    }

    /// Fails the claims whose request the owner has denied.
    pub(super) fn on_claim_denied(&mut self, from: PeerName, token: u64) {
        let denied = self.claim_requests.iter().find(|(_, sent)| (sent.owner, sent.token) == (from, token));
        let Some((&address, _)) = denied else { return };
        for waiting in self.pending.take(|waiting| waiting.operation.claimed() == Some(address)) {
            let reason = ClaimConflict::Denied(from);
            self.reply(waiting.request, Err(RequestError::Conflict { address, reason }));
        }
    }

    /// Returns when the next request is repeated.
    pub(super) fn claim_deadline(&self, now: Instant) -> Option<Instant> {
        self.claim_requests.values().map(|sent| sent.repeat_at).filter(|at| *at > now).min()
    }
}
