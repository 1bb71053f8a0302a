//! Sends one HTTP request to another program on this node, such as Docker or kube-proxy.

use std::io;
use std::path::Path;
use std::time::Duration;

use axum::body::{Body, Bytes};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
pub use http::StatusCode;
use http::{Request, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::error::Elapsed;
use tokio_util::io::StreamReader;
use weave_os::task;

/// How long Docker or podman may take for one answer.
pub const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes that [`get_json`] accepts. A list of a thousand containers has a tenth of this.
const MAX_ANSWER: u64 = 32 << 20;

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The connection cannot be opened, or has failed during the body.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The path is not valid in a URI.
    #[error(transparent)]
    Path(#[from] http::Error),
    /// No valid response header has arrived.
    #[error(transparent)]
    Protocol(#[from] hyper::Error),
    /// The response is incomplete after [`API_TIMEOUT`].
    #[error(transparent)]
    Timeout(#[from] Elapsed),
    /// The status is neither 200 nor 404.
    #[error("the answer has the status {}", .0.as_u16())]
    Status(StatusCode),
    /// The body exceeds the size limit.
    #[error("the answer has more than {MAX_ANSWER} bytes")]
    TooLarge,
    /// The body is not JSON.
    #[error("the answer is invalid")]
    Json(#[from] serde_json::Error),
}

/// Reads the body of a response while it arrives. Dropping it closes the connection.
pub type BodyReader = StreamReader<BoxStream<'static, io::Result<Bytes>>, Bytes>;

/// Sends `GET path` on a new connection, and returns when the header of the response is here. The caller must
/// limit the time, and the length of the body.
pub async fn get(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    path: &str,
) -> Result<(StatusCode, BodyReader), HttpError> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // An error of the connection also ends the response or its body, so it is reported there.
    let connection_task = task::spawn("HTTP client", connection.map(drop));

    let request = Request::get(path).header(header::HOST, "localhost").body(Body::empty())?;
    let (head, body) = sender.send_request(request).await?.into_parts();

    let chunks = Body::new(body).into_data_stream().map_err(move |error| {
        // The closure owns the task, so the task runs for as long as the body exists.
        let _owned = &connection_task;
        io::Error::other(error)
    });
    Ok((head.status, StreamReader::new(chunks.boxed())))
}

/// Returns the JSON at a path of the API of Docker or podman. `None` if the status is 404.
pub async fn get_json(socket: &Path, path: &str) -> Result<Option<Value>, HttpError> {
    let (status, answer) = tokio::time::timeout(API_TIMEOUT, get_bytes(socket, path)).await??;
    match status {
        StatusCode::OK => Ok(Some(serde_json::from_slice(&answer)?)),
        StatusCode::NOT_FOUND => Ok(None),
        other => Err(HttpError::Status(other)),
    }
}

async fn get_bytes(socket: &Path, path: &str) -> Result<(StatusCode, Vec<u8>), HttpError> {
    let (status, body) = get(UnixStream::connect(socket).await?, path).await?;
    // One more byte shows whether the body exceeds the limit.
    let mut body = body.take(MAX_ANSWER + 1);
    let mut answer = Vec::new();
    body.read_to_end(&mut answer).await?;
    if body.limit() == 0 {
        return Err(HttpError::TooLarge);
    }
    Ok((status, answer))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn endless_body_is_read_by_lines_and_closed_when_dropped() {
        let (client, mut server) = tokio::io::duplex(1024);
        let serve = async {
            let mut request = [0; 22];
            server.read_exact(&mut request).await.unwrap();
            assert_eq!(&request, b"GET /events HTTP/1.1\r\n");
            let response =
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\non\r\n6\r\ne\ntwo\n\r\n";
            server.write_all(response.as_bytes()).await.unwrap();
            server.read_to_end(&mut Vec::new()).await.unwrap();
        };
        let read = async {
            let (status, body) = get(client, "/events").await.unwrap();
            assert_eq!(status, StatusCode::OK);
            let mut lines = body.lines();
            for expected in ["one", "two"] {
                assert_eq!(lines.next_line().await.unwrap().unwrap(), expected);
            }
        };
        tokio::join!(serve, read);
    }
}
