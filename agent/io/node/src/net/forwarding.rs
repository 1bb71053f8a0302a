//! Detects when another program's firewall drops packets of pods, and adds rules that accept them.
//!
//! The reconciler calls `ProbeResult::update` after it has configured the node, and when a firewall has
//! changed. Test packets (`forward_probe`) show whether packets are dropped. They are sent again only if the
//! other programs' chains may have changed.

use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;
use weave_kernel::KernelError;
use weave_nftables::IpFamily;
use weave_proto::Cidr;

use super::error::NetError;
use super::forward_probe::{self, Verdicts};
use super::kernel::Kernel;
use crate::firewall::advice::{self, Blockage, Traffic};
use crate::firewall::foreign::{self, FilterHook, ForeignChain};
use crate::firewall::overridden::overridden_rule;
use crate::firewall::{Verdict, accept_rules};
use crate::spec::{ForwardAccept, NodeSpec};

/// Least time between two probes after changed rules. A reload of a firewall has dozens of transactions.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a probe is repeated if its result can become wrong unnoticed. It equals the longest time
/// between two passes of the reconciler. Probing in every pass would never end, because the probe's own
/// devices trigger the next pass.
const RESULT_LIFETIME: Duration = Duration::from_secs(30);

/// What the firewalls of other programs do to packets of pods.
#[derive(Debug)]
pub struct FirewallSnapshot {
    /// The packets that they drop.
    pub blockages: Vec<Blockage>,
    /// Whether one of them drops the packets to this node that no rule accepts.
    pub closes_node: bool,
    /// An unused address, for test packets of peers. `None` if no firewall can drop forwarded packets.
    pub test_address: Option<Ipv4Addr>,
    /// The blockages that such packets can still reveal.
    untested: Vec<Blockage>,
}

impl FirewallSnapshot {
    /// Notes that a test packet of a peer was dropped.
    pub fn add_dropped_arrival(&mut self, family: IpFamily) {
        let revealed =
            self.untested.extract_if(.., |blockage| IpFamily::of(blockage.range.first()) == family);
        self.blockages.extend(revealed);
    }
}

/// The result of the last probe.
#[derive(Debug, Default)]
pub(super) struct ProbeResult {
    /// The chains of other programs at that time.
    pub(super) chains: Vec<ForeignChain>,
    /// What these chains do to pods' packets, and how to change that.
    pub(super) warnings: Vec<String>,
    blockages: Vec<Blockage>,
    /// Whether the rules may have changed since the probe began.
    pub(super) is_outdated: bool,
    /// Whether a test packet was lost or could not be sent. Then it is unknown what the chains do.
    is_inconclusive: bool,
    probed_at: Option<Instant>,
}

impl ProbeResult {
    fn needs_new_probe(&self, chains: &[ForeignChain], now: Instant) -> bool {
        let is_old = self.probed_at.is_none_or(|time| now >= time + RESULT_LIFETIME);
        self.chains != chains || self.is_probe_due(now) || (is_old && self.can_become_wrong_unnoticed())
    }

    /// Returns whether the result may be outdated although the list of chains is the same.
    fn can_become_wrong_unnoticed(&self) -> bool {
        // The cause of a warning may be in a generated chain, whose changes are ignored.
        let awaits_correction = !self.warnings.is_empty();
        // The agent does not read long tables of `iptables-legacy`.
        let has_unread_chain = !self.chains.iter().all(ForeignChain::shows_changes);
        self.is_inconclusive || awaits_correction || has_unread_chain
    }

    /// Returns whether the result is outdated, and old enough for the next probe.
    pub(super) fn is_probe_due(&self, now: Instant) -> bool {
        self.is_outdated && self.probed_at.is_none_or(|time| now >= time + MIN_PROBE_INTERVAL)
    }

    /// Returns whether the table of `iptables-legacy` has changed since the last probe. The kernel reports no
    /// such change.
    pub(super) fn has_legacy_firewall_changed(&self, kernel: &Kernel) -> bool {
        let before = self
            .chains
            .iter()
            .filter(|chain| chain.is_legacy() && chain.hook == FilterHook::Forward)
            .cloned();
        let families = IpFamily::enabled(kernel.options.ipv6.is_some()).iter().copied();
        families.filter_map(ForeignChain::find_legacy).ne(before)
    }

    /// Probes whether packets are dropped, if that may have changed. Accepts them if the operator allows it.
    pub(super) fn update(&mut self, kernel: &mut Kernel, spec: &NodeSpec) {
        let Ok(chains) = passed_chains(kernel) else {
            // Transactions of another program can interrupt the listing.
            self.is_outdated = true;
            return;
        };
        if spec.address.is_some() && self.needs_new_probe(&chains, Instant::now()) {
            self.probe(kernel, spec, chains);
        }
    }

    /// Probes in any case. `None` if the result is inconclusive.
    pub(super) fn snapshot(&mut self, kernel: &mut Kernel, spec: &NodeSpec) -> Option<FirewallSnapshot> {
        let chains = passed_chains(kernel).ok()?;
        self.probe(kernel, spec, chains);

        let mut untested = Vec::new();

        for range in ranges(spec) {
            let is_known = self.blockages.iter().any(|known| known.range == range && known.separates_pods());
            if !is_known && let Some(blockage) = self.blockage(spec, range, Traffic::BetweenPods) {
                untested.push(blockage);
            }
        }

        let input_chains = foreign::input_chains(&kernel.netfilter).ok()?;
        if self.is_inconclusive && !self.blockages.iter().any(Blockage::separates_pods) {
            return None;
        }
        Some(FirewallSnapshot {
            blockages: self.blockages.clone(),
            closes_node: input_chains.iter().any(ForeignChain::drops_by_default),
            test_address: if untested.is_empty() { None } else { forward_probe::unused_address(spec) },
            untested,
        })
    }

    fn probe(&mut self, kernel: &mut Kernel, spec: &NodeSpec, chains: Vec<ForeignChain>) {
        let earlier = std::mem::replace(self, Self { chains, ..Self::default() });
        if spec.options.forward_accept == ForwardAccept::Never {
            self.remove_accept_rules(kernel);
        }
        for range in ranges(spec) {
            if let Err(error) = self.probe_range(kernel, spec, range) {
                tracing::debug!(%error, "cannot probe whether packets are forwarded");
                self.is_inconclusive = true;
            }
        }

        self.warnings.extend(self.override_warning(kernel, spec));
        self.warnings.extend(self.blockages.iter().map(ToString::to_string));
        for reason in self.warnings.iter().filter(|warning| !earlier.warnings.contains(warning)) {
            tracing::warn!(%reason, "found a conflict with another firewall");
        }

        self.probed_at = Some(Instant::now());
        // The probe may have met a reload, after which the table looks as it did before.
        self.is_outdated = self.has_legacy_firewall_changed(kernel);
    }

    fn remove_accept_rules(&mut self, kernel: &Kernel) {
        if let Err(error) = accept_rules::remove_accepts(&kernel.netfilter) {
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
pub(super) fn ranges(spec: &NodeSpec) -> impl Iterator<Item = Cidr> {
    let mut ranges = vec![spec.mesh_range];
    if let Some(ipv6) = spec.options.ipv6 {
        ranges.push(ipv6.into());
    }
    ranges.into_iter()
}

/// Returns the chains of other programs that forwarded packets and queries to the agent's DNS server pass.
fn passed_chains(kernel: &Kernel) -> Result<Vec<ForeignChain>, KernelError> {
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
        match accept_rules::list_if_opened(&kernel.netfilter, chain) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::sysctl::{self, Sysctls};
    use crate::net::tests::lab::{Host, lab, spec};

    #[test]
    #[ignore = "needs root: make test"]
    fn a_probe_that_failed_is_repeated() {
        let _lab = lab();
        let host = Host::new();
        host.run("iptables-nft -P FORWARD DROP");
        let result = host.inside(|| {
            let mut kernel = Kernel::open(Sysctls::new(sysctl::ROOT.as_ref())).unwrap();
            let mut result = ProbeResult::default();
            // Without a bridge, the test packet cannot be sent.
            result.update(&mut kernel, &spec(1));
            result
        });
        let probed_at = result.probed_at.unwrap();
        assert_eq!((result.chains.len(), result.warnings.len()), (1, 0));
        assert!(!result.needs_new_probe(&result.chains, probed_at));
        assert!(result.needs_new_probe(&result.chains, probed_at + RESULT_LIFETIME));
    }

    #[test]
    fn a_result_expires_if_chains_do_not_show_changes() {
        let now = Instant::now();
        let is_valid_later = |chains: &[ForeignChain], warning: Option<&str>| {
            let (chains, warnings) = (chains.to_vec(), Vec::from_iter(warning.map(ToOwned::to_owned)));
            let result = ProbeResult {
                chains: chains.clone(),
                warnings,
                probed_at: Some(now),
                ..ProbeResult::default()
            };
            assert!(!result.needs_new_probe(&chains, now));
            !result.needs_new_probe(&chains, now + RESULT_LIFETIME)
        };
        assert!(is_valid_later(&[], None));
        assert!(is_valid_later(&[ForeignChain::new_legacy(IpFamily::V4, false, Some(0))], None));
        assert!(!is_valid_later(&[ForeignChain::new_legacy(IpFamily::V4, false, None)], None));
        assert!(!is_valid_later(&[], Some("dropped")));
        let result = ProbeResult { probed_at: Some(now), ..ProbeResult::default() };
        assert!(result.needs_new_probe(&[ForeignChain::new_legacy(IpFamily::V4, false, Some(0))], now));
    }
}
