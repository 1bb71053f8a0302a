//! The rule that closes the bridges of Docker and podman to pods, except for published ports.
//!
//! Docker before version 28 isolates its bridges only from each other, and relies on the policy of FORWARD for the rest. The
//! agent's accept rules override that policy. The rule sees every packet, so it also ends older connections.

use weave_kernel::names::DEVICE_PREFIX;
use weave_nftables::{Field, Table};

use super::common::{FixedChain, append, rule, without_dnat};
use super::inputs::SkeletonInputs;
use super::refusals;
use crate::firewall::Refusal;
use crate::firewall::elements::Set;

const IP_CT_DIR_ORIGINAL: u8 = 0;

/// Extends the table `inet weave`.
pub(super) fn extend(table: &mut Table, inputs: &SkeletonInputs) {
    // VXLAN to a peer behind such a bridge can have the same devices. It is not tracked, so it does not match.
    let to_bridge = rule()
        .within([Field::OUTPUT_NAME], Set::RuntimeBridges.name())
        .has_prefix(Field::INPUT_NAME, DEVICE_PREFIX)
        .equals(Field::CONNECTION_DIRECTION, [IP_CT_DIR_ORIGINAL]);
    append(
        table,
        FixedChain::Postrouting,
        refusals::refuse(without_dnat(to_bridge), Refusal::UnpublishedPort),
    );
    refusals::extend(table, inputs, Refusal::UnpublishedPort);
}
