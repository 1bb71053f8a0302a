//! The rules that `--no-gateway` adds, so that other hosts cannot route packets into the mesh's range through
//! this node.
//!
//! The chain comes after DNAT, to recognise published ports and Services. It comes before routing, so it also
//! closes the node's own addresses in the range, with the DNS server. Unlike a nat chain, it sees every
//! packet. So it also drops invalid packets, and ends older connections. The flow cache cannot skip it,
//! because that forwards only packets from pods and tunnels.
//!
//! Routing rules keep the node closed while the table is missing (`net::fail_closed`). So an admitted packet between a pod
//! and another network has a mark while it is routed. A pod's own packets need it for the check of their reverse path.

use weave_kernel::names::DEVICE_PREFIX;
use weave_nftables::packet_path::{CLOSED_NODE, CLOSED_NODE_FORWARD, CLOSED_NODE_MARK, FOREIGN_MARKS};
use weave_nftables::uapi::{PACKET_HOST, RTN_LOCAL};
use weave_nftables::{Field, Table};

use super::common::{chain, count_and_drop, rule, with_dnat};
use super::inputs::SkeletonInputs;
use crate::firewall::drop_reason::DropReason;
use crate::firewall::elements::device;

/// The direction of a server's packets, and of ICMP errors about a client's packets (IP_CT_DIR_REPLY).
const REPLY: [u8; 1] = [1];
const MARK_ADMITTED: &str = "mark_admitted";

/// Extends the table `inet weave`.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs) {
    let from_overlay = rule().has_prefix(Field::INPUT_NAME, DEVICE_PREFIX);
    let families = inputs.families();
    let between_pods = families
        .iter()
        .map(|family| family.sent_to_range(family.sent_from_range(from_overlay.clone())).accept());
    let mut rules: Vec<_> = between_pods.collect();

    let mut admitted =
        vec![from_overlay, rule().equals(Field::CONNECTION_DIRECTION, REPLY), with_dnat(rule())];
    // During a migration, the pods of the old network must still reach those of the mesh.
    if let Some(old) = inputs.old_network {
        admitted.extend(old.devices().iter().map(|name| rule().equals(Field::INPUT_NAME, device(name))));
    }
    rules.extend(admitted.into_iter().map(|rule| rule.goto(MARK_ADMITTED)));
    rules.push(rule().equals(Field::INPUT_NAME, device("lo")).accept());
    for family in &families {
        rules.push(count_and_drop(family.sent_to_range(rule()), DropReason::NoGateway));
    }

    let bit = CLOSED_NODE_MARK.mask;
    let mut marks = vec![rule().differs(Field::PACKET_TYPE, [PACKET_HOST]).accept()];
    for family in &families {
        for of_pod in [family.sent_to_range(rule()), family.sent_from_range(rule())] {
            // Packets for the node need no mark, so no chain in `input` has to clear it.
            let forwarded = of_pod.differs(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes());
            marks.push(forwarded.has_mark(FOREIGN_MARKS, 0).set_mark(bit, bit));
        }
    }

    table.counters.push(DropReason::NoGateway.name());
    table.chains.extend([
        CLOSED_NODE.chain(rules),
        chain(MARK_ADMITTED, marks),
        CLOSED_NODE_FORWARD.chain(vec![rule().has_mark(bit | FOREIGN_MARKS, bit).set_mark(bit, 0)]),
    ]);
}
