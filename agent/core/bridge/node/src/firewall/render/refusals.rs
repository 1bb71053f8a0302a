//! The chains that drop the packets of a [`Refusal`], and note their source for the status.

use weave_nftables::{Chain, Field, IpFamily, Layer, Rule, Table};

use super::common::{count_and_drop, rule};
use super::inputs::SkeletonInputs;
use crate::firewall::Refusal;

const TCP_FLAGS: Field = Field::payload(Layer::Transport, 13, 1);
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// Adds the refusal's counter, sets and chain to the table `inet weave`.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs, refusal: Refusal) {
    let reason = refusal.reason();
    // A late segment of a forgotten connection does not show that its sender wants access.
    let opens_nothing = rule().tcp().differs(TCP_FLAGS.masked([SYN | ACK]), [SYN]);
    let mut rules = vec![count_and_drop(opens_nothing, reason)];
    for &family in IpFamily::enabled(inputs.ipv6.is_some()) {
        let sources = refusal.sources(family);
        rules.push(rule().ip(family).add_to_set([family.source()], &sources.name));
        table.sets.push(sources);
    }
    // A full set ends its rule, so the verdict needs a rule of its own.
    rules.push(count_and_drop(rule(), reason));

    table.counters.push(reason.name());
    table.chains.push(Chain { name: refusal.chain().into(), hook: None, rules });
}

/// Refuses the matching packets.
pub(super) fn refuse(rule: Rule, refusal: Refusal) -> Rule {
    rule.goto(&refusal.chain())
}
