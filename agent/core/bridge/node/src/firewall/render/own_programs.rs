//! The rules that close the node's own programs to the containers of other nodes, until `weave expose`.
//!
//! The chain is in the hook `input`, and selects packets by their tunnel. So it covers every address of the node, also one to
//! which an exit node's route leads, and it never sees a published port. Unlike a nat chain, it also ends older connections.

use weave_nftables::uapi::NF_CT_STATE_RELATED_BIT;
use weave_nftables::{Field, Table, octets};

use super::common::{
    DESTINATION, FixedChain, TUNNEL_PREFIX, append, echo_request, equals_network, is_reply, rule,
};
use super::inputs::SkeletonInputs;
use super::refusals;
use crate::firewall::Refusal;
use crate::firewall::elements::Set;

/// Extends the table `inet weave`.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs) {
    let related = Field::CONNECTION_STATE.masked(NF_CT_STATE_RELATED_BIT.to_ne_bytes());
    let mut admitted = vec![
        rule().lacks_prefix(Field::INPUT_NAME, TUNNEL_PREFIX),
        is_reply(),
        rule().differs(related, [0; 4]),
        rule().within([Field::INPUT_NAME], Set::ExposedTo.name()),
    ];
    for family in inputs.families() {
        let ip = family.ip;
        admitted.extend([rule().ip(ip).within([ip.source()], family.nodes.name()), echo_request(ip)]);
    }
    // The node's other addresses in the range come from `weave expose ADDRESS`, and are IPv4.
    if let Some(own) = inputs.address {
        let to_range = equals_network(rule().ipv4(), DESTINATION, inputs.mesh_range);
        admitted.push(to_range.differs(DESTINATION, octets(own)));
    }

    for packets in admitted {
        append(table, FixedChain::OwnPrograms, packets.accept());
    }
    append(table, FixedChain::OwnPrograms, refusals::refuse(rule(), Refusal::NotExposed));
    refusals::extend(table, inputs, Refusal::NotExposed);
}
