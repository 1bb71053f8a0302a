//! Replaces the keys of a session, without a message and without losing a record.
//!
//! A session belongs to one TLS handshake. Both peers derive the same sequence of keys for each direction from
//! the secret that it has exported ([`crate::keys`]). The
//! lifetime of a key is an **epoch**. The sender starts a new epoch on its own. The receiver always has the
//! key of the next epoch, so it can decrypt the first record at once. In names, *seal* means encrypt and
//! *open* means decrypt.
//!
//! ```text
//! sender      epoch 0 ──── old enough, and confirmed ───▶ epoch 1
//! receiver    keys 0, 1 ── first record of epoch 1 ─────▶ keys 0, 1, 2 ── 10 s later ─▶ keys 1, 2
//! ```
//!
//! * **The sender waits for a confirmation.** Each record contains the newest epoch that its sender has
//!   received. A new epoch starts only when the peer has confirmed the current one. Without a confirmation,
//!   the sender keeps the key until its hard limit, and then stops.
//! * **The receiver keeps the previous key for a while**, for records that arrive late.
//! * **A new handshake has a new session.** The old session can still decrypt until its owner drops it. A
//!   peer sends with the new session only after the other one has reported its receiver index. The other one
//!   is then ready to decrypt.
//!
//! After each call of a `handle_*` method, call [`Session::poll_output`] until it returns `None`. Call
//! [`Session::handle_timeout`] about once per second.

use std::collections::VecDeque;
use std::num::NonZeroU8;
use std::time::{Duration, Instant};

use crate::keys::{ChainKey, QueueKey, Role, Suite};
use crate::sealing_key::{KeyId, SealingKey};

/// The age at which a key is replaced. A key that reaches its limit of records is replaced earlier.
pub const REKEY_AFTER: Duration = Duration::from_secs(120);

/// How long the previous epoch's keys are kept after the first record of a new epoch. Records are not delayed
/// as long in any network.
pub const OLD_EPOCH_LIFETIME: Duration = Duration::from_secs(10);

/// What the two peers have agreed on.
#[derive(Debug, Clone, Copy)]
pub struct SessionConfig {
    /// This peer's role in the TLS handshake.
    pub role: Role,
    /// The AEAD cipher.
    pub suite: Suite,
    /// Number of this peer's queues.
    pub send_queues: NonZeroU8,
    /// Number of the other peer's queues.
    pub receive_queues: NonZeroU8,
    /// The number that the other peer has chosen for the session.
    pub remote_index: u32,
}

/// The keys that encrypt the records of an epoch.
pub struct SealEpoch {
    /// The number of the epoch. Records contain its low byte.
    pub epoch: u64,
    /// One key per queue of this peer.
    pub keys: Vec<SealingKey>,
}

/// The keys that decrypt the records of an epoch.
pub struct OpenEpoch {
    /// The number of the epoch. Records contain its low byte.
    pub epoch: u64,
    /// One key per queue of the other peer.
    pub keys: Vec<QueueKey>,
}

/// A change of the keys that are in use.
pub enum Output {
    /// Add the keys of an epoch for decryption.
    Open(OpenEpoch),
    /// Delete the keys for decryption of this epoch.
    Forget(u64),
    /// Encrypt with the keys of this epoch from now on.
    Seal(SealEpoch),
}

/// The epochs of one session.
pub struct Session {
    config: SessionConfig,
    sending: ChainKey,
    sending_since: Instant,
    /// Whether the other peer has received a record of the current epoch.
    confirmed: bool,
    /// The chain key of the epoch that the other peer will start next.
    expected: ChainKey,
    previous: Option<PreviousEpoch>,
    outputs: VecDeque<Output>,
}

/// The epoch that the other peer has left last. Its keys still decrypt late records.
#[derive(Clone, Copy)]
struct PreviousEpoch {
    epoch: u64,
    forget_at: Instant,
}

impl Session {
    /// Creates the session of a connection. `exported` is the secret that both peers have exported from it,
    /// with at least 32 bytes.
    pub fn new(config: SessionConfig, exported: &[u8], now: Instant) -> Self {
        let sending = ChainKey::first(exported, config.role, config.suite);
        let receiving = ChainKey::first(exported, config.role.other(), config.suite);
        let expected = receiving.next_epoch();
        let mut session = Self {
            config,
            sending,
            sending_since: now,
            confirmed: false,
            expected,
            previous: None,
            outputs: VecDeque::new(),
        };
        session.outputs.push_back(session.opening_keys(&receiving));
        session.outputs.push_back(session.opening_keys(&session.expected));
        session.output_sealing_keys();
        session
    }

    /// Handles an authentic record. `epoch` is the low byte from its header.
    pub fn handle_opened(&mut self, epoch: u8, now: Instant) {
        if epoch != low_byte(self.expected.epoch()) {
            return;
        }

        // The other peer has started the expected epoch. That is never 0, so there is one before it.
        self.forget_previous();
        let ended = self.expected.epoch() - 1;
        self.previous = Some(PreviousEpoch { epoch: ended, forget_at: now + OLD_EPOCH_LIFETIME });
        self.expected = self.expected.next_epoch();
        self.outputs.push_back(self.opening_keys(&self.expected));
    }

    /// Handles the field `confirmed` of an authentic record.
    pub const fn handle_confirmed(&mut self, epoch: u8) {
        self.confirmed = self.confirmed || epoch == low_byte(self.sending.epoch());
    }

    /// Handles the number of records that were encrypted in the current epoch, in the queue that has the
    /// most.
    pub fn handle_sealed(&mut self, records: u64, now: Instant) {
        if records >= self.config.suite.record_limit() {
            self.rekey_if_confirmed(now);
        }
    }

    /// Replaces and deletes keys that are old enough.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.previous.is_some_and(|previous| now >= previous.forget_at) {
            self.forget_previous();
        }
        if now >= self.sending_since + REKEY_AFTER {
            self.rekey_if_confirmed(now);
        }
    }

    /// Returns the next change of keys.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns the epoch of the records that this peer sends.
    pub const fn sending_epoch(&self) -> u64 {
        self.sending.epoch()
    }

    /// Returns the newest epoch of this peer's records that the other peer has confirmed, or 0.
    pub const fn confirmed_epoch(&self) -> u64 {
        if self.confirmed { self.sending.epoch() } else { self.sending.epoch().saturating_sub(1) }
    }

    /// Returns the low byte of the newest received epoch: the field `confirmed` of the records that this peer
    /// sends.
    pub const fn opened_epoch(&self) -> u8 {
        low_byte(self.expected.epoch()).wrapping_sub(1)
    }

    /// Starts the next sending epoch, if the other peer has confirmed the current one.
    fn rekey_if_confirmed(&mut self, now: Instant) {
        if !self.confirmed {
            return;
        }
        self.sending = self.sending.next_epoch();
        self.sending_since = now;
        self.confirmed = false;
        self.output_sealing_keys();
    }

    fn forget_previous(&mut self) {
        if let Some(previous) = self.previous.take() {
            self.outputs.push_back(Output::Forget(previous.epoch));
        }
    }

    fn output_sealing_keys(&mut self) {
        let epoch = self.sending.epoch();
        let SessionConfig { suite, send_queues, remote_index, .. } = self.config;
        // The key should be replaced at half of the cipher's hard limit. The rest is for a late confirmation.
        let end = suite.record_limit() * 2;
        let mut keys = Vec::with_capacity(send_queues.get().into());
        for queue in 0..send_queues.get() {
            let id = KeyId { receiver: remote_index, queue, epoch: low_byte(epoch) };
            keys.push(SealingKey::new(self.sending.queue_key(queue), id, end));
        }
        self.outputs.push_back(Output::Seal(SealEpoch { epoch, keys }));
    }

    fn opening_keys(&self, chain: &ChainKey) -> Output {
        let keys = (0..self.config.receive_queues.get()).map(|queue| chain.queue_key(queue)).collect();
        Output::Open(OpenEpoch { epoch: chain.epoch(), keys })
    }
}

#[expect(clippy::cast_possible_truncation, reason = "records contain the low byte only")]
const fn low_byte(epoch: u64) -> u8 {
    epoch as u8
}

#[cfg(test)]
mod tests;
