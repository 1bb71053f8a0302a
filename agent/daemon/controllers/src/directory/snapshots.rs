//! Passes the parts of the control plane's snapshots that DNS and multicast need to these tasks.

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use weave_control_plane::{ControlPlane, NodeSnapshot};
use weave_dns::{Network, NodeNames, node_names};
use weave_event_loop::EventLoopHandle;
use weave_multicast::{Remote, Remotes};
use weave_paths::PeerRoute;

/// The pause after each reading of the nodes' names.
const MIN_NODES_INTERVAL: Duration = Duration::from_millis(500);
/// How long the next reading then waits for a snapshot. It needs a limit, because a new nickname causes none.
const MAX_NODES_INTERVAL: Duration = Duration::from_secs(10);
/// A reading takes time for each node. So both intervals double at this many nodes, triple at twice as many,
/// and so on.
const NODES_PER_INTERVAL: usize = 500;

/// Sends what `derive` returns for each snapshot, if it has changed. Returns when the event loop has ended.
pub async fn follow<T: PartialEq>(
    mut snapshots: watch::Receiver<Option<NodeSnapshot>>,
    derive: fn(&NodeSnapshot) -> T,
    sender: watch::Sender<T>,
) {
    snapshots.mark_changed();
    while snapshots.changed().await.is_ok() {
        if let Some(new) = snapshots.borrow_and_update().as_ref().map(derive) {
            sender.send_if_modified(|value| {
                let old = std::mem::replace(value, new);
                old != *value
            });
        }
    }
}

/// Keeps the DNS names of the nodes up to date. Returns when the event loop has ended.
pub async fn follow_node_names(
    event_loop: EventLoopHandle,
    mut snapshots: watch::Receiver<Option<NodeSnapshot>>,
    names: watch::Sender<NodeNames>,
) {
    while let Ok(nicknames) = event_loop.read(ControlPlane::nicknames_by_address).await {
        let mut nodes = node_names(&nicknames);
        // The IPv6 address of a node follows from its IPv4 address, and has the same name.
        if let Some(range) = snapshots.borrow().as_ref().and_then(|snapshot| snapshot.ipv6) {
            for (address, name) in nodes.clone() {
                if let Some(twin) = range.address(address) {
                    nodes.insert(twin.into(), name);
                }
            }
        }
        names.send_replace(nodes);

        let factor = 1 + (nicknames.len() / NODES_PER_INTERVAL) as u32;
        tokio::time::sleep(MIN_NODES_INTERVAL * factor).await;
        tokio::select! {
            changed = snapshots.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(MAX_NODES_INTERVAL * factor) => {}
        }
    }
}

/// Returns the addresses that the DNS server needs.
pub fn dns_network(snapshot: &NodeSnapshot) -> Network {
    let mut ranges = vec![snapshot.universe];
    if let Some(ipv6) = snapshot.ipv6 {
        ranges.push(ipv6.into());
    }
    Network { address: snapshot.address, clients: snapshot.own_ranges.clone(), ranges }
}

/// Returns the addresses at which multicast can reach each peer. `None` until this node has its own.
pub fn multicast_remotes(snapshot: &NodeSnapshot) -> Option<Remotes> {
    snapshot.address?;
    Some(snapshot.table.routes.iter().map(|route| (route.peer, remote(route))).collect())
}

/// Leaves out the underlay address of an encrypted path, because packets to it would bypass the encryption.
fn remote(route: &PeerRoute) -> Remote {
    let underlay = if route.path.is_encrypted() { None } else { route.underlay.filter(IpAddr::is_ipv4) };
    Remote { underlay, overlay: route.overlay, mtu: route.mtu }
}
