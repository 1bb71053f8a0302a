//! A network that lets its nodes out only through an HTTP proxy with a password: Debian's tinyproxy.

use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, Result};

use crate::command::{self, ChildGuard};
use crate::host::Host;
use crate::lab::Lab;
use crate::wait::eventually;
use crate::{AgentOptions, Pair};

/// The agents' TCP port. The proxy connects only to it and to [`API_PORT`].
pub const TCP_PORT: u16 = 443;
/// The password of the proxy's user.
pub const PROXY_PASSWORD: &str = "open-sesame";
/// The port of a Kubernetes API server.
pub const API_PORT: u16 = 6443;
const PROXY_PORT: u16 = 3128;

/// A host with a running proxy. The proxy ends when this is dropped.
#[derive(Debug)]
pub struct Proxy {
    /// The proxy's host.
    pub host: Arc<Host>,
    _process: ChildGuard,
}

impl Proxy {
    /// Starts a proxy on a new host.
    pub fn start(lab: &Lab) -> Result<Self> {
        let host = lab.host("proxy")?;
        let file = host.folder().join("tinyproxy.conf");
        let settings = format!(
            "Port {PROXY_PORT}\nListen {}\nTimeout 600\nBasicAuth node {PROXY_PASSWORD}\nConnectPort {TCP_PORT}\nConnectPort {API_PORT}\n",
            host.address()
        );
        std::fs::write(&file, settings).context("writing the proxy's configuration")?;
        let mut command = command::line("tinyproxy -d -c");
        command.arg(file).stdout(Stdio::null());
        let process =
            ChildGuard(host.ns()?.start(command).context("is tinyproxy missing? run `make tools`")?);
        let address = SocketAddr::from((host.address(), PROXY_PORT));
        eventually("the proxy listens", || Ok(host.ns()?.enter(|| TcpStream::connect(address))??))?;
        Ok(Self { host, _process: process })
    }

    /// Returns the value of `HTTPS_PROXY`.
    pub fn url(&self) -> String {
        format!("http://node:{PROXY_PASSWORD}@{}:{PROXY_PORT}", self.host.address())
    }

    /// Starts a hub with a TCP port, and a node that joins it through this proxy. The node is the first of the pair.
    pub fn join_hub(&self, lab: &Lab, flags: &[&str]) -> Result<Pair> {
        let (hub, node) = (lab.host("hub")?, lab.host("node")?);
        Self::confine(lab, &node)?;
        hub.launch(&AgentOptions::secured().flag(&format!("--tcp-port={TCP_PORT}")).flags(flags))?;
        hub.wait_ready()?;
        let proxy = format!("--https-proxy={}", self.url());
        node.launch(&AgentOptions::joining(&hub.token()?).flag(&proxy).flags(flags))?;
        Pair::from_hosts(vec![node, hub])
    }

    /// Blocks all UDP from and to a node, and its own connections to the ports that the proxy allows, until [`Self::release`].
    pub fn confine(lab: &Lab, node: &Host) -> Result<()> {
        let node = node.address();
        let rules = format!(
            "ip saddr {node} ip protocol udp drop\nip daddr {node} ip protocol udp drop\nip saddr {node} tcp dport {{ {TCP_PORT}, {API_PORT} }} drop"
        );
        lab.add_rules("confined", &rules)
    }

    /// Reverts [`Self::confine`].
    pub fn release(lab: &Lab) -> Result<()> {
        lab.remove_rules("confined")
    }
}
