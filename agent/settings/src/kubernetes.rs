//! Settings for Kubernetes.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{ArgAction, Args};
use weave_links::ProxySettings;
use weave_topology::Target;

use super::values::{
    List, Networks, ValueError, list_items, parse_host_name, parse_lenient_switch, parse_peer, parse_seconds,
    parse_trimmed,
};

/// The directory of a pod's service account.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const HTTPS_PORT: u16 = 443;

/// Settings for Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Kubernetes")]
pub struct KubernetesSettings {
    /// Get the peers, the mesh secret and the initial allocation from the Kubernetes API
    ///
    /// The agent also reports when pods can be attached. The peers are the Nodes. The mesh secret is in the
    /// Secret weave-net-secret, which the first agent fills in, unless --secret-file is given. The ConfigMap
    /// weave-net-universe decides the initial allocation. An agent that has addresses starts and runs without
    /// the API server.
    #[arg(long)]
    pub kubernetes: bool,

    /// Join the mesh of a Kubernetes cluster as an external node
    ///
    /// The machine keeps its addresses while it is offline, until `weave rmpeer` on a Node removes it. In a
    /// cluster, `weave token` prints this option, and its token implies it. The machine remembers it until
    /// `weave reset`.
    #[arg(long, env = "WEAVE_OUTSIDE_CLUSTER", action = ArgAction::SetTrue, value_parser = parse_lenient_switch)]
    pub outside_cluster: bool,

    /// The name of this Node
    #[arg(long, value_name = "NAME", env = "NODE_NAME", value_parser = parse_host_name)]
    node_name: Option<String>,

    /// The Node's name in Weave Net's manifest. Used if NODE_NAME is not set.
    #[arg(long, value_name = "NAME", env = "HOSTNAME", hide = true, value_parser = parse_host_name)]
    hostname: Option<String>,

    /// Peers to connect to instead of the Nodes, separated by spaces or commas
    #[arg(long, value_name = "PEERS", env = "KUBE_PEERS", default_value = "", hide_default_value = true)]
    pub kube_peers: TargetList,

    /// The API server [default: https:// and KUBERNETES_SERVICE_HOST, KUBERNETES_SERVICE_PORT]
    #[arg(long, value_name = "URL", value_parser = parse_trimmed::<String>)]
    api_server: Option<String>,

    /// Set by the kubelet. The manifest can set it to an address that works without kube-proxy.
    #[arg(long, value_name = "HOST", env = "KUBERNETES_SERVICE_HOST", hide = true, value_parser = parse_host_name)]
    kubernetes_service_host: Option<String>,

    /// Set by the kubelet. The manifest can set it to an address that works without kube-proxy.
    #[arg(long, value_name = "PORT", env = "KUBERNETES_SERVICE_PORT", hide = true,
          value_parser = parse_trimmed::<NonZeroU16>)]
    kubernetes_service_port: Option<NonZeroU16>,

    /// Directory with the service account's files token, ca.crt and namespace
    #[arg(long, value_name = "DIR", default_value = SERVICE_ACCOUNT)]
    pub service_account: PathBuf,

    /// Seconds after which the addresses of a deleted Node's peer go to another one
    #[arg(long, value_name = "SECONDS", env = "WEAVE_RECLAIM_AFTER", default_value = "600",
          value_parser = |text: &str| parse_seconds(text).map(Duration::from_secs))]
    pub reclaim_after: Duration,

    /// The Nodes through which all hosts in their network may route packets to pods: NAME,…
    #[arg(long, value_name = "NAMES", env = "WEAVE_GATEWAY_NODES", value_parser = parse_node_names)]
    pub(crate) gateway_nodes: Option<List<String>>,

    /// The networks that may route packets to pods through any Node: CIDR,…
    ///
    /// A control plane that is not a Node needs this to call webhooks. At most 64 networks.
    #[arg(long, value_name = "CIDRS", env = "WEAVE_GATEWAY_CLIENTS")]
    pub(crate) gateway_clients: Option<Networks>,

    /// Enforce network policies
    ///
    /// Switch it off if another policy engine enforces them.
    #[arg(long, value_name = "SWITCH", env = "EXPECT_NPC", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_value = "true", default_missing_value = "true", value_parser = parse_lenient_switch)]
    pub expect_npc: bool,

    /// Directory in which the container runtime looks for CNI plugins
    #[arg(long, value_name = "DIR", env = "WEAVE_CNI_PLUGIN_DIR", default_value = "/opt/cni/bin")]
    pub cni_bin_dir: PathBuf,

    /// Directory in which the container runtime looks for CNI configurations
    ///
    /// The agent writes 10-weave.conflist there once it is ready.
    #[arg(long, value_name = "DIR", env = "WEAVE_CNI_CONF_DIR", default_value = "/etc/cni/net.d")]
    pub cni_conf_dir: PathBuf,

    /// The proxy for an API server that does not answer directly. [`crate::resolve`] copies it from
    /// `--https-proxy`.
    #[arg(skip)]
    pub proxy: ProxySettings,
}

fn parse_node_names(text: &str) -> Result<List<String>, Infallible> {
    list_items(text).map(parse_host_name).collect()
}

/// A list of peers in one text.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TargetList(pub Vec<Target>);

impl FromStr for TargetList {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        list_items(text).map(parse_peer).collect::<Result<_, _>>().map(Self)
    }
}

impl KubernetesSettings {
    /// Returns true for a machine outside the cluster. A Node is never one.
    pub const fn is_outside(&self) -> bool {
        self.outside_cluster && !self.kubernetes
    }

    /// Returns the name of this Node, if it is known.
    pub fn node_name(&self) -> Option<&str> {
        self.node_name.as_deref().or(self.hostname.as_deref())
    }

    /// Returns the URL of the API server. `None` if neither an option nor the kubelet names it.
    pub fn api_server(&self) -> Option<String> {
        if self.api_server.is_some() {
            return self.api_server.clone();
        }
        let host = self.kubernetes_service_host.as_deref()?;
        let port = self.kubernetes_service_port.map_or(HTTPS_PORT, NonZeroU16::get);
        // `SocketAddr` puts an IPv6 address in brackets. A host that is no address is a DNS name.
        Some(match host.parse::<IpAddr>() {
            Ok(address) => format!("https://{}", SocketAddr::new(address, port)),
            Err(_) => format!("https://{host}:{port}"),
        })
    }
}
