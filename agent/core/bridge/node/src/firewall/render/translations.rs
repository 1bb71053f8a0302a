//! The rules that lead a container's further addresses to its only interface.
//!
//! Docker cannot give a container two interfaces in one range. So each further address is translated (DNAT) to
//! that of the interface.
//!
//! Network policies see the translated packets, so they apply to all addresses of the container.

use weave_nftables::{IpFamily, Table, packet_path};

use super::common::{FixedChain, INTO_OVERLAY, prepend, prepend_if_present, rule};
use super::inputs::SkeletonInputs;
use crate::firewall::elements::Set;

/// Extends the table `inet weave`.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs) {
    let mut translations = Vec::new();
    let mut hairpins = Vec::new();
    for family in inputs.families() {
        let (map, pairs) = match family.ip {
            IpFamily::V4 => (Set::Translations, Set::Hairpins),
            IpFamily::V6 => (Set::Translations6, Set::Hairpins6),
        };
        // Packets of other hosts are left out, because a closed node accepts translated connections.
        translations.push(family.sent_from_range(rule()).destination_nat_by_map(family.ip, map.name()));

        // A container that connects to itself would drop a packet with its own address as the source.
        let to_itself =
            rule().ip(family.ip).within([family.ip.source(), family.ip.destination()], pairs.name());
        if let Some(address) = family.address {
            hairpins.push(to_itself.source_nat(address));
        }
    }

    prepend(table, FixedChain::BeforeDnat, translations.clone());
    table.chains.push(packet_path::TRANSLATE_FOR_NODE.chain(translations));

    prepend_if_present(table, INTO_OVERLAY, hairpins);
}
