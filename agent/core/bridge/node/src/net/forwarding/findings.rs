//! What other programs' firewalls do to the packets of pods, as far as test packets have shown it.

use weave_nftables::IpFamily;
use weave_proto::Cidr;

use crate::firewall::Verdict;
use crate::firewall::advice::{Blockage, Traffic};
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
    /// Whether a test packet was lost or could not be sent. Then it is unknown what the chains do.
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

    /// Returns whether it is known if packets between pods are dropped. One drop proves it, even if other test
    /// packets were lost.
    pub(super) fn is_pod_verdict_known(&self) -> bool {
        !self.is_inconclusive || self.blockages.iter().any(Blockage::separates_pods)
    }

    /// Returns the blockages between pods that only test packets from other nodes can still reveal.
    pub(super) fn untested_blockages(&self, spec: &NodeSpec) -> Vec<Blockage> {
        let mut untested = Vec::new();
        for range in spec.pod_ranges() {
            let is_known = self.blockages.iter().any(|known| known.range == range && known.separates_pods());
            if !is_known {
                untested.extend(self.possible_blockage(spec, range, Traffic::BetweenPods));
            }
        }
        untested
    }

    /// Notes the blockages that the test packets of one range have revealed.
    pub(super) fn add_verdicts(&mut self, spec: &NodeSpec, range: Cidr, verdicts: Verdicts) {
        self.is_inconclusive |= [verdicts.between_pods, verdicts.to_outside].contains(&Verdict::Lost);
        let forwarded = match (verdicts.between_pods, verdicts.to_outside) {
            (Verdict::Dropped, Verdict::Dropped) => Some(Traffic::Forwarded),
            (Verdict::Dropped, _) => Some(Traffic::BetweenPods),
            (_, Verdict::Dropped) => Some(Traffic::ToOutside),
            _ => None,
        };
        if let Some(traffic) = forwarded {
            self.blockages.extend(self.possible_blockage(spec, range, traffic));
        }
        if verdicts.dns == Verdict::Dropped {
            self.blockages.extend(self.possible_blockage(spec, range, Traffic::Dns));
        }
    }

    /// Returns the blockage that a loss of these packets would mean, with the chains that can drop them. `None`
    /// if none can.
    fn possible_blockage(&self, spec: &NodeSpec, range: Cidr, traffic: Traffic) -> Option<Blockage> {
        let family = IpFamily::of(range.first());
        let hook = if traffic == Traffic::Dns { FilterHook::Input } else { FilterHook::Forward };
        let passed = self.chains.iter().filter(|chain| chain.family == family && chain.hook == hook);
        let suspects: Vec<_> = passed.filter(|chain| chain.can_drop()).cloned().collect();
        if suspects.is_empty() {
            None
        } else {
            Some(Blockage { traffic, range, names: spec.options.names, suspects, denial: None })
        }
    }
}
