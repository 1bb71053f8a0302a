//! The addresses that may be dialled, and the result of the last attempt at each.
//!
//! ```text
//!               due                       link up
//!   Waiting ----------> Dialing --------------------> Waiting (with priority Linked while the link is up)
//!      ^                   |
//!      +---- failed -------+---- reached this peer itself ----> OwnAddress
//! ```
//!
//! The delay after a failure depends on the reason:
//!
//! * It doubles from 0.5 s to 30 s if the next attempt may succeed.
//! * It is 30 s if an operator must change something first, for example the address range.
//! * It is 5 minutes if the other peer has reached its connection limit, but 30 s if the mesh needs the link.
//! * This peer's own address is dialled again only if the operator asks for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::PeerName;
use weave_proto::peer::RefusalCode;

use crate::backoff::{Backoff, MAX_DELAY};
use crate::links::Link;
use crate::{DialId, Reason};

/// A link that was up for this time resets the backoff. So an agent that crashes after each start is dialled less often.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(20);
/// The time after which an attempt without a result counts as failed. The caller has shorter timeouts, so this one is
/// needed only if a result is lost.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after a peer has refused a link because of its connection limit.
pub(crate) const FULL_PEER_BACKOFF: Duration = Duration::from_secs(300);
/// The maximum number of attempts at the same time. A handshake takes a millisecond of CPU time, so this many finish long
/// before the first one times out.
pub(crate) const MAX_DIALING: usize = 32;
/// The maximum number of attempts that are younger than [`UNANSWERED_PERIOD`]. If many peers start together, each dials a
/// few. Meanwhile most of the others dial it. If each dialled all at once, nearly every pair would have two links.
pub(crate) const MAX_UNANSWERED_DIALS: usize = 4;
/// The time after which an attempt no longer delays others. So missing peers hardly delay the search for present ones.
pub(crate) const UNANSWERED_PERIOD: Duration = Duration::from_millis(250);

/// Whether to dial an address. The first variant is the most urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DialPriority {
    /// The mesh may need this link to stay connected, so the connection limit does not apply.
    Required,
    /// The same in a large mesh, for a peer that is unreachable: dial at a limited rate.
    Search,
    /// Dial if the connection limit allows it.
    Optional,
    /// Dial only if this peer of a large mesh has too few links.
    Spare,
    /// Do not dial: there is a link with the peer.
    Linked,
}

/// Why an address may be dialled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DialIntent {
    pub(crate) priority: DialPriority,
    /// The operator named this address.
    pub(crate) is_target: bool,
    /// The peer that others have seen at this address.
    pub(crate) peer: Option<PeerName>,
    /// The time to wait before the first attempt.
    pub(crate) delay: Duration,
}

/// The state of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The time of the next attempt, for each priority.
    Waiting { optional_at: Instant, required_at: Instant },
    /// The attempt fails at `until`.
    Dialing { dial: DialId, until: Instant },
    /// This peer has reached itself there.
    OwnAddress,
}

#[derive(Debug)]
pub(crate) struct AddressEntry {
    pub(crate) phase: Phase,
    pub(crate) intent: DialIntent,
    backoff: Backoff,
    /// The last peer that this address led to, or the one that is expected there.
    pub(crate) peer: Option<PeerName>,
    pub(crate) last_error: Option<Reason>,
}

impl AddressEntry {
    fn new(intent: DialIntent, now: Instant) -> Self {
        let first = now + intent.delay;
        let phase = Phase::Waiting { optional_at: first, required_at: first };
        Self { phase, intent, backoff: Backoff::default(), peer: intent.peer, last_error: None }
    }

    /// Returns when to dial. `None` during an attempt, while there is a link, and for this peer's own address.
    pub(crate) const fn due(&self) -> Option<Instant> {
        match (self.phase, self.intent.priority) {
            (Phase::Waiting { required_at, .. }, DialPriority::Required | DialPriority::Search) => {
                Some(required_at)
            }
            (Phase::Waiting { optional_at, .. }, DialPriority::Optional | DialPriority::Spare) => {
                Some(optional_at)
            }
            (Phase::Waiting { .. }, DialPriority::Linked)
            | (Phase::Dialing { .. } | Phase::OwnAddress, _) => None,
        }
    }

    /// Returns whether the peer refused the last attempt because of its connection limit.
    pub(crate) fn is_full(&self) -> bool {
        self.last_error.as_ref().is_some_and(|error| error.refused == Some(RefusalCode::Limit))
    }

    fn wait_until(&mut self, at: Instant) {
        self.phase = Phase::Waiting { optional_at: at, required_at: at };
    }

    fn fail(&mut self, reason: Reason, rng: &mut impl Rng, now: Instant) {
        match reason.refused {
            Some(RefusalCode::SelfConnection) => self.phase = Phase::OwnAddress,
            Some(RefusalCode::Limit) => {
                let required_at = now + self.backoff.next_max(rng);
                self.phase =
                    Phase::Waiting { optional_at: now + FULL_PEER_BACKOFF.max(MAX_DELAY), required_at };
            }
            Some(
                RefusalCode::Version
                | RefusalCode::NameCollision
                | RefusalCode::Range
                | RefusalCode::Universe
                | RefusalCode::FounderCount
                | RefusalCode::Removed,
            ) => {
                let delay = self.backoff.next_max(rng);
                self.wait_until(now + delay);
            }
            Some(
                RefusalCode::Goodbye
                | RefusalCode::SecretWithdrawn
                | RefusalCode::Duplicate
                | RefusalCode::Malformed
                | RefusalCode::Other(_),
            )
            | None => {
                let delay = self.backoff.next(rng);
                self.wait_until(now + delay);
            }
        }
        self.last_error = Some(reason);
    }
}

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

    /// Returns the number of attempts without a result.
    pub(crate) fn dialing(&self) -> usize {
        self.dials.len()
    }

    /// Returns the end of the first `period` of each attempt that is still in it, sorted.
    pub(crate) fn unanswered_until(&self, period: Duration, now: Instant) -> Vec<Instant> {
        let ends = self.timeouts().map(|(until, _)| until - DIAL_TIMEOUT + period);
        let mut ends: Vec<Instant> = ends.filter(|&end| end > now).collect();
        ends.sort_unstable();
        ends
    }

    /// Replaces the set of addresses. Addresses that are being dialled stay until the attempt has a result.
    pub(crate) fn set_intents(&mut self, intents: &BTreeMap<SocketAddr, DialIntent>, now: Instant) {
        self.entries
            .retain(|addr, entry| intents.contains_key(addr) || matches!(entry.phase, Phase::Dialing { .. }));
        for (addr, entry) in &mut self.entries {
            // A link that was closed as a surplus is needed now.
            let needed = intents.get(addr).filter(|new| new.priority == DialPriority::Optional);
            if let Some(needed) = needed.filter(|_| entry.intent.priority == DialPriority::Spare)
                && entry.is_full()
                && matches!(entry.phase, Phase::Waiting { .. })
            {
                entry.wait_until(now + needed.delay);
            }
            entry.intent.priority = DialPriority::Linked;
            entry.intent.is_target = false;
        }
        for (&addr, &intent) in intents {
            self.entries.entry(addr).or_insert_with(|| AddressEntry::new(intent, now)).intent = intent;
        }
    }

    /// Forgets the failures at an address, because the operator has asked for it.
    pub(crate) fn reset_backoff(&mut self, addr: SocketAddr, now: Instant) {
        if let Some(entry) = self.entries.get_mut(&addr) {
            entry.backoff.reset();
            entry.last_error = None;
            if !matches!(entry.phase, Phase::Dialing { .. }) {
                entry.wait_until(now);
            }
        }
    }

    /// Starts an attempt. Returns `None` if the address is unknown.
    pub(crate) fn dial(&mut self, addr: SocketAddr, now: Instant) -> Option<DialId> {
        let entry = self.entries.get_mut(&addr)?;
        self.last_dial += 1;
        let dial = DialId(self.last_dial);
        entry.phase = Phase::Dialing { dial, until: now + DIAL_TIMEOUT };
        self.dials.insert(dial, addr);
        Some(dial)
    }

    /// Ends an attempt and returns its address. Returns `None` if it has ended before.
    pub(crate) fn take_dial(&mut self, dial: DialId) -> Option<SocketAddr> {
        self.dials.remove(&dial)
    }

    /// Notes that this address leads to `peer`, with which there is a link now.
    pub(crate) fn on_link(&mut self, addr: SocketAddr, peer: PeerName, now: Instant) {
        let intent = DialIntent {
            priority: DialPriority::Linked,
            is_target: false,
            peer: Some(peer),
            delay: Duration::ZERO,
        };
        let entry = self.entries.entry(addr).or_insert_with(|| AddressEntry::new(intent, now));
        entry.peer = Some(peer);
        entry.last_error = None;
        if !matches!(entry.phase, Phase::Dialing { dial, .. } if self.dials.contains_key(&dial)) {
            entry.wait_until(now);
        }
    }

    /// Delays attempts at all addresses of a peer after the last link with it has ended.
    pub(crate) fn on_link_lost(&mut self, link: &Link, reason: &Reason, rng: &mut impl Rng, now: Instant) {
        let (peer, age) = (link.peer(), now.saturating_duration_since(link.since));
        for entry in self.entries.values_mut().filter(|entry| entry.peer == Some(peer)) {
            if age >= STABLE_AFTER {
                entry.backoff.reset();
            }
            if matches!(entry.phase, Phase::Waiting { .. }) {
                entry.fail(reason.clone(), rng, now);
            }
        }
    }

    /// Notes that the attempt failed or that the link was refused. Returns whether the reason differs from the last one.
    pub(crate) fn on_failure(
        &mut self,
        addr: SocketAddr,
        reason: Reason,
        rng: &mut impl Rng,
        now: Instant,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(&addr) else { return false };
        let is_new = entry.last_error.as_ref().map(|error| &error.text) != Some(&reason.text);
        entry.fail(reason, rng, now);
        is_new
    }

    /// Returns the attempts that have timed out.
    pub(crate) fn overdue(&self, now: Instant) -> Vec<DialId> {
        self.timeouts().filter(|&(until, _)| until <= now).map(|(_, dial)| dial).collect()
    }

    /// Returns when the next attempt times out.
    pub(crate) fn next_overdue(&self) -> Option<Instant> {
        self.timeouts().map(|(until, _)| until).min()
    }

    fn timeouts(&self) -> impl Iterator<Item = (Instant, DialId)> {
        self.dials.iter().filter_map(|(open, addr)| match self.entries.get(addr)?.phase {
            Phase::Dialing { dial, until } => (dial == *open).then_some((until, dial)),
            Phase::Waiting { .. } | Phase::OwnAddress => None,
        })
    }
}

#[cfg(test)]
mod tests;
