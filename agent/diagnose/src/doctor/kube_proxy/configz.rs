//! Requests the configuration that a running kube-proxy serves as JSON at `/configz`.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::error::Elapsed;
use weave_http_client::{HttpError, StatusCode};

/// The default port of kube-proxy's metrics and configuration.
pub(super) const PORT: u16 = 10249;
/// Time limit for the answer, which kube-proxy has in memory.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The longest answer in bytes: some hundred times the usual length.
const MAX_ANSWER: u64 = 1 << 20;

/// Why kube-proxy's configuration cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigzError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    Timeout(#[from] Elapsed),
    #[error("it answers with the status {0}")]
    Status(StatusCode),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Returns the configuration of this node's kube-proxy. `None` if the node has no kube-proxy, or after an
/// error, which is logged. The agent works without this configuration.
pub async fn running_configuration() -> Option<Value> {
    match request(PORT).await {
        Ok(configuration) => Some(configuration),
        Err(ConfigzError::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused => None,
        Err(error) => {
            tracing::debug!(%error, "cannot read the configuration of kube-proxy");
            None
        }
    }
}

/// Like [`request`], for a caller without a runtime.
pub(super) fn request_blocking(port: u16) -> Result<Value, ConfigzError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(request(port))
}

/// Connects to a loopback address. kube-proxy listens on that of IPv6 if its `bindAddress` is of that family.
async fn connect(port: u16) -> io::Result<TcpStream> {
    match TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await {
        Ok(stream) => Ok(stream),
        // The first error says more, because the node may have no IPv6.
        Err(error) => TcpStream::connect(SocketAddr::from((Ipv6Addr::LOCALHOST, port))).await.or(Err(error)),
    }
}

/// Requests the configuration from the kube-proxy at this port of the node.
async fn request(port: u16) -> Result<Value, ConfigzError> {
    let exchange = async {
        let (status, body) = weave_http_client::get(connect(port).await?, "/configz").await?;
        if !status.is_success() {
            return Err(ConfigzError::Status(status));
        }
        let mut answer = Vec::new();
        body.take(MAX_ANSWER).read_to_end(&mut answer).await?;
        Ok(serde_json::from_slice(&answer)?)
    };
    tokio::time::timeout(TIMEOUT, exchange).await?
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn json_of_an_error_is_no_configuration() {
        let with_status = |status: &str| {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let (mut stream, _) = listener.accept().unwrap();
                    BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
                    write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 2\r\n\r\n{{}}").unwrap();
                });
                request_blocking(listener.local_addr().unwrap().port())
            })
        };
        assert_eq!(with_status("200 OK").unwrap(), serde_json::json!({}));
        let error = with_status("403 Forbidden").unwrap_err().to_string();
        assert!(error.contains("403"), "{error}");
    }
}
