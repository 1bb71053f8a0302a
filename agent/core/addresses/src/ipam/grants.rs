//! Answers the requests of other peers for addresses, with a donation or a denial.

use std::net::IpAddr;
use std::time::Instant;

use weave_proto::peer::SpaceMessage;
use weave_proto::peer::ipam::{Donation, SpaceNeed};
use weave_proto::{Cidr, PeerName};

use super::{Ipam, Phase};
use crate::api::Notice;
use crate::donation;
use crate::ring::GrantError;

/// How a request for addresses is answered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Response {
    /// With this peer's state, which shows who owns the addresses now.
    State,
    Denial,
}

impl Ipam {
    /// Gives addresses to `from` if this peer can, and returns the answer to its request.
    pub(super) fn answer_space_request(
        &mut self,
        from: PeerName,
        token: u64,
        want: SpaceNeed,
        now: Instant,
    ) -> SpaceMessage {
        let response = match want {
            SpaceNeed::Address(address) => self.grant_address(from, address, now),
            SpaceNeed::Share | SpaceNeed::Leftover | SpaceNeed::Balance { .. } => {
                self.grant_once(from, token, want, now)
            }
        };
        match response {
            Response::State => SpaceMessage::Granted { token, state: Box::new(self.state()) },
            Response::Denial => SpaceMessage::Denied { token },
        }
    }

    /// Gives one address to `to`, if this peer owns it and can spare it.
    fn grant_address(&mut self, to: PeerName, address: IpAddr, now: Instant) -> Response {
        // If this peer is not the owner, its state tells the sender who is. This also answers a repeated
        // request.
        if !self.allocations.space.owns(address) {
            return Response::State;
        }
        if !self.may_move(address) {
            return Response::Denial;
        }
        self.grant_space(to, SpaceNeed::Address(address), now)
    }

    /// As [`Self::grant_space`], but a repeated request, which has the same `token`, gets no more addresses.
    fn grant_once(&mut self, to: PeerName, token: u64, want: SpaceNeed, now: Instant) -> Response {
        if self.granted_tokens.get(&to) == Some(&token) {
            return Response::State;
        }
        let response = self.grant_space(to, want, now);
        if response == Response::State {
            self.granted_tokens.insert(to, token);
        }
        response
    }

    /// Gives a part of this peer's free addresses to `to`, if it can spare any.
    fn grant_space(&mut self, to: PeerName, want: SpaceNeed, now: Instant) -> Response {
        let is_refused = to == self.config.me || self.removed_peers().contains(&to);
        // This peer's own waiting containers come first. And it must be sure that it owns what it gives.
        if is_refused || self.wants_address() || self.is_in_doubt() {
            return Response::Denial;
        }

        let offered = donation::block_to_donate(&self.allocations.space, want, self.mesh_counts(), now);
        let Some(mut block) = offered else { return Response::Denial };
        if self.outside.contains(&to) {
            block = donation::part_for_outside_machine(block);
        }
        match self.donate(block, to) {
            Ok(_) => Response::State,
            // In each case, the ring is unchanged. The protocol has no field for the reason of a denial.
            Err(GrantError::Full | GrantError::NumbersUsedUp | GrantError::NotOwned) => Response::Denial,
        }
    }

    /// Gives `block` to another peer.
    pub(super) fn donate(&mut self, block: Cidr, to: PeerName) -> Result<Donation, GrantError> {
        let Phase::Founded(founded) = &mut self.phase else { return Err(GrantError::NotOwned) };
        let donation = founded.ring.grant(block, to, &founded.notary)?;
        founded.effects.changed = true;
        founded.effects.ring_changed = true;
        self.must_review_owners = true;
        founded.effects.notify(Notice::Donated { block, to });
        Ok(donation)
    }
}
