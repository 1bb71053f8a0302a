//! Creates the client for the API server from the service account, and sends requests with time limits.

mod backoff;
mod dialer;
mod error;
mod transport;

use std::path::{Path, PathBuf};
use std::time::Duration;

use kube::api::{ListParams, Patch, PatchParams};
use kube::client::AuthError;
use kube::{Api, Client, Config, Resource, ResourceExt};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;
use weave_settings::KubernetesSettings;

pub(super) use backoff::{ApiBackoff, random_delay};
pub(super) use error::{ApiError, ApiErrorKind};
pub(super) use transport::CONNECT_TIMEOUT;

/// Maximum duration of one request. A slower API server counts as unreachable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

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
    transport::client(config, settings.proxy.clone()).map_err(|error| {
        if let kube::Error::Auth(AuthError::ReadTokenFile(error, path)) = error {
            return AccessError::Account { path, reason: error.into() };
        }
        AccessError::Tls(Box::new(error))
    })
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
