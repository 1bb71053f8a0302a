//! HTTP requests to pods, nodes and Services from anywhere in the cluster.

use anyhow::{Context as _, Result};
use weave_netns::{Host, command};

use crate::cluster::Cluster;

/// Port of the HTTP server in pods.
pub const HTTP_PORT: u16 = 8080;

impl Cluster {
    fn http_get(&self, from: &str, server: &str, path: &str) -> Result<String> {
        let response = self.kubectl().run(&["exec", from, "--", "web", "get", server, path]);
        Ok(response.with_context(|| format!("pod {from} requests {server}{path}"))?.trim_end().to_owned())
    }

    /// Returns the name of the pod that responds at the address or name.
    pub fn responding_pod(&self, from: &str, address: &str, port: u16) -> Result<String> {
        self.http_get(from, &with_port(address, port), "/hostname")
    }

    /// Returns the source address of `from` that the server at the address sees.
    pub fn source_address(&self, from: &str, address: &str, port: u16) -> Result<String> {
        self.http_get(from, &with_port(address, port), "/clientip")
    }

    pub fn service_address(&self, name: &str) -> Result<String> {
        let service = self.kubectl().get(&["service", name])?;
        service["spec"]["clusterIP"].as_str().map(str::to_owned).context("a Service without address")
    }
}

/// Requests `path` from a host: `hostname` of the responding pod, or `clientip` as the pod sees it.
pub fn http_get_from_host(host: &Host, address: &str, port: u16, path: &str) -> Result<String> {
    let url = format!("http://{}/{path}", with_port(address, port));
    let response = host.ns()?.succeed(command::words("curl", ["-sS", "-m", "5", &url]), "");
    response.with_context(|| format!("host {} requests {url}", host.name()))
}

/// Joins a name or an address with a port.
pub fn with_port(address: &str, port: u16) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}
