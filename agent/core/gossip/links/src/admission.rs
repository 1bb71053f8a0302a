//! Limits the handshakes of unknown hosts.
//!
//! A handshake costs the listener about a millisecond and some memory before it knows whether the other side
//! has the cluster secret. Four limits protect the mesh from hosts without it:
//!
//! 1. **Each source has a budget** ([`SOURCE_LIMIT`]), so that one host cannot use up the CPU. A source
//!    is an IPv4 address or an IPv6 /64, because a host can use every address of its /64. Attempts over
//!    budget are dropped without an answer. QUIC repeats a peer's attempt within a second, and the topology
//!    dials again later.
//! 2. **Under load, a source must prove its address.** This applies if its budget is used up or
//!    [`RETRY_THRESHOLD`] handshakes are in progress. The source must then return a token that was sent to its
//!    address (QUIC's Retry, which needs no state). Proven addresses have separate budgets. So a host that
//!    forges a peer's address cannot use up that peer's budget.
//! 3. **The number of handshakes is limited.** At [`MAX_HANDSHAKES`], new attempts are dropped.
//! 4. **Half of these slots are shared fairly.** From [`FAIR_SHARE_THRESHOLD`] on, a source gets a slot only
//!    if it has fewer than [`FAIR_SHARE`]. So a few hosts that stall their handshakes cannot take all slots,
//!    and the peers behind one NAT address can still connect together while there is room.
//!
//! Established connections are not counted, and none of these limits closes one.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Weak};
use std::time::Instant;

use weave_proto::{RateLimit, TokenBucket};

/// Limits the attempts of one source. The rate costs less than 2 % of a processor core, and a peer that
/// cannot connect soon dials only every 30 s. The burst lets a rack behind one NAT address connect without
/// delay after a power cut.
const SOURCE_LIMIT: RateLimit = RateLimit { per_second: 16, burst: 64 };
/// With this many handshakes in progress, sources must prove their address. Only a large mesh that restarts
/// after a power cut starts so many within some milliseconds. A Retry then costs its peers one round trip.
pub(super) const RETRY_THRESHOLD: usize = 48;
/// Maximum number of handshakes in progress. Each uses up to 50 KiB.
pub(super) const MAX_HANDSHAKES: usize = 256;
/// With this many handshakes in progress, each source is limited to [`FAIR_SHARE`].
const FAIR_SHARE_THRESHOLD: usize = MAX_HANDSHAKES / 2;
/// Maximum number of handshakes of one source while slots are scarce. A peer needs one for its link, and one
/// for its data connection.
const FAIR_SHARE: usize = 2;
/// Maximum number of stored sources. Only sources that have used part of their budget are stored.
const MAX_SOURCES: usize = 1024;

/// The decision about an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Do the handshake.
    Admit,
    /// Request a proof of the address.
    Retry,
    /// Drop it without an answer.
    Ignore,
}

/// Whether a source has proven that it receives packets at its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Validation {
    Unvalidated,
    Validated,
}

/// A source's [`network`], and whether it is proven.
type Source = (IpAddr, Validation);

/// Counts an inbound handshake until it is dropped.
pub(super) struct HandshakeGuard {
    _source: Arc<Source>,
}

/// The budgets and the handshakes of all sources.
#[derive(Debug, Default)]
pub(super) struct Admission {
    sources: BTreeMap<Source, TokenBucket>,
    /// One entry per [`HandshakeGuard`]. Those of dropped guards are removed at the next attempt.
    handshakes: Vec<Weak<Source>>,
}

impl Admission {
    /// Decides about an attempt from `source`, and charges an admitted one to the source's budget.
    pub(super) fn handle_attempt(&mut self, source: IpAddr, validation: Validation, now: Instant) -> Verdict {
        self.handshakes.retain(|handshake| handshake.strong_count() > 0);
        let handshakes = self.handshakes.len();
        if handshakes >= MAX_HANDSHAKES {
            return Verdict::Ignore;
        }
        if handshakes >= RETRY_THRESHOLD && validation == Validation::Unvalidated {
            return Verdict::Retry;
        }

        let key = (network(source), validation);
        if handshakes >= FAIR_SHARE_THRESHOLD && self.handshakes_of(key) >= FAIR_SHARE {
            return Verdict::Ignore;
        }
        let mut budget = self.sources.get(&key).copied().unwrap_or_else(|| TokenBucket::new(SOURCE_LIMIT));
        if budget.take(1, now).is_err() {
            return match validation {
                Validation::Validated => Verdict::Ignore,
                Validation::Unvalidated => Verdict::Retry,
            };
        }

        self.store_budget(key, budget, now);
        Verdict::Admit
    }

    /// Counts the handshake of an admitted attempt.
    pub(super) fn start_handshake(&mut self, source: IpAddr, validation: Validation) -> HandshakeGuard {
        let source = Arc::new((network(source), validation));
        self.handshakes.push(Arc::downgrade(&source));
        HandshakeGuard { _source: source }
    }

    fn handshakes_of(&self, source: Source) -> usize {
        self.handshakes.iter().filter_map(Weak::upgrade).filter(|other| **other == source).count()
    }

    /// Stores a budget if there is room. Otherwise only the limits on the number of handshakes apply to its
    /// source. Refusing it instead would let a host with many addresses lock out all peers.
    fn store_budget(&mut self, key: Source, budget: TokenBucket, now: Instant) {
        let is_stored = self.sources.contains_key(&key);
        if !is_stored && self.sources.len() >= MAX_SOURCES {
            // A source with a full budget needs no entry.
            self.sources.retain(|_, budget| !budget.is_full(now));
        }
        if is_stored || self.sources.len() < MAX_SOURCES {
            self.sources.insert(key, budget);
        }
    }
}

/// Returns the key of the budget that an address uses: an IPv4 address itself, or the /64 of an IPv6 address.
fn network(source: IpAddr) -> IpAddr {
    match source {
        IpAddr::V4(_) => source,
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
    }
}

#[cfg(test)]
mod tests;
