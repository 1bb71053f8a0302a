//! Remembers where the CNAME records of a pod's allowed names lead.
//!
//! A client with a cache of its own, such as unbound, asks for the *target* of a CNAME record by itself. That answer does not
//! mention the allowed name, the *origin*.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::domain::DomainName;

/// The most pairs of a target and an origin per pod. Beyond it, the half that expires first is forgotten.
const MAX_PAIRS: usize = 2048;
/// The most origins for which one answer counts. Each multiplies the answer's resolutions.
const MAX_ORIGINS: usize = 16;

/// When each pair of a target and an origin expires.
#[derive(Debug, Default)]
pub(super) struct Aliases(BTreeMap<(DomainName, DomainName), u64>);

impl Aliases {
    pub(super) fn insert(&mut self, target: &DomainName, origin: &DomainName, expires: u64) {
        let known = self.0.entry((target.clone(), origin.clone())).or_default();
        *known = expires.max(*known);
        if self.0.len() > MAX_PAIRS {
            let mut pairs = Vec::from_iter(std::mem::take(&mut self.0));
            pairs.sort_by_key(|&(_, expires)| Reverse(expires));
            self.0.extend(pairs.into_iter().take(MAX_PAIRS / 2));
        }
    }

    /// Returns the origins that lead to a name, the latest to expire first.
    pub(super) fn origins(&self, target: &DomainName, now: u64) -> Vec<DomainName> {
        let from_target = self.0.range((target.clone(), DomainName::default())..);
        let pairs = from_target.take_while(|((other, _), _)| other == target);
        let mut valid = Vec::from_iter(pairs.filter(|&(_, &expires)| expires >= now));
        valid.sort_by_key(|&(_, expires)| Reverse(expires));
        valid.into_iter().take(MAX_ORIGINS).map(|((_, origin), _)| origin.clone()).collect()
    }
}
