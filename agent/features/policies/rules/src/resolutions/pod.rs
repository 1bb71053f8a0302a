//! Keeps the resolutions of one pod, within its limits.
//!
//! A [*resolution*](super::Resolution) is an address that the pod has got for a domain name. It is *valid*
//! until it expires, and stays stored while a connection uses it. Times are in seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use arcstr::ArcStr;

use super::DnsAnswer;
use super::aliases::Aliases;
use crate::domain::{DomainName, DomainPattern};

/// Above this number, the oldest resolutions of a pod expire early. An object store answers with a few
/// thousand addresses in some minutes.
pub const MAX_RESOLUTIONS: usize = 8192;
/// How many resolutions of a pod above its limit stay valid. The next answers then have room.
const KEPT_RESOLUTIONS: usize = MAX_RESOLUTIONS - MAX_RESOLUTIONS / 10;
/// A pod with this many resolutions gets no more. It leaves room for those of running connections, and for a
/// burst of answers.
pub(crate) const MAX_STORED_RESOLUTIONS: usize = 4 * MAX_RESOLUTIONS;
/// A resolution lasts longer than its TTL by this fraction of it. So most repeated answers change nothing.
const SPARE_DIVISOR: u64 = 5;

#[derive(Debug, Default)]
pub(super) struct PodResolutions {
    device: ArcStr,
    /// When each resolution expires.
    expiries: BTreeMap<(IpAddr, DomainName), u64>,
    aliases: Aliases,
    /// Whether a trusted resolver has ever answered the pod.
    has_answer: bool,
    /// When the pod has last exceeded [`MAX_RESOLUTIONS`].
    last_full: Option<u64>,
    /// Whether an answer has found no room since the last expiry. Connections that have ended may make some.
    lacks_room: bool,
}

/// One resolution of a pod.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) address: IpAddr,
    pub(super) name: &'a DomainName,
    pub(super) expires: u64,
}

/// A resolution that may have to expire early.
struct Candidate<'a> {
    address: IpAddr,
    name: DomainName,
    expires: u64,
    /// The patterns that match the name.
    matched: Vec<&'a DomainPattern>,
}

impl PodResolutions {
    pub(super) fn new(device: ArcStr) -> Self {
        Self { device, ..Self::default() }
    }

    /// Returns the pod's port at the bridge.
    pub(super) const fn device(&self) -> &ArcStr {
        &self.device
    }

    pub(super) fn count(&self) -> usize {
        self.expiries.len()
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.expiries.iter().map(|((address, name), &expires)| Entry { address: *address, name, expires })
    }

    pub(super) fn entries_with(&self, address: IpAddr) -> impl Iterator<Item = Entry<'_>> {
        // The default name is empty, so it sorts before all names of this address.
        let from_address = self.expiries.range((address, DomainName::default())..);
        let entries =
            from_address.map(|((address, name), &expires)| Entry { address: *address, name, expires });
        entries.take_while(move |entry| entry.address == address)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(Entry<'_>) -> bool) {
        self.expiries
            .retain(|(address, name), &mut expires| is_kept(Entry { address: *address, name, expires }));
    }

    /// Adds a resolution of the agent's last run.
    pub(super) fn restore(&mut self, name: DomainName, address: IpAddr, expires: u64) {
        self.expiries.insert((address, name), expires);
        self.note_answer();
    }

    pub(super) const fn note_answer(&mut self) {
        self.has_answer = true;
    }

    pub(super) const fn has_answer(&self) -> bool {
        self.has_answer
    }

    /// Returns the names for which an answer counts: that of its question, the allowed names whose CNAME
    /// records have led there, and its allowed aliases.
    ///
    /// Remembers until `expires` that each allowed name leads to the aliases after it.
    pub(super) fn follow_aliases(
        &mut self,
        answer: &DnsAnswer,
        expires: u64,
        is_allowed: impl Fn(&DomainName) -> bool,
        now: u64,
    ) -> Vec<DomainName> {
        let mut names = vec![answer.name.clone()];
        names.extend(self.aliases.origins(&answer.name, now));
        for alias in &answer.aliases {
            for origin in names.iter().filter(|name| is_allowed(name)) {
                self.aliases.insert(alias, origin, expires);
            }
            if is_allowed(alias) {
                names.push(alias.clone());
            }
        }
        names
    }

    /// Returns whether a resolution is valid at only one of two times. If the clock was set back, it can also
    /// become valid again.
    pub(super) fn changes_between(&self, before: u64, now: u64) -> bool {
        self.expiries.values().any(|&expires| (expires <= before) != (expires <= now))
    }

    /// Makes a resolution last for at least `lifetime`. Returns its new expiry, or `None` if it is unchanged
    /// or has no room.
    pub(super) fn prolong(
        &mut self,
        name: &DomainName,
        address: IpAddr,
        lifetime: u64,
        now: u64,
    ) -> Option<u64> {
        let key = (address, name.clone());
        if self.expiries.len() >= MAX_STORED_RESOLUTIONS && !self.expiries.contains_key(&key) {
            self.lacks_room = true;
            return None;
        }

        if self.expiries.get(&key).is_some_and(|&expires| expires > now + lifetime) {
            return None;
        }
        // `now` is rounded down to a whole second. Without the extra one, the resolution could end too early.
        let expires = now + lifetime + lifetime / SPARE_DIVISOR + 1;
        self.expiries.insert(key, expires);
        Some(expires)
    }

    /// Returns whether the pod has more than [`MAX_RESOLUTIONS`] valid resolutions, or lacks room.
    pub(super) fn is_full(&self, now: u64) -> bool {
        let valid = self.expiries.values().filter(|&&expires| expires > now);
        // Comparing the length first avoids the scan for most pods.
        self.lacks_room || (self.expiries.len() > MAX_RESOLUTIONS && valid.count() > MAX_RESOLUTIONS)
    }

    pub(super) fn was_full_since(&self, time: u64) -> bool {
        self.last_full.is_some_and(|last_full| last_full >= time)
    }

    /// Lets the oldest resolutions expire if the pod has too many. `patterns` are those of its policies.
    pub(super) fn enforce_limit<'a>(&mut self, patterns: impl Iterator<Item = &'a DomainPattern>, now: u64) {
        // Expired ones count here, or one connection could collect names until there is no room.
        if self.expiries.len() > MAX_RESOLUTIONS {
            self.expire_oldest(&Vec::from_iter(patterns), now);
        }
        self.lacks_room = false;
    }

    /// Lets all but [`KEPT_RESOLUTIONS`] expire: first those that no pattern matches, then the oldest.
    ///
    /// Forgets those that no connection can need. That is so if no pattern matches the name, or if the same
    /// patterns match another name of the address. Otherwise one connection could keep any number of names.
    fn expire_oldest(&mut self, patterns: &[&DomainPattern], now: u64) {
        let mut candidates = Vec::with_capacity(self.expiries.len());
        for ((address, name), expires) in std::mem::take(&mut self.expiries) {
            let matched = patterns.iter().copied().filter(|pattern| pattern.matches(&name)).collect();
            candidates.push(Candidate { address, name, expires, matched });
        }
        candidates.sort_by_key(|candidate| (!candidate.matched.is_empty(), candidate.expires));
        // Those that are kept come first: the allowed names, and among them the latest to expire.
        candidates.reverse();

        let mut seen = BTreeSet::new();
        for (rank, Candidate { address, name, expires, matched }) in candidates.into_iter().enumerate() {
            let is_allowed = !matched.is_empty();
            let is_first_with_patterns = seen.insert((address, matched));
            let may_be_needed = is_allowed && is_first_with_patterns;
            if rank < KEPT_RESOLUTIONS {
                self.expiries.insert((address, name), expires);
            } else if may_be_needed {
                self.expiries.insert((address, name), expires.min(now));
            }
        }
        self.last_full = Some(now);
    }
}
