//! The HTTP paths and their answers.

use std::time::Duration;

use axum::Router;
use axum::extract::{Query, Request, State};
use axum::http::header::{ACCEPT, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use serde::Deserialize;
use weave_proto::local::status::Status;
use weave_status::render::{self, View};
use weave_status::{StatusReceiver, StatusSnapshot, complete_status, selection};

use super::filters::{refuse_changes, refuse_domain_names};
use super::map::{self, MapSource};
use super::response::{json_response, plain};
use super::{addresses, metrics, page};

/// Maximum time that `/ring` waits. Less than [`super::listener::IDLE_TIMEOUT`].
const RING_TIMEOUT: Duration = Duration::from_secs(50);

/// The help in the response to an unknown path.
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
        .route("/ip", get(addresses::list))
        .route("/ip/{container}", get(addresses::of_container))
        .route("/ring", get(ring))
        .route("/healthz", get(health))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .fallback(|request: Request| async move { unknown(&request, PATHS) })
        .layer(middleware::from_fn(refuse_domain_names))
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
    /// `json`, or the JSON pointer of one value, such as `/ipam/range`.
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

#[derive(Debug, Deserialize)]
struct PageQuery {
    /// The peer whose details are open.
    peer: Option<String>,
}

/// Returns the part of the report that the page shows.
async fn ui_report(State(receiver): State<StatusReceiver>, Query(query): Query<PageQuery>) -> Response {
    // A text that is no peer name opens no details, like the name of an unknown peer.
    let open = query.peer.and_then(|name| name.parse().ok());
    let overview = selection::overview(&*complete_status(&receiver).await, open);
    json_response(StatusCode::OK, serde_json::to_string(&overview))
}

/// Waits until the peers have divided the pod CIDR among them, as Weave Net's `/ring` did, but for at most
/// [`RING_TIMEOUT`].
async fn ring(State(mut receiver): State<StatusReceiver>) -> Response {
    let split = |status: &StatusSnapshot| status.ipam.as_ref().is_some_and(|ipam| !ipam.entries.is_empty());
    match tokio::time::timeout(RING_TIMEOUT, receiver.wait_for(split)).await {
        Ok(Ok(_)) => return plain(StatusCode::OK, "the range is split\n".to_owned()),
        // The agent is stopping or restarting. The client should retry, as after the timeout.
        Ok(Err(_sender_dropped)) => {}
        Err(_elapsed) => {}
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
