//! Which pod CIDR agents take that have no setting for it. The clusters have the objects of kind and k3s, but no kubelets.

use anyhow::{Result, ensure};
use serde_json::json;
use weave_k8s::agents::Agents;
use weave_k8s::cluster::manifest;
use weave_k8s::wait::eventually;
use weave_netns::program::Version;
use weave_netns::wait::until;
use weave_netns::{Host, run_in_lab};

/// Writes the two ConfigMaps as kubeadm does.
fn state_pod_cidrs(agents: &Agents, kube_proxy: &str, kubeadm: &str) -> Result<()> {
    for (name, key, text) in [
        ("kube-proxy", "config.conf", format!("kind: KubeProxyConfiguration\nclusterCIDR: {kube_proxy}\n")),
        ("kubeadm-config", "ClusterConfiguration", format!("networking:\n  podSubnet: {kubeadm}\n")),
    ] {
        let metadata = json!({"name": name, "namespace": "kube-system"});
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {key: text}});
        agents.plane.kubectl()?.apply(&object.to_string())?;
    }
    Ok(())
}

/// Creates a Node with its parts of the pod CIDRs, as the controller manager gives them out.
fn create_node_with(agents: &Agents, index: usize, parts: &[&str]) -> Result<()> {
    agents.create_node(index)?;
    let patch = json!({"spec": {"podCIDR": parts[0], "podCIDRs": parts}}).to_string();
    agents.plane.kubectl()?.run(&["patch", "node", agents.hosts[index].name(), "-p", &patch]).map(drop)
}

fn empty_the_config_map(agents: &Agents) -> Result<()> {
    let kubectl = agents.plane.kubectl()?;
    kubectl.run(&["-n", "kube-system", "delete", "configmap", "weave-net-universe"])?;
    kubectl.apply(&manifest()?).map(drop)
}

fn wait_for_pod_cidr(host: &Host, expected: &str) -> Result<()> {
    eventually(&format!("{} is ready with {expected}", host.name()), || {
        let status = host.status(&[])?;
        ensure!(status["waiting_for"] == json!([]), "{}", status["waiting_for"]);
        ensure!(status["ipam"]["range"] == expected, "{}", status["ipam"]["range"]);
        Ok(())
    })
}

/// Waits until the command of the startup probe fails with all these texts.
fn wait_for_refusal(host: &Host, texts: &[&str]) -> Result<()> {
    eventually(&format!("the startup probe names {texts:?}"), || {
        let probe = host.try_weave(&["prime", "--timeout=0"])?;
        ensure!(!probe.success() && texts.iter().all(|text| probe.stderr.contains(text)), "{probe:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn mesh_takes_the_stated_pod_cidr_and_keeps_it() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1", "node2"])?;
        let first = &agents.hosts[0];
        let second = &agents.hosts[1];
        state_pod_cidrs(&agents, "10.244.0.0/16", "10.1.0.0/16")?;
        agents.create_node(0)?;
        // This network overlaps only the default.
        first.ns()?.ip("route add 10.33.0.0/16 dev eth0")?;
        agents.launch(0)?;
        wait_for_refusal(first, &["kubeadm-config has 10.1.0.0/16", "IPALLOC_RANGE=10.244.0.0/16"])?;

        first.ns()?.ip("route add 10.244.9.0/24 dev eth0")?;
        state_pod_cidrs(&agents, "10.244.0.0/16", "fd00:10:244::/56,10.244.0.0/16")?;
        wait_for_refusal(first, &["10.244.9.0/24"])?;
        first.ns()?.ip("route del 10.244.9.0/24")?;
        wait_for_pod_cidr(first, "10.244.0.0/16")?;
        let settings = first.weave(&["settings"])?;
        let has_source =
            settings.lines().any(|line| line.contains("10.244.0.0/16") && line.contains("cluster"));
        ensure!(has_source, "{settings}");

        until(
            "the Node names the mesh",
            || agents.annotation("node1", "weave-net/universe"),
            Option::is_some,
        )?;
        first.stop_agent()?;
        empty_the_config_map(&agents)?;
        state_pod_cidrs(&agents, "10.1.0.0/16", "10.1.0.0/16")?;
        agents.create_node(1)?;
        agents.launch(1)?;
        wait_for_refusal(second, &["waiting for the agent of node1"])?;
        agents.launch(0)?;
        wait_for_pod_cidr(first, "10.244.0.0/16")?;
        wait_for_pod_cidr(second, "10.244.0.0/16")
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn nodes_alone_give_the_pod_cidr_also_after_a_reset_of_the_cluster() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1"])?;
        let host = &agents.hosts[0];
        create_node_with(&agents, 0, &["10.42.3.0/24"])?;
        agents.launch(0)?;
        wait_for_pod_cidr(host, "10.42.0.0/16")?;

        host.stop_agent()?;
        agents.plane.kubectl()?.run(&["delete", "node", "node1"])?;
        empty_the_config_map(&agents)?;
        create_node_with(&agents, 0, &["10.52.0.0/24", "fd00:52::/64"])?;
        agents.launch(0)?;
        wait_for_pod_cidr(host, "10.52.0.0/16")?;
        eventually("the status says how to turn IPv6 on", || {
            let warnings = host.status(&[])?["warnings"].to_string();
            ensure!(warnings.contains("WEAVE_IPV6_PREFIX=fd00:52::/64"), "{warnings}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn upgraded_mesh_keeps_its_pod_cidr_while_its_pods_run() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1"])?;
        let host = &agents.hosts[0];
        create_node_with(&agents, 0, &["10.244.0.0/24"])?;
        host.install(Version::Released, Version::Today)?;
        host.launch(&agents.options(0)?.range("10.48.0.0/12"))?;
        wait_for_pod_cidr(host, "10.48.0.0/12")?;
        let pod = host.pod("web")?;
        host.stop_agent()?;
        host.install(Version::Today, Version::Today)?;
        agents.launch(0)?;
        wait_for_pod_cidr(host, "10.48.0.0/12")?;

        host.stop_agent()?;
        std::fs::remove_dir_all(host.data_dir())?;
        empty_the_config_map(&agents)?;
        agents.launch(0)?;
        wait_for_refusal(host, &["the running pods", &pod.address().to_string()])
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn migration_leaves_the_pod_cidr_to_the_old_network() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1"])?;
        state_pod_cidrs(&agents, "10.244.0.0/16", "10.244.0.0/16")?;
        create_node_with(&agents, 0, &["10.244.0.0/24"])?;
        agents.hosts[0].launch(&agents.options(0)?.flag("--migrate-from=flannel"))?;
        wait_for_pod_cidr(&agents.hosts[0], "10.32.0.0/12")
    });
}
