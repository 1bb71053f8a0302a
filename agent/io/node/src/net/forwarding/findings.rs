//! One probe of other programs' firewalls: sends test packets, adds accept rules, and describes what is still dropped.

use weave_kernel::KernelError;
use weave_nftables::IpFamily;
use weave_proto::Cidr;

use crate::firewall::advice::{self, Blockage, Traffic};
use crate::firewall::foreign::{self, FilterHook, ForeignChain};
use crate::firewall::overridden::overridden_rule;
use crate::firewall::{Verdict, accept_rules};
use crate::net::error::NetError;
use crate::net::forward_probe::{self, Verdicts};
use crate::net::kernel::Kernel;
use crate::spec::{ForwardAccept, NodeSpec};

/// The result of a probe.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The chains of other programs at that time.
    pub(super) chains: Vec<ForeignChain>,
    /// What these chains do to pods' packets, and how to change that.
    pub(super) warnings: Vec<String>,
    pub(super) blockages: Vec<Blockage>,
    /// Whether a test packet was lost or could not be sent. Then it is unknown what the chains do.
    pub(super) is_inconclusive: bool,
}

impl Findings {
    /// Sends test packets through the chains. Adds or removes the accept rules, as the operator has chosen.
    pub(super) fn probe(kernel: &mut Kernel, spec: &NodeSpec, chains: Vec<ForeignChain>) -> Self {
        let mut findings = Self { chains, ..Self::default() };
        if spec.options.forward_accept == ForwardAccept::Never {
            findings.remove_accept_rules(kernel);
        }
        for range in ranges(spec) {
            if let Err(error) = findings.probe_range(kernel, spec, range) {
                tracing::debug!(%error, "cannot probe whether packets are forwarded");
                findings.is_inconclusive = true;
            }
        }

        findings.warnings.extend(findings.override_warning(kernel, spec));
        findings.warnings.extend(findings.blockages.iter().map(ToString::to_string));
        findings
    }

    /// Returns whether the result may be outdated although the list of chains is the same.
    pub(super) fn can_become_wrong_unnoticed(&self) -> bool {
        // The cause of a warning may be in a generated chain, whose changes are ignored.
        let awaits_correction = !self.warnings.is_empty();
        // The agent does not read long tables of `iptables-legacy`.
        let has_unread_chain = !self.chains.iter().all(ForeignChain::shows_changes);
        self.is_inconclusive || awaits_correction || has_unread_chain
    }

    /// Returns whether it is known if packets between pods are dropped. One drop proves it, even if other test
    /// packets were lost.
    pub(super) fn shows_if_pods_are_separated(&self) -> bool {
        !self.is_inconclusive || self.blockages.iter().any(Blockage::separates_pods)
    }

    /// Returns the blockages between pods that only test packets from other nodes can still reveal.
    pub(super) fn untested_blockages(&self, spec: &NodeSpec) -> Vec<Blockage> {
        let mut untested = Vec::new();
        for range in ranges(spec) {
            let is_known = self.blockages.iter().any(|known| known.range == range && known.separates_pods());
            if !is_known {
                untested.extend(self.blockage(spec, range, Traffic::BetweenPods));
            }
        }
        untested
    }

    fn remove_accept_rules(&mut self, kernel: &Kernel) {
        if let Err(error) = accept_rules::remove_accepts(&kernel.netfilter, &mut Vec::new()) {
            self.warnings.push(format!("cannot remove the rules weave-forward-accept from FORWARD: {error}"));
        }
    }

    /// Returns a warning if the agent's accept rules override a rule of the operator.
    fn override_warning(&self, kernel: &Kernel, spec: &NodeSpec) -> Option<String> {
        let prevented: Vec<_> =
            ranges(spec).filter_map(|range| self.blockage(spec, range, Traffic::Forwarded)).collect();
        let rule = prevented.iter().find_map(|blockage| find_overridden_rule(kernel, blockage))?;
        Some(advice::override_warning(&rule, &prevented))
    }

    fn probe_range(&mut self, kernel: &mut Kernel, spec: &NodeSpec, range: Cidr) -> Result<(), NetError> {
        let family = IpFamily::of(range.first());
        if !self.chains.iter().any(|chain| chain.family == family && chain.can_drop()) {
            return Ok(());
        }

        let mut verdicts = forward_probe::probe(kernel, spec, family)?;
        let may_add_rules = spec.options.forward_accept == ForwardAccept::Auto;
        // A firewall that drops only packets between pods does so by an explicit rule, which must hold.
        if verdicts.to_outside == Verdict::Dropped && may_add_rules {
            let has_added = add_accept_rules(kernel, family, &self.chains);
            if has_added {
                // The new rules have changed the chains. That must not trigger another update.
                self.chains = passed_chains(kernel)?;
                verdicts = forward_probe::probe(kernel, spec, family)?;
            }
        }

        self.add_verdicts(spec, range, verdicts);
        Ok(())
    }

    /// Notes the blockages that the test packets of one range have revealed.
    fn add_verdicts(&mut self, spec: &NodeSpec, range: Cidr, verdicts: Verdicts) {
        self.is_inconclusive |= [verdicts.between_pods, verdicts.to_outside].contains(&Verdict::Lost);
        let forwarded = match (verdicts.between_pods, verdicts.to_outside) {
            (Verdict::Dropped, Verdict::Dropped) => Some(Traffic::Forwarded),
            (Verdict::Dropped, _) => Some(Traffic::BetweenPods),
            (_, Verdict::Dropped) => Some(Traffic::ToOutside),
            _ => None,
        };
        if let Some(traffic) = forwarded {
            self.blockages.extend(self.blockage(spec, range, traffic));
        }
        if verdicts.dns == Verdict::Dropped {
            self.blockages.extend(self.blockage(spec, range, Traffic::Dns));
        }
    }

    /// Describes the loss of these packets. `None` if none of the chains can drop them.
    fn blockage(&self, spec: &NodeSpec, range: Cidr, traffic: Traffic) -> Option<Blockage> {
        let family = IpFamily::of(range.first());
        let hook = if traffic == Traffic::Dns { FilterHook::Input } else { FilterHook::Forward };
        let passed = self.chains.iter().filter(|chain| chain.family == family && chain.hook == hook);
        let suspects: Vec<_> = passed.filter(|chain| chain.can_drop()).cloned().collect();
        if suspects.is_empty() {
            None
        } else {
            Some(Blockage { traffic, range, names: spec.options.names, suspects })
        }
    }
}

/// Returns the addresses of pods in each family.
pub(in crate::net) fn ranges(spec: &NodeSpec) -> impl Iterator<Item = Cidr> {
    let mut ranges = vec![spec.mesh_range];
    if let Some(ipv6) = spec.options.ipv6 {
        ranges.push(ipv6.into());
    }
    ranges.into_iter()
}

/// Returns the chains of other programs that forwarded packets and queries to the agent's DNS server pass.
pub(super) fn passed_chains(kernel: &Kernel) -> Result<Vec<ForeignChain>, KernelError> {
    let mut chains = Vec::new();
    for &family in IpFamily::enabled(kernel.options.ipv6.is_some()) {
        chains.extend(foreign::forward_chains(&kernel.netfilter, family)?);
    }
    if kernel.options.serves_dns && !kernel.options.is_hidden {
        chains.extend(foreign::input_chains(&kernel.netfilter)?);
    }
    Ok(chains)
}

/// Returns a rule of the operator that is overridden by the accept rules which prevent the `blockage`.
fn find_overridden_rule(kernel: &Kernel, blockage: &Blockage) -> Option<String> {
    for chain in &blockage.suspects {
        match accept_rules::list_if_has_accepts(&kernel.netfilter, chain) {
            Ok(Some(listing)) => {
                if let Some(rule) = overridden_rule(&listing, blockage.names, blockage.range) {
                    return Some(rule.to_owned());
                }
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "cannot list the rules of iptables"),
        }
    }
    None
}

/// Adds the missing accept rules to those of `chains` that belong to iptables. Returns whether it has added
/// any.
fn add_accept_rules(kernel: &Kernel, family: IpFamily, chains: &[ForeignChain]) -> bool {
    let added = accept_rules::insert_accept_rules(&kernel.netfilter, kernel.options.names, family, chains);
    let rules = added.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot add accept rules to another program's firewall");
        Vec::new()
    });
    for rule in &rules {
        tracing::info!(%rule, "accepted forwarded packets of pods, which another firewall dropped");
    }
    !rules.is_empty()
}
