//! Middleware that refuses requests before they reach a route.

use std::net::IpAddr;

use axum::extract::Request;
use axum::http::header::{ALLOW, HOST, HeaderValue};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;

use super::response::plain;

/// Refuses all methods but GET and HEAD.
pub(super) async fn refuse_changes(request: Request, next: Next) -> Response {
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
pub(super) async fn refuse_domain_names(request: Request, next: Next) -> Response {
    let is_safe = |host: &HeaderValue| host.to_str().is_ok_and(is_safe_host);
    let has_safe_uri = request.uri().host().is_none_or(is_safe_host);
    if has_safe_uri && request.headers().get_all(HOST).iter().all(is_safe) {
        return next.run(request).await;
    }
    let message = "the Host header is neither an address nor localhost: use http://127.0.0.1:6784\n";
    plain(StatusCode::FORBIDDEN, message.to_owned())
}

/// Returns true if no DNS server decides where a host leads: it is empty, an IP address or `localhost`.
/// It may have a port.
fn is_safe_host(host: &str) -> bool {
    if let Some(bracketed) = host.strip_prefix('[') {
        let Some((address, port)) = bracketed.split_once(']') else { return false };
        return address.parse::<IpAddr>().is_ok() && is_optional_port(port);
    }
    let (name, port) = host.split_at(host.find(':').unwrap_or(host.len()));
    if !is_optional_port(port) {
        return false;
    }
    name.is_empty() || name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

/// Returns true for an empty text, and for a colon that only digits follow.
fn is_optional_port(text: &str) -> bool {
    text.is_empty()
        || text.strip_prefix(':').is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()))
}
