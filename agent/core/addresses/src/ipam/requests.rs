//! Handles requests of the local node: to allocate, free or look up an address, to remove a peer, or to leave
//! the mesh.
//!
//! A request that cannot be answered yet is tried again after every event, in the order of arrival. No
//! request waits longer than [`REQUEST_TIMEOUT`]. Then the container runtime gets an error with the reason,
//! and can try again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::{MAX_PEERS, SpaceMessage};

use super::Ipam;
use crate::api::{Allocation, Answer, Notice, Output, PortPlan, Request, RequestError, RequestId};
use crate::donation::{DonorView, OpenRequest, RequestAction, SpaceRequester};

/// How long a request may wait. Long enough for an election among peers that start, and for a few donors that
/// do not answer. Much shorter than the two to four minutes that the kubelet waits for a CNI call.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type Reply = Result<Answer, RequestError>;

/// A request that is not answered yet.
#[derive(Debug, Clone)]
pub(super) struct Pending {
    id: RequestId,
    pub(super) operation: Operation,
    pub(super) until: Instant,
    /// The last message to the owner of a claimed address, or to the peer that gets all addresses when this
    /// one leaves.
    pub(super) asked: Option<OpenRequest>,
}

/// What a request waits for.
#[derive(Debug, Clone)]
pub(super) enum Operation {
    Address { key: AttachmentKey, claimed: Option<IpAddr>, port: Option<PortPlan> },
    Remove(PeerName),
    Leave,
}

impl Ipam {
    /// Handles a request. The answer is an [`Output::Reply`], at once or later.
    pub fn handle_request(&mut self, id: RequestId, request: Request, now: Instant) {
        match request {
            Request::Allocate { key, port } => {
                self.enqueue(id, Operation::Address { key, claimed: None, port }, now);
            }
            Request::Claim { key, address, port } => {
                self.enqueue(id, Operation::Address { key, claimed: Some(address), port }, now);
            }
            Request::Free { key, generation } => {
                // A generation names an earlier allocation, so it concerns no request that still waits.
                if generation.is_none() {
                    self.cancel_pending(|waiting| *waiting == key);
                }
                let selects = |held: &Allocation| {
                    held.key == key && generation.is_none_or(|last| held.generation <= last)
                };
                self.free(id, selects, now);
            }
            Request::FreeContainer { container } => {
                self.cancel_pending(|waiting| waiting.container == container);
                self.free(id, |held| held.key.container == container, now);
            }
            Request::KeepOnly { valid } => {
                self.free(id, |held| !valid.contains(&held.key) && !held.key.is_reserved(), now);
            }
            Request::Lookup { key } => {
                self.reply(id, Ok(Answer::Found(self.allocations.by_key.get(&key).cloned())));
            }
            Request::RemovePeer { peer } => self.remove_peer(id, peer, now),
            Request::Leave => self.enqueue(id, Operation::Leave, now),
        }
        self.process(now);
    }

    /// Drops a request that is not answered yet. It gets no reply.
    pub fn handle_cancel(&mut self, request: RequestId, now: Instant) {
        self.pending.retain(|waiting| waiting.id != request);
        self.process(now);
    }

    pub(super) fn enqueue(&mut self, id: RequestId, operation: Operation, now: Instant) {
        self.pending.push(Pending { id, operation, until: now + REQUEST_TIMEOUT, asked: None });
    }

    pub(super) fn reply(&mut self, request: RequestId, result: Reply) {
        self.effects_mut().outputs.push(Output::Reply { request, result });
    }

    /// Passes each waiting request to `try_answer`, the oldest first, and replies if that returns a result.
    /// `try_answer` must not use `self.pending`, which is incomplete meanwhile.
    pub(super) fn answer_pending(
        &mut self,
        mut try_answer: impl FnMut(&mut Self, &mut Pending) -> Option<Reply>,
    ) {
        for mut waiting in std::mem::take(&mut self.pending) {
            match try_answer(self, &mut waiting) {
                Some(result) => self.reply(waiting.id, result),
                None => self.pending.push(waiting),
            }
        }
    }

    fn free(&mut self, id: RequestId, selects: impl Fn(&Allocation) -> bool, now: Instant) {
        let freed = self.allocations.free(selects, now);
        self.reply(id, Ok(Answer::Freed(freed)));
    }

    /// Fails the waiting requests of the selected keys with [`RequestError::Cancelled`].
    fn cancel_pending(&mut self, selects: impl Fn(&AttachmentKey) -> bool) {
        self.answer_pending(|_, waiting| {
            let Operation::Address { key, .. } = &waiting.operation else { return None };
            if selects(key) { Some(Err(RequestError::Cancelled(key.clone()))) } else { None }
        });
    }

    /// Answers every request that can be answered now, and asks other peers for addresses if necessary.
    pub(super) fn process_pending(&mut self, now: Instant) {
        self.answer_pending(|ipam, waiting| match (ipam.heir, &waiting.operation) {
            (Some(heir), _) => Some(Err(RequestError::Removed { heir })),
            (None, Operation::Address { .. }) => ipam.renew(&waiting.operation),
            (None, Operation::Remove(peer)) => ipam.removal_reply(*peer),
            (None, Operation::Leave) => ipam.leave(waiting, now),
        });

        if self.may_allocate() {
            self.allocate_pending(now);
            self.request_space(now);
        } else {
            // This peer asks nobody, and waits for no answer.
            self.space_requester = SpaceRequester::default();
        }

        self.answer_pending(|ipam, waiting| {
            if waiting.until <= now { Some(Err(ipam.timeout_error(&waiting.operation))) } else { None }
        });
    }

    /// Returns true if this peer may give addresses to containers, and ask other peers for more.
    fn may_allocate(&self) -> bool {
        let has_left = self.departure.is_some() || self.heir.is_some();
        !has_left && !self.is_in_doubt() && !self.lacks_room()
    }

    /// Gives addresses to the waiting requests: first the claimed ones, then free ones while there are any.
    fn allocate_pending(&mut self, now: Instant) {
        self.process_claims(now);
        // A claim may have given an address to a key for which a second request waits.
        self.answer_pending(|ipam, waiting| ipam.renew(&waiting.operation));
        // A restored peer must stop once it has the node's own address, so each pass checks for that.
        while self.wants_address()
            && !self.awaits_accept()
            && let Some(address) = self.allocations.space.next_free(now)
        {
            self.allocate_first(address);
        }
    }

    /// Returns true if a request waits for any address.
    pub(super) fn wants_address(&self) -> bool {
        self.pending
            .iter()
            .any(|waiting| matches!(waiting.operation, Operation::Address { claimed: None, .. }))
    }

    /// If the request's key has a fitting address already, gives that allocation a new generation and returns
    /// the reply. This needs no free address, so it does not wait for [`Self::may_allocate`].
    pub(super) fn renew(&mut self, operation: &Operation) -> Option<Reply> {
        let Operation::Address { key, claimed, port } = operation else { return None };
        let held = self.allocations.by_key.get(key)?.address;
        if claimed.is_some_and(|claimed| claimed != held) {
            return None;
        }
        let allocation = self.allocations.renew(key, port.clone())?;
        Some(Ok(Answer::Allocated { allocation, fresh: false }))
    }

    /// Gives the free `address` to the request that has waited longest, and to later requests of the same
    /// key.
    fn allocate_first(&mut self, address: IpAddr) {
        self.answer_pending(|ipam, waiting| {
            if let Some(renewed) = ipam.renew(&waiting.operation) {
                return Some(renewed);
            }
            let Operation::Address { key, claimed: None, port } = &waiting.operation else { return None };
            // An earlier request has got the address.
            if ipam.allocations.space.is_taken(address) {
                return None;
            }
            let allocation = ipam.allocations.allocate(key.clone(), address, port.clone());
            Some(Ok(Answer::Allocated { allocation, fresh: true }))
        });
    }

    /// Asks other peers for addresses if this peer needs some, unless it is new and still waits for routes to
    /// the owners.
    fn request_space(&mut self, now: Instant) {
        // Nobody can use the addresses of a machine outside the cluster while it is offline. So it never asks
        // for balance.
        if self.outside.contains(&self.config.me) && !self.wants_address() {
            self.space_requester = SpaceRequester::default();
            return;
        }
        if self.catch_up.awaits_routes() {
            return;
        }

        // An address from the quarantine serves only one request, so the next may need another step.
        loop {
            let view = DonorView {
                // A machine outside the cluster asks no donor until the cluster has saved its last addresses.
                donors: if self.unsaved.is_empty() { &self.donors } else { &BTreeMap::new() },
                owned: self.allocations.space.owned_count(),
                peers: self.peers.len().max(self.expected_peers),
                needs_address: self.wants_address(),
                quarantined: self.allocations.space.oldest_freed(),
            };
            match self.space_requester.next(&view, &mut self.rng, now) {
                RequestAction::Wait => return,
                RequestAction::Request(request) => return self.send_request(request),
                RequestAction::CutQuarantine(address) => {
                    self.effects_mut().notify(Notice::QuarantineCut(address));
                    self.allocate_first(address);
                }
            }
        }
    }

    /// Returns true if this peer owns nothing, and the ring has as many owners as a mesh may have.
    pub(super) fn lacks_room(&self) -> bool {
        self.allocations.space.own.is_empty()
            && self.founded().is_some_and(|founded| founded.ring.owners().len() >= MAX_PEERS)
    }

    pub(super) fn send_request(&mut self, OpenRequest { donor, token, want, .. }: OpenRequest) {
        let Some(universe) = self.universe_id() else { return };
        self.send(donor, SpaceMessage::Request { token, universe, want });
    }
}
