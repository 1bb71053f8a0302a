//! Moves free addresses from peers that have more to peers that have less.
//!
//! A peer without free addresses asks another owner, the *donor* ([`SpaceRequester`]). The donor answers at
//! once, with a block of its free addresses or with a denial ([`block_to_donate`]). It never asks a third
//! peer first, so peers cannot wait for each other.
//!
//! **While a container waits,** its peer asks one donor at a time, in rounds:
//!
//! 1. Ask each donor that reports free addresses for a *share*, a block of those addresses. Ask the donor
//!    with the most first.
//! 2. Use this peer's own addresses in quarantine.
//! 3. Ask every owner for *leftovers*: any address, even one in quarantine.
//! 4. If all have denied, wait for [`ROUND_DELAY`] and start again, until the container's request times out.
//!
//! **While no container waits,** a peer asks for *balance* if a reachable peer owns more than twice as much.
//! So new peers own addresses before they need any, and idle peers own the same within a factor of two.
//!
//! **A donation** is one aligned block: one route, and at most two entries of the ring.

mod offer;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use rand::Rng;
use rand::seq::{IndexedRandom, IteratorRandom};
use weave_proto::PeerName;
use weave_proto::peer::ipam::SpaceNeed;
use weave_proto::peer::is_large_mesh;

pub(crate) use self::offer::{MeshCounts, block_to_donate, part_for_outside_machine};
use crate::deadline::earlier;

/// How long a donor may take to answer. Long enough for a round trip with some lost packets, and for one
/// write to a disk.
pub(crate) const DONOR_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a donor in a large mesh may take. The request passes several peers there, and each donor that
/// answers too late makes a donation that nobody needs.
const LARGE_MESH_DONOR_TIMEOUT: Duration = Duration::from_secs(6);

/// How long to wait after all donors have denied.
pub(crate) const ROUND_DELAY: Duration = Duration::from_secs(1);

/// How long shares may be uneven before a peer asks for balance. The real time is up to twice as long, at
/// random. A new peer with pods asks long before, because it needs addresses.
pub(crate) const BALANCE_DELAY: Duration = Duration::from_secs(2);

/// Replaces [`BALANCE_DELAY`] in a large mesh, for a peer that owns [`ENOUGH_FOR_PODS`]. Each donation
/// changes the routes of all peers. While such a mesh starts, the donations to new peers must come first.
const LARGE_MESH_BALANCE_DELAY: Duration = Duration::from_secs(30);

/// How long a donor that has denied is not asked for balance again.
pub(crate) const BALANCE_RETRY: Duration = Duration::from_secs(60);

/// How many times as much as a smaller peer a larger one may own.
const BALANCED_RATIO: u128 = 2;

/// The number of addresses that is enough for one node: twice the pods of a full Kubernetes node, and some
/// more.
const ENOUGH_FOR_PODS: u128 = 1 << HOST_BITS_FOR_PODS;
const HOST_BITS_FOR_PODS: u8 = 8;

/// Donors whose numbers are within the largest divided by this are equally good choices.
const TIE_DIVISOR: u128 = 8;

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
    /// The number of other peers in reach, or the expected number if that is larger.
    pub(crate) peers: usize,
    /// A container waits for an address.
    pub(crate) needs_address: bool,
    /// The address of this peer that has been in quarantine longest.
    pub(crate) quarantined: Option<IpAddr>,
}

impl DonorView<'_> {
    /// Returns when a request times out that is sent now.
    fn request_deadline(&self, now: Instant) -> Instant {
        now + if is_large_mesh(self.peers) { LARGE_MESH_DONOR_TIMEOUT } else { DONOR_TIMEOUT }
    }

    /// Returns how long shares may be uneven before this peer asks for balance, with a random part.
    fn balance_delay(&self, rng: &mut impl Rng) -> Duration {
        let can_wait = is_large_mesh(self.peers) && self.owned >= ENOUGH_FOR_PODS;
        let delay = if can_wait { LARGE_MESH_BALANCE_DELAY } else { BALANCE_DELAY };
        delay.mul_f64(1.0 + rng.random::<f64>())
    }
}

/// A request to another peer that is not answered yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenRequest {
    pub(crate) donor: PeerName,
    /// Identifies the request in the answer.
    pub(crate) token: u64,
    pub(crate) want: SpaceNeed,
    pub(crate) until: Instant,
}

impl OpenRequest {
    /// Returns the request to send to `donor` now. `None` if `last` is the same request and has not timed
    /// out. A repetition keeps the token, so that a slow denial counts.
    pub(crate) fn next_attempt(
        last: Option<Self>,
        donor: PeerName,
        want: SpaceNeed,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Self> {
        let token = match last {
            Some(last) if last.donor == donor && last.want == want => {
                if now < last.until {
                    return None;
                }
                last.token
            }
            Some(_) | None => rng.random(),
        };
        Some(Self { donor, token, want, until: now + DONOR_TIMEOUT })
    }

    pub(crate) fn is_answered_by(&self, from: PeerName, token: u64) -> bool {
        self.donor == from && self.token == token
    }

    const fn is_for_balance(&self) -> bool {
        matches!(self.want, SpaceNeed::Balance { .. })
    }
}

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestAction {
    Wait,
    Request(OpenRequest),
    /// Give this address to a container before its quarantine ends.
    CutQuarantine(IpAddr),
}

/// Decides when to ask which donor.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpaceRequester {
    open: Option<OpenRequest>,
    round: Round,
    /// When to ask for balance, or when a donor that has denied it may be asked again.
    balance_at: Option<Instant>,
    /// The donors that have denied balance, each with the end of its [`BALANCE_RETRY`].
    balance_denied: BTreeMap<PeerName, Instant>,
}

/// The progress of the requests for a container that waits.
#[derive(Debug, Clone, Default)]
struct Round {
    /// The end of the [`ROUND_DELAY`] before this round.
    starts_at: Option<Instant>,
    /// The donors that have denied or not answered in the present step.
    tried: BTreeSet<PeerName>,
    step: RoundStep,
}

/// What a round asks the donors for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum RoundStep {
    #[default]
    Shares,
    Leftovers,
}

/// The donors that own so much more than this peer that it may ask them for balance.
#[derive(Default)]
struct LargerDonors {
    /// Those that have not denied recently, with the number of their addresses.
    willing: Vec<(PeerName, u128)>,
    /// When the first of the others may be asked again.
    first_retry: Option<Instant>,
}

impl SpaceRequester {
    /// Returns what to do now.
    pub(crate) fn next(&mut self, view: &DonorView<'_>, rng: &mut impl Rng, now: Instant) -> RequestAction {
        if let Some(overdue) = self.open.take_if(|open| open.until <= now) {
            self.note_failure(overdue, now);
        }
        if view.needs_address {
            self.next_for_container(view, rng, now)
        } else {
            self.next_for_balance(view, rng, now)
        }
    }

    /// Handles a denial. It counts only if it answers the open request.
    pub(crate) fn on_denied(&mut self, from: PeerName, token: u64, now: Instant) {
        if let Some(denied) = self.open.take_if(|open| open.is_answered_by(from, token)) {
            self.note_failure(denied, now);
        }
    }

    /// Starts again, because this peer owns more addresses than before.
    pub(crate) fn on_gain(&mut self) {
        *self = Self { balance_denied: std::mem::take(&mut self.balance_denied), ..Self::default() };
    }

    /// Returns the donor that was asked because a container waits.
    pub(crate) fn pending_donor(&self) -> Option<PeerName> {
        self.open.filter(|open| !open.is_for_balance()).map(|open| open.donor)
    }

    /// Returns when to call [`next`](Self::next) again if nothing happens before.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let timeout = self.open.map(|open| open.until);
        earlier(timeout, earlier(self.round.starts_at, self.balance_at))
    }

    /// Takes the next step of a round.
    fn next_for_container(
        &mut self,
        view: &DonorView<'_>,
        rng: &mut impl Rng,
        now: Instant,
    ) -> RequestAction {
        // A container does not wait for balance.
        self.open.take_if(|open| open.is_for_balance());
        self.balance_at = None;
        self.round.starts_at.take_if(|at| *at <= now);
        if self.open.is_some() || self.round.starts_at.is_some() {
            return RequestAction::Wait;
        }

        if self.round.step == RoundStep::Shares {
            if let Some(donor) = donor_for_share(view, &self.round.tried, rng) {
                return self.ask(donor, SpaceNeed::Share, rng, view.request_deadline(now));
            }
            if let Some(address) = view.quarantined {
                return RequestAction::CutQuarantine(address);
            }
            self.round = Round { step: RoundStep::Leftovers, ..Round::default() };
        }

        if let Some(&donor) = view.donors.keys().find(|peer| !self.round.tried.contains(peer)) {
            return self.ask(donor, SpaceNeed::Leftover, rng, view.request_deadline(now));
        }

        self.round = Round { starts_at: Some(now + ROUND_DELAY), ..Round::default() };
        RequestAction::Wait
    }

    /// Asks one of the largest owners for balance, if shares have been uneven for some time.
    fn next_for_balance(&mut self, view: &DonorView<'_>, rng: &mut impl Rng, now: Instant) -> RequestAction {
        // No container waits any more, so its round ends.
        self.open.take_if(|open| !open.is_for_balance());
        self.round = Round::default();
        if self.open.is_some() {
            return RequestAction::Wait;
        }

        self.balance_denied.retain(|_, until| *until > now);
        let LargerDonors { willing, first_retry } = self.larger_donors(view);
        if willing.is_empty() {
            self.balance_at = first_retry;
            return RequestAction::Wait;
        }

        let after_delay = now + view.balance_delay(rng);
        let ask_at = *self.balance_at.get_or_insert(after_delay);
        if now < ask_at {
            return RequestAction::Wait;
        }

        self.balance_at = None;
        let Some(donor) = among_largest(&willing, rng) else { return RequestAction::Wait };
        let want = SpaceNeed::Balance { owned: u64::try_from(view.owned).unwrap_or(u64::MAX) };
        self.ask(donor, want, rng, view.request_deadline(now))
    }

    fn larger_donors(&self, view: &DonorView<'_>) -> LargerDonors {
        let mut larger = LargerDonors::default();
        for (&peer, donor) in view.donors {
            if donor.owned <= view.owned.saturating_mul(BALANCED_RATIO) {
                continue;
            }
            match self.balance_denied.get(&peer) {
                Some(&retry_at) => larger.first_retry = earlier(larger.first_retry, Some(retry_at)),
                None => larger.willing.push((peer, donor.owned)),
            }
        }
        larger
    }

    /// Opens a request that the donor must answer before `until`.
    fn ask(&mut self, donor: PeerName, want: SpaceNeed, rng: &mut impl Rng, until: Instant) -> RequestAction {
        let request = OpenRequest { donor, token: rng.random(), want, until };
        self.open = Some(request);
        RequestAction::Request(request)
    }

    /// Notes that the donor of a failed request is not asked again soon.
    fn note_failure(&mut self, failed: OpenRequest, now: Instant) {
        if failed.is_for_balance() {
            self.balance_denied.insert(failed.donor, now + BALANCE_RETRY);
        } else {
            self.round.tried.insert(failed.donor);
        }
    }
}

/// Returns the donor to ask for a share, among those that were not `tried`.
fn donor_for_share(view: &DonorView<'_>, tried: &BTreeSet<PeerName>, rng: &mut impl Rng) -> Option<PeerName> {
    let is_new_in_large_mesh = is_large_mesh(view.peers) && view.owned == 0;
    if is_new_in_large_mesh && let Some(donor) = donor_by_surplus(view, tried, rng) {
        return Some(donor);
    }
    let untried = view.donors.iter().filter(|(peer, _)| !tried.contains(peer));
    let free: Vec<_> = untried.map(|(&peer, donor)| (peer, u128::from(donor.free))).collect();
    among_largest(&free, rng)
}

/// Returns a random donor that owns more than twice an equal share. The chance of each is in proportion to
/// its surplus.
///
/// In a large mesh, many new peers ask at once, before they learn of each other's donations or of all donors'
/// free addresses. If they went by free addresses, they would all exhaust one donor.
fn donor_by_surplus(
    view: &DonorView<'_>,
    tried: &BTreeSet<PeerName>,
    rng: &mut impl Rng,
) -> Option<PeerName> {
    let total: u128 = view.donors.values().map(|donor| donor.owned).sum();
    let limit = BALANCED_RATIO * total / view.peers.max(1) as u128;
    let untried = view.donors.iter().filter(|(peer, _)| !tried.contains(peer));
    let larger: Vec<_> = untried.filter(|(_, donor)| donor.owned > limit).collect();
    // The weights are positive, and their sum is at most the size of the range. So only an empty list fails.
    let (peer, _) = larger.choose_weighted(rng, |(_, donor)| donor.owned - limit).ok()?;
    Some(**peer)
}

/// Returns one of the peers whose number is close to the largest, or `None` if all numbers are zero. The
/// choice is random, so that peers which ask at the same time ask different donors.
fn among_largest(peers: &[(PeerName, u128)], rng: &mut impl Rng) -> Option<PeerName> {
    let largest = peers.iter().map(|&(_, number)| number).max()?;
    if largest == 0 {
        return None;
    }
    let threshold = largest - largest / TIE_DIVISOR;
    peers.iter().filter(|(_, number)| *number >= threshold).map(|&(peer, _)| peer).choose(rng)
}

#[cfg(test)]
mod tests;
