//! Agents with a real API server but without kubelets. They are processes on hosts of the lab, and the test creates the
//! Nodes.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::{AgentOptions, Host, Lab};

use crate::ControlPlane;
use crate::cluster::manifest;
use crate::control_plane::{Families, OLDEST_API_SERVER};
use crate::wait::eventually;

/// Value of `--reclaim-after` in seconds.
pub const RECLAIM_AFTER: &str = "5";

/// An API server without controllers, and hosts for agents.
#[derive(Debug)]
pub struct Agents {
    pub plane: ControlPlane,
    pub hosts: Vec<Arc<Host>>,
}

impl Agents {
    /// Starts the API server and applies the manifest. Without controllers, the DaemonSet creates no pods.
    pub fn start(lab: &Lab, names: &[&str]) -> Result<Self> {
        let plane = ControlPlane::start(lab, names)?;
        plane.kubectl()?.apply(&manifest()?)?;
        Self::with_hosts(lab, plane, names)
    }

    /// Starts the API server of the oldest supported Kubernetes and applies the manifest.
    ///
    /// # Errors
    /// Returns an error unless that version refuses the two documents of the admission policy, and only those.
    pub fn start_oldest(lab: &Lab, names: &[&str]) -> Result<Self> {
        let plane = ControlPlane::start_with(lab, names, OLDEST_API_SERVER, Families::Ipv4)?;
        let kubectl = plane.kubectl()?;
        // The manifest's head asks for this change.
        let manifest = manifest()?.replace("maxUnavailable: 0\n      maxSurge: 10%", "maxUnavailable: 10%");
        let applied = kubectl.netns().finish(kubectl.command(&["apply", "-f", "-"]), &manifest)?;
        let errors: Vec<_> = applied.stderr.lines().filter(|line| !line.starts_with("ensure CRDs")).collect();
        let is_expected = |line: &&str| line.contains("no matches for kind \"ValidatingAdmissionPolicy");
        ensure!(errors.len() == 2 && errors.iter().all(is_expected), "{}", applied.output());
        Self::with_hosts(lab, plane, names)
    }

    fn with_hosts(lab: &Lab, plane: ControlPlane, names: &[&str]) -> Result<Self> {
        let hosts = names.iter().map(|name| lab.host(name)).collect::<Result<_>>()?;
        Ok(Self { plane, hosts })
    }

    /// Creates the Node of a host, as its kubelet would.
    pub fn create_node(&self, index: usize) -> Result<()> {
        let (host, kubectl) = (&self.hosts[index], self.plane.kubectl()?);
        let addresses = json!([{"type": "InternalIP", "address": host.address()}]);
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": host.name()},
            "status": {"addresses": addresses},
        });
        kubectl.post("/api/v1/nodes", &node).map(drop)
    }

    /// Returns the options that the manifest sets for the agent of a host.
    pub fn options(&self, index: usize) -> Result<AgentOptions> {
        self.options_with_grace(index, RECLAIM_AFTER)
    }

    /// Returns the same options with another value of `--reclaim-after`.
    pub fn options_with_grace(&self, index: usize, seconds: &str) -> Result<AgentOptions> {
        let account = self.hosts[index].folder().join("account");
        std::fs::create_dir_all(&account).context("creating the folder of the account")?;
        std::fs::copy(self.plane.ca_certificate(), account.join("ca.crt"))
            .context("copying the certificate")?;
        std::fs::write(account.join("namespace"), "kube-system").context("writing the namespace")?;
        let token = self.token(self.hosts[index].name())?;
        std::fs::write(account.join("token"), token).context("writing the token")?;
        let host = &self.hosts[index];
        Ok(AgentOptions::default()
            .flag("--kubernetes")
            .flag(&format!("--node-name={}", host.name()))
            .flag(&format!("--api-server={}", self.plane.url()))
            .flag(&format!("--service-account={}", account.display()))
            .flag(&format!("--reclaim-after={seconds}"))
            .flag(&format!("--cni-bin-dir={}", host.cni_bin_dir().display()))
            .flag(&format!("--cni-conf-dir={}", host.cni_conf_dir().display())))
    }

    /// Returns a token like the one in the agent's pod on a Node.
    pub fn token(&self, node: &str) -> Result<String> {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": format!("agent-of-{node}"), "namespace": "kube-system"},
            "spec": {
                "nodeName": node,
                "serviceAccountName": "weave-net",
                "automountServiceAccountToken": false,
                "containers": [{"name": "weave", "image": "none"}],
            },
        });
        self.plane.kubectl()?.apply(&pod.to_string())?;
        self.plane.account_token("kube-system", "weave-net", Some(&format!("agent-of-{node}")))
    }

    pub fn launch(&self, index: usize) -> Result<()> {
        self.hosts[index].launch(&self.options(index)?)
    }

    /// Creates all Nodes, starts all agents, and waits until they are ready and connected.
    pub fn launch_all(&self) -> Result<()> {
        for index in 0..self.hosts.len() {
            self.create_node(index)?;
        }
        // The first agent waits only some seconds for the others, so the slow calls of kubectl come before.
        let options: Vec<_> =
            (0..self.hosts.len()).map(|index| self.options(index)).collect::<Result<_>>()?;
        for (host, options) in self.hosts.iter().zip(&options) {
            host.launch(options)?;
        }
        for host in &self.hosts {
            self.wait_ready(host, self.hosts.len())?;
        }
        Ok(())
    }

    /// Waits until an agent is ready and reaches `owners` owners of addresses, including itself.
    pub fn wait_ready(&self, host: &Host, owners: usize) -> Result<()> {
        eventually(&format!("{} is ready and reaches {owners} owners", host.name()), || {
            let status = host.status(&[])?;
            ensure!(status["waiting_for"] == json!([]), "waiting for {}", status["waiting_for"]);
            let shares = status["ipam"]["shares"].as_array().context("no shares")?;
            let reachable = shares.iter().filter(|share| share["reachable"] == json!(true)).count();
            ensure!(shares.len() == owners && reachable == owners, "shares: {shares:?}");
            Ok(())
        })
    }

    pub fn annotation(&self, node: &str, key: &str) -> Result<Option<String>> {
        let found = self.plane.kubectl()?.get(&["node", node])?;
        Ok(found["metadata"]["annotations"][key].as_str().map(str::to_owned))
    }
}

/// Starts the agent of a machine outside the cluster. `command` is the output of `weave token`.
pub fn join_from_outside(machine: &Host, command: &str) -> Result<()> {
    let options = command.trim().strip_prefix("weave launch ").context("no command of `weave token`")?;
    machine.launch(&AgentOptions::secured().flags(&options.split(' ').collect::<Vec<_>>()))
}

/// Returns the number of addresses that each owner has, as the agent on `host` reports.
pub fn shares(host: &Host) -> Result<Vec<u64>> {
    let status = host.status(&[])?;
    let shares = status["ipam"]["shares"].as_array().context("no shares")?;
    Ok(shares.iter().filter_map(|share| share["addresses"].as_u64()).collect())
}

pub fn peer_name(host: &Host) -> Result<String> {
    host.status(&[])?["name"].as_str().map(str::to_owned).context("a status without a name")
}

/// Returns status and reason of a Node's condition.
pub fn condition(node: &Value, kind: &str) -> Option<(String, String)> {
    let found = node["status"]["conditions"].as_array()?.iter().find(|found| found["type"] == kind)?;
    Some((found["status"].as_str()?.to_owned(), found["reason"].as_str()?.to_owned()))
}

/// Returns the CustomResourceDefinition of ClusterNetworkPolicies, without the schema of the specification.
pub fn cluster_policy_definition() -> Value {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let version =
        json!({"name": "v1alpha2", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": "clusternetworkpolicies.policy.networking.k8s.io",
            "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"},
        },
        "spec": {
            "group": "policy.networking.k8s.io",
            "scope": "Cluster",
            "names": {"plural": "clusternetworkpolicies", "kind": "ClusterNetworkPolicy"},
            "versions": [version],
        },
    })
}
