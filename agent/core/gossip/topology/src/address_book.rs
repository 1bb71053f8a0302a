//! The addresses that may be dialled, and the result of the last attempt at each.
//!
//! `connector.rs` decides which addresses these are and how urgent each is (its *intent*), and starts the
//! attempts. This module says when each address is due. The *connection limit* is the most links that a peer
//! wants. A peer that has reached it is *full*.
//!
//! ```text
//!               due                       link up
//!   Waiting ----------> Dialing --------------------> Waiting (with priority Unneeded while the link is up)
//!      ^                   |
//!      +---- failed -------+---- reached this peer itself ----> OwnAddress
//! ```
//!
//! The delay after a failure depends on the reason:
//!
//! * It doubles from 0.5 s to 30 s if the next attempt may succeed.
//! * It is 30 s if an operator must change something first, for example the address range.
//! * [`crate::rounds`] decides it if the address needs an *introduction*: hole punching before the dial.
//! * It is 5 minutes if the other peer has reached its connection limit, but 30 s if the mesh needs the link.
//! * It is minutes or hours while the address *rests*: several attempts across NAT have failed, and no pod
//!   needs the link ([`crate::demand`]).
//! * This peer's own address is dialled again only if the operator asks for it.

mod intent;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::PeerName;
use weave_proto::peer::RefusalCode;

pub(crate) use self::intent::{AddressSource, DialIntent, DialPriority};
use crate::backoff::Backoff;
use crate::demand::Attempts;
use crate::links::Link;
use crate::rounds::QUIET_TIME;
use crate::{DialId, Reason};

/// A link that was up for this time resets the backoff. So an agent that crashes after each start is dialled
/// less often.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(20);
/// The time after which an attempt without a result counts as failed. The caller has shorter timeouts, so
/// this one is needed only if a result is lost.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after a peer has refused a link because of its connection limit.
pub(crate) const FULL_PEER_BACKOFF: Duration = Duration::from_secs(300);

/// The state of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The next attempt is due at `until`. `full_until` is set if the other peer was full, and replaces
    /// `until` for a link that the mesh does not need.
    Waiting { until: Instant, full_until: Option<Instant> },
    /// An attempt has no result yet.
    Dialing { dial: DialId, started: Instant },
    /// This peer has reached itself there.
    OwnAddress,
}

impl Phase {
    const fn waiting(until: Instant) -> Self {
        Self::Waiting { until, full_until: None }
    }
}

/// The last introduction that has allowed an attempt at an address, since its last link.
#[derive(Debug, Clone, Copy)]
enum Introduction {
    Never,
    /// The attempt that follows it has not begun.
    Unused {
        ended: Instant,
    },
    Used {
        ended: Instant,
    },
}

impl Introduction {
    const fn is_unused(self) -> bool {
        matches!(self, Self::Unused { .. })
    }

    /// Returns whether it has ended within the last [`QUIET_TIME`].
    fn is_recent(self, now: Instant) -> bool {
        match self {
            Self::Never => false,
            Self::Unused { ended } | Self::Used { ended } => now < ended + QUIET_TIME,
        }
    }
}

/// One address: why it is dialled, and how the earlier attempts have ended.
#[derive(Debug)]
pub(crate) struct AddressEntry {
    pub(crate) phase: Phase,
    pub(crate) intent: DialIntent,
    backoff: Backoff,
    attempts: Attempts,
    /// The last peer that this address led to, or the one that is expected there.
    pub(crate) peer: Option<PeerName>,
    pub(crate) last_error: Option<Reason>,
    introduction: Introduction,
}

impl AddressEntry {
    fn new(intent: DialIntent, now: Instant) -> Self {
        let phase = Phase::waiting(now + intent.delay);
        Self {
            phase,
            intent,
            backoff: Backoff::default(),
            attempts: Attempts::default(),
            peer: intent.peer,
            last_error: None,
            introduction: Introduction::Never,
        }
    }

    /// Returns the peer that others have seen at this address, or else the one that it led to last.
    fn expected_peer(&self) -> Option<PeerName> {
        self.intent.peer.or(self.peer)
    }

    /// Returns the peer that must be introduced before the next attempt.
    pub(crate) fn awaited_introduction(&self) -> Option<PeerName> {
        if self.intent.needs_introduction && !self.introduction.is_unused() { self.intent.peer } else { None }
    }

    /// Returns when to dial. `None` during an attempt, while no link is needed, and for this peer's own
    /// address.
    pub(crate) fn due(&self) -> Option<Instant> {
        let Phase::Waiting { until, full_until } = self.phase else { return None };
        let due = match self.intent.priority {
            DialPriority::Required | DialPriority::Search => until,
            DialPriority::Optional | DialPriority::Spare => full_until.unwrap_or(until),
            DialPriority::Unneeded => return None,
        };

        // The other peer may have traffic, so its introduction interrupts a rest.
        if self.introduction.is_unused() {
            return Some(due);
        }
        match self.intent.rest.and_then(|rest| self.attempts.end_of(rest)) {
            Some(end_of_rest) => Some(end_of_rest.max(due)),
            None => Some(due),
        }
    }

    const fn is_dialing(&self) -> bool {
        matches!(self.phase, Phase::Dialing { .. })
    }

    const fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting { .. })
    }

    fn begin_attempt(&mut self, dial: DialId, now: Instant) {
        self.phase = Phase::Dialing { dial, started: now };
        if let Introduction::Unused { ended } = self.introduction {
            self.introduction = Introduction::Used { ended };
        }
        if self.intent.needs_introduction {
            self.attempts.note_introduction_step(now);
        } else {
            self.attempts.note_dial(now);
        }
    }

    fn set_intent(&mut self, intent: DialIntent, now: Instant) {
        // In a large mesh, a peer closes surplus links with the refusal `Limit`, although it may not be full.
        // A change from `Spare` to `Optional` means that this peer now needs the link. So it skips the long
        // delay after that refusal.
        let is_needed_now =
            self.intent.priority == DialPriority::Spare && intent.priority == DialPriority::Optional;
        if is_needed_now && self.is_peer_full() && self.is_waiting() {
            self.phase = Phase::waiting(now + intent.delay);
        }

        // Another rest means that the demand for the link has changed, so earlier attempts no longer count.
        if intent.rest != self.intent.rest {
            self.attempts = Attempts::default();
        }
        self.intent = intent;
    }

    /// Returns whether the peer refused the last attempt because of its connection limit.
    pub(crate) fn is_peer_full(&self) -> bool {
        self.last_error.as_ref().is_some_and(|error| error.refusal_code() == Some(RefusalCode::Limit))
    }

    /// Sets the time of the next attempt by the reason of a failure. The module's documentation lists the
    /// delays.
    fn fail(&mut self, reason: Reason, rng: &mut impl Rng, now: Instant) {
        use RefusalCode as Code;
        self.phase = match reason.refusal_code() {
            // The next round of introductions delays the attempt enough.
            None if self.intent.needs_introduction => Phase::waiting(now),
            Some(Code::SelfConnection) => Phase::OwnAddress,
            Some(Code::Limit) => Phase::Waiting {
                until: now + self.backoff.next_max(rng),
                full_until: Some(now + FULL_PEER_BACKOFF),
            },
            // An operator must change something first.
            Some(Code::Version | Code::NameCollision | Code::Removed | Code::NotMember)
            | Some(Code::Range | Code::Universe | Code::FounderCount) => {
                Phase::waiting(now + self.backoff.next_max(rng))
            }
            Some(Code::Goodbye | Code::SecretWithdrawn | Code::Duplicate | Code::Malformed)
            | Some(Code::AdmissionPending | Code::Other(_))
            | None => Phase::waiting(now + self.backoff.next(rng)),
        };
        self.last_error = Some(reason);
    }
}

/// All addresses that may be dialled, and the attempts at them.
#[derive(Debug, Default)]
pub(crate) struct AddressBook {
    entries: BTreeMap<SocketAddr, AddressEntry>,
    /// The attempts without a result.
    dials: BTreeMap<DialId, SocketAddr>,
    last_dial: u64,
}

impl AddressBook {
    pub(crate) fn entries(&self) -> impl Iterator<Item = (SocketAddr, &AddressEntry)> {
        self.entries.iter().map(|(&addr, entry)| (addr, entry))
    }

    pub(crate) fn entry(&self, addr: SocketAddr) -> Option<&AddressEntry> {
        self.entries.get(&addr)
    }

    /// Returns the last peer that an address led to, or the one that is expected there.
    pub(crate) fn peer_at(&self, addr: SocketAddr) -> Option<PeerName> {
        self.entries.get(&addr)?.peer
    }

    /// Returns the peers at whose address the last attempt has failed.
    pub(crate) fn failed_peers(&self) -> BTreeSet<PeerName> {
        let failed = self.entries.values().filter(|entry| entry.last_error.is_some());
        failed.filter_map(AddressEntry::expected_peer).collect()
    }

    /// Returns whether the last attempt at an address of `peer` has failed without a refusal.
    pub(crate) fn is_silent(&self, peer: PeerName) -> bool {
        let mut entries = self.entries.values().filter(|entry| entry.expected_peer() == Some(peer));
        entries.any(|entry| entry.last_error.as_ref().is_some_and(|error| error.refusal_code().is_none()))
    }

    /// Ends the present backoff at the addresses of `peer`. A rest, or the delay for a full peer, goes on.
    pub(crate) fn skip_backoff(&mut self, peer: PeerName, now: Instant) {
        for entry in self.entries.values_mut().filter(|entry| entry.expected_peer() == Some(peer)) {
            if let Phase::Waiting { until, .. } = &mut entry.phase {
                *until = now;
            }
        }
    }

    /// Ends the rest of all addresses, because this peer's own path to the network has changed.
    pub(crate) fn end_rests(&mut self) {
        for entry in self.entries.values_mut() {
            entry.attempts = Attempts::default();
        }
    }

    /// Returns whether the operator has named this address.
    pub(crate) fn is_target(&self, addr: SocketAddr) -> bool {
        self.entries.get(&addr).is_some_and(|entry| entry.intent.is_target())
    }

    /// Returns the number of attempts without a result.
    pub(crate) fn open_dial_count(&self) -> usize {
        self.dials.len()
    }

    /// Returns the times at which the attempts that are younger than `age` reach that age, the earliest
    /// first.
    pub(crate) fn unanswered_until(&self, age: Duration, now: Instant) -> Vec<Instant> {
        let mut ends: Vec<Instant> = self.open_dials().map(|(_, started)| started + age).collect();
        ends.retain(|&end| end > now);
        ends.sort_unstable();
        ends
    }

    /// Replaces the set of addresses. Addresses that are being dialled stay until the attempt has a result.
    pub(crate) fn set_intents(&mut self, intents: &BTreeMap<SocketAddr, DialIntent>, now: Instant) {
        self.entries.retain(|addr, entry| intents.contains_key(addr) || entry.is_dialing());
        for (addr, entry) in &mut self.entries {
            // The entry only awaits its result. It must not be dialled again, or be reported as a target.
            if !intents.contains_key(addr) {
                entry.intent.priority = DialPriority::Unneeded;
                entry.intent.source = AddressSource::Mesh;
            }
        }

        for (&addr, &intent) in intents {
            let entry = self.entries.entry(addr).or_insert_with(|| AddressEntry::new(intent, now));
            entry.set_intent(intent, now);
        }
    }

    /// Forgets the failures at an address, because the operator has asked for it.
    pub(crate) fn reset_backoff(&mut self, addr: SocketAddr, now: Instant) {
        if let Some(entry) = self.entries.get_mut(&addr) {
            entry.backoff.reset();
            entry.attempts = Attempts::default();
            entry.last_error = None;
            if !entry.is_dialing() {
                entry.phase = Phase::waiting(now);
            }
        }
    }

    /// Starts an attempt. Returns `None` if the address is unknown.
    pub(crate) fn dial(&mut self, addr: SocketAddr, now: Instant) -> Option<DialId> {
        let dial = self.new_dial_id();
        let entry = self.entries.get_mut(&addr)?;
        entry.begin_attempt(dial, now);
        self.dials.insert(dial, addr);
        Some(dial)
    }

    /// Takes an unused ID. Dials by TCP take theirs here too, so an ID names one attempt of either kind.
    pub(crate) const fn new_dial_id(&mut self) -> DialId {
        self.last_dial += 1;
        DialId(self.last_dial)
    }

    /// Notes that an introduction of `peer` has begun or goes on. If it never ends, the next one begins after
    /// [`QUIET_TIME`].
    pub(crate) fn on_introduction_step(&mut self, peer: PeerName, now: Instant) {
        for entry in self.entries.values_mut().filter(|entry| entry.awaited_introduction() == Some(peer)) {
            if let Phase::Waiting { until, .. } = entry.phase {
                entry.phase = Phase::waiting(until.max(now + QUIET_TIME));
                entry.attempts.note_introduction_step(now);
            }
        }
    }

    /// Makes the addresses of `peer` due, because its introduction has ended. Any member can claim that, so
    /// it allows only one attempt per address within [`QUIET_TIME`].
    pub(crate) fn on_introduced(&mut self, peer: PeerName, now: Instant) {
        for entry in self.entries.values_mut().filter(|entry| entry.awaited_introduction() == Some(peer)) {
            if entry.is_waiting() && !entry.introduction.is_recent(now) {
                entry.phase = Phase::waiting(now);
                entry.introduction = Introduction::Unused { ended: now };
            }
        }
    }

    /// Ends an attempt and returns its address. Returns `None` if it has ended before. The address stays in
    /// [`Phase::Dialing`] until the caller passes the result to [`Self::on_link`] or [`Self::on_failure`].
    pub(crate) fn take_dial(&mut self, dial: DialId) -> Option<SocketAddr> {
        self.dials.remove(&dial)
    }

    /// Notes that this address leads to `peer`, with which there is a link now.
    pub(crate) fn on_link(&mut self, addr: SocketAddr, peer: PeerName, now: Instant) {
        let entry =
            self.entries.entry(addr).or_insert_with(|| AddressEntry::new(DialIntent::linked(peer), now));
        entry.peer = Some(peer);
        entry.attempts = Attempts::default();
        entry.last_error = None;
        entry.introduction = Introduction::Never;

        // If the other peer has dialled at the same time, this peer's attempt still gets its own result.
        let awaits_result =
            matches!(entry.phase, Phase::Dialing { dial, .. } if self.dials.contains_key(&dial));
        if !awaits_result {
            entry.phase = Phase::waiting(now);
        }
    }

    /// Delays attempts at all addresses of a peer after the last link with it has ended.
    pub(crate) fn on_link_lost(&mut self, link: &Link, reason: &Reason, rng: &mut impl Rng, now: Instant) {
        let was_stable = link.since + STABLE_AFTER <= now;
        for entry in self.entries.values_mut().filter(|entry| entry.peer == Some(link.peer())) {
            if was_stable {
                entry.backoff.reset();
            }
            if entry.is_waiting() {
                entry.fail(reason.clone(), rng, now);
            }
        }
    }

    /// Returns whether `reason` would log another line than the last failure at this address. Returns false
    /// for an unknown address.
    pub(crate) fn is_new_error(&self, addr: SocketAddr, reason: &Reason) -> bool {
        let Some(entry) = self.entries.get(&addr) else { return false };
        entry.last_error.as_ref().is_none_or(|last| last.text != reason.text)
    }

    /// Delays the next attempt at a known address, because an attempt has failed or a link was refused.
    pub(crate) fn on_failure(&mut self, addr: SocketAddr, reason: Reason, rng: &mut impl Rng, now: Instant) {
        if let Some(entry) = self.entries.get_mut(&addr) {
            entry.fail(reason, rng, now);
        }
    }

    /// Returns the attempts that have timed out.
    pub(crate) fn overdue(&self, now: Instant) -> Vec<DialId> {
        self.open_dials()
            .filter(|&(_, started)| started + DIAL_TIMEOUT <= now)
            .map(|(dial, _)| dial)
            .collect()
    }

    /// Returns when the next attempt times out.
    pub(crate) fn next_overdue(&self) -> Option<Instant> {
        self.open_dials().map(|(_, started)| started + DIAL_TIMEOUT).min()
    }

    /// Returns each attempt that its address still waits for, with its start.
    fn open_dials(&self) -> impl Iterator<Item = (DialId, Instant)> {
        self.dials.iter().filter_map(|(&open, addr)| match self.entries.get(addr)?.phase {
            Phase::Dialing { dial, started } if dial == open => Some((dial, started)),
            Phase::Dialing { .. } | Phase::Waiting { .. } | Phase::OwnAddress => None,
        })
    }
}

#[cfg(test)]
mod tests;
