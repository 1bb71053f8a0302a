//! What the agent says and enforces while its inputs are wrong or stale: with a real API server but without kubelets.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::agents::{Agents, cluster_policy_definition, condition};
use weave_k8s::wait::eventually;
use weave_netns::cni::{self, Call};
use weave_netns::probe::{self, PORT, Probe};
use weave_netns::wait::pause;
use weave_netns::{Lab, Pod, run_in_lab};

/// How long policies may be off after another program has changed their table.
const MAX_GAP: Duration = Duration::from_secs(1);
/// Most ports of a Linux bridge.
const MAX_PORTS: usize = 1023;

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn each_broken_input_is_named_as_a_problem() {
    run_in_lab(|lab| {
        let agents = start(lab)?;
        let (host, kubectl) = (&agents.hosts[0], agents.plane.kubectl()?);
        let (node, _server) = (host.ns()?, protected_pod(&agents)?);
        wait_healthy(&agents)?;

        let conf_dir = host.cni_conf_dir();
        let moved = conf_dir.with_extension("moved");
        eventually("a file replaces the folder", || {
            let _ = std::fs::remove_dir_all(&moved);
            std::fs::rename(&conf_dir, &moved)?;
            Ok(std::fs::write(&conf_dir, "")?)
        })?;
        wait_reported(&agents, "cannot write the network configuration")?;
        std::fs::remove_file(&conf_dir)?;
        wait_healthy(&agents)?;

        let _static_pod = host.pod("static")?;
        wait_reported(&agents, "no object with their name and UID: lab/static")?;
        create_pod(&agents, "static", &json!({}))?;
        wait_healthy(&agents)?;

        let mut definition = cluster_policy_definition();
        definition["spec"]["names"] = json!({"plural": "adminnetworkpolicies", "kind": "AdminNetworkPolicy"});
        definition["metadata"]["name"] = json!("adminnetworkpolicies.policy.networking.k8s.io");
        kubectl.apply(&definition.to_string())?;
        apply_cluster_object(&agents, "v1alpha2", "AdminNetworkPolicy", &json!({}))?;
        wait_reported(&agents, "AdminNetworkPolicy all is not enforced")?;

        node.nft("flush ruleset")?;
        wait_reported(&agents, "another program has changed the table weave_policy")?;

        lab.cut(&[host], &[agents.plane.host()])?;
        wait_named(&agents, "network policies are not up to date")
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn timed_denied_connection_is_denied_again_within_a_second() {
    run_in_lab(|lab| {
        let agents = start(lab)?;
        let (node, server) = (agents.hosts[0].ns()?, protected_pod(&agents)?);
        let (client, stranger, _server) =
            (pod(&agents, "client")?, pod(&agents, "stranger")?, server.serve()?);
        eventually("the client is admitted", || probe::ask_tcp(client.ns(), server.service()))?;
        for change in [
            "flush ruleset",
            "delete table inet weave_policy",
            "flush table inet weave_policy",
            "flush map inet weave_policy ingress",
            "insert rule inet weave_policy forward accept",
            "add table inet weave_policy { flags dormant; }",
        ] {
            node.nft(change)?;
            // The pause is the limit itself. One attempt follows, and a delay of the test cannot make it fail.
            pause(MAX_GAP);
            let [denied, allowed] = [&stranger, &client].map(|pod| Probe::tcp(pod.ns(), server.service()));
            denied.with_control(allowed).ensure_dropped().with_context(|| format!("after `{change}`"))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn agent_is_not_ready_while_its_bridge_is_full() {
    run_in_lab(|lab| {
        let agents = start(lab)?;
        let node = agents.hosts[0].ns()?;
        wait_healthy(&agents)?;
        let ports = (1..MAX_PORTS).map(|port| format!("link add port{port} master weave type veth"));
        node.ip_batch(&ports.collect::<Vec<_>>().join("\n"))?;
        let last = pod(&agents, "last")?;
        wait_reported(&agents, "bridge has 1023 ports")?;
        let found = condition(&agents.plane.kubectl()?.get(&["node", "node1"])?, "WeaveReady");
        ensure!(found.as_ref().is_some_and(|(status, _)| status == "False"), "{found:?}");
        let answer = node.run("curl -s -w %{http_code} http://127.0.0.1:6784/readyz")?;
        ensure!(answer.contains("1023 ports") && answer.ends_with("503"), "{answer}");
        let has_sample = |sample: &str| {
            let metrics = node.run("curl -sf http://127.0.0.1:6782/metrics")?;
            ensure!(metrics.lines().any(|line| line == sample), "the metrics lack `{sample}`");
            Ok(())
        };
        has_sample("weave_ready 0.0")?;
        last.detach(&agents.hosts[0])?;
        wait_healthy(&agents)?;
        has_sample("weave_ready 1.0")?;
        pod(&agents, "next").map(drop)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn cluster_policies_stay_when_their_version_is_withdrawn() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1"])?;
        let (host, kubectl) = (&agents.hosts[0], agents.plane.kubectl()?);
        let mut definition = cluster_policy_definition();
        definition["spec"]["versions"][0]["name"] = json!("v1beta1");
        kubectl.apply(&definition.to_string())?;
        let deny = json!([{"action": "Deny", "from": [{"namespaces": {}}]}]);
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": deny});
        apply_cluster_object(&agents, "v1beta1", "ClusterNetworkPolicy", &spec)?;
        launch(&agents)?;
        let (server, client) = (pod(&agents, "server")?, pod(&agents, "client")?);
        let _server = server.serve()?;
        let check_denied = || {
            let why = host.try_weave(&["policy", "why", "lab/client", "lab/server", "7000"])?;
            ensure!(why.stdout.contains("denied by ClusterNetworkPolicy all"), "{why:?}");
            let node = host.ns()?;
            Probe::tcp(client.ns(), server.service())
                .with_control(Probe::tcp(&node, server.service()))
                .ensure_dropped()
        };
        eventually("the policy is in force", check_denied)?;

        let mut later = definition["spec"]["versions"][0].clone();
        (later["name"], later["storage"]) = (json!("v2"), json!(false));
        definition["spec"]["versions"][0]["served"] = json!(false);
        definition["spec"]["versions"].as_array_mut().context("no versions")?.push(later);
        kubectl.apply(&definition.to_string())?;
        wait_reported(&agents, "the last known ones stay in force")?;
        check_denied()?;

        host.kill_agent()?;
        host.relaunch()?;
        wait_reported(&agents, "the last known ones stay in force")?;
        agents.wait_ready(host, 1)?;
        pod(&agents, "later").context("a pod after the restart")?;
        check_denied()
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn sandbox_of_a_deleted_pod_gets_no_rights_of_its_successor() {
    run_in_lab(|lab| {
        let agents = start(lab)?;
        let (host, kubectl) = (&agents.hosts[0], agents.plane.kubectl()?);
        let server = protected_pod(&agents)?;
        let _server = server.serve()?;
        let conf = cni::weave_conf("1.0.0", host);
        let start_client = || {
            let uid = create_pod(&agents, "client", &json!({"role": "client"}))?;
            let sandbox = host.bare_pod("client")?;
            let mut call = Call::new(host.shim_program(), "ADD", &sandbox, &conf);
            call.args = Some(format!("K8S_POD_NAMESPACE=lab;K8S_POD_NAME=client;K8S_POD_UID={uid}"));
            call.succeed(&*host.ns()?)?;
            let target = SocketAddr::from((server.address(), PORT));
            eventually("the client is admitted", || probe::ask_tcp(&sandbox, target))?;
            anyhow::Ok(sandbox)
        };
        let old = start_client()?;
        kubectl.run(&["-n", "lab", "delete", "pod", "client", "--force", "--grace-period=0"])?;
        let _new = start_client()?;
        Probe::tcp(&old, server.service()).ensure_dropped().context("the old sandbox")
    });
}

fn start(lab: &Lab) -> Result<Agents> {
    let agents = Agents::start(lab, &["node1"])?;
    launch(&agents)?;
    Ok(agents)
}

fn launch(agents: &Agents) -> Result<()> {
    agents.launch_all()?;
    let kubectl = agents.plane.kubectl()?;
    kubectl.run(&["create", "namespace", "lab"])?;
    kubectl.run(&["-n", "lab", "create", "serviceaccount", "default"]).map(drop)
}

/// Creates a pod's object, and returns its UID.
fn create_pod(agents: &Agents, name: &str, labels: &Value) -> Result<String> {
    let kubectl = agents.plane.kubectl()?;
    let containers = json!([{"name": "server", "image": "none"}]);
    let object = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "lab", "labels": labels},
        "spec": {"nodeName": "node1", "automountServiceAccountToken": false, "containers": containers},
    });
    kubectl.apply(&object.to_string())?;
    let created = kubectl.get(&["-n", "lab", "pod", name])?;
    created["metadata"]["uid"].as_str().map(str::to_owned).context("a pod without a UID")
}

fn pod(agents: &Agents, name: &str) -> Result<Pod> {
    create_pod(agents, name, &json!({"role": name}))?;
    agents.hosts[0].pod(name)
}

/// Starts a pod that admits only pods with the label `role: client`, and waits until the kernel has its rules.
fn protected_pod(agents: &Agents) -> Result<Pod> {
    let role = |role| json!({"matchLabels": {"role": role}});
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "server", "namespace": "lab"},
        "spec": {"podSelector": role("server"), "ingress": [{"from": [{"podSelector": role("client")}]}]},
    });
    agents.plane.kubectl()?.apply(&policy.to_string())?;
    let server = pod(agents, "server")?;
    eventually("the policy is in force", || {
        let rules = agents.hosts[0].ns()?.run("nft list table inet weave_policy")?;
        ensure!(rules.contains("@pods_"), "{rules}");
        Ok(())
    })?;
    Ok(server)
}

/// Creates the object `all` of a kind whose definition is new.
fn apply_cluster_object(agents: &Agents, version: &str, kind: &str, spec: &Value) -> Result<()> {
    let object = json!({
        "apiVersion": format!("policy.networking.k8s.io/{version}"), "kind": kind, "metadata": {"name": "all"}, "spec": spec,
    });
    eventually("the kind is served", || agents.plane.kubectl()?.apply(&object.to_string()).map(drop))
}

/// Waits until the status names a problem, and the metrics count one.
fn wait_named(agents: &Agents, text: &str) -> Result<()> {
    let host = &agents.hosts[0];
    eventually(&format!("the status says {text:?}"), || {
        let problems = host.status(&[])?["problems"].to_string();
        ensure!(problems.contains(text), "{problems}");
        Ok(())
    })?;
    let status = host.try_weave(&["status"])?;
    ensure!(!status.stdout.contains("No problems"), "{status:?}");
    let metrics = host.ns()?.run("curl -sf http://127.0.0.1:6782/metrics")?;
    let mut counts = metrics.lines().filter(|line| line.starts_with("weave_problems{"));
    ensure!(counts.any(|line| !line.ends_with(" 0")), "the metrics count no problem");
    Ok(())
}

/// Waits until the Node's condition names the problem too.
fn wait_reported(agents: &Agents, text: &str) -> Result<()> {
    wait_named(agents, text)?;
    eventually(&format!("WeaveReady says {text:?}"), || {
        let conditions = agents.plane.kubectl()?.get(&["node", "node1"])?["status"]["conditions"].to_string();
        ensure!(conditions.contains(text), "{conditions}");
        Ok(())
    })
}

fn wait_healthy(agents: &Agents) -> Result<()> {
    eventually("the agent has no problems", || {
        let status = agents.hosts[0].weave(&["status"])?;
        ensure!(status.contains("No problems"), "{status}");
        let found = condition(&agents.plane.kubectl()?.get(&["node", "node1"])?, "WeaveReady");
        ensure!(found.as_ref().is_some_and(|(_, reason)| reason == "WeaveIsUp"), "{found:?}");
        Ok(())
    })
}
