//! The random subset of the peers and of the targets that a peer of a large mesh dials.
//!
//! The sample is not stored. A peer or an address is in it if its hash with a random salt is small enough. So
//! the sample hardly changes when peers come and go.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use super::SAMPLE_SIZE;
use crate::tie_breakers::{address_tie_breaker, tie_breaker};

/// How long a peer keeps its sample while it reaches less than half of the mesh.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(60);

/// This peer's random subset of the peers and of the targets.
#[derive(Debug)]
pub(super) struct Sample {
    salt: u64,
    taken_at: Instant,
}

impl Sample {
    pub(super) const fn new(salt: u64, now: Instant) -> Self {
        Self { salt, taken_at: now }
    }

    /// Returns a pseudorandom number that orders peers. It changes with each new sample.
    pub(super) fn rank(&self, peer: PeerName) -> u64 {
        tie_breaker(self.salt, peer)
    }

    /// Takes another sample if this one is older than [`SAMPLE_LIFETIME`].
    pub(super) fn renew_if_old(&mut self, me: PeerName, now: Instant) {
        if self.taken_at + SAMPLE_LIFETIME <= now {
            // The hash of the old salt serves as the next random number.
            *self = Self { salt: tie_breaker(self.salt, me), taken_at: now };
        }
    }

    /// Returns whether `peer` is in the sample, if that is drawn from `peer_count` peers.
    pub(super) fn has_peer(&self, peer: PeerName, peer_count: usize) -> bool {
        is_sampled(self.rank(peer), peer_count)
    }

    /// Returns whether `addr` is in the sample, if that is drawn from `address_count` addresses.
    pub(super) fn has_address(&self, addr: SocketAddr, address_count: usize) -> bool {
        is_sampled(address_tie_breaker(self.salt, addr), address_count)
    }
}

/// Returns whether an item is in the sample. `random` is scaled to `0..items`, and the first `SAMPLE_SIZE`
/// positions are in it.
fn is_sampled(random: u64, items: usize) -> bool {
    let position = (u128::from(random) * items as u128) >> u64::BITS;
    position < SAMPLE_SIZE as u128
}
