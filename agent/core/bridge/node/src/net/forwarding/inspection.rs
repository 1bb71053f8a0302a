//! Sends test packets through other programs' firewalls, and adds or removes the agent's accept rules.

use std::io;

use weave_kernel::KernelError;
use weave_nftables::IpFamily;
use weave_proto::Cidr;

use super::findings::Findings;
use crate::firewall::accept_rules::Need;
use crate::firewall::advice::Traffic;
use crate::firewall::foreign::{self, ForeignChain};
use crate::firewall::{Verdict, accept_rules, denial};
use crate::net::error::NetError;
use crate::net::forward_probe;
use crate::net::kernel::Kernel;
use crate::spec::{Exposure, ForwardAccept, NodeSpec};

/// Sends test packets through the chains. Adds or removes the accept rules, as the operator has chosen, and
/// returns what is still dropped.
pub(super) fn inspect_and_repair(
    kernel: &mut Kernel,
    spec: &NodeSpec,
    chains: Vec<ForeignChain>,
) -> Findings {
    let mut findings = Findings { chains, ..Findings::default() };
    if spec.options.forward_accept == ForwardAccept::Never
        && let Err(error) = remove_accept_rules(kernel)
    {
        findings.warnings.push(format!("cannot remove the rules weave-forward-accept from FORWARD: {error}"));
    }
    for range in spec.pod_ranges() {
        if let Err(error) = inspect_range(kernel, spec, range, &mut findings) {
            tracing::debug!(%error, "cannot probe whether packets are forwarded");
            findings.is_inconclusive = true;
        }
    }

    for blockage in findings.blockages.iter_mut().filter(|blockage| blockage.traffic != Traffic::Dns) {
        blockage.denial = denial::find(blockage);
    }
    findings.warnings.extend(findings.blockages.iter().map(ToString::to_string));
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
    if !findings.chains.iter().any(|chain| chain.family == family && chain.can_drop()) {
        return Ok(());
    }

    let mut verdicts = forward_probe::probe(kernel, spec, family)?;
    if spec.options.forward_accept == ForwardAccept::Auto {
        // A firewall that lets pods reach other networks, but not each other, has rules of the operator about pods. It
        // gets no accept rules.
        let need = if verdicts.to_outside == Verdict::Dropped { Need::Proven } else { Need::IfPresent };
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
