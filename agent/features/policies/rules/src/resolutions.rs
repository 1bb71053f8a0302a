//! Remembers which addresses the pods of this node have got for which domain names.
//!
//! A [`Resolution`] says that a trusted resolver has given one pod one address for one name. If a policy of
//! the pod allows the name, the resolution leads to an [`Opening`], which lets the pod begin connections to
//! the address. The opening ends when the resolution *expires*. The resolution itself stays while the pod has
//! a connection to the address, because its name decides whether changed policies still allow that
//! connection.
//!
//! If a pod has too many resolutions, its oldest ones expire early. They too stay while a connection needs
//! them.
//!
//! An *outside* name is one that is not in a domain of the cluster. It never opens the address of a pod: see
//! [`PodNetwork`].
//!
//! Times are seconds of a clock that runs on while the agent restarts.

mod aliases;
mod pod;
mod rebinding;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use arcstr::ArcStr;
use serde::{Deserialize, Serialize};
use weave_proto::Ipv6Range;

use self::pod::{Entry, PodResolutions};
use crate::domain::DomainName;
use crate::ruleset::{DomainSets, Opening, Ruleset};

pub use self::pod::MAX_RESOLUTIONS;
#[cfg(test)]
pub(crate) use self::pod::MAX_STORED_RESOLUTIONS;
pub use self::rebinding::PodNetwork;

/// The longest TTL that counts, in seconds. Resolvers usually limit TTLs to one day, too.
const MAX_TTL: u32 = 86_400;

/// What a trusted resolver has answered to a question of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsAnswer {
    /// The pod's address, in the family by which it has asked.
    pub pod: IpAddr,
    /// The name in the question.
    pub name: DomainName,
    /// The names to which the answer's CNAME records lead from there.
    pub aliases: Vec<DomainName>,
    /// Whether a CNAME record leads to a name that is missing in `aliases`, because it has characters that a
    /// [`DomainName`] cannot have.
    pub has_unusual_alias: bool,
    /// The longest TTL of these CNAME records, in seconds.
    pub alias_ttl: u32,
    /// The addresses, each with its TTL in seconds.
    pub addresses: Vec<(IpAddr, u32)>,
}

/// An address that a pod has got for a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolution {
    /// The pod's address.
    pub pod: Ipv4Addr,
    /// The pod's port at the bridge. It tells the pod from a later one with the same address.
    pub device: ArcStr,
    /// The name that was resolved.
    pub name: DomainName,
    /// One of the name's addresses.
    pub address: IpAddr,
    /// From this time on, the resolution allows no new connection.
    pub expires: u64,
}

impl Resolution {
    /// Converts the resolution for other programs. `clock_start` is the Unix time from which `expires` counts.
    pub fn into_reported(self, clock_start: u64) -> ReportedResolution {
        let Self { pod, device, name, address, expires } = self;
        ReportedResolution { pod, device, name, address, expires: clock_start + expires }
    }
}

/// A [`Resolution`] for other programs, which do not have this node's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Resolution")]
pub struct ReportedResolution {
    /// The pod's address.
    pub pod: Ipv4Addr,
    /// The pod's port at the bridge.
    pub device: ArcStr,
    /// The name that was resolved.
    pub name: DomainName,
    /// One of the name's addresses.
    pub address: IpAddr,
    /// In seconds since 1970.
    pub expires: u64,
}

/// An allowed outside name that had the address of a pod.
#[derive(Debug)]
struct RefusedName {
    name: DomainName,
    /// The time of the answer.
    time: u64,
}

/// The resolutions of this node's pods.
#[derive(Debug, Default)]
pub struct Resolutions {
    pods: BTreeMap<Ipv4Addr, PodResolutions>,
    /// The names that the policies allow.
    sets: DomainSets,
    ipv6: Option<Ipv6Range>,
    network: Option<PodNetwork>,
    last_refused: Option<RefusedName>,
    /// The time of the last call of [`Self::expire`]. Only that function ends openings by time.
    expired_until: u64,
    has_outdated_openings: bool,
}

impl Resolutions {
    /// Starts with the resolutions of the last run, in the order in which they were made.
    pub fn restore(saved: impl IntoIterator<Item = Resolution>, now: u64) -> Self {
        let mut restored = Self { expired_until: now, ..Self::default() };
        for Resolution { pod, device, name, address, expires } in saved {
            restored.register_pod(pod, device).restore(name, address, expires);
        }
        restored
    }

    /// Sets the pods of this node, each with its port at the bridge. Forgets the resolutions of all others.
    pub fn set_pods(&mut self, devices: &BTreeMap<Ipv4Addr, String>) {
        self.has_outdated_openings |= self.pods.keys().any(|pod| !devices.contains_key(pod));
        self.pods.retain(|pod, _| devices.contains_key(pod));
        for (pod, device) in devices {
            self.register_pod(*pod, device.into());
        }
    }

    /// Like [`Self::set_pods`], for one address. `device` is `None` if no pod has it.
    pub fn set_pod(&mut self, pod: Ipv4Addr, device: Option<&str>) {
        match device {
            Some(device) => _ = self.register_pod(pod, device.into()),
            None => self.has_outdated_openings |= self.pods.remove(&pod).is_some(),
        }
    }

    /// Adds a pod if it is new, and returns its resolutions. A known address at another device belongs to a
    /// new pod, so its earlier resolutions are forgotten.
    fn register_pod(&mut self, pod: Ipv4Addr, device: ArcStr) -> &mut PodResolutions {
        let known = self.pods.entry(pod).or_default();
        if *known.device() != device {
            *known = PodResolutions::new(device);
            self.has_outdated_openings = true;
        }
        known
    }

    /// Sets the addresses that no outside name opens.
    pub fn set_network(&mut self, network: Option<PodNetwork>) {
        self.network = network;
        self.remove_refused();
    }

    /// Forgets the resolutions that [`Self::learn`] would refuse now. An earlier run may have saved some.
    fn remove_refused(&mut self) {
        let Some(network) = &self.network else { return };
        for known in self.pods.values_mut() {
            known.retain(|entry| !network.refuses(entry.name, entry.address, self.ipv6));
        }
        self.has_outdated_openings = true;
    }

    /// Sets the names that the policies allow.
    pub fn set_rules(&mut self, ruleset: &Ruleset) {
        if self.ipv6 != ruleset.ipv6 {
            self.ipv6 = ruleset.ipv6;
            self.remove_refused();
        }
        if self.sets != ruleset.domain_sets {
            self.sets.clone_from(&ruleset.domain_sets);
            self.has_outdated_openings = true;
        }
    }

    /// Returns whether a policy with domain names applies to the pod with this address.
    pub fn has_rules_for(&self, pod: IpAddr) -> bool {
        self.ipv4_of(pod).is_some_and(|pod| self.sets.contains_key(&pod))
    }

    /// Returns whether a policy with domain names applies to the pod, but no trusted resolver has answered it
    /// yet.
    pub fn lacks_answers(&self, pod: IpAddr) -> bool {
        let known = self.ipv4_of(pod).and_then(|pod| self.pods.get(&pod));
        self.has_rules_for(pod) && known.is_some_and(|known| !known.has_answer())
    }

    /// Returns the last name that a policy allows, but whose answer was refused because it had the address of
    /// a pod. `None` if there was none at or after `since`.
    pub fn refused_name(&self, since: u64) -> Option<&DomainName> {
        self.last_refused.as_ref().filter(|refused| refused.time >= since).map(|refused| &refused.name)
    }

    /// Notes the addresses of an answer for at least `min_ttl` seconds. Returns the resolutions that are new
    /// or last longer now.
    ///
    /// The name in the question is always noted, so that denied connections have a name, too. An alias is
    /// noted if a policy allows it: the pod would get the same addresses if it asked for the alias. So is an
    /// allowed name whose CNAME records have led to the name in the question.
    pub fn learn(&mut self, answer: &DnsAnswer, min_ttl: u32, now: u64) -> Vec<Resolution> {
        let Some(pod) = self.ipv4_of(answer.pod) else { return Vec::new() };
        // If the clock was set back, a new resolution must not count as expired.
        let now = now.max(self.expired_until);
        let Some(known) = self.pods.get_mut(&pod) else { return Vec::new() };
        known.note_answer();

        let aliases_expire = now + lifetime(answer.alias_ttl, min_ttl);
        let allows = |name: &DomainName| is_allowed(&self.sets, pod, name);
        let names = known.follow_aliases(answer, aliases_expire, allows, now);

        let mut learned = Vec::new();
        for &(address, ttl) in &answer.addresses {
            for name in &names {
                if let Some(network) = &self.network
                    && network.refuses_answer(answer, name, address, self.ipv6)
                {
                    // Only for an allowed name does the operator expect an opening.
                    if allows(name) {
                        self.last_refused = Some(RefusedName { name: name.clone(), time: now });
                    }
                    continue;
                }

                if let Some(expires) = known.prolong(name, address, lifetime(ttl, min_ttl), now) {
                    learned.push(resolution(pod, known, Entry { address, name, expires }));
                }
            }
        }
        learned
    }

    /// Returns whether a pod has more than [`MAX_RESOLUTIONS`] valid ones or no room, and [`Self::expire`]
    /// has not run in this second.
    pub fn needs_early_expiry(&self, now: u64) -> bool {
        now != self.expired_until && self.pods.values().any(|known| known.is_full(now))
    }

    /// Ends the openings of expired resolutions, and the oldest ones of each pod above its limit. Returns
    /// whether any may have expired. The caller should then pass the open connections to
    /// [`Self::remove_unused`].
    pub fn expire(&mut self, now: u64) -> bool {
        let before = std::mem::replace(&mut self.expired_until, now);
        let mut has_expired = false;
        for (pod, known) in &mut self.pods {
            if known.is_full(now) || known.changes_between(before, now) {
                has_expired = true;
                let sets = self.sets.get(pod).into_iter().flat_map(BTreeMap::values);
                known.enforce_limit(sets.flat_map(|patterns| patterns.iter()), now);
            }
        }
        self.has_outdated_openings |= has_expired;
        has_expired
    }

    /// Forgets the expired resolutions, except those whose pod and address are in `connections`.
    pub fn remove_unused(&mut self, connections: &BTreeSet<(IpAddr, IpAddr)>) {
        let mut used = BTreeSet::new();
        for &(pod, address) in connections {
            if let Some(pod) = self.ipv4_of(pod) {
                used.insert((pod, address));
            }
        }

        for (&pod, known) in &mut self.pods {
            known.retain(|entry| entry.expires > self.expired_until || used.contains(&(pod, entry.address)));
        }
    }

    /// Returns the names for which the pod has got this address, also those that have expired. Those that its
    /// policies allow come first, and among these the latest to expire.
    pub fn names(&self, pod: IpAddr, address: IpAddr) -> Vec<DomainName> {
        let Some(pod) = self.ipv4_of(pod) else { return Vec::new() };
        let Some(known) = self.pods.get(&pod) else { return Vec::new() };
        let mut found = Vec::from_iter(known.entries_with(address));
        found.sort_by_cached_key(|entry| Reverse((is_allowed(&self.sets, pod, entry.name), entry.expires)));
        found.into_iter().map(|entry| entry.name.clone()).collect()
    }

    /// Returns all resolutions.
    pub fn all(&self) -> impl Iterator<Item = Resolution> {
        self.pods
            .iter()
            .flat_map(|(&pod, known)| known.entries().map(move |entry| resolution(pod, known, entry)))
    }

    /// Returns the resolutions that have not expired, for each pod whose policies have domain names.
    pub fn valid_by_pod(&self) -> BTreeMap<Ipv4Addr, Vec<Resolution>> {
        let mut by_pod: BTreeMap<_, _> = self.sets.keys().map(|&pod| (pod, Vec::new())).collect();
        for resolution in self.all().filter(|resolution| resolution.expires > self.expired_until) {
            if let Some(list) = by_pod.get_mut(&resolution.pod) {
                list.push(resolution);
            }
        }
        by_pod
    }

    /// Returns the number of all resolutions.
    pub fn count(&self) -> usize {
        self.pods.values().map(PodResolutions::count).sum()
    }

    /// Returns the openings that follow from resolutions.
    pub fn openings(&self, resolutions: impl IntoIterator<Item = Resolution>) -> BTreeSet<Opening> {
        let mut openings = BTreeSet::new();
        for Resolution { pod, name, address, expires, .. } in resolutions {
            if expires > self.expired_until {
                let sets = sets_with(&self.sets, pod, &name);
                openings.extend(sets.map(|set| Opening { set: set.clone(), pod, address }));
            }
        }
        openings
    }

    /// Returns whether the openings may have changed in other ways than by the results of [`Self::learn`].
    pub const fn has_outdated_openings(&self) -> bool {
        self.has_outdated_openings
    }

    /// Returns all openings. They count as up to date from now on.
    pub fn renew_openings(&mut self) -> BTreeSet<Opening> {
        self.has_outdated_openings = false;
        self.openings(self.all())
    }

    /// Returns the pods that have exceeded [`MAX_RESOLUTIONS`] at or after this time.
    pub fn full_pods(&self, since: u64) -> impl Iterator<Item = Ipv4Addr> {
        self.pods.iter().filter(move |(_, known)| known.was_full_since(since)).map(|(pod, _)| *pod)
    }

    /// Returns the range of the pods' IPv6 addresses.
    pub const fn ipv6(&self) -> Option<Ipv6Range> {
        self.ipv6
    }

    fn ipv4_of(&self, pod: IpAddr) -> Option<Ipv4Addr> {
        match pod {
            IpAddr::V4(ipv4) => Some(ipv4),
            IpAddr::V6(_) => self.ipv6?.ipv4(pod),
        }
    }
}

fn resolution(pod: Ipv4Addr, known: &PodResolutions, entry: Entry<'_>) -> Resolution {
    let Entry { address, name, expires } = entry;
    Resolution { pod, device: known.device().clone(), name: name.clone(), address, expires }
}

/// Returns for how many seconds a DNS record with this TTL counts.
fn lifetime(ttl: u32, min_ttl: u32) -> u64 {
    u64::from(ttl.min(MAX_TTL).max(min_ttl))
}

fn is_allowed(sets: &DomainSets, pod: Ipv4Addr, name: &DomainName) -> bool {
    sets_with(sets, pod, name).next().is_some()
}

/// Returns those of a pod's sets that have a pattern for the name.
fn sets_with<'a>(
    sets: &'a DomainSets,
    pod: Ipv4Addr,
    name: &'a DomainName,
) -> impl Iterator<Item = &'a ArcStr> {
    let of_pod = sets.get(&pod).into_iter().flatten();
    of_pod.filter(|(_, patterns)| patterns.iter().any(|pattern| pattern.matches(name))).map(|(set, _)| set)
}
