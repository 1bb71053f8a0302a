//! Handles requests to remove another peer, and the request of this one to leave.
//!
//! A peer leaves by donating all its addresses to one other peer, its *heir*. That needs no vote. A removal
//! needs one: it is for an owner that is out of reach, and makes the requesting peer the heir.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use weave_proto::peer::SpaceMessage;
use weave_proto::peer::checkpoint::{Base, CheckpointState};
use weave_proto::peer::ipam::{Donation, SpaceNeed};
use weave_proto::{AddressRange, Cidr, PeerName};

use super::requests::{Operation, Pending, Reply};
use super::{Ipam, Phase, saturate};
use crate::api::{Answer, LeaveError, RequestError, RequestId};
use crate::donation::OpenRequest;
use crate::ring::GrantError;

/// A request for this address makes the heir reply with its state, because the heir does not own the address.
/// The protocol has no other request for a state.
const STATE_PROBE: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// The token of a grant that answers no request. The receiver of a grant reads only its state.
const UNREQUESTED_TOKEN: u64 = 0;

/// How well a peer is suited as the heir. The fields decide in turn, and the lowest rank is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HeirRank {
    is_outside_cluster: bool,
    owns_nothing: bool,
    owned: u128,
}

/// The handover of all addresses of this peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Departure {
    heir: PeerName,
    addresses: u64,
    /// The last of its donations, until another peer shows that it knows them.
    unconfirmed: Option<Donation>,
}

impl Ipam {
    /// Starts the removal of `peer`, or replies at once if it is impossible or done already.
    pub(super) fn remove_peer(&mut self, id: RequestId, peer: PeerName, now: Instant) {
        if let Some(reply) = self.removal_reply(peer) {
            self.reply(id, reply);
        } else if let Phase::Founded(founded) = &mut self.phase {
            founded.request_removal(peer);
            self.enqueue(id, Operation::Remove(peer), now);
        }
    }

    /// Returns the reply to a request to remove `peer`. `None` while it is an owner out of reach.
    pub(super) fn removal_reply(&self, peer: PeerName) -> Option<Reply> {
        if peer == self.config.me {
            return Some(Err(RequestError::RemovesItself(peer)));
        }
        let Some(founded) = self.founded() else { return Some(Err(RequestError::OwnsNothing(peer))) };
        if let Some(&heir) = founded.removed().get(&peer) {
            // Addresses are reported only if this peer has inherited them just now.
            let addresses = match founded.effects.removed.get(&peer) {
                Some(inheritance) if inheritance.heir == self.config.me => saturate(inheritance.addresses),
                Some(_) | None => 0,
            };
            Some(Ok(Answer::Removed { heir, addresses }))
        } else if self.reaches(peer) {
            Some(Err(RequestError::StillAlive(peer)))
        } else if !founded.ring.owners().contains(&peer) {
            Some(Err(RequestError::OwnsNothing(peer)))
        } else {
            None
        }
    }

    /// Advances a [`Request::Leave`](crate::Request::Leave). Returns the reply once another peer knows of the
    /// donations.
    pub(super) fn leave(&mut self, waiting: &mut Pending, now: Instant) -> Option<Reply> {
        // Wait until this peer knows what it owns. Before the first split, it certainly owns nothing.
        if self.founded().is_some() && self.is_in_doubt() {
            return None;
        }
        let Departure { heir, addresses, unconfirmed } = match self.hand_over(now) {
            Ok(departure) => departure,
            Err(reason) => return Some(Err(RequestError::CannotLeave(reason))),
        };
        if unconfirmed.is_none() {
            return Some(Ok(Answer::Removed { heir, addresses }));
        }

        // This peer's state has the donations. The heir's reply to the probe confirms that it has them, too.
        let want = SpaceNeed::Address(STATE_PROBE);
        if let Some(probe) = OpenRequest::next_attempt(waiting.asked, heir, want, &mut self.rng, now) {
            waiting.asked = Some(probe);
            let state = Box::new(self.state());
            self.send(heir, SpaceMessage::Granted { token: UNREQUESTED_TOKEN, state });
            self.send_request(probe);
        }
        None
    }

    /// Returns the reachable owner with the fewest addresses, or else any reachable peer. A machine outside
    /// the cluster would keep the addresses while it is offline. So it is the last choice, and only for
    /// another such machine.
    pub(super) fn choose_heir(&self) -> Result<PeerName, LeaveError> {
        let best = self.peers.keys().copied().min_by_key(|&peer| self.heir_rank(peer));
        let heir = best.ok_or(LeaveError::NoPeer)?;
        if self.outside.contains(&heir) && !self.outside.contains(&self.config.me) {
            return Err(LeaveError::OnlyExternalNodes);
        }
        Ok(heir)
    }

    fn heir_rank(&self, peer: PeerName) -> HeirRank {
        let owned = self.donors.get(&peer).map_or(0, |donor| donor.owned);
        HeirRank { is_outside_cluster: self.outside.contains(&peer), owns_nothing: owned == 0, owned }
    }

    /// Gives all addresses that this peer still owns to its heir. After an error, the donations that were
    /// made stay in force, and the next call gives the rest.
    fn hand_over(&mut self, now: Instant) -> Result<Departure, LeaveError> {
        let blocks: Vec<_> = self.own_ranges().into_iter().flat_map(AddressRange::cidrs).collect();
        if blocks.is_empty()
            && let Some(departure) = self.departure
        {
            return Ok(departure);
        }

        let heir = self.choose_heir()?;
        let addresses = saturate(blocks.iter().map(|block| block.len()).sum());
        let result = self.donate_all(&blocks, heir);
        self.update_own_ranges(now);
        let given = result?;

        let departure = Departure { heir, addresses, unconfirmed: given.last().copied() };
        self.departure = Some(departure);
        Ok(departure)
    }

    /// Gives the `blocks` to `heir`, and stops at the first error.
    fn donate_all(&mut self, blocks: &[Cidr], heir: PeerName) -> Result<Vec<Donation>, LeaveError> {
        let mut given = Vec::new();
        for &block in blocks {
            match self.donate(block, heir) {
                Ok(donation) => given.push(donation),
                Err(GrantError::Full | GrantError::NumbersUsedUp) => return Err(LeaveError::RingFull),
                Err(GrantError::NotOwned) => return Err(LeaveError::NotOwned(block)),
            }
        }
        Ok(given)
    }

    /// Ends the wait of a departure if another peer's state has its donations, or a later checkpoint in which
    /// this peer owns nothing.
    pub(super) fn confirm_departure(&mut self, theirs: &CheckpointState) {
        let me = self.config.me;
        let donations = &theirs.universe.donations;
        let is_settled = match &theirs.base {
            Base::Checkpoint(signed) => {
                signed.checkpoint.number > self.checkpoint_number()
                    && signed.checkpoint.owners.iter().all(|owner| owner.name != me)
                    && donations.iter().all(|donation| donation.taker != me)
            }
            Base::FirstSplit | Base::Imported(_) => false,
        };
        if let Some(departure) = &mut self.departure {
            departure.unconfirmed.take_if(|last| is_settled || donations.contains(last));
        }
    }
}
