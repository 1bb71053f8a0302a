//! What other programs' firewalls do to the packets of pods, as far as test packets have shown it.

use weave_nftables::IpFamily;
use weave_proto::Cidr;

use crate::firewall::Verdict;
use crate::firewall::advice::{Blockage, Cause, Traffic};
use crate::firewall::foreign::{FilterHook, ForeignChain};
use crate::net::forward_probe::Verdicts;
use crate::spec::NodeSpec;

/// The result of a probe.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The chains of other programs at that time.
    pub(super) chains: Vec<ForeignChain>,
    /// What these chains do to pods' packets, and how to change that.
    pub(super) warnings: Vec<String>,
    /// The drops that test packets have revealed.
    pub(super) blockages: Vec<Blockage>,
    /// The losses that no chain is proven to cause. They count as blockages once they have lasted.
    pub(super) unconfirmed: Vec<Blockage>,
    /// Whether a test packet could not be sent. Then it is unknown what the chains do.
    pub(super) is_inconclusive: bool,
}

impl Findings {
    /// Returns whether the result may be outdated although the list of chains is the same.
    pub(super) fn may_be_stale(&self) -> bool {
        // The cause of a warning may be in a generated chain, whose changes are ignored.
        let awaits_correction = !self.warnings.is_empty();
        // The agent does not read long tables of `iptables-legacy`.
        let has_unread_chain = !self.chains.iter().all(ForeignChain::shows_changes);
        self.is_inconclusive || awaits_correction || has_unread_chain
    }

    /// Returns whether a chain can drop packets of this family.
    pub(super) fn has_dropping_chain(&self, family: IpFamily) -> bool {
        self.chains.iter().any(|chain| chain.family == family && chain.can_drop())
    }

    /// Returns whether it is known if packets between pods are dropped. One drop proves it, even if other test
    /// packets were lost.
    pub(super) fn is_pod_verdict_known(&self) -> bool {
        let is_complete = !self.is_inconclusive && self.unconfirmed.is_empty();
        is_complete || self.blockages.iter().any(Blockage::separates_pods)
    }

    /// Returns the blockages between pods that only test packets from other nodes can still reveal.
    pub(super) fn untested_blockages(&self, spec: &NodeSpec) -> Vec<Blockage> {
        let mut untested = Vec::new();
        for range in spec.pod_ranges() {
            let is_known = self.blockages.iter().any(|known| known.range == range && known.separates_pods());
            if !is_known {
                let possible =
                    FilterHook::FORWARDING.map(|hook| self.blockage(spec, range, Traffic::BetweenPods, hook));
                untested.extend(possible.into_iter().filter(|blockage| !blockage.suspects.is_empty()));
            }
        }
        untested
    }

    /// Notes the blockages that the test packets of one range have revealed.
    pub(super) fn add_verdicts(&mut self, spec: &NodeSpec, range: Cidr, verdicts: Verdicts) {
        let Verdicts { dns, between_pods, to_outside, fails_reverse_path } = verdicts;
        let between_pods_traffic =
            if to_outside == between_pods { Traffic::Forwarded } else { Traffic::BetweenPods };
        let mut tests = vec![(between_pods_traffic, between_pods)];
        if to_outside != between_pods {
            tests.push((Traffic::ToOutside, to_outside));
        }
        // A container that publishes port 53 can take the query away from the counters.
        if dns != Verdict::Lost {
            tests.push((Traffic::Dns, dns));
        }

        for (traffic, verdict) in tests {
            match verdict {
                Verdict::Passed => {}
                Verdict::Lost => {
                    self.unconfirmed.push(self.blockage(spec, range, traffic, FilterHook::LinkLayer))
                }
                Verdict::Dropped(hook) => {
                    let mut blockage = self.blockage(spec, range, traffic, hook);
                    if fails_reverse_path && blockage.separates_pods() {
                        blockage.cause = Some(Cause::StrictReversePath);
                    }
                    if !blockage.suspects.is_empty() {
                        self.blockages.push(blockage);
                    } else if blockage.separates_pods() {
                        self.unconfirmed.push(blockage);
                    }
                }
            }
        }
    }

    /// Returns the blockage that a drop of these packets in a hook means, with the chains that can cause it.
    fn blockage(&self, spec: &NodeSpec, range: Cidr, traffic: Traffic, hook: FilterHook) -> Blockage {
        let family = IpFamily::of(range.first());
        let passed = self.chains.iter().filter(|chain| chain.family == family && chain.hook == hook);
        let suspects = passed.filter(|chain| chain.can_drop()).cloned().collect();
        Blockage { traffic, range, names: spec.options.names, hook, suspects, cause: None }
    }
}
