//! Sends requests to the API server, with credentials and time limits.

mod backoff;
mod dialer;
mod error;

use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use hyper_timeout::TimeoutConnector;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use kube::api::{ListParams, Patch, PatchParams};
use kube::client::{AuthError, Body, ConfigExt};
use kube::{Api, Client, Config, Resource, ResourceExt};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tower::{BoxError, ServiceBuilder, service_fn};
use weave_peer::ProxySettings;
use weave_settings::KubernetesSettings;

pub(super) use backoff::{ApiBackoff, random_delay};
use error::MAX_RETRY_AFTER;
pub(super) use error::{ApiError, ApiErrorKind};

/// Maximum duration of one request. A slower API server counts as unreachable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time to connect, including TLS.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection without data for so long is closed. This is longer than a watch lasts.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a page of a list is requested while the API server is overloaded. client-go has the same limit.
const MAX_PAGE_ATTEMPTS: usize = 10;
/// The jitter before that page is requested again is at most Retry-After divided by this.
const PAGE_JITTER_DIVISOR: u32 = 4;

/// Why the agent cannot create a client for the API server.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(
        "cannot use {path} of the service account: {reason}; outside of a pod, set --service-account to a folder with \
         token, ca.crt and namespace"
    )]
    Account { path: PathBuf, reason: AccountFileError },
    #[error("{server:?} is not the address of an API server: write https://HOST:PORT")]
    Server { server: String, source: http::uri::InvalidUri },
    #[error("cannot set up TLS for the API server: {0}")]
    Tls(Box<kube::Error>),
}

/// What is wrong with a file of the service account.
#[derive(Debug, thiserror::Error)]
pub enum AccountFileError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Pem(#[from] pem::Error),
    #[error("it contains no certificate")]
    NoCertificate,
    #[error("it is empty")]
    Empty,
}

/// Creates a client for the API server at the URL `server`, with the service account and the proxy of the
/// settings. The client reads the token again when it is renewed.
pub(super) fn connect(server: &str, settings: &KubernetesSettings) -> Result<Client, AccessError> {
    let account = &settings.service_account;
    let url = server.parse().map_err(|source| AccessError::Server { server: server.to_owned(), source })?;
    let ca = account.join("ca.crt");
    let certificates =
        read_certificates(&ca).map_err(|reason| AccessError::Account { path: ca.clone(), reason })?;

    let mut config = Config::new(url);
    config.root_cert = Some(certificates);
    config.root_cert_file = Some(ca);
    config.auth_info.token_file = Some(account.join("token").display().to_string());
    client(config, settings.proxy.clone()).map_err(|error| {
        if let kube::Error::Auth(AuthError::ReadTokenFile(error, path)) = error {
            return AccessError::Account { path, reason: error.into() };
        }
        AccessError::Tls(Box::new(error))
    })
}

/// Creates a client whose connections come from [`dialer`].
///
/// The client repeats only requests for later pages of a list. Callers repeat all others, with delays that
/// suit them.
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
/// The errors of `kube` have no headers. So the body is replaced by a Kubernetes `Status` that contains the
/// delay. A request for a later page of a list is first repeated here, because after an error the watcher
/// would start again at the first page.
async fn send(client: Client, mut request: Request<Body>) -> kube::Result<Response<Body>> {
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

/// Returns the certificates of a PEM file, each in DER.
fn read_certificates(path: &Path) -> Result<Vec<Vec<u8>>, AccountFileError> {
    let pem = std::fs::read(path)?;
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        certificates.push(certificate?.to_vec());
    }
    if certificates.is_empty() {
        return Err(AccountFileError::NoCertificate);
    }
    Ok(certificates)
}

/// Returns the namespace of the service account in the directory `account`.
pub(super) fn namespace(account: &Path) -> Result<String, AccessError> {
    let path = account.join("namespace");
    match std::fs::read_to_string(&path) {
        Ok(text) if !text.trim().is_empty() => Ok(text.trim().to_owned()),
        Ok(_) => Err(AccessError::Account { path, reason: AccountFileError::Empty }),
        Err(error) => Err(AccessError::Account { path, reason: error.into() }),
    }
}

/// Waits for a request, for at most [`REQUEST_TIMEOUT`]. `action` completes the sentence "cannot …" in the
/// error.
pub(super) async fn request<T>(
    action: &str,
    response: impl Future<Output = kube::Result<T>>,
) -> Result<T, ApiError> {
    match timeout(REQUEST_TIMEOUT, response).await {
        Ok(response) => response.map_err(|error| ApiError::from_client(action, error)),
        Err(_elapsed) => Err(ApiError::timeout(action, REQUEST_TIMEOUT)),
    }
}

/// Writes `content` into an object that was read before. Returns [`ApiErrorKind::Conflict`] if the object has
/// changed since then. So only one of several agents fills an empty object.
pub(super) async fn fill<K>(api: &Api<K>, found: &K, mut content: Value) -> Result<(), ApiError>
where
    K: Resource + Clone + DeserializeOwned + std::fmt::Debug,
{
    let name = found.name_any();
    content["metadata"] = json!({ "resourceVersion": found.resource_version() });
    let patch = Patch::Merge(&content);
    request(&format!("fill {name}"), api.patch(&name, &PatchParams::default(), &patch)).await.map(drop)
}

/// Lists objects page by page, and calls `visit` for each. `action` is as for [`request`].
pub(super) async fn for_each<K: Clone + DeserializeOwned + std::fmt::Debug>(
    objects: Api<K>,
    action: &str,
    page_size: u32,
    mut visit: impl FnMut(K),
) -> Result<(), ApiError> {
    let mut parameters = ListParams::default().limit(page_size);
    loop {
        let page = request(action, objects.list(&parameters)).await?;
        for object in page.items {
            visit(object);
        }
        match page.metadata.continue_ {
            Some(token) if !token.is_empty() => parameters = parameters.continue_token(&token),
            Some(_) | None => return Ok(()),
        }
    }
}

#[cfg(test)]
pub(super) mod test_server;
#[cfg(test)]
mod tests;
