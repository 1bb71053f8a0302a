//! Moves free addresses from peers that have more to peers that have less.
//!
//! A peer without free addresses sends a request to a donor. The donor answers at once, with a part of its free addresses
//! or with a denial. It never asks a third peer first. So peers cannot wait for each other in a circle, and a request waits
//! for one answer at a time, at most [`DONOR_TIMEOUT`].
//!
//! Requests go in rounds:
//!
//! 1. Ask each donor with free addresses once, the one with the most first.
//! 2. Use this peer's own addresses in quarantine.
//! 3. Ask every owner for anything at all, addresses in quarantine included.
//! 4. If all have denied, wait for [`ROUND_DELAY`] and start again, until the container's request times out.
//!
//! A donation is one aligned block: one route, and at most two entries of the ring. A donor gives about half of its free
//! addresses ([`block_to_donate`]), so it does not need them back soon.
//!
//! **Balance.** A peer that needs nothing also asks, if a reachable peer owns more than twice as much. The donor gives at
//! most half of the difference, and nothing while it uses more than half of what it owns. So new peers own addresses before
//! they need any, and idle peers own the same within a factor of two.
//!
//! **Owners out of reach** may be gone with their addresses. For each of them a donor gives a smaller part, and it keeps a
//! reserve. So nodes that come and go without being removed leave a lasting node room for its pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::peer::ipam::SpaceNeed;
use weave_proto::{Cidr, PeerName};

use crate::space::Space;

/// How long a donor may take to answer. Long enough for a round trip with some lost packets, and for one write to a disk.
pub(crate) const DONOR_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait after all donors have denied.
pub(crate) const ROUND_DELAY: Duration = Duration::from_secs(1);

/// How long shares may be uneven before a peer asks for balance. The real time is up to twice as long, at random. A new
/// peer with pods asks long before, because it needs addresses.
pub(crate) const BALANCE_DELAY: Duration = Duration::from_secs(2);

/// How long a donor that has denied is not asked for balance again.
pub(crate) const BALANCE_RETRY: Duration = Duration::from_secs(60);

/// How many times as much as a smaller peer a larger one may own.
const BALANCED_RATIO: u128 = 2;

/// The most free addresses that a donor keeps for its own pods: twice the pods of a full Kubernetes node, and some more.
const MAX_RESERVE: u128 = 256;

/// The owners of a range, as a donor sees them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Crowd {
    /// The size of the range.
    pub(crate) addresses: u128,
    /// The number of owners in reach, with the donor.
    pub(crate) present: u128,
    pub(crate) absent: u128,
}

impl Crowd {
    /// Returns how many free addresses a donor keeps. While all owners are in reach, each address can be used.
    pub(crate) fn reserve(self) -> u128 {
        if self.absent == 0 { 0 } else { MAX_RESERVE.min(self.addresses / (16 * self.present.max(1))) }
    }
}

/// Returns the block that the donor gives, or `None` to deny.
pub(crate) fn block_to_donate(space: &Space, want: SpaceNeed, crowd: Crowd, now: Instant) -> Option<Cidr> {
    let part = space.free().div_ceil(2 + crowd.absent).min(space.free().saturating_sub(crowd.reserve()));
    match want {
        SpaceNeed::Share => space.spare_block(part, now),
        SpaceNeed::Leftover => {
            space.spare_block(part, now).or_else(|| space.oldest().filter(|_| part > 0).map(Cidr::host))
        }
        SpaceNeed::Address(address) => space.available(address).is_ok().then(|| Cidr::host(address)),
        SpaceNeed::Balance { owned } => {
            let is_denied = space.taken() * 2 > space.owned() || crowd.absent >= crowd.present;
            let excess = space.owned().saturating_sub(u128::from(owned)) / 2;
            if is_denied { None } else { space.spare_block(excess.min(part), now) }
        }
    }
}

/// A peer that can be asked for addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Donor {
    /// The number of addresses that it owns.
    pub(crate) owned: u128,
    /// About how many of them are free, as it reports.
    pub(crate) free: u64,
}

/// The facts that decide about the next request.
pub(crate) struct DonorView<'a> {
    /// The reachable owners, without this peer and removed ones.
    pub(crate) donors: &'a BTreeMap<PeerName, Donor>,
    /// The number of addresses that this peer owns.
    pub(crate) owned: u128,
    /// A container waits for an address.
    pub(crate) need: bool,
    /// This peer has addresses in quarantine.
    pub(crate) has_quarantined: bool,
}

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestAction {
    Wait,
    /// Send a request.
    Request {
        donor: PeerName,
        /// Identifies the request in the answer.
        token: u64,
        want: SpaceNeed,
    },
    /// Give an address of this peer to a container before its quarantine ends.
    CutQuarantine,
}

/// Decides when to ask which donor.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpaceRequester {
    state: State,
    tried: BTreeSet<PeerName>,
    leftovers: bool,
    balance_at: Option<Instant>,
    balance_denied: BTreeMap<PeerName, Instant>,
}

#[derive(Debug, Clone, Copy, Default)]
enum State {
    #[default]
    Idle,
    Requested {
        donor: PeerName,
        token: u64,
        want: SpaceNeed,
        until: Instant,
    },
    Pausing {
        until: Instant,
    },
}

impl SpaceRequester {
    /// Returns what to do now.
    pub(crate) fn next(&mut self, view: &DonorView<'_>, rng: &mut impl Rng, now: Instant) -> RequestAction {
        self.expire(now);
        if view.need {
            self.balance_at = None;
            return self.next_for_request(view, rng, now);
        }
        self.tried.clear();
        self.leftovers = false;
        if !matches!(self.state, State::Requested { want: SpaceNeed::Balance { .. }, .. }) {
            self.state = State::Idle;
        }
        self.next_for_balance(view, rng, now)
    }

    /// Handles a denial. Returns true if it answers the open request.
    pub(crate) fn on_denied(&mut self, from: PeerName, answered: u64, now: Instant) -> bool {
        match self.state {
            State::Requested { donor, token, want, .. } if donor == from && token == answered => {
                self.rule_out(donor, want, now);
                true
            }
            State::Requested { .. } | State::Idle | State::Pausing { .. } => false,
        }
    }

    /// Starts again, because this peer owns more addresses than before.
    pub(crate) fn on_gain(&mut self) {
        *self = Self { balance_denied: std::mem::take(&mut self.balance_denied), ..Self::default() };
    }

    /// Returns the donor that was asked because a container waits.
    pub(crate) const fn pending_donor(&self) -> Option<PeerName> {
        match self.state {
            State::Requested { donor, want: SpaceNeed::Share | SpaceNeed::Leftover, .. } => Some(donor),
            State::Requested { .. } | State::Idle | State::Pausing { .. } => None,
        }
    }

    /// Returns when to call [`next`](Self::next) again if nothing happens before.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let waiting = match self.state {
            State::Requested { until, .. } | State::Pausing { until } => Some(until),
            State::Idle => None,
        };
        waiting.into_iter().chain(self.balance_at).min()
    }

    fn next_for_request(&mut self, view: &DonorView<'_>, rng: &mut impl Rng, now: Instant) -> RequestAction {
        match self.state {
            State::Requested { want: SpaceNeed::Share | SpaceNeed::Leftover, .. } | State::Pausing { .. } => {
                return RequestAction::Wait;
            }
            State::Requested { .. } | State::Idle => {}
        }
        if !self.leftovers {
            let generous =
                view.donors.iter().filter(|(peer, donor)| donor.free > 0 && !self.tried.contains(peer));
            if let Some((donor, _)) = generous.max_by_key(|(_, donor)| donor.free) {
                return self.request_from(*donor, SpaceNeed::Share, rng, now);
            }
            if view.has_quarantined {
                return RequestAction::CutQuarantine;
            }
            self.leftovers = true;
            self.tried.clear();
        }
        match view.donors.keys().find(|peer| !self.tried.contains(peer)) {
            Some(donor) => self.request_from(*donor, SpaceNeed::Leftover, rng, now),
            None => {
                self.tried.clear();
                self.leftovers = false;
                self.state = State::Pausing { until: now + ROUND_DELAY };
                RequestAction::Wait
            }
        }
    }

    fn next_for_balance(&mut self, view: &DonorView<'_>, rng: &mut impl Rng, now: Instant) -> RequestAction {
        if matches!(self.state, State::Requested { .. }) {
            return RequestAction::Wait;
        }
        self.balance_denied.retain(|_, until| *until > now);
        let larger = |donor: &Donor| donor.owned > view.owned.saturating_mul(BALANCED_RATIO);
        let (denied, willing): (Vec<_>, Vec<_>) = view
            .donors
            .iter()
            .filter(|(_, donor)| larger(donor))
            .partition(|(peer, _)| self.balance_denied.contains_key(peer));
        let Some((donor, _)) = willing.into_iter().max_by_key(|(_, donor)| donor.owned) else {
            self.balance_at =
                denied.iter().filter_map(|(peer, _)| self.balance_denied.get(peer)).min().copied();
            return RequestAction::Wait;
        };
        let delay = BALANCE_DELAY.mul_f64(1.0 + rng.random::<f64>());
        if *self.balance_at.get_or_insert(now + delay) > now {
            return RequestAction::Wait;
        }
        self.balance_at = None;
        let owned = u64::try_from(view.owned).unwrap_or(u64::MAX);
        self.request_from(*donor, SpaceNeed::Balance { owned }, rng, now)
    }

    fn request_from(
        &mut self,
        donor: PeerName,
        want: SpaceNeed,
        rng: &mut impl Rng,
        now: Instant,
    ) -> RequestAction {
        let token = rng.random();
        self.state = State::Requested { donor, token, want, until: now + DONOR_TIMEOUT };
        RequestAction::Request { donor, token, want }
    }

    fn expire(&mut self, now: Instant) {
        match self.state {
            State::Requested { donor, want, until, .. } if until <= now => self.rule_out(donor, want, now),
            State::Pausing { until } if until <= now => self.state = State::Idle,
            State::Requested { .. } | State::Pausing { .. } | State::Idle => {}
        }
    }

    fn rule_out(&mut self, donor: PeerName, want: SpaceNeed, now: Instant) {
        self.state = State::Idle;
        if matches!(want, SpaceNeed::Balance { .. }) {
            self.balance_denied.insert(donor, now + BALANCE_RETRY);
        } else {
            self.tried.insert(donor);
        }
    }
}

#[cfg(test)]
mod tests;
