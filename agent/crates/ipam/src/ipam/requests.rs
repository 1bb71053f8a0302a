//! Handles requests of the local node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::SpaceMessage;

use super::{Ipam, Phase};
use crate::allocations;
use crate::api::{Allocation, Answer, Notice, Output, PortPlan, Request, RequestError, RequestId};
use crate::donation::{DonorView, RequestAction, SpaceRequester};
use crate::pending::{Operation, PendingRequest};
use crate::universe::Universe;
use crate::waiting::WaitingFor;

impl Ipam {
    /// Handles a request. The answer is an [`Output::Reply`], at once or later.
    pub fn handle_request(&mut self, id: RequestId, request: Request, now: Instant) {
        match request {
            Request::Allocate { key, port } => self.pending.push(id, Operation::Allocate { key, port }, now),
            Request::Claim { key, address, port } => {
                self.pending.push(id, Operation::Claim { key, address, port }, now);
            }
            Request::Free { key, generation } => {
                let selects = |allocation: &Allocation| {
                    allocation.key == key && generation.is_none_or(|last| allocation.generation <= last)
                };
                if generation.is_none() {
                    self.cancel_pending(|waiting| *waiting == key);
                }
                let freed = self.allocations.free(selects, now);
                self.reply(id, Ok(Answer::Freed(freed)));
            }
            Request::FreeContainer { container } => {
                self.cancel_pending(|waiting| waiting.container == container);
                let freed = self.allocations.free(|allocation| allocation.key.container == container, now);
                self.reply(id, Ok(Answer::Freed(freed)));
            }
            Request::KeepOnly { valid } => {
                let kept = |key: &AttachmentKey| valid.contains(key) || allocations::is_reserved(key);
                let freed = self.allocations.free(|allocation| !kept(&allocation.key), now);
                self.reply(id, Ok(Answer::Freed(freed)));
            }
            Request::Lookup { key } => {
                let found = self.allocations.get(&key).cloned();
                self.reply(id, Ok(Answer::Found(found)));
            }
            Request::RemovePeer { peer } => self.remove_peer(id, peer, now),
            Request::Leave => self.pending.push(id, Operation::Leave, now),
        }
        self.process(now);
    }

    /// Cancels a request that is not answered yet.
    pub fn handle_cancel(&mut self, request: RequestId, now: Instant) {
        self.pending.take(|waiting| waiting.request == request);
        self.process(now);
    }

    pub(super) fn reply(&mut self, request: RequestId, result: Result<Answer, RequestError>) {
        self.outputs.push(Output::Reply { request, result });
    }

    /// Cancels the requests for these keys.
    fn cancel_pending(&mut self, selects: impl Fn(&AttachmentKey) -> bool) {
        for waiting in self.pending.take(|waiting| waiting.operation.key().is_some_and(&selects)) {
            if let Some(key) = waiting.operation.key().cloned() {
                self.reply(waiting.request, Err(RequestError::Cancelled(key)));
            }
        }
    }

    /// Answers every request that can be answered now, and asks other peers for addresses if necessary.
    pub(super) fn process_pending(&mut self, now: Instant) {
        if let Some(heir) = self.removed() {
            for waiting in self.pending.take(|_| true) {
                self.reply(waiting.request, Err(RequestError::Removed { heir }));
            }
        }
        self.answer_existing();
        self.process_departure(now);
        if self.is_in_doubt() || self.departure.is_some() {
            // This peer asks nobody, and waits for no answer.
            self.space_requester = SpaceRequester::default();
            return;
        }
        self.process_claims(now);
        while self.pending.wants_address()
            && let Some(address) = self.allocations.space().next_free(now)
        {
            self.allocate_first(address);
        }
        self.request_space(now);
    }

    /// Answers requests of keys that have an address already. This works before the first split, too.
    pub(super) fn answer_existing(&mut self) {
        let allocations = &self.allocations;
        let known = |waiting: &PendingRequest| match &waiting.operation {
            Operation::Allocate { key, .. } => allocations.get(key).is_some(),
            Operation::Claim { key, address, .. } => {
                allocations.get(key).is_some_and(|found| found.address == *address)
            }
            Operation::Remove { .. } | Operation::Leave => false,
        };
        for waiting in self.pending.take(known) {
            let (key, port) = match waiting.operation {
                Operation::Allocate { key, port } | Operation::Claim { key, port, .. } => (key, port),
                Operation::Remove { .. } | Operation::Leave => continue,
            };
            if let Some(allocation) = self.allocations.renew(&key, port) {
                self.reply(waiting.request, Ok(Answer::Allocated { allocation, fresh: false }));
            }
        }
    }

    /// Gives the free `address` to the request that has waited longest.
    fn allocate_first(&mut self, address: IpAddr) {
        if let Some((request, key, port)) = self.pending.take_allocate() {
            let result = self.allocate(key, address, port);
            self.reply(request, Ok(result));
            // The same key may have a second request.
            self.answer_existing();
        }
    }

    pub(super) fn allocate(&mut self, key: AttachmentKey, address: IpAddr, port: Option<PortPlan>) -> Answer {
        Answer::Allocated { allocation: self.allocations.allocate(key, address, port), fresh: true }
    }

    /// Asks other peers for addresses if this peer needs some.
    fn request_space(&mut self, now: Instant) {
        let Some(universe) = self.universe_id().filter(|_| self.removed().is_none()) else {
            // A removed peer asks nobody, and waits for no answer.
            self.space_requester = SpaceRequester::default();
            return;
        };
        let donors = self.donors();
        loop {
            let view = DonorView {
                donors: &donors,
                owned: self.allocations.space().owned(),
                need: self.pending.wants_address(),
                has_quarantined: self.allocations.space().oldest().is_some(),
            };
            match self.space_requester.next(&view, &mut self.rng, now) {
                RequestAction::Wait => return,
                RequestAction::Request { donor, token, want } => {
                    let body = SpaceMessage::SpaceRequest { token, universe, want };
                    self.outputs.push(Output::Directed { to: donor, body });
                    return;
                }
                RequestAction::CutQuarantine => {
                    let Some(address) = self.allocations.space().oldest() else { return };
                    self.outputs.push(Output::Notify(Notice::QuarantineCut(address)));
                    self.allocate_first(address);
                }
            }
        }
    }

    /// Answers the requests that have timed out.
    pub(super) fn expire(&mut self, now: Instant) {
        for waiting in self.pending.take(|waiting| waiting.until <= now) {
            let error = self.expiry(&waiting.operation);
            self.reply(waiting.request, Err(error));
        }
    }

    fn expiry(&self, pending: &Operation) -> RequestError {
        let object = match pending {
            Operation::Allocate { key, .. } | Operation::Claim { key, .. } => key.to_string(),
            Operation::Remove { peer } => format!("the removal of {peer}"),
            Operation::Leave => "the handover of this peer's addresses".to_owned(),
        };
        let waiting_for = self.waiting_for(pending);
        match (&self.phase, pending) {
            (Phase::Electing(_), _) => RequestError::NotReady { object, waiting_for },
            (Phase::Founded(_), Operation::Remove { .. } | Operation::Leave) => {
                RequestError::TimedOut { object, waiting_for }
            }
            (Phase::Founded(_), Operation::Claim { address, .. }) => {
                RequestError::TimedOut { object: format!("the claim of {address} for {object}"), waiting_for }
            }
            (Phase::Founded(_), Operation::Allocate { .. }) => {
                if self.space_requester.pending_donor().is_some() {
                    RequestError::TimedOut { object: format!("an address for {object}"), waiting_for }
                } else {
                    RequestError::NoSpace { object, waiting_for }
                }
            }
        }
    }

    /// Returns what a request waits for.
    pub(crate) fn waiting_for(&self, pending: &Operation) -> WaitingFor {
        match pending {
            Operation::Remove { .. } => self.founded().map_or(WaitingFor::Ring, Universe::waiting_for),
            Operation::Leave => WaitingFor::Ring,
            Operation::Allocate { .. } => self.waiting_for_address(),
            Operation::Claim { address, .. } => match self.owner_of(*address) {
                Some(owner) if self.reaches(owner) => WaitingFor::Donor(owner),
                Some(owner) => WaitingFor::Owner(owner),
                None => self.waiting_for_address(),
            },
        }
    }

    /// Returns what a request for an address waits for.
    pub(crate) fn waiting_for_address(&self) -> WaitingFor {
        match (&self.phase, self.space_requester.pending_donor()) {
            (Phase::Electing(election), _) => election.waiting_for(&self.reachable()),
            (Phase::Founded(_), _) if self.is_in_doubt() => WaitingFor::Neighbours,
            (Phase::Founded(_), Some(donor)) => WaitingFor::Donor(donor),
            (Phase::Founded(_), None) => WaitingFor::Space { unreachable: self.owners_out_of_reach() },
        }
    }

    fn owners_out_of_reach(&self) -> BTreeSet<PeerName> {
        let owners = self.founded().into_iter().flat_map(|founded| founded.ring.owners());
        owners.copied().filter(|owner| !self.reaches(*owner)).collect()
    }
}
