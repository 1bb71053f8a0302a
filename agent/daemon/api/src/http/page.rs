//! Serves the files of the two web pages: the nodes at `/ui`, and the map of workloads at `/ui/map`.
//!
//! The files are part of the program. A browser gets them as they are written, and loads nothing from other
//! hosts.

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_SECURITY_POLICY, HeaderValue};
use axum::response::Response;
use axum::routing::get;

use super::response::reply;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// A file of the pages.
struct File {
    path: &'static str,
    media_type: &'static str,
    content: &'static str,
}

const FILES: [File; 11] = [
    File { path: "/ui", media_type: HTML, content: include_str!("page/status.html") },
    File { path: "/ui/status.js", media_type: SCRIPT, content: include_str!("page/status.js") },
    File { path: "/ui/shared.css", media_type: CSS, content: include_str!("page/shared.css") },
    File { path: "/ui/shared.js", media_type: SCRIPT, content: include_str!("page/shared.js") },
    File { path: "/ui/map", media_type: HTML, content: include_str!("page/map.html") },
    File { path: "/ui/map.js", media_type: SCRIPT, content: include_str!("page/map.js") },
    File { path: "/ui/flows.js", media_type: SCRIPT, content: include_str!("page/flows.js") },
    File { path: "/ui/graph.js", media_type: SCRIPT, content: include_str!("page/graph.js") },
    File { path: "/ui/layout.js", media_type: SCRIPT, content: include_str!("page/layout.js") },
    File { path: "/ui/order.js", media_type: SCRIPT, content: include_str!("page/order.js") },
    File { path: "/ui/picture.js", media_type: SCRIPT, content: include_str!("page/picture.js") },
];

/// Lets a page run only the scripts above, and connect only to the agent. So a name that got into the page as
/// HTML by mistake could not steal the access key.
const SECURITY_POLICY: &str =
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'";

/// Returns a route for each file.
pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let mut router = Router::new();
    for File { path, media_type, content } in FILES {
        router = router.route(path, get(move || async move { file(media_type, content) }));
    }
    router
}

fn file(media_type: &'static str, content: &str) -> Response {
    let mut response = reply(StatusCode::OK, media_type, content.to_owned());
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(SECURITY_POLICY));
    response
}
