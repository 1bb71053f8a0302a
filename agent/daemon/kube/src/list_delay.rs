//! Spreads the list requests to the API server over time. In a large cluster, all agents may restart or lose
//! their watches together.
//!
//! Each agent chooses a random delay that suits the largest cluster. `scale_delay` shortens it for the real
//! number of Nodes.
//!
//! A restarted agent has its peers and their addresses in its store, so it can wait for the Nodes. A list of
//! their metadata would be smaller, but has neither addresses nor conditions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube::runtime::watcher::Config;
use kube::{Api, Client};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use weave_policy::v1;

use super::nodes::Node;
use super::watcher::{ObjectCache, run_delayed_watcher};

/// Longest delay of a list of Nodes. That list has about a tenth of the bytes of all pods, and a tenth of
/// their delay.
pub(super) const MAX_NODE_LIST_DELAY: Duration = Duration::from_secs(30);
/// The number of Nodes from which lists are delayed. Below it, the delay would be at most a second.
pub(super) const LARGE_CLUSTER: usize = 300;
/// The number of Nodes with the longest delays. Kubernetes supports no more.
const LARGEST_CLUSTER: u32 = 5000;

/// Scales a delay of the largest cluster down to one with so many Nodes. The work of the API server grows
/// with the number of agents times the number of objects, so with the square of the Nodes.
pub(super) fn scale_delay(delay: Duration, nodes: usize) -> Duration {
    if nodes < LARGE_CLUSTER {
        return Duration::ZERO;
    }
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX).min(LARGEST_CLUSTER);
    delay * nodes.pow(2) / LARGEST_CLUSTER.pow(2)
}

/// Keeps `cache` up to date. Never returns. `delay` is this agent's delay in the largest cluster.
///
/// Before the first list, the number of Nodes is unknown, so `saved_peers` stands in for it. `needs_nodes`
/// ends that first delay.
pub(super) async fn watch_nodes(
    client: Client,
    cache: watch::Sender<ObjectCache<Node>>,
    delay: Duration,
    saved_peers: usize,
    needs_nodes: Arc<Notify>,
) {
    tokio::select! {
        () = sleep(scale_delay(delay, saved_peers)) => {}
        () = needs_nodes.notified() => {}
    }

    let known = cache.subscribe();
    let later_delay = |slow_list_backoff| match known.borrow().objects.as_ref().map(BTreeMap::len) {
        Some(nodes) => sleep(slow_list_backoff + scale_delay(delay, nodes)),
        // The first list has had its delay above.
        None => sleep(slow_list_backoff),
    };
    run_delayed_watcher(Api::<v1::Node>::all(client), Config::default(), cache, later_delay).await;
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::timeout;
    use weave_os::task;

    use super::*;
    use crate::api::test_server::{Reply, TestServer};

    /// Starts the watcher in a cluster of [`LARGE_CLUSTER`] Nodes, with a delay that outlasts the test.
    async fn start(
        saved_peers: usize,
        needs_nodes: Arc<Notify>,
    ) -> (TestServer, watch::Receiver<ObjectCache<Node>>, task::Task) {
        let nodes: Vec<_> =
            (0..LARGE_CLUSTER).map(|it| json!({ "metadata": { "name": it.to_string() } })).collect();
        let list = json!({ "metadata": { "resourceVersion": "20" }, "items": nodes }).to_string();
        let reply = move |line: &str| {
            if line.contains("watch=true") { Reply::Open } else { Reply::Http(200, list.clone()) }
        };
        let server = TestServer::start(reply).await;
        let (cache, nodes) = watch::channel(ObjectCache::default());
        let watcher =
            watch_nodes(server.client(), cache, Duration::from_secs(1 << 30), saved_peers, needs_nodes);
        (server, nodes, task::spawn("node watcher", watcher))
    }

    async fn wait_for_list(nodes: &mut watch::Receiver<ObjectCache<Node>>) {
        let listed = nodes.wait_for(|cache| cache.current().is_some());
        timeout(weave_lab::wait::deadline(), listed).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn restarted_agent_of_a_large_cluster_lists_nodes_when_needed() {
        let needs_nodes = Arc::new(Notify::new());
        let (server, mut nodes, _watcher) = start(LARGE_CLUSTER, Arc::clone(&needs_nodes)).await;
        // An agent with fewer peers starts later, and has its list first.
        let (_server, mut other, _other_watcher) = start(LARGE_CLUSTER - 1, Arc::default()).await;
        wait_for_list(&mut other).await;
        assert_eq!(server.requests(), []);
        needs_nodes.notify_one();
        wait_for_list(&mut nodes).await;
    }
}
