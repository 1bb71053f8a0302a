//! Serves the agent's status over HTTP: status and report on one address, metrics for Prometheus on another.
//!
//! The servers receive only the status document, so they cannot change anything. Changes go through the control socket,
//! which only root can open. A web page in a browser on this machine must not read the document either (DNS rebinding).
//! So a request must name its host by an address or as `localhost`.
//!
//! Each server is one future that accepts connections until it is dropped. axum runs one task per connection. There are at
//! most [`listener::MAX_CONNECTIONS`], and [`listener::REQUEST_TIMEOUT`] and [`listener::IDLE_TIMEOUT`] close slow ones. So
//! clients cannot use up the agent's memory or file descriptors. The tasks may be cancelled at any moment.

mod listener;
pub(crate) mod metrics;
mod routes;
#[cfg(test)]
mod tests;

use std::io;

use listener::BoundedListener;

use crate::config::ListenAddress;
use crate::status::StatusReceiver;

/// Why a server cannot listen.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} for {purpose}: {error}; choose another address with {flag}, or `off`")]
pub(crate) struct BindError {
    address: ListenAddress,
    purpose: &'static str,
    flag: &'static str,
    error: io::Error,
}

/// The server of status and report.
#[derive(Debug)]
pub(crate) struct StatusServer(BoundedListener);

/// The server of metrics.
#[derive(Debug)]
pub(crate) struct MetricsServer(BoundedListener);

impl StatusServer {
    /// Starts to listen. Returns `None` if the address is `off`.
    ///
    /// # Errors
    /// Returns an error if the address is in use, not of this machine, or not allowed.
    pub(crate) fn bind(address: &ListenAddress) -> Result<Option<Self>, BindError> {
        Ok(bind(address, "status and report", "--http-addr")?.map(Self))
    }

    /// Returns the address of the listener.
    #[must_use]
    pub(crate) fn address(&self) -> &ListenAddress {
        self.0.address()
    }

    /// Serves requests until it is dropped.
    pub(crate) async fn serve(self, status: StatusReceiver) {
        tracing::info!("Listening for HTTP requests on {}", self.address());
        if matches!(self.address(), ListenAddress::Tcp(address) if !address.ip().is_loopback()) {
            tracing::warn!(
                "every host that can reach {} can read the status, with all peers and addresses",
                self.address()
            );
        }
        routes::serve(self.0, routes::status(status)).await;
    }
}

impl MetricsServer {
    /// Starts to listen. Returns `None` if the address is `off`.
    ///
    /// # Errors
    /// Returns an error if the address is in use, not of this machine, or not allowed.
    pub(crate) fn bind(address: &ListenAddress) -> Result<Option<Self>, BindError> {
        Ok(bind(address, "metrics", "--metrics-addr")?.map(Self))
    }

    /// Returns the address of the listener.
    #[must_use]
    pub(crate) fn address(&self) -> &ListenAddress {
        self.0.address()
    }

    /// Serves requests until it is dropped.
    pub(crate) async fn serve(self, status: StatusReceiver) {
        tracing::info!("Listening for metrics requests on {}", self.address());
        routes::serve(self.0, routes::metrics_only(status)).await;
    }
}

fn bind(
    address: &ListenAddress,
    purpose: &'static str,
    flag: &'static str,
) -> Result<Option<BoundedListener>, BindError> {
    BoundedListener::bind(address).map_err(|error| BindError {
        address: address.clone(),
        purpose,
        flag,
        error,
    })
}
