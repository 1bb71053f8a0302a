//! Collects the flows, the containers and the problems of all nodes inside the agent, for the web page. The
//! command line collects them itself.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use tokio::time::sleep;
use weave_control_plane::QueryResult;
use weave_event_loop::EventLoopHandle;
use weave_flow_log::FlowReport;
use weave_policy_engine::PolicyHandle;
use weave_proto::PeerName;
use weave_proto::peer::Query;
use weave_proto::peer::flows::FlowFilter;
use weave_status::answers::fleet::{self, Fleet, FleetCollector};
use weave_status::answers::flows::{self, FlowCollector};
use weave_status::answers::health::{self, NodeHealth};
use weave_status::peers::{host_names, reachable_peers};
use weave_status::{StatusReceiver, complete_status};

use super::access::LogAccess;

/// Limits the time for all nodes.
const MESH_TIMEOUT: Duration = Duration::from_secs(20);
/// Limits the nodes that are asked at the same time, and so the memory of their answers.
const MAX_PARALLEL: usize = 32;
/// Limits the memory of a report. This is room for about 5,000 flows.
const MAX_REPORT_BYTES: usize = 4 << 20;

/// Asks the nodes of the mesh for their flows, containers and problems. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MeshFlows {
    event_loop: EventLoopHandle,
    status: StatusReceiver,
    access: LogAccess,
    policies: PolicyHandle,
}

impl MeshFlows {
    pub const fn new(
        event_loop: EventLoopHandle,
        status: StatusReceiver,
        access: LogAccess,
        policies: PolicyHandle,
    ) -> Self {
        Self { event_loop, status, access, policies }
    }

    /// Returns the containers of this node. No other node is asked, so none counts as unanswered.
    pub async fn own_containers(&self) -> Fleet {
        let fleet = FleetCollector::new(&*complete_status(&self.status).await);
        Fleet { unanswered: Vec::new(), ..self.with_isolation(fleet).await }
    }

    /// Returns the containers of this node, and of the others that answer in time.
    pub async fn all_containers(&self) -> Fleet {
        let status = complete_status(&self.status).await;
        let mut fleet = FleetCollector::new(&status);
        let mut peers = reachable_peers(&status);
        peers.remove(&status.name);
        let timeout = Duration::from_secs(health::NODE_TIMEOUT.into());

        let query = fleet::QUERY;
        let mut answers = pin!(self.ask_all(Vec::from_iter(peers), &query, timeout));
        while let Some((peer, answer)) = answers.next().await {
            fleet.add(peer, answer.map(|text| serde_json::from_str(&text)));
        }
        self.with_isolation(fleet).await
    }

    /// Sends a query to the peers, and yields their answers until [`MESH_TIMEOUT`]. `timeout` limits each
    /// peer.
    fn ask_all<'a>(
        &'a self,
        peers: Vec<PeerName>,
        query: &'a Query,
        timeout: Duration,
    ) -> impl Stream<Item = (PeerName, QueryResult)> + 'a {
        let ask = move |peer| async move {
            let answer = self.access.ask(&self.event_loop, peer, query, timeout).await;
            (peer, answer)
        };
        let answers = stream::iter(peers).map(ask).buffer_unordered(MAX_PARALLEL);
        answers.take_until(sleep(MESH_TIMEOUT))
    }

    /// Adds which containers the network policies isolate.
    async fn with_isolation(&self, fleet: FleetCollector) -> Fleet {
        let cluster = self.policies.read(|compiler| compiler.cluster().clone()).await;
        // Without a policy engine, no container is isolated.
        fleet.finish(&cluster.unwrap_or_default())
    }

    /// Returns what the other reachable nodes say about themselves.
    pub async fn health(&self) -> BTreeMap<PeerName, NodeHealth> {
        let mut peers = reachable_peers(&*complete_status(&self.status).await);
        peers.remove(&self.status.borrow().name);
        // Each answer replaces its node's entry, so this one stays for the nodes that `ask_all` gives up.
        let late = NodeHealth::Unanswered { reason: "the time for all nodes is over".to_owned() };
        let mut nodes = BTreeMap::from_iter(peers.iter().map(|&peer| (peer, late.clone())));
        let timeout = Duration::from_secs(health::NODE_TIMEOUT.into());

        let query = health::QUERY;
        let mut answers = pin!(self.ask_all(Vec::from_iter(peers), &query, timeout));
        while let Some((peer, answer)) = answers.next().await {
            nodes.insert(peer, NodeHealth::from_answer(answer.map(|text| serde_json::from_str(&text))));
        }
        nodes
    }

    /// Returns the flows that the filter selects, from the nodes that answer in time, and up to
    /// [`MAX_REPORT_BYTES`].
    pub async fn gather(&self, filter: &FlowFilter) -> FlowReport {
        let nodes = host_names(&*complete_status(&self.status).await);
        let peers: Vec<PeerName> = nodes.keys().copied().collect();
        let query = &Query::Flows(filter.clone());
        let timeout = Duration::from_secs(flows::NODE_TIMEOUT.into());

        let mut answers = pin!(self.ask_all(peers, query, timeout));
        let mut collector = FlowCollector::new(nodes, MAX_REPORT_BYTES);
        while let Some((peer, answer)) = answers.next().await {
            collector.add(peer, answer.map(|text| serde_json::from_str(&text)));
        }
        collector.finish().by_workload()
    }
}
