//! Changes the *targets*: the addresses and names that the operator wants this peer to dial.

use std::time::Instant;

use super::Topology;
use crate::{Output, Target};

impl Topology {
    /// Adds targets, and forgets the earlier failures of those that were known.
    pub fn add_targets(&mut self, targets: Vec<Target>, now: Instant) {
        self.connector.add_targets(targets, now);
        self.on_targets_changed(now);
    }

    /// Adds targets as [`Self::add_targets`] does, and removes all others.
    pub fn replace_targets(&mut self, targets: Vec<Target>, now: Instant) {
        self.connector.replace_targets(targets, now);
        self.on_targets_changed(now);
    }

    /// Removes targets. Their links stay up.
    pub fn remove_targets(&mut self, targets: &[Target], now: Instant) {
        self.connector.remove_targets(targets);
        self.on_targets_changed(now);
    }

    /// Dials the TCP targets now, next to UDP, because the last run needed them. A link by UDP still replaces
    /// theirs.
    pub fn resume_tcp(&mut self, now: Instant) {
        self.connector.resume_tcp(now);
        self.finish_update(now);
    }

    /// Exempts these targets from the rule that a peer of a large mesh dials only a random sample of its
    /// targets. Does nothing if they are more than a sample. Call it before the targets are added.
    pub fn exempt_from_sample(&mut self, targets: &[Target]) {
        self.connector.exempt_from_sample(targets);
    }

    fn on_targets_changed(&mut self, now: Instant) {
        self.outputs.push_back(Output::PersistTargets(self.targets()));
        self.finish_update(now);
    }
}
