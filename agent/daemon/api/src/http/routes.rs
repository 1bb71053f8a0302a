//! The HTTP paths and their answers.

use std::net::IpAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Query, Request, State};
use axum::http::header::{ACCEPT, ALLOW, CONTENT_TYPE, HOST, HeaderValue, RETRY_AFTER};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use serde::{Deserialize, Serialize};
use weave_proto::local::status::Status;
use weave_status::containers::is_called;
use weave_status::render::{self, View};
use weave_status::{StatusReceiver, StatusSnapshot, complete_status, selection};

use super::map::{self, MapSource};
use super::response::{json_response, plain};
use super::{metrics, page};

/// Maximum time that `/ring` waits. Less than [`super::listener::IDLE_TIMEOUT`].
const RING_TIMEOUT: Duration = Duration::from_secs(50);

const PATHS: &str = "\
/status, /status/connections, /status/peers, /status/ipam, /status/targets: the output of `weave status`, or JSON \
with the header Accept: application/json
/report: all of it as JSON; /report?format=/ipam/range: one value
/ui, /ui/map: pages for browsers
/ip: the allocated addresses of this node; /ip/CONTAINER: those of one container
/ring: answers when the peers have split the range
/healthz, /readyz: whether the agent runs, and whether it can attach pods
/metrics: for Prometheus
";

/// Returns the routes of the server at `--http-addr`.
pub(super) fn status(receiver: StatusReceiver, map_source: MapSource) -> Router {
    Router::new()
        .route("/status", status_view(View::Summary))
        .route("/status/connections", status_view(View::Connections))
        .route("/status/peers", status_view(View::Peers))
        .route("/status/ipam", status_view(View::Ipam))
        .route("/status/targets", status_view(View::Targets))
        .route("/report", get(report))
        .merge(page::routes())
        .route("/ui/report", get(ui_report))
        .route("/ui/health", get(map::health).with_state((map_source.clone(), receiver.clone())))
        .route("/ui/containers", get(map::containers).with_state(map_source.clone()))
        .route("/ui/flows", get(map::flows).with_state(map_source))
        .route("/ip", get(addresses))
        .route("/ip/{container}", get(addresses_of))
        .route("/ring", get(ring))
        .route("/healthz", get(health))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .fallback(|request: Request| async move { unknown(&request, PATHS) })
        .layer(middleware::from_fn(require_local_host))
        .layer(middleware::from_fn(refuse_changes))
        .with_state(receiver)
}

/// Returns the routes of the server at `--metrics-addr`. It accepts any host name.
pub(super) fn metrics_only(receiver: StatusReceiver) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .fallback(|request: Request| async move { unknown(&request, "/metrics: for Prometheus\n") })
        .layer(middleware::from_fn(refuse_changes))
        .with_state(receiver)
}

async fn refuse_changes(request: Request, next: Next) -> Response {
    if matches!(*request.method(), Method::GET | Method::HEAD) {
        return next.run(request).await;
    }
    let message = "this server is read-only; make changes with the command line, as root: `weave connect`, \
                   `weave forget`, `weave rmpeer`, `weave reset`\n";
    let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, message.to_owned());
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    response
}

/// Refuses a request that names a host other than an IP address or `localhost`. This stops DNS rebinding: a
/// web page can point its own host name to this machine, but the browser still sends that name.
async fn require_local_host(request: Request, next: Next) -> Response {
    let is_local = |host: &HeaderValue| host.to_str().is_ok_and(is_local_name);
    let has_local_uri = request.uri().host().is_none_or(is_local_name);
    if has_local_uri && request.headers().get_all(HOST).iter().all(is_local) {
        return next.run(request).await;
    }
    let message = "the Host header is neither an address nor localhost: use http://127.0.0.1:6784\n";
    plain(StatusCode::FORBIDDEN, message.to_owned())
}

/// Returns true if a host is empty, an IP address or `localhost`, with or without a port.
fn is_local_name(host: &str) -> bool {
    if let Some(bracketed) = host.strip_prefix('[') {
        let Some((address, port)) = bracketed.split_once(']') else { return false };
        return address.parse::<IpAddr>().is_ok() && (port.is_empty() || is_port(port));
    }
    let name = match host.split_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        Some(_) => return false,
        None => host,
    };
    name.is_empty() || name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

fn is_port(text: &str) -> bool {
    text.strip_prefix(':').is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()))
}

fn unknown(request: &Request, paths: &'static str) -> Response {
    plain(
        StatusCode::NOT_FOUND,
        format!("there is nothing at {:?}. The paths are:\n{paths}", request.uri().path()),
    )
}

fn status_view(view: View) -> MethodRouter<StatusReceiver> {
    get(move |State(receiver): State<StatusReceiver>, headers: HeaderMap| async move {
        render_view(view, &*complete_status(&receiver).await, &headers)
    })
}

fn render_view(view: View, status: &Status, headers: &HeaderMap) -> Response {
    // As in Weave Net, the code shows whether the agent is ready.
    let code = if view == View::Summary && !status.is_ready() {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    };
    if accepts(headers, "application/json") {
        json_response(code, render::json(status, view))
    } else {
        plain(code, render::text(status, view))
    }
}

fn accepts(headers: &HeaderMap, media_type: &str) -> bool {
    headers.get_all(ACCEPT).iter().any(|accept| accept.to_str().is_ok_and(|text| text.contains(media_type)))
}

#[derive(Debug, Deserialize)]
struct ReportQuery {
    format: Option<String>,
}

async fn report(State(receiver): State<StatusReceiver>, Query(query): Query<ReportQuery>) -> Response {
    let status = complete_status(&receiver).await;
    match query.format.as_deref() {
        None | Some("json") => json_response(StatusCode::OK, render::json(&status, View::Summary)),
        Some(pointer) => match render::value_at(&status, pointer) {
            Ok(text) => plain(StatusCode::OK, text),
            Err(message) => plain(StatusCode::BAD_REQUEST, format!("{message}\n")),
        },
    }
}

/// The addresses of this node's containers, with the field names of Weave Net.
#[derive(Serialize)]
struct OwnedAddresses<'a> {
    owned: Vec<ContainerAddresses<'a>>,
}

#[derive(Serialize)]
struct ContainerAddresses<'a> {
    addrs: Vec<String>,
    containerid: &'a str,
}

/// Returns all addresses in Weave Net's format: `{"owned":[{"containerid":…,"addrs":[…]}]}`.
async fn addresses(State(receiver): State<StatusReceiver>) -> Response {
    let status = complete_status(&receiver).await;
    let mut owned = Vec::new();
    for (container, allocations) in render::containers(&status, &[]) {
        let addrs =
            allocations.iter().map(|allocation| render::with_prefix(&status, allocation.address)).collect();
        owned.push(ContainerAddresses { addrs, containerid: container });
    }
    json_response(StatusCode::OK, serde_json::to_string(&OwnedAddresses { owned }).map(|text| text + "\n"))
}

async fn addresses_of(State(receiver): State<StatusReceiver>, Path(container): Path<String>) -> Response {
    let status = complete_status(&receiver).await;
    let found = render::containers(&status, &[])
        .into_iter()
        .find(|(_, all)| all.iter().any(|allocation| is_called(allocation, &container)));
    match found {
        Some((_, allocations)) => {
            let addresses: Vec<_> = allocations
                .iter()
                .map(|allocation| render::with_prefix(&status, allocation.address))
                .collect();
            plain(StatusCode::OK, addresses.join(" ") + "\n")
        }
        None => plain(
            StatusCode::NOT_FOUND,
            format!("no container {container:?} has an address on this node: /ip lists those that have\n"),
        ),
    }
}

#[derive(Debug, Deserialize)]
struct PageQuery {
    /// The peer whose details are open.
    peer: Option<String>,
}

/// Returns the part of the report that the page shows.
async fn ui_report(State(receiver): State<StatusReceiver>, Query(query): Query<PageQuery>) -> Response {
    let open = query.peer.and_then(|name| name.parse().ok());
    let overview = selection::overview(&*complete_status(&receiver).await, open);
    json_response(StatusCode::OK, serde_json::to_string(&overview))
}

/// Waits until the range is split, as Weave Net did, but for at most [`RING_TIMEOUT`].
async fn ring(State(mut receiver): State<StatusReceiver>) -> Response {
    let split = |status: &StatusSnapshot| status.ipam.as_ref().is_some_and(|ipam| !ipam.entries.is_empty());
    if let Ok(Ok(_)) = tokio::time::timeout(RING_TIMEOUT, receiver.wait_for(split)).await {
        return plain(StatusCode::OK, "the range is split\n".to_owned());
    }

    let state =
        receiver.borrow().ipam.as_ref().map_or_else(|| "starting".to_owned(), |ipam| ipam.state.clone());
    let mut response = plain(
        StatusCode::SERVICE_UNAVAILABLE,
        format!("the range is not split yet: {}; try again\n", render::clean_lines(&state)),
    );
    response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

async fn health(State(receiver): State<StatusReceiver>) -> Response {
    // Fails when the event loop has dropped the sender.
    match receiver.has_changed() {
        Ok(_) => plain(StatusCode::OK, "ok\n".to_owned()),
        Err(_) => plain(StatusCode::SERVICE_UNAVAILABLE, "the agent is stopping\n".to_owned()),
    }
}

async fn readiness(State(receiver): State<StatusReceiver>) -> Response {
    let status = receiver.borrow().clone();
    if status.is_ready() {
        return plain(StatusCode::OK, "ready\n".to_owned());
    }
    let waiting_for = render::clean_lines(&status.waiting_for.join("; "));
    plain(StatusCode::SERVICE_UNAVAILABLE, format!("{waiting_for}\n"))
}

async fn metrics(State(receiver): State<StatusReceiver>, headers: HeaderMap) -> Response {
    let format = if accepts(&headers, "application/openmetrics-text") {
        metrics::Format::OpenMetrics
    } else {
        metrics::Format::Classic
    };

    let status = complete_status(&receiver).await;
    let problems = receiver.borrow().found.clone();
    match metrics::render(status, problems, format) {
        Ok(text) => {
            let kind = [(CONTENT_TYPE, HeaderValue::from_static(format.content_type()))];
            (kind, text).into_response()
        }
        Err(error) => {
            tracing::error!(%error, "cannot encode the metrics");
            plain(StatusCode::INTERNAL_SERVER_ERROR, "cannot encode the metrics\n".to_owned())
        }
    }
}
