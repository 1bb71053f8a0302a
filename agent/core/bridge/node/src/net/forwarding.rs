//! Detects when another program's firewall drops packets of pods, and adds rules that accept them.
//!
//! The reconciler calls `ForeignFirewalls::update` after it has configured the node, and when a firewall has
//! changed. Test packets (`forward_probe`) show whether packets are dropped. They are sent again only if the
//! other programs' chains may have changed.
//!
//! A drop within a hook is reported at once. A loss anywhere else is reported only if a later probe confirms it, because a
//! healthy node also loses packets there while its tables are restored after a flush.

use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;
use weave_kernel::KernelError;
use weave_nftables::IpFamily;

use self::findings::Findings;
use self::inspection::{Families, foreign_chains, inspect_and_repair};
use super::forward_probe;
use super::kernel::Kernel;
use crate::firewall::advice::Blockage;
use crate::firewall::foreign::{self, FilterHook, ForeignChain};
use crate::firewall::hook_counters::remove_finished_tables;
use crate::spec::NodeSpec;

mod findings;
mod inspection;

/// Least time between two probes after changed rules. A reload of a firewall has dozens of transactions.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a loss must last before it is reported. The agent restores its tables within half of this time.
pub const LOSS_CONFIRMATION_DELAY: Duration = Duration::from_secs(2);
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
    /// Returns the blockage that explains why a test packet of a peer was dropped in a hook. `None` if no chain of
    /// another program can have done it, or if the blockage is known.
    pub fn explain_dropped_arrival(&self, family: IpFamily, hook: FilterHook) -> Option<Blockage> {
        let explains =
            |blockage: &&Blockage| IpFamily::of(blockage.range.first()) == family && blockage.hook == hook;
        self.untested.iter().find(explains).cloned()
    }
}

/// Decides when the firewalls of other programs are probed, and keeps the last result.
#[derive(Debug, Default)]
pub(super) struct ForeignFirewalls {
    findings: Findings,
    /// `None` before the first probe.
    probed_at: Option<Instant>,
    /// Whether the rules may have changed since the last probe began.
    rules_may_have_changed: bool,
    /// Since when all probes have lost packets without a proven cause.
    lost_since: Option<Instant>,
    /// The warnings about dropped test packets of peers. Only `weave check` can repeat that test, so they stay until the
    /// rules change.
    arrival_warnings: Vec<String>,
}

impl ForeignFirewalls {
    /// Returns the chains of other programs at the last probe.
    pub(super) fn chains(&self) -> &[ForeignChain] {
        &self.findings.chains
    }

    /// Returns what these chains do to pods' packets, and how to change that.
    pub(super) fn warnings(&self) -> &[String] {
        &self.findings.warnings
    }

    /// Notes that the kernel has reported a changed rule in the table of one of the chains.
    pub(super) const fn on_rule_change(&mut self) {
        self.rules_may_have_changed = true;
    }

    /// Notes that another program may have changed the agent's tables, which would explain an unconfirmed loss.
    pub(super) fn on_own_tables_change(&mut self) {
        if !self.findings.unconfirmed.is_empty() {
            self.lost_since = None;
        }
    }

    /// Adds the warning about a blockage that test packets of peers have revealed, unless its chains have changed since.
    pub(super) fn add_dropped_arrival(&mut self, blockage: &Blockage) {
        if blockage.suspects.iter().all(|chain| self.chains().contains(chain)) {
            tracing::warn!(reason = %blockage, "found a conflict with another firewall");
            self.arrival_warnings.push(blockage.to_string());
            self.findings.warnings.push(blockage.to_string());
        }
    }

    fn needs_new_probe(&self, chains: &[ForeignChain], now: Instant) -> bool {
        let is_old = self.probed_at.is_none_or(|time| now >= time + RESULT_LIFETIME);
        let has_expired = is_old && self.findings.may_be_stale();
        self.chains() != chains || self.is_probe_due(now) || has_expired
    }

    /// Returns whether the rules may have changed or a loss awaits its confirmation, and the result is old enough for
    /// the next probe.
    pub(super) fn is_probe_due(&self, now: Instant) -> bool {
        let is_wanted = self.rules_may_have_changed || !self.findings.unconfirmed.is_empty();
        is_wanted && self.probed_at.is_none_or(|time| now >= time + MIN_PROBE_INTERVAL)
    }

    /// Returns whether a table of `iptables-legacy` has changed since the last probe. The kernel reports no
    /// such change.
    pub(super) fn has_legacy_firewall_changed(&self, kernel: &Kernel) -> bool {
        let before = self
            .chains()
            .iter()
            .filter(|chain| chain.is_legacy() && chain.hook != FilterHook::Input)
            .cloned();
        let families = IpFamily::enabled(kernel.options.ipv6.is_some()).iter().copied();
        families.flat_map(ForeignChain::find_legacy_forward).ne(before)
    }

    /// Probes whether packets are dropped, if that may have changed. Accepts them if the operator allows it.
    pub(super) fn update(&mut self, kernel: &mut Kernel, spec: &NodeSpec) {
        if let Err(error) = remove_finished_tables(&kernel.netfilter) {
            tracing::debug!(%error, "cannot remove the empty table of an earlier probe");
        }
        let chains = match foreign_chains(kernel) {
            Ok(chains) => chains,
            Err(error) => {
                // Transactions of another program can interrupt the listing. The next check repeats it.
                tracing::debug!(%error, "cannot list the chains of other programs");
                self.rules_may_have_changed = true;
                return;
            }
        };
        if spec.address.is_some() && self.needs_new_probe(&chains, Instant::now()) {
            if self.rules_may_have_changed || self.chains() != chains {
                self.arrival_warnings.clear();
            }
            let has_loss = self.lost_since.is_some() || !self.findings.unconfirmed.is_empty();
            self.probe(
                kernel,
                spec,
                chains,
                if has_loss { Families::All } else { Families::WithDroppingChains },
            );
        }
    }

    /// Probes and repairs as [`Self::update`] does, even if nothing has changed. Returns `None` if the test
    /// packets could not be sent, or if their loss is not confirmed yet.
    pub(super) fn probe_now(
        &mut self,
        kernel: &mut Kernel,
        spec: &NodeSpec,
    ) -> Result<Option<FirewallSnapshot>, KernelError> {
        let chains = foreign_chains(kernel)?;
        self.arrival_warnings.clear();
        self.probe(kernel, spec, chains, Families::All);

        let input_chains = foreign::input_chains(&kernel.netfilter)?;
        if !self.findings.is_pod_verdict_known() {
            return Ok(None);
        }
        let untested = self.findings.untested_blockages(spec);
        Ok(Some(FirewallSnapshot {
            blockages: self.findings.blockages.clone(),
            closes_node: input_chains.iter().any(ForeignChain::drops_by_default),
            test_address: if untested.is_empty() { None } else { forward_probe::unused_address(spec) },
            untested,
        }))
    }

    fn probe(&mut self, kernel: &mut Kernel, spec: &NodeSpec, chains: Vec<ForeignChain>, families: Families) {
        let started = Instant::now();
        let mut findings = inspect_and_repair(kernel, spec, chains, families);
        if findings.unconfirmed.is_empty() {
            self.lost_since = None;
        } else if started >= *self.lost_since.get_or_insert(started) + LOSS_CONFIRMATION_DELAY {
            findings.blockages.append(&mut findings.unconfirmed);
        }
        findings.warnings.extend(findings.blockages.iter().map(ToString::to_string));
        findings.warnings.extend_from_slice(&self.arrival_warnings);

        for reason in findings.warnings.iter().filter(|warning| !self.warnings().contains(warning)) {
            tracing::warn!(%reason, "found a conflict with another firewall");
        }
        self.findings = findings;

        self.probed_at = Some(Instant::now());
        // Compare at once. A reload of the legacy table may have falsified the probe, and once the reload is
        // complete, the table looks as it did before.
        self.rules_may_have_changed = self.has_legacy_firewall_changed(kernel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::lab::{Host, lab, spec};
    use crate::net::sysctl::{self, Sysctls};

    #[test]
    #[ignore = "needs root: make test"]
    fn a_probe_that_failed_is_repeated() {
        let _lab = lab();
        let host = Host::new();
        host.run("iptables-nft -P FORWARD DROP");
        let result = host.inside(|| {
            let mut kernel = Kernel::open(Sysctls::new(sysctl::ROOT.as_ref())).unwrap();
            let mut result = ForeignFirewalls::default();
            // Without a bridge, the test packet cannot be sent.
            result.update(&mut kernel, &spec(1));
            result
        });
        let probed_at = result.probed_at.unwrap();
        assert_eq!((result.chains().len(), result.warnings().len()), (1, 0));
        assert!(!result.needs_new_probe(result.chains(), probed_at));
        assert!(result.needs_new_probe(result.chains(), probed_at + RESULT_LIFETIME));
    }

    fn unread_chain() -> ForeignChain {
        ForeignChain::unread_legacy(IpFamily::V4, "filter", FilterHook::Forward, "FORWARD")
    }

    fn empty_chain() -> ForeignChain {
        unread_chain().with_size(0)
    }

    #[test]
    fn a_result_expires_if_chains_do_not_show_changes() {
        let now = Instant::now();
        let is_valid_later = |chains: &[ForeignChain], warning: Option<&str>| {
            let (chains, warnings) = (chains.to_vec(), Vec::from_iter(warning.map(ToOwned::to_owned)));
            let result = ForeignFirewalls {
                findings: Findings { chains: chains.clone(), warnings, ..Findings::default() },
                probed_at: Some(now),
                ..ForeignFirewalls::default()
            };
            assert!(!result.needs_new_probe(&chains, now));
            !result.needs_new_probe(&chains, now + RESULT_LIFETIME)
        };
        assert!(is_valid_later(&[], None));
        assert!(is_valid_later(&[empty_chain()], None));
        assert!(!is_valid_later(&[unread_chain()], None));
        assert!(!is_valid_later(&[], Some("dropped")));
        let result = ForeignFirewalls { probed_at: Some(now), ..ForeignFirewalls::default() };
        assert!(result.needs_new_probe(&[empty_chain()], now));
    }
}
