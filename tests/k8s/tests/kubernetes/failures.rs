//! How agents report problems, and what still works meanwhile: with a real API server but without kubelets.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::agents::{Agents, condition};
use weave_k8s::cluster;
use weave_k8s::wait::{eventually, timeout_option};
use weave_netns::run_in_lab;
use weave_netns::wait::within;

/// How long an agent may take to replace a dead connection. That takes about 20 s, and a watch ends by itself after 145 s or more.
const MAX_RECONNECT_TIME: Duration = Duration::from_secs(90);

/// Waits until the Node's condition and an Event have this reason.
fn wait_for_report(agents: &Agents, node: &str, reason: &str, ready: &str) -> Result<()> {
    let kubectl = agents.plane.kubectl()?;
    eventually(&format!("{node} reports {reason}"), || {
        let node = kubectl.get(&["node", node])?;
        let found = condition(&node, "WeaveReady").context("no WeaveReady")?;
        ensure!(found == (ready.to_owned(), reason.to_owned()), "{found:?}");
        let events = kubectl.list(&["-n", "default", "events"])?;
        ensure!(events.iter().any(|event| event["reason"] == reason), "{events:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn missing_quorum_is_reported() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1"])?;
        agents.create_node(0)?;
        // The founders are registered, but their agents do not run.
        let founders = ["02:00:00:00:00:01", "02:00:00:00:00:02", "02:00:00:00:00:03"];
        let decision = json!({"range": "10.32.0.0/12", "founders": founders, "nonce": 7});
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "weave-net-universe", "namespace": "kube-system"},
            "data": {"universe": decision.to_string()},
        });
        let kubectl = agents.plane.kubectl()?;
        kubectl.apply(&object.to_string())?;
        for (number, peer) in founders.iter().enumerate() {
            let node = json!({
                "apiVersion": "v1", "kind": "Node",
                "metadata": {"name": format!("absent{number}"), "annotations": {"weave-net/peer": peer}},
            });
            kubectl.apply(&node.to_string())?;
        }
        agents.launch(0)?;
        wait_for_report(&agents, "node1", "WeaveNoQuorum", "False")
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn exhausted_range_is_reported_until_an_address_is_free() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1"])?;
        agents.create_node(0)?;
        let host = &agents.hosts[0];
        host.launch(&agents.options(0)?.range("10.32.0.0/29"))?;
        agents.wait_ready(host, 1)?;
        let mut pods = Vec::new();
        let full = loop {
            match host.pod(&format!("pod{}", pods.len())) {
                Ok(pod) => pods.push(pod),
                Err(error) => break format!("{error:#}"),
            }
            ensure!(pods.len() < 8, "more pods than addresses");
        };
        ensure!(full.contains("address"), "{full}");
        wait_for_report(&agents, "node1", "WeaveRangeExhausted", "False")?;
        pods.pop().context("no pod had an address")?.detach(host)?;
        wait_for_report(&agents, "node1", "WeaveIsUp", "True")
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn other_nodes_report_a_node_with_another_secret() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1", "node2"])?;
        agents.create_node(0)?;
        agents.launch(0)?;
        agents.wait_ready(&agents.hosts[0], 1)?;
        agents.create_node(1)?;
        let other = agents.options(1)?.secret("another secret of sufficient length: 4f1c");
        agents.hosts[1].launch(&other)?;
        wait_for_report(&agents, "node1", "WeaveSecretMismatch", "True")
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn pods_and_agents_start_while_the_api_server_is_paused() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1", "node2"])?;
        agents.launch_all()?;
        let host = &agents.hosts[0];
        // The first pod waits until the agent has listed and saved the policies.
        host.pod("before-pause")?;
        let paused = agents.plane.pause_api()?;
        host.pod("during-pause").context("a pod needs the API server")?;
        host.kill_agent()?;
        host.relaunch()?;
        agents.wait_ready(host, 2)?;
        host.pod("after-a-restart").context("a pod after a restart")?;
        let check_warning = |expected: bool| {
            let warnings = host.status(&[])?["warnings"].to_string();
            ensure!(warnings.contains("the Kubernetes API is unreachable") == expected, "{warnings}");
            Ok(())
        };
        eventually("the status warns of the outage", || check_warning(true))?;
        drop(paused);
        eventually("the warning ends after the outage", || check_warning(false))?;
        agents.plane.kubectl()?.run(&["delete", "node", "node2"])?;
        eventually("the deleted Node is no target", || check_target(&agents, 1, false))
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn agent_lists_nodes_again_after_http_410() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1", "node2", "node3"])?;
        agents.create_node(0)?;
        agents.create_node(1)?;
        agents.launch(0)?;
        agents.wait_ready(&agents.hosts[0], 1)?;
        eventually("node2 is a target", || check_target(&agents, 1, true))?;
        let kubectl = agents.plane.kubectl()?;
        let list: Value = serde_json::from_str(&kubectl.run(&["get", "--raw", "/api/v1/nodes"])?)?;
        let known =
            list["metadata"]["resourceVersion"].as_str().context("a list without a version")?.to_owned();

        agents.plane.stop_api("KILL")?;
        lab.cut(&[&agents.hosts[0]], &[agents.plane.host()])?;
        agents.plane.start_api()?;
        kubectl.run(&["delete", "node", "node2"])?;
        agents.create_node(2)?;
        // After a start, the API server knows no earlier changes.
        agents.plane.stop_api("KILL")?;
        agents.plane.start_api()?;
        ensure!(is_gone(&agents, &known)?, "the API server still knows version {known}");
        lab.heal()?;
        eventually("the new Node is a target", || check_target(&agents, 2, true))?;
        eventually("the deleted Node is no target", || check_target(&agents, 1, false))
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn timed_agent_notices_dead_connections_to_the_api_server() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1", "node2"])?;
        agents.create_node(0)?;
        agents.launch(0)?;
        let host = &agents.hosts[0];
        wait_for_condition(&agents, "WeaveReady", "True")?;
        // Like a load balancer that has forgotten its connections: new ones work.
        let sockets =
            host.ns()?.run(&format!("ss -Htn state established dst {}", agents.plane.host().address()))?;
        let ports: Vec<_> =
            sockets.lines().filter_map(|line| line.split_whitespace().nth(2)?.rsplit(':').next()).collect();
        let ports = ports.join(", ");
        lab.add_rules("dead", &format!("tcp sport {{ {ports} }} drop\ntcp dport {{ {ports} }} drop"))?;
        agents.create_node(1)?;
        within(MAX_RECONNECT_TIME, "the new Node is a target", || check_target(&agents, 1, true))
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn conditions_that_another_program_changes_are_written_again() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1"])?;
        agents.launch_all()?;
        let kubectl = agents.plane.kubectl()?;
        let wait_correct = || {
            wait_for_condition(&agents, "NetworkUnavailable", "False")?;
            wait_for_condition(&agents, "WeaveReady", "True")
        };
        wait_correct()?;
        let wrong = json!([{"type": "NetworkUnavailable", "status": "True"}, {"type": "WeaveReady", "status": "False"}]);
        let patch = json!({"status": {"conditions": wrong}}).to_string();
        kubectl.run(&["patch", "node", "node1", "--subresource=status", "-p", &patch])?;
        wait_correct()?;
        kubectl.run(&[
            "patch",
            "node",
            "node1",
            "--subresource=status",
            "-p",
            r#"{"status": {"conditions": null}}"#,
        ])?;
        wait_correct()
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn unwritten_conflist_makes_the_agent_unready() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1"])?;
        let host = &agents.hosts[0];
        // No folder can be created in the place of a file.
        std::fs::write(host.cni_conf_dir(), "")?;
        agents.create_node(0)?;
        agents.launch(0)?;
        wait_for_report(&agents, "node1", "WeaveNodeNotReady", "False")?;
        let status = host.try_weave(&["status"])?;
        ensure!(
            !status.success() && status.stdout.contains("cannot write the network configuration"),
            "{status:?}"
        );
        let answer = host.ns()?.run("curl -sS -w %{http_code} http://127.0.0.1:6784/readyz")?;
        ensure!(answer.ends_with("503"), "{answer}");
        std::fs::remove_file(host.cni_conf_dir())?;
        wait_for_report(&agents, "node1", "WeaveIsUp", "True")
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn node_without_an_agent_says_so_and_stays_available() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1", "node2"])?;
        launch_workers(&agents)?;
        let kubectl = agents.plane.kubectl()?;
        let host = &agents.hosts[0];
        host.stop_agent()?;
        wait_for_report(&agents, "node1", "WeaveAgentStopped", "False")?;
        check_networks_available(&agents)?;

        host.launch(&agents.options(0)?.flag("--mtu=huge"))?;
        host.wait_ended()?;
        wait_for_report(&agents, "node1", "WeaveAgentFailed", "False")?;
        let node = kubectl.get(&["node", "node1"])?.to_string();
        ensure!(node.contains("huge"), "the Node lacks the cause: {node}");

        check_networks_available(&agents)?;
        agents.launch(0)?;
        wait_all_up(&agents)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_cut_off_nodes_say_so_and_stay_available() {
    run_in_lab(|lab| {
        let agents = Agents::start(lab, &["node1", "node2", "node3"])?;
        launch_workers(&agents)?;
        let hosts = &agents.hosts;
        lab.cut(&[&hosts[0]], &[&hosts[1], &hosts[2]])?;
        wait_for_report(&agents, "node1", "WeaveCutOff", "False")?;
        check_networks_available(&agents)?;
        hosts[0]
            .ns()?
            .run("curl -sf http://127.0.0.1:6784/readyz")
            .context("the agent's pod is not ready")?;

        lab.add_rules("no_udp", "meta l4proto udp drop")?;
        for host in hosts {
            wait_for_report(&agents, host.name(), "WeaveCutOff", "False")?;
        }
        check_networks_available(&agents)?;
        lab.remove_rules("no_udp")?;
        lab.heal()?;
        wait_all_up(&agents)
    });
}

/// Starts all agents, and removes the taint of new Nodes, as the controller manager would.
fn launch_workers(agents: &Agents) -> Result<()> {
    agents.launch_all()?;
    agents.plane.kubectl()?.run(&["taint", "nodes", "--all", "node.kubernetes.io/not-ready-"])?;
    wait_all_up(agents)
}

fn wait_all_up(agents: &Agents) -> Result<()> {
    let wait = ["wait", "nodes", "--all", "--for=condition=WeaveReady", &timeout_option()];
    agents.plane.kubectl()?.run(&wait)?;
    check_networks_available(agents)
}

/// Checks that the condition `NetworkUnavailable` is false on all Nodes. Load balancers would withdraw their addresses otherwise.
fn check_networks_available(agents: &Agents) -> Result<()> {
    for node in agents.plane.kubectl()?.list(&["nodes"])? {
        ensure!(cluster::condition(&node, "NetworkUnavailable") == Some("False"), "{node}");
    }
    Ok(())
}

fn wait_for_condition(agents: &Agents, kind: &str, status: &str) -> Result<()> {
    eventually(&format!("{kind} is {status}"), || {
        let found = condition(&agents.plane.kubectl()?.get(&["node", "node1"])?, kind);
        ensure!(found.as_ref().is_some_and(|(found, _)| found == status), "{found:?}");
        Ok(())
    })
}

/// Checks whether another host is a target of the first agent.
fn check_target(agents: &Agents, other: usize, expected: bool) -> Result<()> {
    let targets = agents.hosts[0].status(&[])?["router"]["targets"].clone();
    let address = agents.hosts[other].address().to_string();
    ensure!(targets.to_string().contains(&address) == expected, "{targets}");
    Ok(())
}

/// Returns true if the API server responds with 410 Gone to a watch from this version.
fn is_gone(agents: &Agents, version: &str) -> Result<bool> {
    let path = format!("/api/v1/nodes?watch=true&timeoutSeconds=5&resourceVersion={version}");
    let finished = agents.plane.kubectl()?.finish(&["get", "--raw", &path])?;
    let events: Vec<Value> =
        finished.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    Ok(events.iter().any(|event| event["object"]["code"] == 410) || finished.stderr.contains("too old"))
}
