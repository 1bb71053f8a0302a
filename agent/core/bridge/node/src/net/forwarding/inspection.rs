//! Sends test packets through other programs' firewalls, and adds or removes the agent's accept rules.

use std::io;

use weave_kernel::KernelError;
use weave_nftables::IpFamily;
use weave_proto::Cidr;

use super::findings::Findings;
use crate::firewall::accept_rules::Need;
use crate::firewall::advice::Cause;
use crate::firewall::foreign::{self, FilterHook, ForeignChain};
use crate::firewall::{Verdict, accept_rules, denial};
use crate::net::error::NetError;
use crate::net::forward_probe;
use crate::net::kernel::Kernel;
use crate::spec::{Exposure, ForwardAccept, NodeSpec};

/// In which families test packets are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Families {
    WithDroppingChains,
    /// Also in those without such a chain. That finds filters that the agent cannot list, such as routing rules.
    All,
}

/// Sends test packets through the chains. Adds or removes the accept rules, as the operator has chosen, and
/// returns what is still dropped. The caller adds the warnings about that.
pub(super) fn inspect_and_repair(
    kernel: &mut Kernel,
    spec: &NodeSpec,
    chains: Vec<ForeignChain>,
    families: Families,
) -> Findings {
    let mut findings = Findings { chains, ..Findings::default() };
    if spec.options.forward_accept == ForwardAccept::Never
        && let Err(error) = remove_accept_rules(kernel)
    {
        findings.warnings.push(format!("cannot remove the rules weave-forward-accept from FORWARD: {error}"));
    }
    for range in spec.pod_ranges() {
        let has_dropping_chain = findings.has_dropping_chain(IpFamily::of(range.first()));
        if !has_dropping_chain && families != Families::All {
            continue;
        }
        if let Err(error) = inspect_range(kernel, spec, range, &mut findings) {
            tracing::debug!(%error, "cannot probe whether packets are forwarded");
            // A node without an unused address can never send test packets.
            findings.is_inconclusive |= has_dropping_chain || !matches!(error, NetError::NotReady);
        }
    }

    for blockage in findings.blockages.iter_mut().filter(|blockage| blockage.hook == FilterHook::Forward) {
        blockage.cause = denial::find(blockage).map(Cause::Denial);
    }
    findings
}

/// Tests the packets of one family. If they are dropped, adds accept rules and tests again.
fn inspect_range(
    kernel: &mut Kernel,
    spec: &NodeSpec,
    range: Cidr,
    findings: &mut Findings,
) -> Result<(), NetError> {
    let family = IpFamily::of(range.first());
    let mut verdicts = forward_probe::probe(kernel, spec, family)?;
    if spec.options.forward_accept == ForwardAccept::Auto {
        // A firewall that lets pods reach other networks, but not each other, has rules of the operator about pods. It
        // gets no accept rules.
        let is_forwarding_closed = verdicts.to_outside == Verdict::Dropped(FilterHook::Forward);
        let need = if is_forwarding_closed { Need::Proven } else { Need::IfPresent };
        let has_added = add_accept_rules(kernel, family, need, findings);
        if has_added {
            // The new rules have changed the chains. That must not trigger another update.
            findings.chains = foreign_chains(kernel)?;
            verdicts = forward_probe::probe(kernel, spec, family)?;
        }
    }

    findings.add_verdicts(spec, range, verdicts);
    Ok(())
}

/// Removes the accept rules. Logs each removed one, even if a later one fails.
fn remove_accept_rules(kernel: &Kernel) -> io::Result<()> {
    let removal = accept_rules::remove_accepts(&kernel.netfilter);
    for rule in removal.removed {
        tracing::info!(%rule, "removed an accept rule from another program's firewall");
    }
    removal.first_error.map_or(Ok(()), Err)
}

/// Returns the chains of other programs that forwarded packets and queries to the agent's DNS server pass.
pub(super) fn foreign_chains(kernel: &Kernel) -> Result<Vec<ForeignChain>, KernelError> {
    let mut chains = Vec::new();
    for &family in IpFamily::enabled(kernel.options.ipv6.is_some()) {
        chains.extend(foreign::forward_chains(&kernel.netfilter, family)?);
    }
    if kernel.options.serves_dns && kernel.options.exposure != Exposure::Hidden {
        chains.extend(foreign::input_chains(&kernel.netfilter)?);
    }
    Ok(chains)
}

/// Adds the missing accept rules to the chains that belong to iptables, and warns of a failure. Returns whether it has
/// added any.
fn add_accept_rules(kernel: &Kernel, family: IpFamily, need: Need, findings: &mut Findings) -> bool {
    let names = kernel.options.names;
    let insertion =
        accept_rules::insert_accept_rules(&kernel.netfilter, names, family, &findings.chains, need);
    if let Some(error) = insertion.error {
        findings.warnings.push(format!("cannot add the rules weave-forward-accept to FORWARD: {error}"));
    }
    for rule in &insertion.added {
        tracing::info!(%rule, "accepted forwarded packets of pods, which another firewall dropped");
    }
    !insertion.added.is_empty()
}
