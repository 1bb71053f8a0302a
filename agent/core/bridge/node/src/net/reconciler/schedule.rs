//! Decides when the reconciler looks at the kernel's state.
//!
//! A *check* is cheap: it reads the number of the last nftables transaction. It asks for a *pass*, which
//! compares the kernel's objects with the desired ones, if one is due or the firewall has changed.
//!
//! A *complete* pass also reads the objects of all peers, which other passes skip. The *generation* is the number of the last
//! nftables transaction. A *MAC check* reads the new MAC addresses that pods have begun to use.
//!
//! The reconciler sleeps until `next_check` or `next_mac_check`.

use std::time::Duration;

use tokio::time::Instant;
use weave_proto::Backoff;

use crate::net::observe::Scope;

/// Time between two reads of the number of the last nftables transaction.
const GENERATION_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time between two passes. Some changed settings are restored only then.
const PASS_INTERVAL: Duration = Duration::from_secs(30);
/// The time between complete passes is one [`PASS_INTERVAL`], plus one more for each 2,000 peers. This bounds their processor
/// load.
const PEERS_PER_INTERVAL: usize = 2000;
/// Delay of a pass after a reported change. `ip link del` alone causes a dozen reports.
const PASS_DELAY: Duration = Duration::from_millis(250);
/// Delay of a check after a change of the agent's nftables tables. It is short, because nothing guards the pods' ports
/// while the tables are missing.
const FIREWALL_DELAY: Duration = Duration::from_millis(20);
/// Least time between two checks after changes of the tables. It limits the load if another program keeps changing them.
const MIN_FIREWALL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two reads of the MAC addresses that a new pod may announce. A later CNI plugin changes the
/// address just after the pod is attached. At other times the addresses are read together with the generation.
const MAC_INTERVAL: Duration = Duration::from_millis(50);
/// How long a pod counts as new.
const NEW_POD_LIFETIME: Duration = Duration::from_secs(1);
/// Delays of the next pass after failures.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

/// What the time of the next pass depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct FinishedPass {
    pub(super) scope: Scope,
    /// The number of peers in the desired state.
    pub(super) peers: usize,
    /// Whether the kernel has the desired state now.
    pub(super) is_applied: bool,
}

pub(super) struct Schedule {
    next_generation_check: Instant,
    /// `None` unless the kernel has reported a change.
    next_firewall_check: Option<Instant>,
    last_firewall_check: Instant,
    next_mac_check: Instant,
    /// Until when the last attached pod counts as new.
    new_pod_until: Instant,
    next_pass: Instant,
    next_complete_pass: Instant,
    backoff: Backoff,
}

impl Schedule {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            next_generation_check: now,
            next_firewall_check: None,
            last_firewall_check: now,
            next_mac_check: now,
            new_pod_until: now,
            next_pass: now,
            next_complete_pass: now,
            backoff: RETRY_DELAYS,
        }
    }

    pub(super) fn next_check(&self) -> Instant {
        let next = self.next_generation_check.min(self.next_pass);
        self.next_firewall_check.map_or(next, |check| check.min(next))
    }

    pub(super) const fn next_mac_check(&self) -> Instant {
        self.next_mac_check
    }

    pub(super) fn on_attach(&mut self, now: Instant) {
        self.new_pod_until = now + NEW_POD_LIFETIME;
        self.next_mac_check = self.next_mac_check.min(now + MAC_INTERVAL);
    }

    /// Notes that a MAC check starts now, and schedules the next. Without a new pod, that shares the wake-up of the next check.
    pub(super) fn on_mac_check(&mut self, now: Instant) {
        let has_new_pod = now < self.new_pod_until;
        self.next_mac_check = if has_new_pod { now + MAC_INTERVAL } else { self.next_generation_check };
    }

    /// Schedules a pass soon, but late enough to cover a burst of changes.
    pub(super) fn request_pass(&mut self, now: Instant) {
        self.next_pass = self.next_pass.min(now + PASS_DELAY);
    }

    pub(super) fn on_firewall_change(&mut self, now: Instant) {
        let earliest = self.last_firewall_check + MIN_FIREWALL_INTERVAL;
        self.next_firewall_check.get_or_insert_with(|| earliest.max(now + FIREWALL_DELAY));
    }

    /// Notes that a check starts now.
    pub(super) fn on_check(&mut self, now: Instant) {
        self.next_generation_check = now + GENERATION_INTERVAL;
        if self.next_firewall_check.is_some_and(|check| check <= now) {
            self.next_firewall_check = None;
            self.last_firewall_check = now;
        }
    }

    pub(super) fn is_pass_due(&self, now: Instant) -> bool {
        self.next_pass <= now
    }

    pub(super) fn is_complete_pass_due(&self, now: Instant) -> bool {
        self.next_complete_pass <= now
    }

    /// Notes the end of a pass, and schedules the next.
    pub(super) fn on_pass(&mut self, pass: FinishedPass, now: Instant) {
        if pass.scope == Scope::Complete {
            let intervals = u32::try_from(pass.peers / PEERS_PER_INTERVAL + 1).unwrap_or(u32::MAX);
            self.next_complete_pass = now + PASS_INTERVAL * intervals;
        }
        let delay = if pass.is_applied {
            self.backoff.reset();
            PASS_INTERVAL
        } else {
            self.backoff.next_delay()
        };
        self.next_pass = self.next_complete_pass.min(now + delay);
    }
}
