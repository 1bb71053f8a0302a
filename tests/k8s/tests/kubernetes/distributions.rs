//! One unchanged manifest works in clusters that were not made for it.
//!
//! kubeadm makes each cluster, with the CIDRs, the CNI plugins and the ConfigMaps of a distribution.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_k8s::cluster::{condition, manifest, pod};
use weave_k8s::http_client::http_get_from_host;
use weave_k8s::kubeadm::KubeadmCluster;
use weave_k8s::wait::{eventually, timeout_option};
use weave_netns::program::Version;
use weave_netns::run_in_lab;

const HOST_PORT: u16 = 8888;

fn in_cluster(networking: &str, check: impl FnOnce(&mut KubeadmCluster) -> Result<()>) {
    run_in_lab(|lab| {
        let mut cluster = KubeadmCluster::start(lab, &["node1"], Version::Released.number(), networking)?;
        check(&mut cluster).with_context(|| cluster.diagnosis())
    });
}

fn on_all_nodes(cluster: &KubeadmCluster, script: &str) -> Result<()> {
    cluster.machines.iter().try_for_each(|machine| machine.userland.run("bash", &["-ec", script]).map(drop))
}

fn kubectl(cluster: &KubeadmCluster, line: &str) -> Result<String> {
    cluster.kubectl.run(&Vec::from_iter(line.split(' ')))
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_manifest_fits_kubeadm_without_a_pod_cidr() {
    in_cluster("{}", |cluster| {
        check_manifest(cluster, "10.32.0.0/12")?;
        check_other_cni_dirs(cluster)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_manifest_fits_kind() {
    in_cluster("{podSubnet: 10.244.0.0/16, serviceSubnet: 10.96.0.0/16}", |cluster| {
        on_all_nodes(cluster, "rm /opt/cni/bin/{bandwidth,bridge}")?;
        check_manifest(cluster, "10.244.0.0/16")?;
        on_all_nodes(cluster, "[ \"$(cksum < /opt/cni/bin/portmap)\" = \"$(cksum < /usr/lib/cni/portmap)\" ]")
            .context("the node's own portmap is replaced")
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_manifest_fits_k3s() {
    in_cluster("{podSubnet: 10.42.0.0/16, serviceSubnet: 10.43.0.0/16}", |cluster| {
        on_all_nodes(cluster, "rm -r /opt/cni")?;
        eventually("kube-proxy runs on all nodes", || {
            on_all_nodes(cluster, "iptables-save | grep KUBE-SVC")
        })?;
        kubectl(cluster, "-n kube-system delete configmap kube-proxy kubeadm-config")?;
        check_manifest(cluster, "10.42.0.0/16")?;
        kubectl(cluster, "delete pods --all")?;
        kubectl(cluster, "weave uninstall --yes")?;
        on_all_nodes(cluster, "ls /opt/cni/bin >&2; rmdir /opt/cni/bin").context("plugins are left")
    });
}

/// Checks a Service with its client's address, a hostPort and a policy.
fn check_manifest(cluster: &KubeadmCluster, pod_cidr: &str) -> Result<()> {
    cluster.kubectl.apply(&manifest()?)?;
    let mut server = pod("server", "node1");
    server["spec"]["containers"][0]["ports"][0]["hostPort"] = json!(HOST_PORT);
    for object in [server, pod("client", "control"), pod("stranger", "control")] {
        cluster.kubectl.apply(&object.to_string())?;
    }
    kubectl(cluster, &format!("wait pods --all --for=condition=Ready {}", timeout_option()))?;
    kubectl(cluster, &format!("-n kube-system rollout status daemonset/weave-net {}", timeout_option()))?;
    let settings = kubectl(cluster, "weave settings")?;
    ensure!(settings.contains(pod_cidr), "{settings}");

    kubectl(cluster, "expose pod server --port=8080")?;
    let service = kubectl(cluster, "get service server --output=jsonpath={.spec.clusterIP}")?;
    let request = |from: &str| kubectl(cluster, &format!("exec {from} -- web get {service}:8080 /clientip"));
    for name in ["client", "stranger"] {
        let seen = eventually("the Service responds", || request(name))?;
        let own = kubectl(cluster, &format!("get pod {name} --output=jsonpath={{.status.podIP}}"))?;
        ensure!(seen.trim() == own, "the server sees {own} as {seen}");
    }

    let node = cluster.machines[1].host.address().to_string();
    let name = http_get_from_host(&cluster.machines[0].host, &node, HOST_PORT, "hostname")?;
    ensure!(name.trim() == "server", "{name} responds at the hostPort");

    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "only-client"},
        "spec": {
            "podSelector": {"matchLabels": {"app": "server"}},
            "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "client"}}}]}],
        },
    });
    cluster.kubectl.apply(&policy.to_string())?;
    eventually("the policy applies", || {
        cluster.kubectl.ensure_dropped("stranger", &format!("{service}:8080"))
    })?;
    request("client")?;
    kubectl(cluster, "weave check").map(drop)
}

/// Moves the runtime's directories as Debian and MicroK8s do, and follows the advice of the Node.
fn check_other_cni_dirs(cluster: &mut KubeadmCluster) -> Result<()> {
    let mut edited = manifest()?;
    for (name, usual, other, advice) in [
        ("bin", "/opt/cni/bin", "/opt/other-cni", "cni.binDir=/opt/other-cni"),
        ("conf", "/etc/cni/net.d", "/etc/other-cni", "cni.confDir"),
    ] {
        cluster.machines[1].move_cni_dir(usual, other)?;
        cluster.kubectl.apply(&pod(name, "node1").to_string())?;
        eventually("the Node names the chart's value", || {
            let node = cluster.kubectl.get(&["node", "node1"])?;
            let conditions = node["status"]["conditions"].to_string();
            ensure!(
                condition(&node, "WeaveReady") == Some("False") && conditions.contains(advice),
                "{conditions}"
            );
            Ok(())
        })?;
        edited = edited.replace(&format!(" path: {usual}"), &format!(" path: {other}"));
        cluster.kubectl.apply(&edited)?;
        kubectl(cluster, &format!("wait pod {name} --for=condition=Ready {}", timeout_option()))?;
        kubectl(cluster, &format!("wait node node1 --for=condition=WeaveReady {}", timeout_option()))?;
    }
    Ok(())
}
