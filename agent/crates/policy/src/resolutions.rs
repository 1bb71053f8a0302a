//! Remembers which addresses the pods of this node have got for which domain names.
//!
//! A [`Resolution`] says that a trusted resolver has given one pod one address for one name. If a policy of the pod allows the
//! name, the resolution leads to an [`Opening`], which lets the pod begin connections to the address. The opening ends when the
//! resolution *expires*. The resolution itself stays while the pod has a connection to the address, because its name decides
//! whether changed policies still allow that connection.
//!
//! Times are seconds since 1970, so that they stay valid when the agent restarts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use arcstr::ArcStr;
use serde::{Deserialize, Serialize};
use weave_proto::Ipv6Range;

use crate::domain::DomainName;
use crate::ruleset::{DomainSets, Opening, Ruleset};

/// The most resolutions of one pod. An object store answers with a few thousand addresses in some minutes.
pub const MAX_RESOLUTIONS: usize = 8192;
/// How many resolutions a pod at its limit loses at once, so that the next answers need no search.
const EVICTED_AT_ONCE: usize = MAX_RESOLUTIONS / 10;
/// The longest TTL that counts, in seconds. Resolvers usually cut TTLs to this day, too.
const MAX_TTL: u32 = 86_400;
/// A resolution lasts longer than its TTL by this fraction of it. So most repeated answers change nothing.
const SPARE_DIVISOR: u64 = 5;

/// What a trusted resolver has answered to a question of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsAnswer {
    /// The pod's address, in the family by which it has asked.
    pub pod: IpAddr,
    /// The name in the question.
    pub name: DomainName,
    /// The names to which the answer's CNAME records lead from there.
    pub aliases: Vec<DomainName>,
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

/// The resolutions of this node's pods.
#[derive(Debug, Default)]
pub struct Resolutions {
    pods: BTreeMap<Ipv4Addr, PodResolutions>,
    /// The names that the policies allow.
    sets: DomainSets,
    ipv6: Option<Ipv6Range>,
    /// The time of the last call of [`Self::expire`]. Only that function ends openings by time.
    expired_until: u64,
    has_outdated_openings: bool,
}

#[derive(Debug, Default)]
struct PodResolutions {
    device: ArcStr,
    /// When each resolution expires.
    expiries: BTreeMap<(IpAddr, DomainName), u64>,
    /// When the pod has last reached [`MAX_RESOLUTIONS`].
    last_full: Option<u64>,
}

impl Resolutions {
    /// Starts with the resolutions of the last run, in the order in which they were made.
    pub fn restore(saved: impl IntoIterator<Item = Resolution>, now: u64) -> Self {
        let mut restored = Self { expired_until: now, ..Self::default() };
        for Resolution { pod, device, name, address, expires } in saved {
            restored.set_pod(pod, device).expiries.insert((address, name), expires);
        }
        restored
    }

    /// Sets the pods of this node, each with its port at the bridge. Forgets the resolutions of all others.
    pub fn set_pods(&mut self, devices: &BTreeMap<Ipv4Addr, String>) {
        self.pods.retain(|pod, _| devices.contains_key(pod));
        for (pod, device) in devices {
            self.set_pod(*pod, device.into());
        }
    }

    fn set_pod(&mut self, pod: Ipv4Addr, device: ArcStr) -> &mut PodResolutions {
        let known = self.pods.entry(pod).or_default();
        if known.device != device {
            *known = PodResolutions { device, ..PodResolutions::default() };
            self.has_outdated_openings = true;
        }
        known
    }

    /// Sets the names that the policies allow.
    pub fn set_rules(&mut self, ruleset: &Ruleset) {
        self.ipv6 = ruleset.ipv6;
        if self.sets != ruleset.domain_sets {
            self.sets.clone_from(&ruleset.domain_sets);
            self.has_outdated_openings = true;
        }
    }

    /// Returns whether a policy with domain names applies to the pod with this address.
    pub fn has_rules_for(&self, pod: IpAddr) -> bool {
        self.ipv4_of(pod).is_some_and(|pod| self.sets.contains_key(&pod))
    }

    /// Notes the addresses of an answer for at least `min_ttl` seconds. Returns the resolutions that are new or last longer now.
    ///
    /// The name in the question is always noted, so that denied connections have a name, too. An alias is noted if a policy
    /// allows it: the pod would get the same addresses if it asked for the alias.
    pub fn learn(&mut self, answer: &DnsAnswer, min_ttl: u32, now: u64) -> Vec<Resolution> {
        let Some(pod) = self.ipv4_of(answer.pod) else { return Vec::new() };
        let mut names = vec![&answer.name];
        names.extend(answer.aliases.iter().filter(|alias| is_allowed(&self.sets, pod, alias)));
        // If the clock was set back, a new resolution must not count as expired.
        let now = now.max(self.expired_until);
        let mut learned = Vec::new();
        for &(address, ttl) in &answer.addresses {
            let lifetime = u64::from(ttl.min(MAX_TTL).max(min_ttl));
            for &name in &names {
                self.make_room(pod, (address, name), now);
                let Some(known) = self.pods.get_mut(&pod) else { return learned };
                let expires = known.expiries.entry((address, name.clone())).or_default();
                if *expires <= now + lifetime {
                    *expires = now + lifetime + lifetime / SPARE_DIVISOR + 1;
                    let (device, name) = (known.device.clone(), name.clone());
                    learned.push(Resolution { pod, device, name, address, expires: *expires });
                }
            }
        }
        learned
    }

    /// Removes some resolutions if a new one would exceed the pod's limit. Those of names that no policy allows go first, and
    /// those that stay for a running connection last.
    fn make_room(&mut self, pod: Ipv4Addr, (address, name): (IpAddr, &DomainName), now: u64) {
        let Some(known) = self.pods.get_mut(&pod) else { return };
        if known.expiries.len() < MAX_RESOLUTIONS || known.expiries.contains_key(&(address, name.clone())) {
            return;
        }
        let mut entries = Vec::from_iter(std::mem::take(&mut known.expiries));
        entries.sort_by_cached_key(|((_, name), expires)| {
            let has_connection = *expires <= self.expired_until;
            (is_allowed(&self.sets, pod, name), has_connection, *expires)
        });
        let evicted = entries.len() - MAX_RESOLUTIONS + EVICTED_AT_ONCE;
        known.expiries = entries.into_iter().skip(evicted).collect();
        known.last_full = Some(now);
        self.has_outdated_openings = true;
    }

    /// Ends the openings of expired resolutions. Returns whether a resolution has expired since the last call.
    pub fn expire(&mut self, now: u64) -> bool {
        let before = std::mem::replace(&mut self.expired_until, now);
        let mut expiries = self.pods.values().flat_map(|known| known.expiries.values());
        // If the clock was set back, a resolution can also become valid again.
        let has_expired = expiries.any(|&expires| (expires <= before) != (expires <= now));
        self.has_outdated_openings |= has_expired;
        has_expired
    }

    /// Forgets the expired resolutions, except those whose pod and address are in `connections`.
    pub fn remove_unused(&mut self, connections: &BTreeSet<(IpAddr, IpAddr)>) {
        let used = connections.iter().filter_map(|&(pod, address)| Some((self.ipv4_of(pod)?, address)));
        let used: BTreeSet<_> = used.collect();
        for (&pod, known) in &mut self.pods {
            known.expiries.retain(|&(address, _), expires| {
                *expires > self.expired_until || used.contains(&(pod, address))
            });
        }
    }

    /// Returns the names for which the pod has got this address, also those that have expired. Those that its policies
    /// allow come first, and among these the latest to expire.
    pub fn names(&self, pod: IpAddr, address: IpAddr) -> Vec<DomainName> {
        let Some(pod) = self.ipv4_of(pod) else { return Vec::new() };
        let Some(known) = self.pods.get(&pod) else { return Vec::new() };
        let from_address = known.expiries.range((address, DomainName::default())..);
        let mut found: Vec<_> = from_address.take_while(|((other, _), _)| *other == address).collect();
        found.sort_by_cached_key(|((_, name), expires)| {
            Reverse((is_allowed(&self.sets, pod, name), **expires))
        });
        found.into_iter().map(|((_, name), _)| name.clone()).collect()
    }

    /// Returns all resolutions.
    pub fn all(&self) -> impl Iterator<Item = Resolution> {
        self.pods.iter().flat_map(|(&pod, known)| {
            known.expiries.iter().map(move |((address, name), &expires)| Resolution {
                pod,
                device: known.device.clone(),
                name: name.clone(),
                address: *address,
                expires,
            })
        })
    }

    /// Returns the resolutions that have not expired, for each pod whose policies have domain names.
    pub fn valid_by_pod(&self) -> BTreeMap<Ipv4Addr, Vec<Resolution>> {
        let mut by_pod: BTreeMap<_, _> = self.sets.keys().map(|&pod| (pod, Vec::new())).collect();
        for resolution in self.all().filter(|it| it.expires > self.expired_until) {
            by_pod.entry(resolution.pod).and_modify(|list| list.push(resolution));
        }
        by_pod
    }

    /// Returns the number of all resolutions.
    pub fn count(&self) -> usize {
        self.pods.values().map(|known| known.expiries.len()).sum()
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

    /// Returns the pods that have reached [`MAX_RESOLUTIONS`] at or after this time.
    pub fn full_pods(&self, since: u64) -> impl Iterator<Item = Ipv4Addr> {
        self.pods.iter().filter(move |(_, known)| known.last_full >= Some(since)).map(|(pod, _)| *pod)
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
