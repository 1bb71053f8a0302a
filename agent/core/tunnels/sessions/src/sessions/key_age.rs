//! Decides when a session's keys are renewed by a handshake, and when they are overdue.
//!
//! A copy of an agent's memory must reveal little, both of the past and of the future:
//!
//! * **The past.** Each *epoch's* keys are a hash of the last ones, which are erased. That needs no handshake,
//!   but it needs records in both directions. If they stop, the keys of the last packets stay in the memory of
//!   both peers. The sender notices that, and renews the session.
//! * **The future.** All later epochs follow from the present keys. Only a handshake ends that, so each session
//!   is renewed within an hour, even an idle one. Its next packet then never has to wait.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_sleeve::keys::Role;

/// No packet should be encrypted with keys from a handshake that is older.
pub const MAX_SESSION_AGE: Duration = Duration::from_secs(60 * 60);

/// No peer should hold the keys of a packet that is older.
pub const MAX_PACKET_AGE: Duration = Duration::from_secs(5 * 60);

/// The age at which the initiator renews a session, at the earliest.
const RENEW_AFTER: Duration = Duration::from_secs(50 * 60);

/// Renewals are spread over so many seconds, because all sessions of a restarted agent have the same age.
const RENEWAL_SPREAD_SECS: u32 = 4 * 60;

/// The age at which the responder requests a renewal. So the limit does not depend on the initiator alone.
const REQUEST_AFTER: Duration = Duration::from_secs(55 * 60);

/// How long epochs may take to erase the keys of a packet, before a handshake does it. An epoch lasts 120 s, and
/// two keep-alives may be needed to confirm the next one.
const ERASE_AFTER: Duration = Duration::from_secs(200);

/// What the packet threads have counted for one session.
#[derive(Debug, Clone, Copy, Default)]
pub struct SessionCounts {
    /// Records that were sent, without probes.
    pub sealed_records: u64,
    /// Authentic records that were received, with probes.
    pub opened_records: u64,
    /// Packets from the peer, in all its sessions.
    pub opened_packets: u64,
    /// Relay frames that were forwarded to the peer, with probes.
    pub relayed: u64,
    /// The epoch of sent records. It counts from 0, so it is also the number of key changes.
    pub sending_epoch: u64,
    /// The newest epoch of sent records that the peer has received. It erases the keys of all earlier ones.
    pub confirmed_epoch: u64,
}

/// The age of one session, and of the packets that its keys can still decrypt.
#[derive(Debug, Clone)]
pub(super) struct KeyAge {
    /// How long the machine has been suspended since the session was opened. The clock stands still in that time, so
    /// this is added to each of its readings.
    suspended: Duration,
    opened: Instant,
    renew_at: Instant,
    sealed_records: u64,
    /// When the first packet was sent in each epoch whose keys a peer still holds.
    first_packets: BTreeMap<u64, Instant>,
}

impl KeyAge {
    /// `index` is the session's random own index.
    pub(super) fn new(role: Role, index: u32, now: Instant) -> Self {
        let lifetime = match role {
            Role::Initiator => RENEW_AFTER + Duration::from_secs((index % RENEWAL_SPREAD_SECS).into()),
            Role::Responder => REQUEST_AFTER,
        };
        Self {
            suspended: Duration::ZERO,
            opened: now,
            renew_at: now + lifetime,
            sealed_records: 0,
            first_packets: BTreeMap::new(),
        }
    }

    pub(super) fn add_suspension(&mut self, duration: Duration) {
        self.suspended += duration;
    }

    pub(super) fn update(&mut self, counts: &SessionCounts, now: Instant) {
        if counts.sealed_records != self.sealed_records {
            self.sealed_records = counts.sealed_records;
            self.first_packets.entry(counts.sending_epoch).or_insert(now + self.suspended);
        }
        self.first_packets.retain(|&epoch, _| epoch >= counts.confirmed_epoch);
    }

    pub(super) fn needs_renewal(&self, now: Instant) -> bool {
        let now = now + self.suspended;
        now >= self.renew_at || self.oldest_packet_age(now) >= ERASE_AFTER
    }

    /// Returns the age of the keys if they are overdue. Keys that have never encrypted a packet are not.
    pub(super) fn overdue(&self, now: Instant) -> Option<Duration> {
        let now = now + self.suspended;
        let session_age = now.saturating_duration_since(self.opened);
        if self.sealed_records > 0 && session_age > MAX_SESSION_AGE {
            return Some(session_age);
        }
        Some(self.oldest_packet_age(now)).filter(|&age| age > MAX_PACKET_AGE)
    }

    fn oldest_packet_age(&self, now: Instant) -> Duration {
        self.first_packets.values().next().map_or(Duration::ZERO, |&sent| now.saturating_duration_since(sent))
    }
}
