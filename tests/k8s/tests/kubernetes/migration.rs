//! Replaces Weave Net with an outage, under the same names. The image of Weave Net is not available offline. The
//! reference plugin `bridge` replaces it, with the names, devices, chains and files of Weave Net, and a DaemonSet that
//! only sleeps.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_k8s::cluster::{self, container, manifest};
use weave_k8s::http_client::{HTTP_PORT, http_get_from_host};
use weave_k8s::wait::{eventually, timeout_option};
use weave_k8s::{Cluster, Node, image};
use weave_netns::run_in_lab;

const NODES: [&str; 2] = ["node1", "node2"];
/// The arguments of kubectl that let weave replace Weave Net.
const CONSENT: &str = "-n kube-system set env daemonset/weave-net -c weave-init WEAVE_REPLACE_WEAVE_NET=true";

/// Creates the old network on a node with the range $1, like the init container and the agent of Weave Net.
const OLD_NETWORK: &str = r#"set -eu
cp /opt/cni/bin/bridge /opt/cni/bin/weave-plugin-2.8.1
ln -sf weave-plugin-2.8.1 /opt/cni/bin/weave-net
ln -sf weave-plugin-2.8.1 /opt/cni/bin/weave-ipam
mkdir -p /var/lib/weave && touch /var/lib/weave/weave-netdata.db
ip link add weave type bridge
ip link set weave up
ip link add vethwe-bridge type veth peer name vethwe-datapath
ip link set vethwe-bridge master weave up
ip link set vethwe-datapath up
ip link add vxlan-6784 type vxlan external dstport 6784
ip link set vxlan-6784 up
iptables -t nat -N WEAVE
iptables -t nat -A POSTROUTING -j WEAVE
iptables -t nat -A WEAVE -s 10.32.0.0/12 ! -d 10.32.0.0/12 -j MASQUERADE
iptables -N WEAVE-NPC
iptables -A WEAVE-NPC -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
iptables -A WEAVE-NPC -m set --match-set weave-all dst -j ACCEPT
iptables -I FORWARD -o weave -j DROP
iptables -I FORWARD -o weave -j WEAVE-NPC
cat > /etc/cni/net.d/10-weave.conflist.new <<END
{"cniVersion": "0.3.0", "name": "weave", "plugins": [
  {"name": "weave", "type": "weave-net", "hairpinMode": true, "bridge": "weave", "isGateway": true,
   "ipam": {"type": "host-local", "subnet": "$1", "dataDir": "/run/old-network"}},
  {"type": "portmap", "capabilities": {"portMappings": true}, "snat": true}]}
END
mv /etc/cni/net.d/10-weave.conflist.new /etc/cni/net.d/10-weave.conflist"#;

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_cluster_migrates_from_weave_net_and_one_node_back() {
    run_in_lab(|lab| {
        let cluster = Cluster::without_weave(lab, &NODES)?;
        for (node, range) in cluster.nodes().iter().zip(["10.32.0.0/16", "10.33.0.0/16"]) {
            node.host().ns()?.run("ipset create weave-all hash:net")?;
            node.run("bash", &["-c", OLD_NETWORK, "old", range])?;
        }
        cluster.kubectl().apply(&old_daemon_set().to_string())?;
        cluster.wait_ready().context("with the old network")?;
        cluster.kubectl().apply(&web().to_string())?;
        wait_for_web(&cluster)?;
        check_plain_manifest_is_refused(&cluster).with_context(|| cluster.diagnosis())?;
        let on_delete = r#"{"spec":{"updateStrategy":{"type":"OnDelete"}}}"#;
        cluster.kubectl().run(&["-n", "kube-system", "patch", "daemonset", "weave-net", "-p", on_delete])?;
        cluster.kubectl().apply(&with_on_delete_strategy(&manifest()?)?)?;
        cluster.kubectl().run(&CONSENT.split(' ').collect::<Vec<_>>())?;

        for name in NODES {
            cluster.kubectl().run(&["cordon", name])?;
            drain(&cluster, name)?;
            replace_agent(&cluster, name)?;
            // The agent responds, although the leftovers prevent pods from starting.
            let output =
                eventually("leftovers are removed", || cluster.weave(name, &["reset", "--weave-net"]))
                    .with_context(|| cluster.diagnosis())?;
            for word in
                ["vethwe-bridge", "vxlan-6784", "chain WEAVE-NPC", "ipset weave-all", "weave-netdata.db"]
            {
                ensure!(output.contains(word), "{word} was not removed on {name}: {output}");
            }
            let output = cluster.weave(name, &["reset", "--weave-net"])?;
            ensure!(output.contains("nothing to remove"), "{output}");
            check_new_network(&cluster, cluster.node(name)?)?;
            cluster.kubectl().run(&["uncordon", name])?;
            wait_for_web(&cluster)?;
        }
        check_all_pods_reach_each_other(&cluster)?;
        // After the last node, restore the update strategy of the manifest.
        cluster.install()?;
        cluster.wait_ready()?;
        migrate_back(&cluster, "node2")
    });
}

/// Applies the manifest as if it were an update of Weave Net. Checks that the rollout stops, and that the pods keep their network.
fn check_plain_manifest_is_refused(cluster: &Cluster) -> Result<()> {
    // A rollout replaces all pods at once that have not been ready for `minReadySeconds`.
    let wait = format!("-n kube-system rollout status daemonset/weave-net {}", timeout_option());
    cluster.kubectl().run(&wait.split(' ').collect::<Vec<_>>())?;
    cluster.install()?;
    eventually("the init container names the remedy", || {
        let agents = json!(cluster.agents()?).to_string();
        ensure!(agents.contains("Apply Weave Net's manifest again") && agents.contains(CONSENT), "{agents}");
        Ok(())
    })?;
    let agents = cluster.agents()?;
    let old = agents.iter().filter(|pod| pod["spec"]["initContainers"].is_null()).count();
    ensure!(old == NODES.len(), "{old} pods of Weave Net are left");
    for pod in cluster.kubectl().list(&["pods", "-l", "app=web"])? {
        let node = cluster.node(pod["spec"]["nodeName"].as_str().context("no node")?)?;
        let address = pod["status"]["podIP"].as_str().context("no address")?;
        http_get_from_host(node.host(), address, HTTP_PORT, "hostname")?;
        node.run("test", &["-L", "/opt/cni/bin/weave-net"]).context("the old plugin is replaced")?;
    }
    cluster.kubectl().apply(&old_daemon_set().to_string())?;
    cluster.wait_ready()
}

fn old_daemon_set() -> serde_json::Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": "weave-net", "namespace": "kube-system", "labels": {"name": "weave-net"}},
        "spec": {
            "minReadySeconds": 5,
            "selector": {"matchLabels": {"name": "weave-net"}},
            "template": {
                "metadata": {"labels": {"name": "weave-net"}},
                "spec": {
                    "hostNetwork": true,
                    "tolerations": [{"operator": "Exists"}],
                    "terminationGracePeriodSeconds": 0,
                    "containers": [
                        {"name": "weave", "image": image::TOOLS, "imagePullPolicy": "Never", "command": ["/bin/sleep", "1000000"]},
                        {"name": "weave-npc", "image": image::TOOLS, "imagePullPolicy": "Never", "command": ["/bin/sleep", "1000000"]},
                    ],
                },
            },
            "updateStrategy": {"type": "RollingUpdate"},
        },
    })
}

fn web() -> serde_json::Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {
            "replicas": 4,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"terminationGracePeriodSeconds": 0, "containers": [container()]},
            },
        },
    })
}

/// Returns the manifest with the update strategy of the procedure.
fn with_on_delete_strategy(manifest: &str) -> Result<String> {
    let (head, rest) = manifest.split_once("    type: RollingUpdate\n").context("no update strategy")?;
    let (_, tail) = rest.split_once("  template:\n").context("no template")?;
    Ok(format!("{head}    type: OnDelete\n  template:\n{tail}"))
}

fn wait_for_web(cluster: &Cluster) -> Result<()> {
    let wait = ["rollout", "status", "deployment/web", &timeout_option()];
    cluster.kubectl().run(&wait).map(drop).with_context(|| cluster.diagnosis())
}

fn drain(cluster: &Cluster, node: &str) -> Result<()> {
    let drain = ["drain", node, "--ignore-daemonsets", "--delete-emptydir-data", &timeout_option()];
    cluster.kubectl().run(&drain).map(drop).with_context(|| cluster.diagnosis())
}

/// Deletes the agent's pod on a node, so that the DaemonSet creates a new one.
fn replace_agent(cluster: &Cluster, node: &str) -> Result<()> {
    let on_node = format!("spec.nodeName={node}");
    let delete = ["-n", "kube-system", "delete", "pod", "--field-selector", &on_node, "-l", "name=weave-net"];
    cluster.kubectl().run(&delete).map(drop)
}

/// Checks that the new agent is ready, and that nothing of the old network is left.
fn check_new_network(cluster: &Cluster, node: &Node) -> Result<()> {
    eventually("the new agent is ready", || {
        let agents = cluster.agents()?;
        let agent = agents.iter().find(|pod| pod["spec"]["nodeName"] == node.name()).context("no agent")?;
        ensure!(cluster::condition(agent, "Ready") == Some("True"), "{}", agent["status"]);
        let network = node.run("cat", &["/etc/cni/net.d/10-weave.conflist"])?;
        ensure!(network.contains("cniVersions"), "{network}");
        Ok(())
    })
    .with_context(|| cluster.diagnosis())?;
    let agent = cluster.agent(node.name())?;
    let pod = agent["metadata"]["name"].as_str().context("no name")?;
    let script = format!("exec -n kube-system {pod} -c weave -- /home/weave/weave --local status peers");
    cluster.kubectl().run(&script.split(' ').collect::<Vec<_>>())?;
    let left =
        node.run("bash", &["-c", "iptables-save | grep WEAVE || true; ls /opt/cni/bin /var/lib/weave"])?;
    let words = ["WEAVE", "weave-plugin", "netdata"];
    ensure!(!words.iter().any(|word| left.contains(word)), "left on the node: {left}");
    Ok(())
}

fn check_all_pods_reach_each_other(cluster: &Cluster) -> Result<()> {
    let pods = cluster.kubectl().list(&["pods", "-l", "app=web"])?;
    let nodes: std::collections::BTreeSet<_> =
        pods.iter().map(|pod| pod["spec"]["nodeName"].to_string()).collect();
    ensure!(pods.len() == 4 && !nodes.is_empty(), "{} pods", pods.len());
    // A drained node has no pods, so create one on each node.
    let addresses = [cluster.create_pod("on-node1", "node1")?, cluster.create_pod("on-node2", "node2")?];
    for from in ["on-node1", "on-node2"] {
        for to in pods
            .iter()
            .filter_map(|pod| pod["status"]["podIP"].as_str())
            .chain(addresses.iter().map(String::as_str))
        {
            cluster.responding_pod(from, to, HTTP_PORT)?;
        }
    }
    cluster.kubectl().run(&["delete", "pod", "on-node1", "on-node2", "--wait"]).map(drop)
}

/// Returns a node to the old network, as in the last part of the procedure.
fn migrate_back(cluster: &Cluster, name: &str) -> Result<()> {
    let (kubectl, mut old) = (cluster.kubectl(), old_daemon_set());
    old["spec"]["updateStrategy"] = json!({"type": "OnDelete"});
    kubectl.apply(&old.to_string())?;
    kubectl.run(&["cordon", name])?;
    drain(cluster, name)?;
    replace_agent(cluster, name)?;
    let node = cluster.node(name)?;
    let output = node.reset(image::WEAVE)?;
    ensure!(output.contains("removed bridge weave") && output.contains("10-weave.conflist"), "{output}");
    node.host().ns()?.run("ipset create weave-all hash:net")?;
    node.run("bash", &["-c", OLD_NETWORK, "old", "10.33.0.0/16"])?;
    kubectl.run(&["uncordon", name])?;
    let address = cluster.create_pod("back", name)?;
    ensure!(address.starts_with("10.33."), "the pod has {address}");
    cluster.create_pod("stayed", "node1").map(drop)
}
