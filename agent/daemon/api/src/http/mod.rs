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

use weave_settings::{HttpSettings, ListenAddress};
use weave_status::StatusReceiver;

use listener::BoundedListener;
pub use map::MapSource;

/// Why a server cannot listen.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} for {purpose}: {error}; choose another address with {flag}, or `off`")]
pub struct BindError {
    address: ListenAddress,
    purpose: &'static str,
    flag: &'static str,
    error: io::Error,
}

/// What a server offers.
#[derive(Debug, Clone, Copy)]
enum Content {
    Status,
    Metrics,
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
    /// # Errors
    /// Returns an error if an address is in use, not of this machine, or not allowed.
    pub fn bind_all(settings: &HttpSettings) -> Result<Vec<Self>, BindError> {
        let status = Self::bind(Content::Status, &settings.http_addr)?;
        let metrics = Self::bind(Content::Metrics, &settings.metrics_addr)?;
        Ok(status.into_iter().chain(metrics).collect())
    }

    fn bind(content: Content, address: &ListenAddress) -> Result<Option<Self>, BindError> {
        let (purpose, flag) = match content {
            Content::Status => ("status and report", "--http-addr"),
            Content::Metrics => ("metrics", "--metrics-addr"),
        };
        let listener = BoundedListener::bind(address).map_err(|error| BindError {
            address: address.clone(),
            purpose,
            flag,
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
