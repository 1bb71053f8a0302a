//! Requests the configuration that a running kube-proxy serves as JSON at `/configz`.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

/// The default port of kube-proxy's metrics and configuration.
pub(super) const PORT: u16 = 10249;
/// Time limit for the answer, which kube-proxy has in memory.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The longest answer in bytes: some hundred times the usual length.
const MAX_ANSWER: u64 = 1 << 20;

/// Returns the configuration of this node's kube-proxy. `None` if it does not answer, or if the cluster has
/// none.
pub async fn running_configuration() -> Option<Value> {
    request((Ipv4Addr::LOCALHOST, PORT).into()).await.ok()
}

/// Like [`request`], for a caller without a runtime.
pub(super) fn request_blocking(address: SocketAddr) -> Result<Value> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(request(address))
}

/// Requests the configuration from the kube-proxy at this address.
async fn request(address: SocketAddr) -> Result<Value> {
    let exchange = async {
        let (status, body) = weave_http_client::get(TcpStream::connect(address).await?, "/configz").await?;
        ensure!(status.is_success(), "it answers with the status {status}");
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
                request_blocking(listener.local_addr().unwrap())
            })
        };
        assert_eq!(with_status("200 OK").unwrap(), serde_json::json!({}));
        let error = with_status("403 Forbidden").unwrap_err().to_string();
        assert!(error.contains("403"), "{error}");
    }
}
