//! Resolves the names of the targets.
//!
//! Each name is resolved again at intervals, so a node that moves is found. If its peer was lost, this
//! happens sooner: [`LOST_REFRESH_INTERVAL`]. If a lookup fails, the last known addresses stay.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::Rng;

use crate::backoff::{Backoff, with_jitter};
use crate::{Notice, Output, Target};

/// The interval between two lookups of a name. A moved node is found within about a minute.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The interval while a peer at one of the addresses is lost. If all nodes get new addresses, only names lead
/// to them.
pub(crate) const LOST_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which a lookup counts as failed. A system resolver needs up to 20 s: two servers, two
/// tries, 5 s each.
pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of addresses per name. A headless Service of Kubernetes may have hundreds. A few are
/// enough to join the mesh, which then reports the other peers.
const MAX_ADDRESSES: usize = 8;

/// Why the host name of a target was not resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The system's resolver has failed with this message.
    #[error("{0}")]
    Resolver(String),
    /// The lookup has not started, because this many others are running.
    #[error("the name server is too slow: {0} other lookups wait for it")]
    TooManyLookups(usize),
    /// The resolver has returned an empty list.
    #[error("the name has no address")]
    NoAddress,
    /// No result has arrived in time.
    #[error("the resolver has not replied")]
    TimedOut,
}

#[derive(Debug)]
enum Phase {
    Waiting { due: Instant },
    Resolving { deadline: Instant },
}

#[derive(Debug)]
struct Lookup {
    addresses: Vec<SocketAddr>,
    phase: Phase,
    /// When the resolver has last replied, with addresses or with an error.
    replied_at: Option<Instant>,
    backoff: Backoff,
    last_error: Option<LookupError>,
}

/// A target whose last lookup has failed.
pub(crate) struct FailedLookup<'a> {
    pub(crate) target: &'a Target,
    pub(crate) error: &'a LookupError,
    /// The time of the next lookup. `None` while one is running.
    pub(crate) retry_at: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct TargetResolver {
    /// The targets that are names.
    names: BTreeMap<Target, Lookup>,
    /// The targets that are addresses. In Kubernetes there is one per Node. They are kept apart, so that
    /// timers skip them.
    literals: BTreeMap<Target, SocketAddr>,
    /// The port of targets without one.
    port: u16,
}

impl TargetResolver {
    pub(crate) const fn new(port: u16) -> Self {
        Self { names: BTreeMap::new(), literals: BTreeMap::new(), port }
    }

    /// Adds a target. If it is a name, it is resolved now, even if it was added before.
    pub(crate) fn add(&mut self, target: Target, now: Instant) {
        if let Some(addr) = target.literal(self.port) {
            self.literals.insert(target, addr);
            return;
        }
        let lookup = self.names.entry(target).or_insert_with(|| Lookup {
            addresses: Vec::new(),
            phase: Phase::Waiting { due: now },
            replied_at: None,
            backoff: Backoff::default(),
            last_error: None,
        });
        lookup.phase = Phase::Waiting { due: now };
        lookup.backoff.reset();
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&Target) -> bool) {
        self.names.retain(|target, _| keep(target));
        self.literals.retain(|target, _| keep(target));
    }

    pub(crate) fn targets(&self) -> Vec<Target> {
        let mut targets: Vec<Target> = self.literals.keys().chain(self.names.keys()).cloned().collect();
        targets.sort();
        targets
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.names.values().flat_map(|lookup| &lookup.addresses).chain(self.literals.values()).copied()
    }

    pub(crate) fn addresses_of(&self, target: &Target) -> Vec<SocketAddr> {
        if let Some(&addr) = self.literals.get(target) {
            return vec![addr];
        }
        self.names.get(target).map(|lookup| lookup.addresses.clone()).unwrap_or_default()
    }

    /// Returns the addresses of the targets that have the same host as `other`.
    pub(crate) fn addresses_at_host_of(&self, other: &Target) -> Vec<SocketAddr> {
        let targets = self.literals.keys().chain(self.names.keys());
        targets
            .filter(|target| target.has_host_of(other))
            .flat_map(|target| self.addresses_of(target))
            .collect()
    }

    /// Returns the targets whose last lookup has failed.
    pub(crate) fn errors(&self) -> impl Iterator<Item = FailedLookup<'_>> {
        self.names.iter().filter_map(|(target, lookup)| {
            let error = lookup.last_error.as_ref()?;
            let retry_at = match lookup.phase {
                Phase::Waiting { due } => Some(due),
                Phase::Resolving { .. } => None,
            };
            Some(FailedLookup { target, error, retry_at })
        })
    }

    /// Handles the result of a lookup. Returns a notice if it has failed for a new reason. The result for a
    /// target that was removed meanwhile is ignored.
    pub(crate) fn on_resolved(
        &mut self,
        target: &Target,
        found: Result<Vec<SocketAddr>, LookupError>,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Output> {
        let lookup = self.names.get_mut(target)?;
        lookup.replied_at = Some(now);

        let mut addresses = match found {
            Ok(addresses) if !addresses.is_empty() => addresses,
            Ok(_) => return lookup.fail(target, LookupError::NoAddress, rng, now),
            Err(error) => return lookup.fail(target, error, rng, now),
        };
        // Name servers rotate their records. Sorting makes each lookup keep the same ones.
        addresses.sort_unstable();
        addresses.dedup();
        addresses.truncate(MAX_ADDRESSES);

        lookup.addresses = addresses;
        lookup.phase = Phase::Waiting { due: now + with_jitter(REFRESH_INTERVAL, rng) };
        lookup.backoff.reset();
        lookup.last_error = None;
        None
    }

    /// Brings forward the next lookup of each name for whose addresses `is_lost` returns true.
    pub(crate) fn refresh_lost(&mut self, is_lost: impl Fn(&[SocketAddr]) -> bool) {
        for lookup in self.names.values_mut() {
            if let Phase::Waiting { due } = &mut lookup.phase
                && let Some(replied_at) = lookup.replied_at
                && is_lost(&lookup.addresses)
            {
                *due = (*due).min(replied_at + LOST_REFRESH_INTERVAL);
            }
        }
    }

    /// Starts the lookups that are due, and ends those that have timed out.
    pub(crate) fn on_timeout(&mut self, rng: &mut impl Rng, now: Instant) -> Vec<Output> {
        let mut outputs = Vec::new();
        for (target, lookup) in &mut self.names {
            match lookup.phase {
                Phase::Waiting { due } if due <= now => {
                    lookup.phase = Phase::Resolving { deadline: now + LOOKUP_TIMEOUT };
                    outputs.push(Output::Resolve(target.clone()));
                }
                Phase::Resolving { deadline } if deadline <= now => {
                    outputs.extend(lookup.fail(target, LookupError::TimedOut, rng, now));
                }
                Phase::Waiting { .. } | Phase::Resolving { .. } => {}
            }
        }
        outputs
    }

    /// Returns when to call [`Self::on_timeout`].
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let times = self.names.values().map(|lookup| match lookup.phase {
            Phase::Waiting { due } => due,
            Phase::Resolving { deadline } => deadline,
        });
        times.min()
    }
}

impl Lookup {
    /// Schedules the next lookup after a failure. Returns a notice unless the last one had the same error.
    fn fail(
        &mut self,
        target: &Target,
        error: LookupError,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Output> {
        self.phase = Phase::Waiting { due: now + self.backoff.next(rng) };
        if self.last_error.as_ref() == Some(&error) {
            return None;
        }
        let notice = Notice::Unresolved { target: target.clone(), text: error.to_string() };
        self.last_error = Some(error);
        Some(Output::Notify(notice))
    }
}

#[cfg(test)]
mod tests;
