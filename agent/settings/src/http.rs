//! The options for the HTTP servers of the status and the metrics.

use std::collections::BTreeSet;

use clap::Args;

use crate::{DEFAULT_HTTP_ADDR, ListenAddress};

/// Status and metrics over HTTP.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Status and metrics")]
pub struct HttpSettings {
    /// Where to serve the status, read-only: IP:PORT, the path of a unix socket, or off
    #[arg(long, value_name = "ADDR", env = "WEAVE_HTTP_ADDR", default_value = DEFAULT_HTTP_ADDR)]
    pub http_addr: ListenAddress,

    /// Where to serve metrics for Prometheus: IP:PORT, the path of a unix socket, or off
    #[arg(long, value_name = "ADDR", env = "WEAVE_METRICS_ADDR", default_value = "127.0.0.1:6782")]
    pub metrics_addr: ListenAddress,
}

impl HttpSettings {
    /// Returns the TCP ports on which the agent listens.
    pub fn ports(&self) -> BTreeSet<u16> {
        let mut ports = BTreeSet::new();
        for address in [&self.http_addr, &self.metrics_addr] {
            if let ListenAddress::Tcp(address) = address {
                ports.insert(address.port());
            }
        }
        ports
    }
}
