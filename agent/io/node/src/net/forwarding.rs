//! Detects when another program's firewall drops forwarded packets of pods, and adds rules that accept them.
//!
//! The reconciler calls `ProbeResult::update` after it has configured the node, and when a firewall has changed. A test packet
//! (`forward_probe`) shows whether packets are dropped. It is sent again only if the other programs' chains may have changed.

use std::time::Duration;

use tokio::time::Instant;
use weave_kernel::KernelError;
use weave_nftables::IpFamily;
use weave_proto::Cidr;

use super::forward_probe::{self, Verdict};
use super::kernel::Kernel;
use crate::firewall::foreign::{self, ForeignChain};
use crate::spec::{ForwardAccept, NodeSpec};

/// Time after which a probe is repeated if its result can become wrong unnoticed. It equals the longest time between two passes
/// of the reconciler. Probing in every pass would never end, because the probe's own devices trigger the next pass.
const RESULT_LIFETIME: Duration = Duration::from_secs(30);

/// The result of the last probe.
#[derive(Debug, Default)]
pub(super) struct ProbeResult {
    /// The chains of other programs at that time.
    chains: Vec<ForeignChain>,
    /// What these chains do to pods' packets, and how to change that.
    pub(super) warning: Option<String>,
    /// Whether a test packet was lost or could not be sent. Then it is unknown what the chains do.
    is_inconclusive: bool,
    probed_at: Option<Instant>,
}

impl ProbeResult {
    fn needs_new_probe(&self, chains: &[ForeignChain], now: Instant) -> bool {
        let is_old = self.probed_at.is_none_or(|time| now >= time + RESULT_LIFETIME);
        self.chains != chains || (is_old && self.can_become_wrong_unnoticed())
    }

    /// Returns whether the result may be outdated although the list of chains is the same.
    fn can_become_wrong_unnoticed(&self) -> bool {
        // After a warning, the operator may correct a chain that the listed ones only jump to.
        let awaits_correction = self.warning.is_some();
        // The agent does not read long tables of `iptables-legacy`.
        let has_unread_chain = !self.chains.iter().all(ForeignChain::shows_changes);
        self.is_inconclusive || awaits_correction || has_unread_chain
    }

    /// Returns whether the chain of `iptables-legacy` has changed since the last probe. The kernel reports no such
    /// change.
    pub(super) fn has_legacy_firewall_changed(&self, kernel: &Kernel) -> bool {
        let before = self.chains.iter().filter(|chain| chain.is_legacy()).cloned();
        let families = IpFamily::enabled(kernel.options.ipv6.is_some()).iter().copied();
        families.filter_map(ForeignChain::find_legacy).ne(before)
    }

    /// Probes whether forwarded packets are dropped, if that may have changed. Accepts them if the operator allows it.
    pub(super) fn update(&mut self, kernel: &mut Kernel, spec: &NodeSpec) {
        let Ok(mut chains) = forward_chains(kernel) else { return };
        if spec.address.is_none() || !self.needs_new_probe(&chains, Instant::now()) {
            return;
        }
        let mut warnings = Vec::new();
        let mut is_inconclusive = false;
        for range in [spec.mesh_range].into_iter().chain(spec.options.ipv6.map(Cidr::from)) {
            let family = IpFamily::of(range.first());
            let suspects: Vec<_> = chains.iter().filter(|chain| chain.family == family).cloned().collect();
            if suspects.is_empty() {
                continue;
            }
            let mut verdict = probe(kernel, spec, family);
            let may_add_rules = spec.options.forward_accept == ForwardAccept::Auto;
            if verdict == Verdict::Dropped && may_add_rules && add_accept_rules(kernel, family, &suspects) {
                // The new rules have changed the chains. That must not trigger another update.
                chains = forward_chains(kernel).unwrap_or(chains);
                verdict = probe(kernel, spec, family);
            }
            match verdict {
                Verdict::Forwarded => {}
                Verdict::Dropped => warnings.push(foreign::drop_warning(range, &suspects)),
                Verdict::Lost => is_inconclusive = true,
            }
        }
        let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        if warning != self.warning
            && let Some(reason) = &warning
        {
            tracing::warn!(%reason, "pods cannot be reached");
        }
        *self = Self { chains, warning, is_inconclusive, probed_at: Some(Instant::now()) };
    }
}

/// Returns the chains of other programs that forwarded packets pass.
fn forward_chains(kernel: &Kernel) -> Result<Vec<ForeignChain>, KernelError> {
    let mut chains = Vec::new();
    for &family in IpFamily::enabled(kernel.options.ipv6.is_some()) {
        chains.extend(foreign::forward_chains(&kernel.netfilter, family)?);
    }
    Ok(chains)
}

/// Adds the missing accept rules to those of `chains` that belong to iptables. Returns whether it has added any.
fn add_accept_rules(kernel: &Kernel, family: IpFamily, chains: &[ForeignChain]) -> bool {
    let added = foreign::insert_accept_rules(&kernel.netfilter, kernel.options.names, family, chains);
    let rules = added.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot add accept rules to another program's firewall");
        Vec::new()
    });
    for rule in &rules {
        tracing::info!(%rule, "accepted forwarded packets of pods, which another firewall dropped");
    }
    !rules.is_empty()
}

/// Sends the test packet. One that cannot be sent counts as lost.
fn probe(kernel: &mut Kernel, spec: &NodeSpec, family: IpFamily) -> Verdict {
    let used = spec.pods.iter().map(|pod| pod.address).chain(spec.address).collect();
    forward_probe::probe_forwarding(kernel, family, &spec.own_ranges, &used).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot probe whether packets are forwarded");
        Verdict::Lost
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::sysctl::{self, Sysctls};
    use crate::net::tests::lab::{Host, lab, spec};

    #[test]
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
        assert_eq!((result.chains.len(), &result.warning), (1, &None));
        assert!(!result.needs_new_probe(&result.chains, probed_at));
        assert!(result.needs_new_probe(&result.chains, probed_at + RESULT_LIFETIME));
    }

    #[test]
    fn a_result_expires_if_chains_do_not_show_changes() {
        let now = Instant::now();
        let is_valid_later = |chains: &[ForeignChain], warning: Option<&str>| {
            let (chains, warning) = (chains.to_vec(), warning.map(ToOwned::to_owned));
            let result =
                ProbeResult { chains: chains.clone(), warning, is_inconclusive: false, probed_at: Some(now) };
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
