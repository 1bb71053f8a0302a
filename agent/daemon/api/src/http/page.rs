//! Serves the files of the two web pages: the nodes at `/ui`, and the map of workloads at `/ui/map`.
//!
//! The files are part of the program. A browser gets them as they are written, and loads nothing from other hosts.

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_SECURITY_POLICY, HeaderValue};
use axum::response::Response;
use axum::routing::get;

use super::response::reply;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, the media type and the content of each file.
const FILES: [(&str, &str, &str); 11] = [
    ("/ui", HTML, include_str!("page/status.html")),
    ("/ui/status.js", SCRIPT, include_str!("page/status.js")),
    ("/ui/shared.css", CSS, include_str!("page/shared.css")),
    ("/ui/shared.js", SCRIPT, include_str!("page/shared.js")),
    ("/ui/map", HTML, include_str!("page/map.html")),
    ("/ui/map.js", SCRIPT, include_str!("page/map.js")),
    ("/ui/flows.js", SCRIPT, include_str!("page/flows.js")),
    ("/ui/graph.js", SCRIPT, include_str!("page/graph.js")),
    ("/ui/layout.js", SCRIPT, include_str!("page/layout.js")),
    ("/ui/order.js", SCRIPT, include_str!("page/order.js")),
    ("/ui/picture.js", SCRIPT, include_str!("page/picture.js")),
];

/// Lets a page run only the scripts above, and connect only to the agent. So a name that got into the page as HTML by
/// mistake could not steal the access key.
const SECURITY_POLICY: &str =
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'";

/// Returns a route for each file.
pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let mut router = Router::new();
    for (path, media_type, content) in FILES {
        router = router.route(path, get(move || async move { file(media_type, content) }));
    }
    router
}

fn file(media_type: &'static str, content: &str) -> Response {
    let mut response = reply(StatusCode::OK, media_type, content.to_owned());
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(SECURITY_POLICY));
    response
}
