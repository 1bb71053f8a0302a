//! A complete cluster with weave, installed from its manifest.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde_json::{Value, json};
use weave_netns::program::Version;
use weave_netns::{Host, Lab, command};

use crate::control_plane::{API_SERVER, ControlPlane, Families, NEW_NODE};
use crate::image::{self, TOOLS};
use crate::kubectl::Kubectl;
use crate::node::{Node, ProxyMode};
use crate::programs::in_repository;
use crate::wait::eventually;

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/weave-daemonset.yaml");

/// The modes of kube-proxy on the first, second and third node.
pub const PROXY_MODES: [ProxyMode; 3] = [ProxyMode::Iptables, ProxyMode::Nftables, ProxyMode::Iptables];

/// A control plane and nodes. They stop when this is dropped.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    /// The archives that each node imports.
    images: Vec<PathBuf>,
    kubectl: Kubectl,
    plane: ControlPlane,
}

impl Cluster {
    /// Starts the control plane, and nodes that have the image of `make image`. Pods have no network yet.
    pub fn without_weave(lab: &Lab, names: &[&str]) -> Result<Self> {
        Self::with_images(lab, names, vec![image::weave(lab)?])
    }

    /// Like [`Self::without_weave`], and the nodes also have the image of the last release. Returns its manifest, too.
    pub fn with_release(lab: &Lab, names: &[&str]) -> Result<(Self, String)> {
        let folder = lab.scratch().join("release");
        fs::create_dir_all(&folder)?;
        let mut recipe = command::words(in_repository("tests/k8s/release-files.sh"), [&folder]);
        recipe.arg(Version::Released.number());
        command::succeed(recipe, "")?;
        let manifest = fs::read_to_string(folder.join("deploy/weave-daemonset.yaml"))?;
        Ok((Self::with_images(lab, names, vec![image::weave(lab)?, folder.join("release.tar")])?, manifest))
    }

    /// Starts the control plane, and nodes that have these archives and the images of test pods.
    pub fn with_images(lab: &Lab, names: &[&str], images: Vec<PathBuf>) -> Result<Self> {
        Self::around(ControlPlane::start(lab, names)?, lab, names, images)
    }

    /// Like [`Self::without_weave`], with these families.
    pub fn with_families(lab: &Lab, names: &[&str], families: Families) -> Result<Self> {
        let plane = ControlPlane::start_with(lab, names, API_SERVER, families)?;
        Self::around(plane, lab, names, vec![image::weave(lab)?])
    }

    /// Like [`Self::without_weave`], on hosts that exist already. `https_proxies` has the URL of a proxy for some of their names.
    pub fn on_hosts(lab: &Lab, hosts: &[Arc<Host>], https_proxies: &BTreeMap<&str, String>) -> Result<Self> {
        let names: Vec<_> = hosts.iter().map(|host| host.name()).collect();
        Self::start_nodes(
            ControlPlane::start(lab, &names)?,
            lab,
            hosts,
            vec![image::weave(lab)?],
            https_proxies,
        )
    }

    fn around(plane: ControlPlane, lab: &Lab, names: &[&str], images: Vec<PathBuf>) -> Result<Self> {
        let hosts = names.iter().map(|name| lab.host(name)).collect::<Result<Vec<_>>>()?;
        Self::start_nodes(plane, lab, &hosts, images, &BTreeMap::new())
    }

    fn start_nodes(
        plane: ControlPlane,
        lab: &Lab,
        hosts: &[Arc<Host>],
        mut images: Vec<PathBuf>,
        https_proxies: &BTreeMap<&str, String>,
    ) -> Result<Self> {
        plane.start_controllers()?;
        let kubectl = plane.kubectl()?;
        images.extend([image::tools(lab)?, weave_netns::containerd::image(lab)?]);
        let nodes = std::thread::scope(|scope| {
            let (plane, images) = (&plane, &images);
            let start = |(host, mode): (Arc<Host>, _)| {
                let https_proxy = https_proxies.get(host.name()).map_or("", String::as_str);
                scope.spawn(move || Node::start(host, plane, images, mode, https_proxy))
            };
            let threads: Vec<_> =
                hosts.iter().cloned().zip(PROXY_MODES.into_iter().cycle()).map(start).collect();
            threads.into_iter().map(join).collect::<Result<_>>()
        })?;
        let cluster = Self { nodes, images, kubectl, plane };
        eventually("the kubelets have registered", || {
            let found = cluster.kubectl.list(&["nodes"])?.len();
            ensure!(found == hosts.len(), "{found} nodes");
            // Pods need this account, which a controller creates after the namespace.
            cluster.kubectl.run(&["get", "serviceaccount", "default"]).map(drop)
        })
        .with_context(|| cluster.diagnosis())?;
        Ok(cluster)
    }

    /// Starts three nodes with weave, and waits until they are ready.
    pub fn start(lab: &Lab) -> Result<Self> {
        let cluster = Self::without_weave(lab, &["node1", "node2", "node3"])?;
        cluster.install()?;
        cluster.wait_ready()?;
        Ok(cluster)
    }

    /// Starts the node [`NEW_NODE`]. Does not wait until it has registered.
    pub fn add_node(&mut self, lab: &Lab) -> Result<()> {
        self.nodes.push(Node::start(
            lab.host(NEW_NODE)?,
            &self.plane,
            &self.images,
            ProxyMode::Nftables,
            "",
        )?);
        Ok(())
    }

    pub fn install(&self) -> Result<()> {
        self.install_with(&[])
    }

    /// Applies the manifest with additional environment variables for the agent.
    pub fn install_with(&self, variables: &[(&str, &str)]) -> Result<()> {
        let documents: Vec<_> =
            variables.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
        self.install_with_env(&documents)
    }

    /// Applies the manifest with additional entries in the agent's `env` list.
    pub fn install_with_env(&self, variables: &[Value]) -> Result<()> {
        let before = "            - name: NODE_NAME\n";
        let added: String = variables.iter().map(|it| format!("            - {it}\n")).collect();
        self.kubectl.apply(&manifest()?.replace(before, &(added + before))).map(drop)
    }

    /// Starts CoreDNS on `node1`, with the Service that the kubelets configure in pods.
    pub fn install_dns(&self) -> Result<()> {
        self.kubectl.apply(include_str!("coredns.yaml")).map(drop)
    }

    /// Deletes the manifest's objects, and waits until the agents have ended.
    pub fn uninstall(&self) -> Result<()> {
        self.kubectl.delete(&manifest()?)?;
        eventually("the agents have ended", || {
            let pods = self.kubectl.list(&["pods", "-n", "kube-system", "-l", "name=weave-net"])?;
            ensure!(pods.is_empty(), "{} are left", pods.len());
            Ok(())
        })
    }

    /// Waits until all nodes and agents are ready.
    pub fn wait_ready(&self) -> Result<()> {
        eventually("all nodes and agents are ready", || {
            let nodes = self.kubectl.list(&["nodes"])?;
            for node in &nodes {
                ensure!(
                    condition(node, "Ready") == Some("True"),
                    "{}: {}",
                    name(node),
                    node["status"]["conditions"]
                );
            }
            let agents = self.agents()?;
            ensure!(agents.len() == nodes.len(), "{} agents", agents.len());
            for agent in &agents {
                ensure!(condition(agent, "Ready") == Some("True"), "{}: {}", name(agent), agent["status"]);
            }
            self.nodes.iter().try_for_each(Node::ensure_running)
        })
        .with_context(|| self.diagnosis())
    }

    /// Returns the agents' pods, except those that end.
    pub fn agents(&self) -> Result<Vec<Value>> {
        let mut pods = self.kubectl.list(&["pods", "-n", "kube-system", "-l", "name=weave-net"])?;
        pods.retain(|pod| pod["metadata"]["deletionTimestamp"].is_null());
        Ok(pods)
    }

    /// Runs `weave` in the agent's pod on a node.
    pub fn weave(&self, node: &str, arguments: &[&str]) -> Result<String> {
        let agent = self.agent(node)?;
        self.kubectl.run(
            &[&["exec", "-n", "kube-system", name(&agent), "-c", "weave", "--", "weave"], arguments].concat(),
        )
    }

    /// Kills the agent's container on a node, as soon as one runs. The kubelet starts it again.
    pub fn kill_agent(&self, node: &str) -> Result<()> {
        eventually("the agent is killed", || {
            let agent = self.agent(node)?;
            let id =
                agent["status"]["containerStatuses"][0]["containerID"].as_str().context("no container")?;
            let kill =
                ["-n", "k8s.io", "tasks", "kill", "--signal=KILL", id.trim_start_matches("containerd://")];
            self.node(node)?.run("ctr", &kill).map(drop)
        })
    }

    /// Returns the pod of the agent on a node.
    pub fn agent(&self, node: &str) -> Result<Value> {
        self.agents()?
            .into_iter()
            .find(|pod| pod["spec"]["nodeName"] == node)
            .context("the node has no agent")
    }

    /// Creates a pod with an HTTP server on a node. Returns its address.
    pub fn create_pod(&self, name: &str, node: &str) -> Result<String> {
        self.kubectl.apply(&pod(name, node).to_string())?;
        self.pod_address(name)
    }

    /// Waits until a pod is ready. Returns its address.
    pub fn pod_address(&self, pod: &str) -> Result<String> {
        eventually(&format!("{pod} is ready"), || {
            let pod = self.kubectl.get(&["pod", pod])?;
            ensure!(condition(&pod, "Ready") == Some("True"), "{}", pod["status"]);
            pod["status"]["podIP"].as_str().map(str::to_owned).context("no address")
        })
        .with_context(|| self.diagnosis())
    }

    /// Runs a shell script in a pod. Returns its output.
    pub fn shell(&self, pod: &str, script: &str) -> Result<String> {
        self.kubectl.run(&["exec", pod, "--", "sh", "-c", script])
    }

    /// Returns kubectl with administrator rights.
    pub const fn kubectl(&self) -> &Kubectl {
        &self.kubectl
    }

    pub const fn plane(&self) -> &ControlPlane {
        &self.plane
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn node(&self, name: &str) -> Result<&Node> {
        match self.nodes.iter().find(|node| node.name() == name) {
            Some(node) => Ok(node),
            None => bail!("no node {name}"),
        }
    }

    /// Returns the state and the logs for the message of a failed test.
    pub fn diagnosis(&self) -> String {
        let mut parts = vec![self.kubectl.diagnosis(), self.plane.diagnosis()];
        parts.extend(self.nodes.iter().map(Node::diagnosis));
        parts.join("\n")
    }
}

/// Waits for a thread, and returns its result.
pub fn join<T>(thread: std::thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread panicked"))?
}

/// Returns the manifest under test.
pub fn manifest() -> Result<String> {
    fs::read_to_string(MANIFEST).with_context(|| format!("reading {MANIFEST}"))
}

/// Returns the document of a pod with an HTTP server on a node.
pub fn pod(name: &str, node: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "nodeName": node,
            "terminationGracePeriodSeconds": 0,
            "containers": [container()],
        },
    })
}

/// Returns the document of a container with an HTTP server.
pub fn container() -> Value {
    json!({
        "name": "web",
        "image": TOOLS,
        "imagePullPolicy": "Never",
        "ports": [{"name": "http", "containerPort": 8080}],
        "readinessProbe": {"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 1},
    })
}

/// Returns the status of a condition.
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a str> {
    let conditions = object["status"]["conditions"].as_array()?;
    conditions.iter().find(|condition| condition["type"] == kind)?["status"].as_str()
}

pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}
