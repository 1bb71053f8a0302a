//! Routes through other Nodes, with the values and the ConfigMap of docs/tasks/routes.md.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::Cluster;
use weave_k8s::cluster::{condition, pod};
use weave_k8s::control_plane::API_SERVICE;
use weave_k8s::http_client::HTTP_PORT;
use weave_k8s::programs::in_repository;
use weave_k8s::wait::eventually;
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Probe, Server};
use weave_netns::{Lab, run_in_lab};

const PAGE: &str = include_str!("../../../../docs/tasks/routes.md");

/// Returns the page's block of YAML that begins with this text.
fn example(start: &str) -> Result<&'static str> {
    let mut blocks = PAGE.split("```").filter_map(|block| block.strip_prefix("yaml\n"));
    blocks.find(|block| block.starts_with(start)).with_context(|| format!("no example begins with {start}"))
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_routes_of_the_chart_and_of_a_config_map_apply_without_restart() {
    run_in_lab(|lab| {
        let cluster = Cluster::without_weave(lab, &["node1", "edge-1", "edge-2"])?;
        check_routes(lab, &cluster).with_context(|| cluster.diagnosis())
    });
}

fn check_routes(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let kubectl = cluster.kubectl();
    let partner = SocketAddr::new(OUTSIDE.parse()?, 443);
    let _server = Server::start_at(lab.underlay(), "partner", partner)?;
    let source_of = |client: &Netns| -> Result<&str> {
        let seen = probe::ask_tcp(client, partner)?.client.ip();
        let node = cluster.nodes().iter().find(|node| IpAddr::from(node.host().address()) == seen);
        Ok(node.with_context(|| format!("the partner sees {seen}"))?.name())
    };
    let wait_source = |client: &Netns, node: &str| {
        eventually(&format!("the partner sees {node}"), || {
            let seen = source_of(client)?;
            ensure!(seen == node, "it sees {seen}");
            Ok(())
        })
    };

    let values = lab.scratch().join("values.yaml").display().to_string();
    std::fs::write(&values, example("routes:")?)?;
    let chart = in_repository("deploy/chart").display().to_string();
    let helm = cluster.plane().helm()?;
    let release = ["upgrade", "--install", "weave-net", &chart, "--namespace=kube-system", "--reset-values"];
    helm.run(&release)?;
    cluster.wait_ready()?;
    let web_address = cluster.create_pod("web", "node1")?;
    let web = cluster.node("node1")?.pod_namespace(&web_address)?;
    let api = start_billing_pod(cluster)?;
    wait_source(&api, "node1")?;
    let starts = agent_starts(cluster)?;

    helm.run(&[&release[..], &["--values", &values]].concat())?;
    wait_source(&api, "edge-1")?;
    ensure!(source_of(&web)? == "node1", "another namespace takes the route");
    Probe::connect(&api, SocketAddr::new(API_SERVICE.parse()?, 443)).reply()?;
    Probe::connect(&api, SocketAddr::new(web_address.parse()?, HTTP_PORT)).reply()?;
    let refusal =
        cluster.weave("node1", &["route", "add", "default", "--via=edge-1"]).err().context("no refusal")?;
    ensure!(format!("{refusal:#}").contains("set the chart's value `routes`"), "{refusal:#}");

    helm.run(&[&release[..], &["--set-json", "routes=[]"]].concat())?;
    wait_source(&api, "node1")?;
    let config_map = example("apiVersion:")?;
    kubectl.apply(&config_map.replace("edge-1, edge-2", "edge-2"))?;
    wait_source(&api, "edge-2")?;

    // A mistake changes nothing.
    kubectl.apply(&config_map.replace("to: default", "to: 10.33.0.0/16"))?;
    eventually("the status explains the mistake", || {
        let status = cluster.weave("node1", &["status"])?;
        ensure!(status.contains("keeps its earlier routes") && status.contains("pod CIDR"), "{status}");
        Ok(())
    })?;
    ensure!(source_of(&api)? == "edge-2", "the mistake has changed the route");

    // An unknown Node breaks the route.
    kubectl.apply(&config_map.replace("edge-1, edge-2", "edge-9"))?;
    eventually("the connection is refused", || Probe::tcp(&api, partner).ensure_refused())?;
    kubectl.apply(config_map)?;
    wait_source(&api, "edge-1")?;
    ensure!(agent_starts(cluster)? == starts, "an agent has restarted");

    kubectl.delete(config_map)?;
    wait_source(&api, "node1")
}

/// Starts a pod in the namespace `billing` on node1, and returns its network namespace.
fn start_billing_pod(cluster: &Cluster) -> Result<Netns> {
    let kubectl = cluster.kubectl();
    kubectl.run(&["create", "namespace", "billing"])?;
    let mut document = pod("api", "node1");
    document["metadata"]["namespace"] = json!("billing");
    // The namespace accepts pods once it has its service account.
    eventually("the pod is created", || kubectl.apply(&document.to_string()))?;
    let address = eventually("the pod is ready", || {
        let pod = kubectl.get(&["--namespace=billing", "pod", "api"])?;
        ensure!(condition(&pod, "Ready") == Some("True"), "{}", pod["status"]);
        pod["status"]["podIP"].as_str().map(str::to_owned).context("no address")
    })?;
    cluster.node("node1")?.pod_namespace(&address)
}

/// Returns how often the agent of each Node has started.
fn agent_starts(cluster: &Cluster) -> Result<Vec<Value>> {
    let starts = |node| Ok(cluster.weave(node, &["status", "--json"])?.parse::<Value>()?["uid"].take());
    cluster.nodes().iter().map(|node| starts(node.name())).collect()
}
