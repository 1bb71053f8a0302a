//! Explains what a request waits for, in the status and in the error after its timeout.

use std::net::IpAddr;

use super::requests::Operation;
use super::{Ipam, Phase};
use crate::api::RequestError;
use crate::universe::Universe;
use crate::waiting::WaitingFor;

impl Ipam {
    /// Returns the error for a request that has waited too long.
    pub(super) fn timeout_error(&self, operation: &Operation) -> RequestError {
        let waiting_for = self.waiting_for(operation);
        let awaits_donor = self.space_requester.pending_donor().is_some();
        match operation {
            Operation::Address { key, .. } if self.founded().is_none() => {
                RequestError::NotReady { object: key.to_string(), waiting_for }
            }
            Operation::Address { key, claimed: Some(address), .. } => {
                RequestError::TimedOut { object: format!("the claim of {address} for {key}"), waiting_for }
            }
            // The donor may have free addresses, and only be slow.
            Operation::Address { key, claimed: None, .. } if awaits_donor => {
                RequestError::TimedOut { object: format!("an address for {key}"), waiting_for }
            }
            // This peer may have free addresses, but must not use them until they are confirmed.
            Operation::Address { key, claimed: None, .. }
                if self.is_in_doubt() || !self.unsaved.is_empty() =>
            {
                RequestError::NotReady { object: key.to_string(), waiting_for }
            }
            Operation::Address { key, claimed: None, .. } => {
                RequestError::NoSpace { object: key.to_string(), waiting_for }
            }
            Operation::Remove(peer) => {
                RequestError::TimedOut { object: format!("the removal of {peer}"), waiting_for }
            }
            Operation::Leave => {
                let object = "the handover of this peer's addresses".to_owned();
                RequestError::TimedOut { object, waiting_for }
            }
        }
    }

    /// Returns what a request waits for.
    pub(super) fn waiting_for(&self, operation: &Operation) -> WaitingFor {
        match operation {
            Operation::Remove(_) => self.founded().map_or(WaitingFor::Ring, Universe::waiting_for),
            // A handover ends when another peer sends a ring that contains it.
            Operation::Leave => WaitingFor::Ring,
            Operation::Address { claimed: Some(address), .. } => self.waiting_for_claim(*address),
            Operation::Address { claimed: None, .. } => self.waiting_for_address(),
        }
    }

    /// Returns what the request for one certain address waits for.
    fn waiting_for_claim(&self, address: IpAddr) -> WaitingFor {
        match self.owner_of(address) {
            Some(owner) if !self.reaches(owner) => WaitingFor::Owner(owner),
            Some(owner) if owner != self.config.me => WaitingFor::Donor(owner),
            Some(_) | None => self.waiting_for_address(),
        }
    }

    /// Returns what a request for any address waits for. If there are several causes, returns the one that
    /// must be resolved first.
    pub(super) fn waiting_for_address(&self) -> WaitingFor {
        let founded = match &self.phase {
            Phase::Electing(election) => return election.waiting_for(&self.peers.keys().copied().collect()),
            Phase::Founded(founded) => founded,
        };
        if self.awaits_accept() {
            WaitingFor::AdminAccept
        } else if self.is_in_doubt() {
            WaitingFor::Neighbours
        } else if !self.unsaved.is_empty() {
            WaitingFor::Roster
        } else if self.lacks_room() {
            WaitingFor::Room
        } else if let Some(donor) = self.space_requester.pending_donor() {
            WaitingFor::Donor(donor)
        } else {
            let unreachable: Vec<_> =
                founded.ring.owners().iter().copied().filter(|owner| !self.reaches(*owner)).collect();
            if unreachable.is_empty() { WaitingFor::FreedAddress } else { WaitingFor::Space { unreachable } }
        }
    }
}
