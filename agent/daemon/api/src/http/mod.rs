//! Serves the agent's status over HTTP: status, report and web pages on one address, metrics for Prometheus on another.
//!
//! The servers receive only the status document and the flow log, so they cannot change anything. Changes go through the
//! control socket, which only root can open. A foreign web page in a browser on this machine must not read the document
//! (DNS rebinding), so a request must name its host by an address or as `localhost`. The flow log also needs the
//! [access key](weave_settings::access_key).
//!
//! Each server is one future that accepts connections until it is dropped. axum runs one task per connection. There are at
//! most [`listener::MAX_CONNECTIONS`], and [`listener::REQUEST_TIMEOUT`] and [`listener::IDLE_TIMEOUT`] close slow ones, so
//! clients cannot use up the agent's memory or file descriptors. The tasks may be cancelled at any moment.

mod addresses;
mod filters;
mod listener;
mod map;
pub mod metrics;
mod page;
mod response;
mod routes;
#[cfg(test)]
mod tests;

use std::io;
use std::time::Duration;

use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::{HttpSettings, ListenAddress};
use weave_status::StatusReceiver;

use listener::BoundedListener;
pub use map::MapSource;

/// Time between two attempts to listen.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why a server cannot listen.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on {address} for {}: {error}; choose another address with {}, or `off`",
    content.purpose(),
    content.flag()
)]
pub struct BindError {
    address: ListenAddress,
    content: Content,
    error: io::Error,
}

impl BindError {
    /// Returns whether this is the server that answers the probes of Kubernetes.
    pub const fn is_of_status(&self) -> bool {
        matches!(self.content, Content::Status)
    }

    /// Tries again until the server listens, and warns meanwhile. The node's own address in the pod CIDR, for
    /// example, exists only once the agent has created the bridge.
    pub async fn retry(self, notes: &Notes) -> HttpServer {
        let kind = if self.is_of_status() { ProblemKind::StatusAddress } else { ProblemKind::MetricsAddress };
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            let bound = HttpServer::bind(self.content, &self.address);
            notes.set(kind, bound.as_ref().err().map(ToString::to_string));
            if let Ok(Some(server)) = bound {
                return server;
            }
        }
    }
}

/// What a server offers.
#[derive(Debug, Clone, Copy)]
enum Content {
    Status,
    Metrics,
}

impl Content {
    const fn purpose(self) -> &'static str {
        match self {
            Self::Status => "status and report",
            Self::Metrics => "metrics",
        }
    }

    const fn flag(self) -> &'static str {
        match self {
            Self::Status => "--http-addr",
            Self::Metrics => "--metrics-addr",
        }
    }
}

/// A server that listens, but does not answer yet.
#[derive(Debug)]
pub struct HttpServer {
    listener: BoundedListener,
    content: Content,
}

impl HttpServer {
    /// Opens the servers of the status and of the metrics, except those whose address is `off`.
    ///
    /// An error stands for a server whose address is in use, not of this machine, or not allowed.
    pub fn bind_all(settings: &HttpSettings) -> Vec<Result<Self, BindError>> {
        let servers = [(Content::Status, &settings.http_addr), (Content::Metrics, &settings.metrics_addr)];
        servers
            .into_iter()
            .filter_map(|(content, address)| Self::bind(content, address).transpose())
            .collect()
    }

    fn bind(content: Content, address: &ListenAddress) -> Result<Option<Self>, BindError> {
        let listener = BoundedListener::bind(address).map_err(|error| BindError {
            address: address.clone(),
            content,
            error,
        })?;
        Ok(listener.map(|listener| Self { listener, content }))
    }

    /// Serves requests until it is dropped.
    pub async fn serve(self, status: StatusReceiver, map_source: MapSource) {
        let address = self.listener.address();
        let routes = match self.content {
            Content::Status => {
                tracing::info!("Listening for HTTP requests on {address}");
                if matches!(address, ListenAddress::Tcp(address) if !address.ip().is_loopback()) {
                    tracing::warn!(
                        "every host that can reach {address} can read the status, with all peers and addresses"
                    );
                }
                routes::status(status, map_source)
            }
            Content::Metrics => {
                tracing::info!("Listening for metrics requests on {address}");
                routes::metrics_only(status)
            }
        };
        if let Err(error) = axum::serve(self.listener, routes).await {
            tracing::error!(%error, "HTTP server failed");
        }
    }
}
