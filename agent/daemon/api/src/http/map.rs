//! Answers the requests of the web pages that need data from all nodes: `/ui/flows` for the map of
//! workloads, `/ui/health` and `/ui/containers`.
//!
//! Details about containers need the [access key](weave_settings::access_key).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::extract::{Query, State};
use axum::http::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use weave_flow_collector::MeshFlows;
use weave_flow_log::FlowReport;
use weave_os::time::unix_time;
use weave_proto::PeerName;
use weave_proto::peer::flows::FlowFilter;
use weave_settings::access_key::AccessKeyFile;
use weave_status::answers::fleet::Fleet;
use weave_status::answers::health::NodeHealth;
use weave_status::{StatusReceiver, absence};

use super::response::{json_response, plain};

/// Minimum time for which the nodes' health is cached. Without a cache, any local user could flood the mesh
/// with queries.
const MIN_HEALTH_LIFETIME: Duration = Duration::from_secs(5);
/// The lifetime grows with the mesh, so the agent asks at most five nodes per second on average.
const HEALTH_LIFETIME_PER_NODE: Duration = Duration::from_millis(200);

/// The last answers of the other nodes.
#[derive(Debug, Default)]
struct HealthCache {
    nodes: BTreeMap<PeerName, NodeHealth>,
    /// `None` until the nodes are first asked.
    expires: Option<Instant>,
}

impl HealthCache {
    /// Asks the nodes again if their answers have expired.
    async fn refresh(&mut self, mesh: &Mutex<MeshFlows>) {
        if self.expires.is_some_and(|time| Instant::now() < time) {
            return;
        }

        // Set the expiry before the query, too. A client that disconnects cancels this function, and its next
        // request would otherwise ask all nodes again at once.
        self.expires = Some(Instant::now() + MIN_HEALTH_LIFETIME);
        self.nodes = mesh.lock().await.health().await;
        let lifetime = MIN_HEALTH_LIFETIME.max(HEALTH_LIFETIME_PER_NODE * self.nodes.len() as u32);
        self.expires = Some(Instant::now() + lifetime);
    }
}

/// Where the map gets its flows, and who may read them. Clones share the flow log.
#[derive(Debug, Clone)]
pub struct MapSource {
    key_file: AccessKeyFile,
    /// Empty until the event loop runs. In Kubernetes, the HTTP server starts earlier. The lock lets one
    /// request at a time query the mesh, which limits the memory and the work of all agents.
    mesh_flows: Arc<OnceLock<Mutex<MeshFlows>>>,
    health: Arc<Mutex<HealthCache>>,
}

impl MapSource {
    /// Returns a source that has no flows yet, for the agent with its sockets in `run_dir`.
    pub fn new(run_dir: &Path) -> Self {
        Self { key_file: AccessKeyFile::at(run_dir), mesh_flows: Arc::default(), health: Arc::default() }
    }

    /// Makes the flow log available. Later calls have no effect.
    pub fn provide_flows(&self, mesh_flows: MeshFlows) {
        self.mesh_flows.get_or_init(|| Mutex::new(mesh_flows));
    }

    /// Returns whether a request has the access key.
    fn has_access_key(&self, headers: &HeaderMap) -> bool {
        bearer_token(headers).is_some_and(|offered| self.key_file.accepts(offered))
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct MapQuery {
    /// How many seconds the report reaches back. `None` for the whole log.
    since: Option<u64>,
    /// Selects the flows from and to this namespace.
    namespace: Option<String>,
    /// Selects the denied flows.
    #[serde(default)]
    denied: bool,
}

#[derive(Debug, Serialize)]
struct MapReport {
    #[serde(flatten)]
    report: FlowReport,
    /// What the report leaves out, in the words of `weave flows`.
    warnings: Vec<String>,
    /// The agent's clock in seconds since 1970, because the browser's can differ.
    now: u64,
}

/// Returns the flows of all nodes, if the request has the access key.
pub(super) async fn flows(
    State(source): State<MapSource>,
    headers: HeaderMap,
    Query(query): Query<MapQuery>,
) -> Response {
    if !source.has_access_key(&headers) {
        let message = "The map needs an access key. Run `weave ui` as root on this node, and open the map's \
                       address that it prints.\n";
        let mut response = plain(StatusCode::UNAUTHORIZED, message.to_owned());
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        return response;
    }
    let Some(mesh_flows) = source.mesh_flows.get() else {
        let message = "The agent has not joined its mesh yet. `weave status` says what it waits for.\n";
        return plain(StatusCode::SERVICE_UNAVAILABLE, message.to_owned());
    };

    let MapQuery { since, namespace, denied } = query;
    let filter = FlowFilter { since_seconds: since, namespace, denied, ..FlowFilter::default() };
    let report = mesh_flows.lock().await.gather(&filter).await;
    let answer = MapReport { warnings: report.warnings(), now: unix_time(), report };
    json_response(StatusCode::OK, serde_json::to_string(&answer))
}

/// Returns the containers of all nodes if the request has the access key, and otherwise those of this node.
/// The list is empty until the event loop runs.
pub(super) async fn containers(State(source): State<MapSource>, headers: HeaderMap) -> Response {
    let has_key = source.has_access_key(&headers);
    let fleet = match source.mesh_flows.get() {
        None => Fleet::default(),
        Some(mesh) if has_key => mesh.lock().await.all_containers().await,
        Some(mesh) => mesh.lock().await.own_containers().await,
    };
    json_response(StatusCode::OK, serde_json::to_string(&ContainersReport { fleet, has_key }))
}

#[derive(Debug, Serialize)]
struct ContainersReport {
    #[serde(flatten)]
    fleet: Fleet,
    has_key: bool,
}

/// The body of `/ui/health`.
#[derive(Serialize)]
struct HealthDocument {
    /// The reason for each node whose absence is normal.
    excused: BTreeMap<PeerName, absence::Excuse>,
    nodes: BTreeMap<PeerName, NodeHealth>,
}

/// Returns the problems of the other nodes, and the nodes whose absence is normal.
pub(super) async fn health(
    State((source, status)): State<(MapSource, StatusReceiver)>,
    headers: HeaderMap,
) -> Response {
    let mut cache = source.health.lock().await;
    if let Some(mesh) = source.mesh_flows.get() {
        cache.refresh(mesh).await;
    }

    let mut nodes = cache.nodes.clone();
    // The texts name containers and their destinations, as the flow log does.
    if !source.has_access_key(&headers) {
        for node in nodes.values_mut() {
            redact(node);
        }
    }

    let document = HealthDocument { excused: absence::excused(&status.borrow()), nodes };
    // A `Value` sorts the keys at every level.
    json_response(StatusCode::OK, serde_json::to_value(document).map(|value| value.to_string()))
}

/// Reduces the problems of a node to their categories.
fn redact(node: &mut NodeHealth) {
    let NodeHealth::Answered { problems, .. } = node else { return };
    let remedy = "for the details, run `weave nodes`, or first open the map's address of `weave ui`";
    for problem in problems {
        problem.summary = problem.category.name().replace('_', " ");
        problem.detail = None;
        problem.remedy = Some(remedy.to_owned());
    }
}

/// Returns the value of the header `Authorization: Bearer VALUE`.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    headers.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}
