//! Requests to the API server: credentials, time limits, delays after failures, and errors that name a remedy.

mod dialer;

use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use kube::api::{Patch, PatchParams};
use kube::client::{Body, ConfigExt};
use kube::runtime::watcher;
use kube::{Api, Client, Config, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use tower::{BoxError, ServiceBuilder, service_fn};
use weave_os::random::random_bytes;
use weave_peer::ProxySettings;
use weave_proto::Backoff;
use weave_settings::KubernetesSettings;
use weave_settings::advice::Deployment;

/// Maximum duration of one request. A slower API server counts as unreachable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time to connect, including TLS.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection without data for so long is closed. This is longer than a watch lasts.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum Retry-After that is accepted, so that a wrong header does not stop the agent.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);
/// How often a page of a list is requested while the API server is overloaded. client-go has the same limit.
const MAX_PAGE_ATTEMPTS: usize = 10;
/// Delays after failures in a row. With jitter, an agent works again at most 38 s after the API server does.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// After so long without a failure, the delays start again at the shortest one.
const BACKOFF_LIFETIME: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(super) struct ApiBackoff {
    delays: Backoff,
    last_failure: Instant,
}

impl Default for ApiBackoff {
    fn default() -> Self {
        Self { delays: RETRY_DELAYS, last_failure: Instant::now() }
    }
}

impl ApiBackoff {
    fn next_delay(&mut self) -> Duration {
        if self.last_failure.elapsed() >= BACKOFF_LIFETIME {
            self.reset();
        }
        self.last_failure = Instant::now();
        let delay = self.delays.next_delay();
        // The jitter is a quarter of the delay in both directions.
        delay * 3 / 4 + random_delay(delay / 2)
    }

    pub(super) const fn reset(&mut self) {
        self.delays = RETRY_DELAYS;
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(super) struct ApiError {
    pub(super) kind: ApiErrorKind,
    /// How long the API server asks clients to wait.
    retry_after: Duration,
    message: String,
}

/// The causes that callers distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ApiErrorKind {
    NotFound,
    /// Another client has changed the object.
    Conflict,
    /// The API server has forgotten the requested version.
    Gone,
    Forbidden,
    Unreachable,
    Other,
}

impl ApiError {
    /// `action` completes the sentence "cannot …".
    fn new(action: &str, error: &kube::Error) -> Self {
        let kube::Error::Api(status) = error else { return Self::unreachable(action, &with_sources(error)) };
        let kind = match status.code {
            404 => ApiErrorKind::NotFound,
            409 => ApiErrorKind::Conflict,
            410 => ApiErrorKind::Gone,
            401 | 403 => ApiErrorKind::Forbidden,
            _ => ApiErrorKind::Other,
        };
        // With 401, the API server refuses the token itself, so no role helps.
        let remedy = if status.code == 403 {
            format!("; apply the ClusterRole and Role of {} again", Deployment::of_this_node().manifest())
        } else {
            String::new()
        };
        let seconds = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
        Self {
            kind,
            retry_after: Duration::from_secs(seconds.into()).min(MAX_RETRY_AFTER),
            message: format!("cannot {action}: {} ({}){remedy}", status.message, status.code),
        }
    }

    fn unreachable(action: &str, cause: &str) -> Self {
        let message = format!(
            "cannot {action}: {cause}; if kube-proxy does not run yet, set KUBERNETES_SERVICE_HOST and _PORT of the \
             DaemonSet to the API server's own address"
        );
        Self { kind: ApiErrorKind::Unreachable, retry_after: Duration::ZERO, message }
    }

    /// Returns the error for a list that is not complete after `duration`.
    pub(super) fn slow_list(action: &str, duration: Duration) -> Self {
        let message = format!("cannot {action}: the list is incomplete after {} s", duration.as_secs());
        Self { kind: ApiErrorKind::Other, retry_after: Duration::ZERO, message }
    }

    /// Returns the delay before the next attempt: what the API server asks for, and a random time that grows with each
    /// failure.
    pub(super) fn retry_delay(&self, backoff: &mut ApiBackoff) -> Duration {
        self.retry_after + backoff.next_delay()
    }

    pub(super) fn from_watcher(action: &str, error: watcher::Error) -> Self {
        use watcher::Error;
        match error {
            Error::InitialListFailed(error) | Error::WatchStartFailed(error) | Error::WatchFailed(error) => {
                Self::new(action, &error)
            }
            Error::WatchError(status) => Self::new(action, &kube::Error::Api(status)),
            Error::NoResourceVersion => Self::unreachable(action, &error.to_string()),
        }
    }
}

/// Returns the text of an error, followed by those of its causes that it does not contain yet.
fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
        source = error.source();
    }
    text
}

#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(
        "cannot use {path} of the service account: {reason}; outside of a pod, set --service-account to a folder with \
         token, ca.crt and namespace"
    )]
    Account { path: PathBuf, reason: String },
    #[error("{server:?} is not the address of an API server: write https://HOST:PORT")]
    Server { server: String },
    #[error("cannot set up TLS for the API server: {0}")]
    Tls(String),
}

/// Creates a client for the API server at the URL `server`, with the service account and the proxy of the settings. The client
/// reads the token again when it is renewed.
pub(super) fn connect(server: &str, settings: &KubernetesSettings) -> Result<Client, AccessError> {
    let account = &settings.service_account;
    let url = server.parse().map_err(|_| AccessError::Server { server: server.to_owned() })?;
    let ca = account.join("ca.crt");
    let unusable = |reason: String| AccessError::Account { path: ca.clone(), reason };
    let pem = std::fs::read(&ca).map_err(|error| unusable(error.to_string()))?;
    let mut config = Config::new(url);
    config.root_cert = Some(certificates(&pem).map_err(unusable)?);
    config.root_cert_file = Some(ca);
    config.auth_info.token_file = Some(account.join("token").display().to_string());
    client(config, settings.proxy.clone()).map_err(|error| AccessError::Tls(error.to_string()))
}

/// Creates a client whose connections come from [`dialer`].
///
/// The client repeats only requests for later pages of a list. Callers repeat all others, with delays that suit them.
fn client(config: Config, proxy: ProxySettings) -> kube::Result<Client> {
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
    let service = service_fn(move |request| send(inner.clone(), request));
    Ok(Client::new(service, config.default_namespace))
}

/// Sends a request, and handles the response of an overloaded API server: 429 with the header Retry-After.
///
/// The errors of `kube` have no headers. So the body is replaced by a Kubernetes `Status` that contains the delay. A request
/// for a later page of a list is first repeated here, because after an error the watcher would start again at the first page.
async fn send(client: Client, mut request: Request<Body>) -> kube::Result<Response<Body>> {
    let is_later_page = request.uri().query().is_some_and(|query| query.contains("continue="));
    let mut attempts_left = if is_later_page { MAX_PAGE_ATTEMPTS } else { 1 };
    loop {
        let (head, body) = request.into_parts();
        let response = client.send(Request::from_parts(head.clone(), body)).await?;
        let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        let (StatusCode::TOO_MANY_REQUESTS, Some(seconds)) = (response.status(), seconds) else {
            return Ok(response);
        };
        let delay = Duration::from_secs(seconds).min(MAX_RETRY_AFTER);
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
        sleep(delay + random_delay(delay / 4)).await;
        request = Request::from_parts(head, Body::empty());
    }
}

fn certificates(pem: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let certificates = certificates.map_err(|error| error.to_string())?;
    if certificates.is_empty() {
        return Err("it contains no certificate".to_owned());
    }
    Ok(certificates.into_iter().map(|certificate| certificate.to_vec()).collect())
}

pub(super) fn namespace(account: &Path) -> Result<String, AccessError> {
    let path = account.join("namespace");
    match std::fs::read_to_string(&path) {
        Ok(text) if !text.trim().is_empty() => Ok(text.trim().to_owned()),
        Ok(_) => Err(AccessError::Account { path, reason: "it is empty".to_owned() }),
        Err(error) => Err(AccessError::Account { path, reason: error.to_string() }),
    }
}

/// Waits for a request, for at most [`REQUEST_TIMEOUT`]. `action` completes the sentence "cannot …" in the error.
pub(super) async fn request<T>(
    action: &str,
    response: impl Future<Output = kube::Result<T>>,
) -> Result<T, ApiError> {
    match timeout(REQUEST_TIMEOUT, response).await {
        Ok(response) => response.map_err(|error| ApiError::new(action, &error)),
        Err(_) => {
            let cause = format!("the API server did not answer within {} s", REQUEST_TIMEOUT.as_secs());
            Err(ApiError::unreachable(action, &cause))
        }
    }
}

/// Writes `content` into an object that was read before. Returns [`ApiErrorKind::Conflict`] if the object has changed
/// since then. So only one of several agents fills an empty object.
pub(super) async fn fill<K>(api: &Api<K>, found: &K, mut content: Value) -> Result<(), ApiError>
where
    K: Resource + Clone + DeserializeOwned + std::fmt::Debug,
{
    let name = found.name_any();
    content["metadata"] = json!({ "resourceVersion": found.resource_version() });
    let patch = Patch::Merge(&content);
    request(&format!("fill {name}"), api.patch(&name, &PatchParams::default(), &patch)).await.map(drop)
}

/// Returns a random duration up to `max`. It spreads the requests of agents that notice an event at the same time.
pub(super) fn random_delay(max: Duration) -> Duration {
    max.mul_f64(f64::from(u32::from_ne_bytes(random_bytes())) / f64::from(u32::MAX))
}

#[cfg(test)]
pub(super) mod test_server;
#[cfg(test)]
mod tests;
