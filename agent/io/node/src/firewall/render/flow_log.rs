//! The rules that count allowed connections for the flow log. The table of network policies counts the denied ones.
//!
//! Both base chains are nat chains, which see only the first packet of a connection. So all other packets cost nothing. They come
//! after every filter and after DNAT, and before the source is translated. So they see the same addresses as policies do.
//!
//! One node counts a connection: that of its destination, or that of its source if the connection leaves the overlay.
//! A node that hides the source behind its own address counts the connection, too.

use weave_kernel::names::{BRIDGE_GROUP, DEVICE_PREFIX};
use weave_nftables::flow_counters::{self, CHAIN, Packets};
use weave_nftables::{BaseHook, Field, Hook, IpFamily, Table};
use weave_proto::Names;

use super::common::{MASQUERADE_MARK, SRCNAT, TUNNEL_PREFIX, base_chain, dnat_flag, rule};
use crate::firewall::elements::device;

pub(super) const COUNT_LEAVING: &str = "count_leaving";
/// After the chains that close the agents' ports, and before those that translate the source.
const PRIORITY: i32 = SRCNAT - 15;

/// Adds the sets and chains to the table `inet weave`.
pub(super) fn extend(table: &mut Table, names: &Names, families: &[IpFamily]) {
    let bridge = device(names.bridge);
    let mark = Field::MARK.masked(MASQUERADE_MARK.to_ne_bytes());
    // The node's own packets have no input device, so they fail each comparison of its group.
    let from_other_host = rule()
        .differs(Field::INPUT_NAME, DEVICE_PREFIX)
        .differs(Field::INPUT_GROUP, BRIDGE_GROUP.to_ne_bytes());
    let leaving = vec![
        rule().equals(Field::OUTPUT_NAME, names.port_prefix).goto(CHAIN),
        rule().equals(Field::OUTPUT_NAME, bridge).goto(CHAIN),
        // Only the gateway knows the host. Clients of Services are left out, because they would fill the log of every node.
        from_other_host.equals(Field::OUTPUT_NAME, TUNNEL_PREFIX).equals(dnat_flag(), [0; 4]).goto(CHAIN),
        rule().differs(Field::INPUT_NAME, bridge).accept(),
        // The other node counts it. But if kube-proxy has it masqueraded, only this node knows which pod has opened it.
        rule().equals(Field::OUTPUT_NAME, TUNNEL_PREFIX).equals(mark, [0; 4]).accept(),
        rule().goto(CHAIN),
    ];
    let to_node = vec![
        rule().equals(Field::INPUT_NAME, bridge).goto(CHAIN),
        rule().equals(Field::INPUT_NAME, TUNNEL_PREFIX).goto(CHAIN),
    ];
    table.sets.extend(flow_counters::sets(families, Packets::First));
    table.chains.push(base_chain(COUNT_LEAVING, BaseHook::nat(Hook::Postrouting, PRIORITY), leaving));
    table.chains.push(base_chain("count_to_node", BaseHook::nat(Hook::Input, PRIORITY), to_node));
    table.chains.extend(flow_counters::chains(families, Packets::First));
}
