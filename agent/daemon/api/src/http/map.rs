//! Answers `/ui/flows`: the flow log of the whole mesh, which the map of workloads draws.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use axum::extract::{Query, State};
use axum::http::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use weave_base::time::unix_time;
use weave_features::flow_log::MeshFlows;
use weave_flow_log::FlowReport;
use weave_proto::peer::flows::FlowFilter;
use weave_settings::access_key::AccessKeyFile;

use super::response::{json_response, plain};

/// Where the map gets its flows, and who may read them. Clones share the flow log.
#[derive(Debug, Clone)]
pub struct MapSource {
    key_file: AccessKeyFile,
    /// Empty until the event loop runs. In Kubernetes, the HTTP server starts earlier. The lock lets one request at a time
    /// query the mesh, which limits the memory and the work of all agents.
    mesh_flows: Arc<OnceLock<Mutex<MeshFlows>>>,
}

impl MapSource {
    /// Returns a source that has no flows yet, for the agent with its sockets in `run_dir`.
    pub fn new(run_dir: &Path) -> Self {
        Self { key_file: AccessKeyFile::at(run_dir), mesh_flows: Arc::default() }
    }

    /// Makes the flow log available. Later calls have no effect.
    pub fn connect(&self, mesh_flows: MeshFlows) {
        self.mesh_flows.get_or_init(|| Mutex::new(mesh_flows));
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
    if !bearer_token(&headers).is_some_and(|offered| source.key_file.accepts(offered)) {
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

/// Returns the value of the header `Authorization: Bearer VALUE`.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    headers.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}
