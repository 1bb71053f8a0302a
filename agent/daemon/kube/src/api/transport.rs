//! The HTTP stack below the client: TLS, time limits of connections, the token, and the handling of an
//! overloaded API server.

use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use kube::client::{Body, ConfigExt};
use kube::{Client, Config};
use serde_json::json;
use tokio::time::sleep;
use tower::{BoxError, ServiceBuilder, service_fn};
use weave_links::ProxySettings;

use super::backoff::random_delay;
use super::dialer;
use super::error::MAX_RETRY_AFTER;

/// Maximum time to connect, including TLS.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection without data for so long is closed. This is longer than a watch lasts.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a page of a list is requested while the API server is overloaded. client-go has the same limit.
const MAX_PAGE_ATTEMPTS: usize = 10;
/// The jitter before that page is requested again is at most Retry-After divided by this.
const PAGE_JITTER_DIVISOR: u32 = 4;

/// Creates a client whose connections come from [`dialer`].
///
/// The client repeats only requests for later pages of a list. Callers repeat all others, with delays that
/// suit them.
pub(super) fn client(config: Config, proxy: ProxySettings) -> kube::Result<Client> {
    // Fails only if a provider is installed already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

    let tcp = service_fn(move |server| Box::pin(dialer::dial(server, proxy.clone())));
    let mut connector = TimeoutConnector::new(config.rustls_https_connector_with_connector(tcp)?);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector.set_read_timeout(Some(READ_TIMEOUT));
    connector.set_reset_reader_on_write(true);

    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .map_err(BoxError::from)
        .service(HttpClient::builder(TokioExecutor::new()).build(connector));
    let inner = Client::new(service, config.default_namespace.clone());
    let service = service_fn(move |request| send_with_overload_retries(inner.clone(), request));
    Ok(Client::new(service, config.default_namespace))
}

/// Sends a request, and handles the response of an overloaded API server: 429 with the header Retry-After.
///
/// The errors of `kube` have no headers. So the body is replaced by a Kubernetes `Status` that contains the
/// delay. A request for a later page of a list is first repeated here, because after an error the watcher
/// would start again at the first page.
async fn send_with_overload_retries(
    client: Client,
    mut request: Request<Body>,
) -> kube::Result<Response<Body>> {
    let is_later_page = request.uri().query().is_some_and(|query| query.contains("continue="));
    let mut attempts_left = if is_later_page { MAX_PAGE_ATTEMPTS } else { 1 };
    loop {
        let (head, body) = request.into_parts();
        let response = client.send(Request::from_parts(head.clone(), body)).await?;
        let Some(delay) = overload_delay(&response) else { return Ok(response) };

        attempts_left -= 1;
        if attempts_left == 0 {
            let status = json!({
                "code": response.status().as_u16(),
                "message": "the API server is overloaded",
                "details": { "retryAfterSeconds": delay.as_secs() },
            });
            return Ok(response.map(|_| status.to_string().into_bytes().into()));
        }
        drop(response);
        sleep(delay + random_delay(delay / PAGE_JITTER_DIVISOR)).await;
        // Only lists are repeated, and their requests have no body.
        request = Request::from_parts(head, Body::empty());
    }
}

/// Returns how long the API server asks the client to wait, if it is overloaded.
fn overload_delay(response: &Response<Body>) -> Option<Duration> {
    if response.status() != StatusCode::TOO_MANY_REQUESTS {
        return None;
    }
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds).min(MAX_RETRY_AFTER))
}
