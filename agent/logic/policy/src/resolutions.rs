//! Remembers which addresses the pods of this node have got for which domain names.
//!
//! A [`Resolution`] says that a trusted resolver has given one pod one address for one name. If a policy of
//! the pod allows the name, the resolution leads to an [`Opening`], which lets the pod begin connections to
//! the address. The opening ends when the resolution *expires*. The resolution itself stays while the pod has
//! a connection to the address, because its name decides whether changed policies still allow that
//! connection.
//!
//! If a pod has too many resolutions, its oldest ones expire early. So they also stay for their connections.
//!
//! Times are seconds of a clock that runs on while the agent restarts.

mod aliases;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use arcstr::ArcStr;
use serde::{Deserialize, Serialize};
use weave_proto::ipv6::to_ipv4;
use weave_proto::{Cidr, Ipv6Range};

use self::aliases::Aliases;
use crate::domain::{DomainName, DomainPattern};
use crate::ruleset::{DomainSets, Opening, Ruleset};

/// Above this number, the oldest resolutions of a pod expire early. An object store answers with a few
/// thousand addresses in some minutes.
pub const MAX_RESOLUTIONS: usize = 8192;
/// How many resolutions of a pod above its limit stay valid. The next answers then have room.
const KEPT_RESOLUTIONS: usize = MAX_RESOLUTIONS - MAX_RESOLUTIONS / 10;
/// A pod with this many resolutions gets no more. It leaves room for those of running connections, and for a
/// burst of answers.
pub(crate) const MAX_STORED_RESOLUTIONS: usize = 4 * MAX_RESOLUTIONS;
/// The longest TTL that counts, in seconds. Resolvers usually cut TTLs to this day, too.
const MAX_TTL: u32 = 86_400;
/// A resolution lasts longer than its TTL by this fraction of it. So most repeated answers change nothing.
const SPARE_DIVISOR: u64 = 5;
/// The domain in which most Kubernetes clusters name their pods and Services.
const KUBERNETES_DOMAIN: &str = "cluster.local";

/// What a trusted resolver has answered to a question of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsAnswer {
    /// The pod's address, in the family by which it has asked.
    pub pod: IpAddr,
    /// The name in the question.
    pub name: DomainName,
    /// The names to which the answer's CNAME records lead from there.
    pub aliases: Vec<DomainName>,
    /// The longest TTL of these CNAME records, in seconds.
    pub alias_ttl: u32,
    /// The addresses, each with its TTL in seconds.
    pub addresses: Vec<(IpAddr, u32)>,
}

/// The addresses and the names of pods. A stranger chooses the addresses of an outside name, so such a name
/// opens no pod.
#[derive(Debug, Clone)]
pub struct PodNetwork {
    /// The IPv4 addresses of all pods.
    pub range: Cidr,
    /// The domain in which the mesh names its pods. The usual domain of Kubernetes always counts, too.
    pub domain: String,
}

impl PodNetwork {
    /// Returns whether an answer must not open the address for `name`. The owner of each name in the CNAME
    /// chain can choose the address.
    fn refuses_answer(
        &self,
        answer: &DnsAnswer,
        name: &DomainName,
        address: IpAddr,
        ipv6: Option<Ipv6Range>,
    ) -> bool {
        self.refuses(name, address, ipv6)
            || self.refuses(&answer.name, address, ipv6)
            || answer.aliases.iter().any(|alias| self.refuses(alias, address, ipv6))
    }

    /// Returns whether the name is an outside one, and the address is in the pods' range of either family.
    fn refuses(&self, name: &DomainName, address: IpAddr, ipv6: Option<Ipv6Range>) -> bool {
        self.range.contains(to_ipv4(ipv6, address))
            && !name.is_below(&self.domain)
            && !name.is_below(KUBERNETES_DOMAIN)
    }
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
    network: Option<PodNetwork>,
    /// The last allowed outside name that had the address of a pod, and the time of that answer.
    last_refused: Option<(DomainName, u64)>,
    /// The time of the last call of [`Self::expire`]. Only that function ends openings by time.
    expired_until: u64,
    has_outdated_openings: bool,
}

#[derive(Debug, Default)]
struct PodResolutions {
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

impl Resolutions {
    /// Starts with the resolutions of the last run, in the order in which they were made.
    pub fn restore(saved: impl IntoIterator<Item = Resolution>, now: u64) -> Self {
        let mut restored = Self { expired_until: now, ..Self::default() };
        for Resolution { pod, device, name, address, expires } in saved {
            let known = restored.set_pod(pod, device);
            known.expiries.insert((address, name), expires);
            known.has_answer = true;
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

    /// Sets the addresses that no outside name opens.
    pub fn set_network(&mut self, network: Option<PodNetwork>) {
        self.network = network;
        self.remove_refused();
    }

    /// Forgets the resolutions that [`Self::learn`] would refuse now. An earlier run may have saved some.
    fn remove_refused(&mut self) {
        let Some(network) = &self.network else { return };
        for known in self.pods.values_mut() {
            known.expiries.retain(|(address, name), _| !network.refuses(name, *address, self.ipv6));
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
        self.has_rules_for(pod) && known.is_some_and(|known| !known.has_answer)
    }

    /// Returns an allowed outside name that has had the address of a pod at or after this time.
    pub fn refused_name(&self, since: u64) -> Option<&DomainName> {
        self.last_refused.as_ref().filter(|(_, time)| *time >= since).map(|(name, _)| name)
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
        known.has_answer = true;

        let origins = known.aliases.origins(&answer.name, now);
        let aliases_expire = now + lifetime(answer.alias_ttl, min_ttl);
        let names =
            known.follow_aliases(answer, &origins, aliases_expire, |name| is_allowed(&self.sets, pod, name));

        let mut learned = Vec::new();
        for &(address, ttl) in &answer.addresses {
            for &name in &names {
                if let Some(network) = &self.network
                    && network.refuses_answer(answer, name, address, self.ipv6)
                {
                    if is_allowed(&self.sets, pod, name) {
                        self.last_refused = Some((name.clone(), now));
                    }
                    continue;
                }
                if let Some(expires) = known.prolong(name, address, lifetime(ttl, min_ttl), now) {
                    learned.push(Resolution {
                        pod,
                        device: known.device.clone(),
                        name: name.clone(),
                        address,
                        expires,
                    });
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
    /// whether [`Self::remove_unused`] is due.
    pub fn expire(&mut self, now: u64) -> bool {
        let before = std::mem::replace(&mut self.expired_until, now);
        let mut has_expired = false;
        for (pod, known) in &mut self.pods {
            let is_due = known.is_full(now) || known.changes_between(before, now);
            has_expired |= is_due;
            // Expired ones count here, or one connection could collect names until there is no room.
            if is_due && known.expiries.len() > MAX_RESOLUTIONS {
                let sets = self.sets.get(pod).into_iter().flat_map(BTreeMap::values);
                known.expire_oldest(&Vec::from_iter(sets.flat_map(|patterns| patterns.iter())), now);
            }
            known.lacks_room = false;
        }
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

    /// Returns the names for which the pod has got this address, also those that have expired. Those that its
    /// policies allow come first, and among these the latest to expire.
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
        for resolution in self.all().filter(|resolution| resolution.expires > self.expired_until) {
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

    /// Returns the pods that have exceeded [`MAX_RESOLUTIONS`] at or after this time.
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

impl PodResolutions {
    /// Remembers until `expires` to which aliases of an answer the allowed names lead. Returns the names for
    /// which the answer counts: that of the question, its `origins`, and the allowed aliases.
    fn follow_aliases<'a>(
        &mut self,
        answer: &'a DnsAnswer,
        origins: &'a [DomainName],
        expires: u64,
        is_allowed: impl Fn(&DomainName) -> bool,
    ) -> Vec<&'a DomainName> {
        let mut names = vec![&answer.name];
        names.extend(origins);
        for alias in &answer.aliases {
            for origin in names.iter().filter(|name| is_allowed(name)) {
                self.aliases.insert(alias, origin, expires);
            }
            if is_allowed(alias) {
                names.push(alias);
            }
        }
        names
    }

    /// Returns whether a resolution is valid at only one of two times. If the clock was set back, it can also
    /// become valid again.
    fn changes_between(&self, before: u64, now: u64) -> bool {
        self.expiries.values().any(|&expires| (expires <= before) != (expires <= now))
    }

    /// Makes a resolution last for at least `lifetime`. Returns its new expiry, or `None` if it is unchanged
    /// or has no room.
    fn prolong(&mut self, name: &DomainName, address: IpAddr, lifetime: u64, now: u64) -> Option<u64> {
        let key = (address, name.clone());
        if self.expiries.len() >= MAX_STORED_RESOLUTIONS && !self.expiries.contains_key(&key) {
            self.lacks_room = true;
            return None;
        }

        let expires = self.expiries.entry(key).or_default();
        if *expires > now + lifetime {
            return None;
        }
        *expires = now + lifetime + lifetime / SPARE_DIVISOR + 1;
        Some(*expires)
    }

    fn is_full(&self, now: u64) -> bool {
        let valid = self.expiries.values().filter(|&&expires| expires > now);
        self.lacks_room || (self.expiries.len() > MAX_RESOLUTIONS && valid.count() > MAX_RESOLUTIONS)
    }

    /// Lets all but [`KEPT_RESOLUTIONS`] expire: first those that no pattern matches, then the oldest.
    ///
    /// Forgets those that no connection can need. That is so if no pattern matches the name, or if the same
    /// patterns match another name of the address. Otherwise one connection could keep any number of names.
    fn expire_oldest(&mut self, patterns: &[&DomainPattern], now: u64) {
        let matching =
            |name: &DomainName| Vec::from_iter(patterns.iter().filter(|pattern| pattern.matches(name)));
        let entries = std::mem::take(&mut self.expiries).into_iter();
        let mut entries = Vec::from_iter(entries.map(|(key, expires)| (matching(&key.1), key, expires)));
        entries.sort_by_key(|(matched, _, expires)| (!matched.is_empty(), *expires));

        let mut seen = BTreeSet::new();
        for (rank, (matched, key, expires)) in entries.into_iter().rev().enumerate() {
            let may_be_needed = !matched.is_empty() && seen.insert((key.0, matched));
            if rank < KEPT_RESOLUTIONS {
                self.expiries.insert(key, expires);
            } else if may_be_needed {
                self.expiries.insert(key, expires.min(now));
            }
        }
        self.last_full = Some(now);
    }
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
