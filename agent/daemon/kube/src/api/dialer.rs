//! Opens TCP connections to the API server: directly, or else through the HTTP proxy.
//!
//! All agents of a DaemonSet have the same `HTTPS_PROXY`, but only some nodes need the proxy. So the direct
//! connection comes first.
//!
//! The connections use TCP keep-alive, which the client of the crate `kube` lacks. A watch sends nothing, so
//! it would not notice that its server has lost power. Through a proxy, keep-alive tests only the connection
//! to the proxy.

use std::io;
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::{BoxError, ServiceExt as _};
use weave_links::ProxySettings;
use weave_topology::Target;

use super::error::with_sources;

const HTTPS_PORT: u16 = 443;
/// Limits the direct attempt if there is a proxy. The rest of [`super::CONNECT_TIMEOUT`] is for the proxy and
/// for TLS.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without data after which the kernel probes a connection.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// Time between two probes that get no reply.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// A connection without any reply for so long is closed. Four probes must be lost in a row.
const DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Neither the direct connection nor the proxy leads to the API server.
#[derive(Debug, thiserror::Error)]
#[error("direct connection: {direct}; {by_proxy}")]
struct NoConnection {
    direct: DirectError,
    by_proxy: BoxError,
}

#[derive(Debug, thiserror::Error)]
enum DirectError {
    #[error("{}", with_sources(&**.0))]
    Failed(BoxError),
    #[error("no answer")]
    TimedOut,
}

/// Returns a connection that leads to the server of this URL.
pub(super) async fn dial(server: Uri, proxy: ProxySettings) -> Result<TokioIo<TcpStream>, BoxError> {
    let stream = match tcp_target(&server).filter(|target| proxy.applies_to(target)) {
        Some(target) => dial_directly_or_by_proxy(server, &target, &proxy).await?,
        None => dial_directly(server).await?,
    };
    keep_alive(&stream)?;
    Ok(TokioIo::new(stream))
}

/// Returns the server in the form that the proxy settings take. `None` if the URL has no host that is valid
/// there. Such a server is dialled directly.
fn tcp_target(server: &Uri) -> Option<Target> {
    format!("tcp://{}:{}", server.host()?, server.port_u16().unwrap_or(HTTPS_PORT)).parse().ok()
}

async fn dial_directly(server: Uri) -> Result<TcpStream, BoxError> {
    let mut connector = HttpConnector::new();
    // Accept `https` URLs. The caller adds TLS.
    connector.enforce_http(false);
    Ok(connector.oneshot(server).await?.into_inner())
}

async fn dial_directly_or_by_proxy(
    server: Uri,
    target: &Target,
    proxy: &ProxySettings,
) -> Result<TcpStream, NoConnection> {
    let direct = match timeout(DIRECT_TIMEOUT, dial_directly(server)).await {
        Ok(Ok(stream)) => return Ok(stream),
        Ok(Err(error)) => DirectError::Failed(error),
        Err(_elapsed) => DirectError::TimedOut,
    };
    proxy.connect(target).await.map_err(|error| NoConnection { direct, by_proxy: error.into() })
}

fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    let millis = u32::try_from(DEAD_CONNECTION_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(stream, millis)?)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::super::test_server::{Reply, TestServer};
    use super::*;

    #[tokio::test]
    async fn proxy_is_used_only_for_a_server_that_does_not_answer() {
        let mut replies = [200, 403].into_iter();
        let proxy = TestServer::start(move |_| Reply::Http(replies.next().unwrap(), String::new())).await;
        let settings = ProxySettings { url: proxy.address.to_string(), ..ProxySettings::default() };
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let server = socket.local_addr().unwrap();
        let other_end = async |settings: &ProxySettings| {
            let stream = dial(format!("https://{server}").parse().unwrap(), settings.clone()).await;
            stream.map(|it| it.inner().peer_addr().unwrap()).map_err(|error| error.to_string())
        };

        assert_eq!(other_end(&settings).await, Ok(proxy.address));
        let error = other_end(&settings).await.unwrap_err();
        assert!(error.contains("Connection refused"), "{error}");
        assert!(error.contains(&format!("let it allow CONNECT to {server}")), "{error}");
        assert!(
            other_end(&ProxySettings { exceptions: "127.0.0.0/8".to_owned(), ..settings.clone() })
                .await
                .is_err()
        );
        let _listener = socket.listen(1).unwrap();
        assert_eq!(other_end(&settings).await, Ok(server));
        assert_eq!(proxy.requests().len(), 2);
    }

    #[tokio::test]
    async fn watchers_and_links_together_send_a_refused_password_once() {
        let proxy = TestServer::start(|_| Reply::Http(407, String::new())).await;
        let settings =
            ProxySettings { url: format!("ann:old@{}", proxy.address), ..ProxySettings::default() };
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let server: Uri = format!("https://{}", closed.local_addr().unwrap()).parse().unwrap();
        for _ in 0..3 {
            let error = dial(server.clone(), settings.clone()).await.unwrap_err().to_string();
            assert!(error.contains("check the user and the password"), "{error}");
        }
        assert!(settings.connect(&tcp_target(&server).unwrap()).await.is_err());
        assert_eq!(proxy.requests().len(), 1);
    }
}
