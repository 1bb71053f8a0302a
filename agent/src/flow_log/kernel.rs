//! Reads new connections from the kernel's counters, and open ones from connection tracking.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use weave_base::time::unix_time_ms;
use weave_flow_log::{Baseline, OpenConnections, Origin, Protocol, Sighting, SightingKey};
use weave_kernel::conntrack::{self, OpenConnection};
use weave_kernel::nftables::for_each_element_list;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::flow_counters::{CROWDED_KEYS, CounterSet};
use weave_nftables::{Batch, IpFamily, SetId, TableFamily};
use weave_node::firewall::elements::{POLICY_TABLE, TABLE};
use weave_proto::ipv6::to_ipv4;
use weave_router::NodeSnapshot;

/// Calls `found` with the connections that the counters have gained since the last call. Empties a set of keys that is nearly
/// full, so that all pods can add keys again. Only the connections between the reading and the emptying are lost.
pub(super) fn new_connections(
    baseline: &mut Baseline,
    families: &[IpFamily],
    mut found: impl FnMut(Sighting),
) -> Result<(), KernelError> {
    let netfilter = Netlink::open_netfilter()?;
    let now_ms = unix_time_ms();
    for (table, is_denied) in [(TABLE, false), (POLICY_TABLE, true)] {
        for set in CounterSet::ALL {
            for &family in families {
                let id = SetId { table_family: TableFamily::Inet, table, set: &set.name(family) };
                let mut counters = 0;
                for_each_element_list(&netfilter, id, |list| {
                    set.decode_all(list, |counter| {
                        counters += 1;
                        baseline.update(&counter, is_denied, now_ms).into_iter().for_each(&mut found);
                    });
                })?;
                if set == CounterSet::Keys && counters >= CROWDED_KEYS {
                    clear_set(&netfilter, id)?;
                    baseline.forget_keys(family, is_denied);
                }
            }
        }
    }
    baseline.end_reading();
    Ok(())
}

fn clear_set(netfilter: &Netlink, id: SetId<'_>) -> Result<(), KernelError> {
    let mut batch = Batch::new();
    batch.clear_set(id);
    let cleared = netfilter.transaction(&batch.finish());
    cleared.map_err(|error| KernelError::Step { step: format!("empty the full set {}", id.set), error })
}

/// Returns the open connections that this node counts, and that had a packet within `max_idle`. `is_local` returns whether a pod
/// of this node or its bridge has an IPv4 address. `own_addresses` are those of all the node's devices.
pub(super) fn open_connections(
    snapshot: &NodeSnapshot,
    is_local: impl Fn(IpAddr) -> bool,
    own_addresses: &[IpAddr],
    max_idle: Duration,
) -> io::Result<OpenConnections> {
    let netfilter = Netlink::open_netfilter().map_err(io::Error::other)?;
    let (mut open, now_ms) = (OpenConnections::default(), unix_time_ms());
    let is_local = |address| is_local(to_ipv4(snapshot.ipv6, address));
    let add = |OpenConnection { original, replies, idle, is_assured }| {
        // Replies come from the translated destination, and go to the translated source.
        let (source, destination) = (original.source, replies.source);
        let is_masqueraded = replies.destination != source;
        let stays_in_overlay = snapshot.universe.contains(to_ipv4(snapshot.ipv6, destination));
        let is_gateway = stays_in_overlay
            && is_masqueraded
            && original.destination == destination
            && !own_addresses.contains(&source);
        let is_counted_here = is_gateway
            || is_local(destination)
            || (is_local(source) && (is_masqueraded || !stays_in_overlay));
        if is_counted_here && idle <= max_idle {
            let key = SightingKey {
                source: Some(source),
                destination: Some(destination),
                protocol: Protocol::from_number(original.protocol),
                port: replies.source_port,
                is_denied: false,
            };
            let is_from_overlay =
                is_local(source) || snapshot.universe.contains(to_ipv4(snapshot.ipv6, source));
            let origin = if is_from_overlay { Origin::Overlay } else { Origin::Outside };
            open.add(key, origin, now_ms.saturating_sub(idle.as_secs() * 1000), is_assured);
        }
    };
    conntrack::for_each_open(&netfilter, weave_policy::nftables::FORBIDDEN, add)?;
    Ok(open)
}
