//! Sends the flow log's queries to other agents, and keeps the addresses of their nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};
use weave_control_plane::NodeSnapshot;
use weave_event_loop::EventLoopHandle;
use weave_flow_log::HoldersAnswer;
use weave_node::net::own;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::Query;

/// Limits the time for all queries of one round, because an operator's query or a new pod may wait for them.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_millis(1500);
pub(super) const MAX_PARALLEL_QUERIES: usize = 32;
/// Time until a peer with too many queries is asked again.
const BUSY_INTERVAL: Duration = Duration::from_millis(200);
/// Limits the addresses of one node.
const MAX_NODE_ADDRESSES: usize = 64;
/// How long the addresses of a node count, per peer of the mesh. So an agent sends two such queries per
/// minute, on average.
const ADDRESS_LIFETIME_PER_PEER_MS: u64 = 30_000;
/// Time until a node that has not answered is asked for them again.
const RETRY_INTERVAL_MS: u64 = 30_000;

/// The addresses of other nodes outside the overlay.
#[derive(Debug, Default)]
pub(super) struct NodeAddresses(BTreeMap<PeerName, ReportedAddresses>);

#[derive(Debug, Default)]
struct ReportedAddresses {
    addresses: Vec<IpAddr>,
    due_ms: u64,
}

impl NodeAddresses {
    /// Returns the peers that should be asked now, and schedules their retries. Forgets peers without a route.
    pub(super) fn take_due(&mut self, snapshot: &NodeSnapshot, now_ms: u64) -> Vec<PeerName> {
        let mut earlier = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for route in &snapshot.table.routes {
            let mut reported = earlier.remove(&route.peer).unwrap_or_default();
            if reported.due_ms <= now_ms && due.len() < MAX_PARALLEL_QUERIES {
                reported.due_ms = now_ms + RETRY_INTERVAL_MS;
                due.push(route.peer);
            }
            self.0.insert(route.peer, reported);
        }
        due
    }

    pub(super) fn insert(&mut self, peer: PeerName, addresses: &[IpAddr], now_ms: u64) {
        let addresses = addresses.iter().copied().take(MAX_NODE_ADDRESSES).collect();
        let due_ms = now_ms + self.0.len() as u64 * ADDRESS_LIFETIME_PER_PEER_MS;
        self.0.insert(peer, ReportedAddresses { addresses, due_ms });
    }

    /// Returns the node of each address. Leaves out one that several nodes report, such as that of Docker's
    /// bridge. The underlay address of a route always belongs to that route's peer.
    pub(super) fn owners(&self, snapshot: &NodeSnapshot) -> BTreeMap<IpAddr, PeerName> {
        let mut reporters = BTreeMap::<IpAddr, Vec<PeerName>>::new();
        for route in &snapshot.table.routes {
            let Some(ReportedAddresses { addresses, .. }) = self.0.get(&route.peer) else { continue };
            // Hosts of this site may have the same private addresses as a node behind NAT.
            let is_direct = route.underlay.is_some_and(|underlay| addresses.contains(&underlay));
            for &address in addresses {
                if is_direct || !is_private_ipv4(address) {
                    reporters.entry(address).or_default().push(route.peer);
                }
            }
        }

        let mut nodes = BTreeMap::new();
        for (address, peers) in reporters {
            if let [peer] = peers[..] {
                nodes.insert(address, peer);
            }
        }
        for route in &snapshot.table.routes {
            if let Some(underlay) = route.underlay {
                nodes.insert(underlay, route.peer);
            }
        }
        nodes
    }
}

/// Returns the addresses that this node reports to others.
pub(super) fn own_addresses(has_ipv6: bool) -> Result<Vec<IpAddr>, Failure> {
    let all = own::all_addresses(has_ipv6)
        .map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))?;
    Ok(BTreeSet::from_iter(all).into_iter().filter(is_routable).take(MAX_NODE_ADDRESSES).collect())
}

fn is_routable(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => !v4.is_loopback() && !v4.is_link_local(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
    }
}

const fn is_private_ipv4(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(v4) if v4.is_private())
}

/// Asks a peer which pods or containers have these addresses. `None` if it should be asked again.
///
/// After an unreadable answer, or from a peer without a flow log, the addresses count as having no holder. A
/// retry would get the same result.
pub(super) async fn ask_holders(
    event_loop: &EventLoopHandle,
    peer: PeerName,
    addresses: &[IpAddr],
) -> Option<HoldersAnswer> {
    let query = Query::Holders { addresses: addresses.to_vec() };
    match event_loop.ask(peer, &query, ASK_TIMEOUT).await {
        Ok(text) => match serde_json::from_str(&text) {
            Ok(answer) => Some(answer),
            Err(error) => {
                tracing::debug!(%peer, %error, "cannot read a peer's holders of addresses");
                Some(HoldersAnswer::nobody(addresses))
            }
        },
        Err(failure) if failure.code == FailureCode::Unsupported => Some(HoldersAnswer::nobody(addresses)),
        Err(failure) => {
            tracing::debug!(%peer, %failure, "cannot ask for the holders of addresses");
            None
        }
    }
}

/// Why some peer may not have carried out a query.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotifyError {
    #[error("not all peers have answered in time")]
    TimedOut(#[from] Elapsed),
    #[error("{peer} has failed: {failure}")]
    Failed { peer: PeerName, failure: Failure },
}

/// Sends a query to those of the peers that are reachable and have a flow log, and waits a limited time for
/// their answers. The failure of one peer does not cancel the other queries.
pub(super) async fn notify_all(
    event_loop: &EventLoopHandle,
    peers: Vec<PeerName>,
    query: &Query,
) -> Result<(), NotifyError> {
    let queries = stream::iter(peers).map(|peer| notify(event_loop, peer, query));
    let results: Vec<_> =
        timeout(ASK_TIMEOUT, queries.buffer_unordered(MAX_PARALLEL_QUERIES).collect()).await?;
    results.into_iter().collect()
}

/// Sends a query to a peer, and retries while the peer is busy. An agent that does not know the query answers
/// like one without a flow log, so it is skipped too.
async fn notify(event_loop: &EventLoopHandle, peer: PeerName, query: &Query) -> Result<(), NotifyError> {
    // The caller's limit must expire first, so that a silent peer counts as a timeout.
    let limit = 2 * ASK_TIMEOUT;
    while let Err(failure) = event_loop.ask(peer, query, limit).await {
        if matches!(failure.code, FailureCode::Unsupported | FailureCode::Unreachable) {
            tracing::debug!(%peer, %failure, "skipping a peer that is unreachable or has no flow log");
            break;
        }
        if failure.code != FailureCode::Busy {
            return Err(NotifyError::Failed { peer, failure });
        }
        sleep(BUSY_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn failed_handover_is_an_error() {
        let stopped = EventLoopHandle::new(mpsc::channel(1).0, mpsc::channel(1).0);
        let handover = Query::Handover { address: [10, 32, 0, 2].into(), until_ms: 0 };
        let result = notify_all(&stopped, vec![PeerName::from_bits([2; 6])], &handover).await;
        assert!(matches!(result, Err(NotifyError::Failed { .. })), "{result:?}");
    }
}
