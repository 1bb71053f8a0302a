//! Handles requests to remove another peer, and the request of this one to leave.
//!
//! A peer leaves by donating all that it owns. That needs no vote, and older agents understand it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

use weave_proto::peer::SpaceMessage;
use weave_proto::peer::checkpoint::{Base, Checkpoint, CheckpointState};
use weave_proto::peer::ipam::{Donation, SpaceNeed};
use weave_proto::{AddressRange, PeerName};

use super::{Ipam, Phase};
use crate::api::{Answer, Output, RequestError, RequestId};
use crate::donation::DONOR_TIMEOUT;
use crate::pending::{Operation, PendingRequest};

/// The handover of all addresses of this peer.
#[derive(Debug, Clone)]
pub(super) struct Departure {
    heir: PeerName,
    addresses: u64,
    /// The last of its donations, until another peer shows that it knows them.
    unconfirmed: Option<Donation>,
    /// When to ask the heir for its state.
    ask_at: Instant,
}

impl Ipam {
    pub(super) fn remove_peer(&mut self, request: RequestId, peer: PeerName, now: Instant) {
        let is_alive = self.peers.contains_key(&peer);
        let refused = match &mut self.phase {
            _ if peer == self.config.me => Some(RequestError::RemovesItself(peer)),
            Phase::Electing(_) => Some(RequestError::OwnsNothing(peer)),
            Phase::Founded(founded) if founded.removed().contains_key(&peer) => None,
            Phase::Founded(_) if is_alive => Some(RequestError::StillAlive(peer)),
            Phase::Founded(founded) if !founded.ring.owners().contains(&peer) => {
                Some(RequestError::OwnsNothing(peer))
            }
            Phase::Founded(founded) => {
                founded.request_removal(peer);
                None
            }
        };
        match refused {
            Some(error) => self.reply(request, Err(error)),
            None => self.pending.push(request, Operation::Remove { peer }, now),
        }
    }

    /// Answers the requests for removals that are in force. `fresh` has the heirs and sizes of the peers removed just now.
    pub(super) fn answer_removals(&mut self, fresh: &BTreeMap<PeerName, (PeerName, u128)>) {
        let peer_of = |it: &PendingRequest| {
            if let Operation::Remove { peer } = it.operation { Some(peer) } else { None }
        };
        let requests: Vec<_> =
            self.pending.iter().filter_map(|it| Some((it.request, peer_of(it)?))).collect();
        let Some(founded) = self.founded().filter(|_| !requests.is_empty()) else { return };
        let (removed, owners) = (founded.removed(), founded.ring.owners().clone());
        for (request, peer) in requests.into_iter().filter(|(_, peer)| !owners.contains(peer)) {
            let inherited = fresh.get(&peer).filter(|(heir, _)| *heir == self.config.me);
            let addresses = inherited.map_or(0, |(_, size)| u64::try_from(*size).unwrap_or(u64::MAX));
            let answer = removed.get(&peer).map(|&heir| Answer::Removed { heir, addresses });
            self.pending.take(|waiting| waiting.request == request);
            self.reply(request, answer.ok_or(RequestError::OwnsNothing(peer)));
        }
    }

    /// Answers the requests to remove `peer`, which was seen again.
    pub(super) fn answer_still_alive(&mut self, peer: PeerName) {
        for waiting in self.pending.take(|waiting| waiting.operation == Operation::Remove { peer }) {
            self.reply(waiting.request, Err(RequestError::StillAlive(peer)));
        }
    }

    /// Advances a [`Request::Leave`](crate::Request::Leave).
    pub(super) fn process_departure(&mut self, now: Instant) {
        let is_leave = |waiting: &PendingRequest| waiting.operation == Operation::Leave;
        if !self.pending.iter().any(is_leave) || (self.founded().is_some() && self.is_in_doubt()) {
            return;
        }
        let result = match (self.hand_over(now), &self.departure) {
            (Err(reason), _) => Err(RequestError::CannotLeave(reason)),
            (Ok(()), Some(Departure { heir, addresses, unconfirmed: None, .. })) => {
                Ok(Answer::Removed { heir: *heir, addresses: *addresses })
            }
            (Ok(()), _) => return self.ask_heir(now),
        };
        for waiting in self.pending.take(is_leave) {
            self.reply(waiting.request, result.clone());
        }
    }

    /// Gives all addresses that this peer still owns to the reachable owner with the fewest.
    fn hand_over(&mut self, now: Instant) -> Result<(), &'static str> {
        let blocks: Vec<_> = self.own_ranges().into_iter().flat_map(AddressRange::cidrs).collect();
        if blocks.is_empty() && self.departure.is_some() {
            return Ok(());
        }
        let poorest = self.donors().into_iter().min_by_key(|(_, donor)| donor.owned).map(|(peer, _)| peer);
        let heir =
            poorest.or_else(|| self.peers.keys().next().copied()).ok_or("no other peer is in reach")?;
        let addresses = u64::try_from(self.space().owned()).unwrap_or(u64::MAX);
        let given: Vec<_> = blocks.iter().copied().take_while(|block| self.donate(*block, heir)).collect();
        self.on_ring_changed(now);
        if given.len() < blocks.len() {
            return Err("the ring takes no more donations");
        }
        let own =
            self.ring().into_iter().flat_map(|ring| ring.donations()).filter(|it| it.giver == self.config.me);
        let unconfirmed = own.max().copied().filter(|_| !given.is_empty());
        self.departure = Some(Departure { heir, addresses, unconfirmed, ask_at: now });
        Ok(())
    }

    /// Sends this peer's state to the heir, and asks for the heir's. That is the answer to a request for an address that it does
    /// not own.
    fn ask_heir(&mut self, now: Instant) {
        let Some(departure) = self.departure.as_mut().filter(|departure| departure.ask_at <= now) else {
            return;
        };
        departure.ask_at = now + DONOR_TIMEOUT;
        let (to, want) = (departure.heir, SpaceNeed::Address(Ipv4Addr::UNSPECIFIED.into()));
        let grant =
            self.state_for(to).map(|state| SpaceMessage::SpaceGranted { token: 0, state: Box::new(state) });
        let request =
            self.universe_id().map(|universe| SpaceMessage::SpaceRequest { token: 0, universe, want });
        grant.into_iter().chain(request).for_each(|body| self.outputs.push(Output::Directed { to, body }));
    }

    /// Returns when the heir is asked again.
    pub(super) fn departure_deadline(&self, now: Instant) -> Option<Instant> {
        self.departure.as_ref().map(|departure| departure.ask_at).filter(|at| *at > now)
    }

    /// Ends the wait of a departure if another peer's state has its donations.
    pub(super) fn confirm_departure(&mut self, theirs: &CheckpointState) {
        let (me, epoch) = (self.config.me, self.ring().map_or(0, |ring| ring.base().epoch));
        let has_settled =
            |it: &Checkpoint| it.epoch > epoch && it.owners.iter().all(|owner| owner.name != me);
        let is_settled = matches!(&theirs.base, Base::Checkpoint(signed) if has_settled(&signed.checkpoint))
            && theirs.universe.donations.iter().all(|donation| donation.taker != me);
        if let Some(departure) = &mut self.departure {
            departure.unconfirmed.take_if(|last| is_settled || theirs.universe.donations.contains(last));
        }
    }
}
