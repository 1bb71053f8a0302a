//! The API server can report one address for two pods. The former holder's rights must not pass to the new one,
//! whose namespace no policy selects.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::cluster::{self, Cluster};
use weave_k8s::http_client::{HTTP_PORT, with_port};
use weave_k8s::wait::eventually;
use weave_netns::{Lab, containerd, run_in_lab};

/// Has room for three nodes and three pods, so the next pod gets the first address that is freed.
const POD_CIDR: &str = "10.32.0.0/29";
/// The namespace of the new holder.
const OTHER: &str = "other";

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_address_of_a_lost_sandbox_gives_an_older_pod_no_rights() {
    run_in_lab(|lab| {
        let cluster = start(lab)?;
        let pods = Pods::start(&cluster)?;

        // Without the pause image, the kubelet cannot replace the sandbox.
        let node = cluster.node("node2")?;
        let ctr = |arguments: &[&str]| node.run("ctr", &[&["-n", "k8s.io"], arguments].concat());
        ctr(&["images", "rm", containerd::IMAGE])?;
        let friend = cluster.kubectl().get(&["pod", "friend"])?;
        let id = friend["status"]["containerStatuses"][0]["containerID"].as_str().context("no container")?;
        let info = ctr(&["containers", "info", id.trim_start_matches("containerd://")])?;
        let info: Value = serde_json::from_str(&info)?;
        let sandbox = info["Spec"]["annotations"]["io.kubernetes.cri.sandbox-id"].as_str();
        ctr(&["tasks", "kill", "--signal=KILL", sandbox.context("no sandbox")?])?;

        admit_strangers(&cluster)?;
        pods.check_stranger(&cluster)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_address_from_a_removed_peer_gives_an_older_pod_no_rights() {
    run_in_lab(|lab| {
        let cluster = start(lab)?;
        let pods = Pods::start(&cluster)?;
        cluster.node("node2")?.power_off()?;
        eventually("the peer is removed", || cluster.weave("node1", &["rmpeer", "--yes", "node2"]))?;

        admit_strangers(&cluster)?;
        pods.check_stranger(&cluster)?;

        // Announcements are not repeated, so the next agent has only the reports of the API server.
        let agent = cluster.agent("node1")?;
        cluster.kubectl().run(&["-n", "kube-system", "delete", "pod", cluster::name(&agent)])?;
        cluster.kubectl().run(&["delete", "networkpolicy", "server"])?;
        let stranger = pods.wait_for_stranger(&cluster)?;
        eventually("the new agent has no policy", || connect(&cluster, &stranger, &pods.server))?;
        cluster.kubectl().apply(&policy().to_string())?;
        eventually("the policy is in force again", || pods.check_stranger(&cluster))
    });
}

/// The addresses of the pods that fill the pod CIDR.
struct Pods {
    server: String,
    /// The only pod that the server admits.
    friend: String,
    /// Admits all pods.
    open: String,
}

impl Pods {
    fn start(cluster: &Cluster) -> Result<Self> {
        let server = cluster.create_pod("server", "node1")?;
        let open = cluster.create_pod("open", "node1")?;
        cluster.kubectl().apply(&policy().to_string())?;
        let friend = cluster.create_pod("friend", "node2")?;
        eventually("only the friend is admitted", || {
            cluster.responding_pod("friend", &server, HTTP_PORT)?;
            cluster.kubectl().ensure_dropped("open", &with_port(&server, HTTP_PORT))
        })?;
        Ok(Self { server, friend, open })
    }

    /// Waits until a pod of the other namespace runs with the friend's address, and returns its name.
    fn wait_for_stranger(&self, cluster: &Cluster) -> Result<String> {
        eventually("a stranger has the friend's address", || {
            let strangers = cluster.kubectl().list(&["-n", OTHER, "pods"])?;
            let holder = strangers.iter().find(|pod| pod["status"]["podIP"] == self.friend);
            let name = cluster::name(holder.with_context(|| format!("{strangers:?}"))?);
            connect(cluster, name, &self.open)?;
            Ok(name.to_owned())
        })
    }

    /// Checks that the server refuses the stranger, although the friend's object still has the same address.
    fn check_stranger(&self, cluster: &Cluster) -> Result<()> {
        let stranger = self.wait_for_stranger(cluster)?;
        let friend = cluster.kubectl().get(&["pod", "friend"])?["status"].take();
        ensure!(friend["podIP"] == self.friend && friend["phase"] == "Running", "{friend}");
        let result = connect(cluster, &stranger, &self.server);
        let is_dropped =
            result.as_ref().is_err_and(|error| format!("{error:#}").contains("connection timed out"));
        ensure!(is_dropped, "the stranger's connection should be dropped: {result:?}");
        Ok(())
    }
}

/// Starts a cluster with two strangers, which wait for a node. A removed peer frees two addresses: its own and the friend's.
fn start(lab: &Lab) -> Result<Cluster> {
    let cluster = Cluster::without_weave(lab, &["node1", "node2", "node3"])?;
    cluster.install_with(&[("IPALLOC_RANGE", POD_CIDR)])?;
    cluster.kubectl().run(&["create", "namespace", OTHER])?;
    cluster.wait_ready()?;
    for name in ["one", "two"] {
        let mut stranger = cluster::pod(name, "");
        stranger["metadata"]["namespace"] = json!(OTHER);
        stranger["spec"]["nodeSelector"] = json!({"strangers": "yes"});
        eventually("the namespace accepts pods", || cluster.kubectl().apply(&stranger.to_string()))?;
    }
    Ok(cluster)
}

fn admit_strangers(cluster: &Cluster) -> Result<()> {
    cluster.kubectl().run(&["label", "node", "node3", "strangers=yes"]).map(drop)
}

fn policy() -> Value {
    let app = |name: &str| json!({"matchLabels": {"app": name}});
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "server"},
        "spec": {"podSelector": app("server"), "ingress": [{"from": [{"podSelector": app("friend")}]}]},
    })
}

fn connect(cluster: &Cluster, stranger: &str, address: &str) -> Result<String> {
    let server = with_port(address, HTTP_PORT);
    cluster.kubectl().run(&["-n", OTHER, "exec", stranger, "--", "web", "connect", &server])
}
