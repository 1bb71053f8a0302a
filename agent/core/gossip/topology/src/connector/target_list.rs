//! Keeps the list of *targets*: the addresses and names that the operator wants this peer to dial.
//!
//! In a large mesh, a peer dials only a random *sample* of them ([`crate::sparse`]).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use rand::Rng;
use weave_proto::peer::is_large_mesh;

use super::Connector;
use crate::links::Link;
use crate::sparse;
use crate::target_resolver::LookupError;
use crate::{Direction, Output, Target};

impl Connector {
    /// Removes all other targets, and adds these as [`Self::add_targets`] does.
    pub(crate) fn replace_targets(&mut self, targets: Vec<Target>, now: Instant) {
        let wanted: BTreeSet<Target> = targets.into_iter().collect();
        self.retain_targets(|target| wanted.contains(target));
        self.add_targets(wanted, now);
    }

    /// Adds targets, and forgets the earlier failures of those that were known.
    pub(crate) fn add_targets(&mut self, targets: impl IntoIterator<Item = Target>, now: Instant) {
        self.invalidate();
        let distinct: BTreeSet<Target> = targets.into_iter().collect();
        for target in distinct {
            if target.is_tcp() {
                self.tcp.add(target);
                continue;
            }
            for addr in self.resolver.addresses_of(&target) {
                self.addresses.reset_backoff(addr, now);
            }
            self.resolver.add(target, now);
        }
    }

    /// Exempts targets from the sample of a large mesh, unless there are more of them than fit into a sample.
    pub(crate) fn exempt_from_sample(&mut self, targets: &[Target]) {
        if targets.len() <= sparse::SAMPLE_SIZE {
            self.exempt_targets.extend(targets.iter().cloned());
        }
    }

    /// Removes targets. Their links stay up.
    pub(crate) fn remove_targets(&mut self, targets: &[Target]) {
        self.invalidate();
        self.retain_targets(|target| !targets.contains(target));
    }

    pub(crate) fn on_resolved(
        &mut self,
        target: &Target,
        found: Result<Vec<SocketAddr>, LookupError>,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Output> {
        self.invalidate();
        self.resolver.on_resolved(target, found, rng, now)
    }

    /// Returns the operator's targets, those for UDP first.
    pub(crate) fn targets(&self) -> Vec<Target> {
        let mut targets = self.resolver.targets();
        targets.extend(self.tcp.iter().map(|(target, _)| target.clone()));
        targets
    }

    /// Returns whether a link leads to one of the operator's targets.
    pub(crate) fn leads_to_target(&self, link: &Link) -> bool {
        if link.is_tcp() {
            // Only targets are ever dialled by TCP.
            link.direction == Direction::Outbound
        } else {
            self.addresses.is_target(link.addr)
        }
    }

    /// Returns whether a link leads to a TCP target, or to one of few UDP targets. A long list of targets,
    /// such as all Nodes of Kubernetes, does not show that the operator wants a link with any particular one.
    pub(crate) fn leads_to_chosen_target(&self, link: &Link) -> bool {
        self.leads_to_target(link) && (link.is_tcp() || !is_large_mesh(self.sparse.target_count()))
    }

    fn retain_targets(&mut self, keep: impl Fn(&Target) -> bool) {
        self.resolver.retain(&keep);
        self.tcp.retain(&keep);
        self.exempt_targets.retain(keep);
    }
}
