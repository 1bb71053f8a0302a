//! Builds HTTP responses. No client may cache them.

use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse, Response};

pub(super) fn plain(code: StatusCode, text: String) -> Response {
    reply(code, "text/plain; charset=utf-8", text)
}

pub(super) fn json_response(code: StatusCode, text: serde_json::Result<String>) -> Response {
    match text {
        Ok(text) => reply(code, "application/json", text),
        Err(error) => {
            tracing::error!(%error, "cannot encode an answer as JSON");
            plain(StatusCode::INTERNAL_SERVER_ERROR, "cannot encode the answer as JSON\n".to_owned())
        }
    }
}

pub(super) fn reply(code: StatusCode, kind: &'static str, text: String) -> Response {
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(kind)),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    (code, headers, text).into_response()
}
