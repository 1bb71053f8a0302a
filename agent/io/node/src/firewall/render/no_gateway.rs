//! The rules that `--no-gateway` adds, so that other hosts cannot route packets into the mesh's range through
//! this node.
//!
//! The chain comes after DNAT, to recognise published ports and Services. It comes before routing, so it also
//! closes the node's own addresses in the range, with the DNS server. Unlike a nat chain, it sees every
//! packet. So it also drops invalid packets, and ends older connections. The flow cache cannot skip it,
//! because that forwards only packets from pods and tunnels.

use weave_kernel::names::DEVICE_PREFIX;
use weave_nftables::{Field, Table, packet_path};

use super::common::{count_and_drop, rule, with_dnat};
use super::inputs::SkeletonInputs;
use crate::firewall::drop_reason::DropReason;
use crate::firewall::elements::device;

/// The direction of a server's packets, and of ICMP errors about a client's packets (IP_CT_DIR_REPLY).
const REPLY: [u8; 1] = [1];

/// Extends the table `inet weave`.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs) {
    let mut rules = vec![
        rule().has_prefix(Field::INPUT_NAME, DEVICE_PREFIX).accept(),
        rule().equals(Field::CONNECTION_DIRECTION, REPLY).accept(),
        with_dnat(rule()).accept(),
    ];

    // During a migration, the pods of the old network must still reach those of the mesh.
    if let Some(old) = inputs.old_network {
        for name in old.devices() {
            rules.push(rule().equals(Field::INPUT_NAME, device(name)).accept());
        }
    }
    rules.push(rule().equals(Field::INPUT_NAME, device("lo")).accept());

    for family in inputs.families() {
        rules.push(count_and_drop(family.sent_to_range(rule()), DropReason::NoGateway));
    }

    table.counters.push(DropReason::NoGateway.name());
    table.chains.push(packet_path::CLOSED_NODE.chain(rules));
}
