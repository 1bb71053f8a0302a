//! Measures what a pod of another Node costs each agent and the API server, once the cluster has a policy.
//!
//! The agents and the API server are real. The test sends the requests of a Deployment, the scheduler and a kubelet.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::agents::Agents;
use weave_k8s::control_plane::token;
use weave_k8s::wait::eventually;
use weave_netns::host::UPLINK;
use weave_netns::wait::pause;
use weave_netns::{command, run_in_lab};

/// The variable `NODES` chooses another number.
const NODES: usize = 10;
const PODS: u32 = 30;
/// Limits the requests, so that the agents handle each change separately. A pod takes eight.
const REQUESTS_PER_SECOND: &str = "8/s";
const PODS_PATH: &str = "/api/v1/namespaces/default/pods";
const IMAGE: &str = "registry.example/team/api:1.42.7";
const TIME: &str = "2027-01-01T00:00:00Z";
/// Limit for the bytes that an agent receives per pod, on which the advice in docs/reference/support.md rests.
const MAX_KILOBYTES: f64 = 42.0;

/// The counters of the API server, and the sums of those of the agents.
#[derive(Clone, Copy)]
struct Usage {
    agent_bytes: f64,
    agent_seconds: f64,
    server_seconds: f64,
}

impl Usage {
    fn read(agents: &Agents) -> Result<Self> {
        let (mut agent_bytes, mut agent_seconds) = (0.0, 0.0);
        for host in &agents.hosts {
            let devices = std::fs::read_to_string(format!("/proc/{}/net/dev", host.pid()?))?;
            let uplink = devices.lines().find_map(|line| line.trim().strip_prefix(UPLINK)?.strip_prefix(':'));
            let received = uplink.and_then(|counters| counters.split_whitespace().next());
            agent_bytes += received.context("no counters of the uplink")?.parse::<f64>()?;
            agent_seconds += host.processor_time()?.as_secs_f64();
        }
        let server_seconds = server_metrics(agents, &["process_cpu_seconds_total"])?;
        Ok(Self { agent_bytes, agent_seconds, server_seconds })
    }

    fn minus(self, other: Self) -> Self {
        Self {
            agent_bytes: self.agent_bytes - other.agent_bytes,
            agent_seconds: self.agent_seconds - other.agent_seconds,
            server_seconds: self.server_seconds - other.server_seconds,
        }
    }
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
#[expect(clippy::disallowed_methods, reason = "the developer chooses the size")]
fn long_each_agent_receives_the_changes_of_a_pod_once() {
    run_in_lab(|lab| {
        let nodes = std::env::var("NODES").map_or(Ok(NODES), |nodes| nodes.parse())?;
        let names: Vec<_> = (0..nodes).map(|number| format!("n{number}")).collect();
        let agents = Agents::start(lab, &Vec::from_iter(names.iter().map(String::as_str)))?;
        let kubectl = agents.plane.kubectl()?;
        kubectl.run(&["create", "serviceaccount", "default"])?;
        (0..nodes).try_for_each(|index| agents.create_node(index))?;
        let options: Vec<_> = (0..nodes).map(|index| agents.options(index)).collect::<Result<_>>()?;
        let memory_before = server_memory(&agents)?;
        agents.hosts.iter().zip(&options).try_for_each(|(host, options)| host.launch(options))?;
        agents.hosts.iter().try_for_each(|host| host.wait_ready())?;

        // The first round lets the mesh settle.
        churn(&agents, "first")?;
        let without_policy = churn(&agents, "second")?;
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "own"},
            "spec": {"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]},
        });
        kubectl.apply(&policy.to_string())?;
        for host in &agents.hosts {
            eventually("the agent enforces the policy", || {
                let status = host.status(&[])?["node"]["policies"].take();
                ensure!(status["policies"] == 1, "{status}");
                Ok(())
            })?;
        }
        let added = churn(&agents, "third")?.minus(without_policy);
        let memory = (server_memory(&agents)? - memory_before) / nodes as f64;

        let per_pod = |sum: f64| sum / f64::from(PODS) / nodes as f64;
        let kilobytes = per_pod(added.agent_bytes) / 1e3;
        let rows = [
            ("churn_agent_bytes", "a pod elsewhere, received by an agent", kilobytes, "kB", MAX_KILOBYTES),
            ("churn_agent_cpu", "its CPU time in that agent", per_pod(added.agent_seconds) * 1e3, "ms", 13.0),
            (
                "churn_server_cpu",
                "in the API server, per agent",
                per_pod(added.server_seconds) * 1e3,
                "ms",
                1.7,
            ),
            ("server_memory", "the API server's memory, per agent", memory / 1e6, "MB", 1.3),
        ];
        let rows = rows.map(|(name, what, value, unit, goal)| {
            json!({"name": name, "what": what, "value": value, "unit": unit, "goal": goal})
        });
        println!("{}", json!({"peers": nodes, "rows": rows}));
        ensure!((MAX_KILOBYTES / 2.0..MAX_KILOBYTES).contains(&kilobytes), "{kilobytes} kB per pod");
        Ok(())
    });
}

/// Returns the sum of some metrics of the API server.
fn server_metrics(agents: &Agents, names: &[&str]) -> Result<f64> {
    let metrics = agents.plane.kubectl()?.run(&["get", "--raw", "/metrics"])?;
    let value = |name: &&str| {
        let text = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(text.with_context(|| format!("no metric {name}"))?.parse::<f64>()?)
    };
    names.iter().map(value).sum()
}

/// Returns the bytes of the API server's heap and stacks, after a garbage collection.
fn server_memory(agents: &Agents) -> Result<f64> {
    agents.plane.kubectl()?.run(&["get", "--raw", "/debug/pprof/heap?gc=1&debug=1"])?;
    server_metrics(agents, &["go_memstats_heap_alloc_bytes", "go_memstats_stack_inuse_bytes"])
}

/// Creates and deletes [`PODS`] pods over one connection, and returns the usage meanwhile.
fn churn(agents: &Agents, round: &str) -> Result<Usage> {
    let (server, authority) = (agents.plane.url(), agents.plane.ca_certificate());
    let mut requests = Vec::new();
    for (method, path, body) in (1..=PODS).flat_map(|number| lifecycle(round, number)) {
        let kind = if method == "PATCH" { "strategic-merge-patch+json" } else { "json" };
        let mut request = String::from("fail-with-body\n");
        for (option, value) in [
            ("url", format!("{server}{path}")),
            ("request", method.to_owned()),
            ("cacert", authority.display().to_string()),
            ("oauth2-bearer", token("admin")),
            ("header", format!("Content-Type: application/{kind}")),
            ("data", body.to_string()),
        ] {
            // curl's configuration quotes a text as JSON does.
            writeln!(request, "{option} = {}", json!(value))?;
        }
        requests.push(request);
    }

    let before = Usage::read(agents)?;
    let curl =
        command::words("curl", ["-sS", "--fail-early", "--rate", REQUESTS_PER_SECOND, "--config", "-"]);
    agents.plane.host().ns()?.succeed(curl, &requests.join("next\n"))?;
    pause(Duration::from_secs(1));
    Ok(Usage::read(agents)?.minus(before))
}

/// Returns the method, the path and the body of each request in the life of a pod.
fn lifecycle(round: &str, number: u32) -> [(&'static str, String, Value); 8] {
    let name = format!("api-{round}-{number}");
    let path = format!("{PODS_PATH}/{name}");
    let binding = json!({"metadata": {"name": name}, "target": {"name": "elsewhere"}});
    let address = format!("10.47.0.{number}");
    let report = |phase: &str, is_ready: bool, state: (&str, Value)| {
        let mut status = status(phase, is_ready, state);
        if phase != "Pending" {
            (status["podIP"], status["podIPs"]) = (json!(address), json!([{"ip": address}]));
        }
        ("PATCH", format!("{path}/status?fieldManager=kubelet"), json!({"status": status}))
    };
    [
        ("POST", format!("{PODS_PATH}?fieldManager=kube-controller-manager"), pod(&name)),
        ("POST", format!("{path}/binding"), binding),
        report("Pending", false, ("waiting", json!({"reason": "ContainerCreating"}))),
        report("Running", false, ("running", json!({"startedAt": TIME}))),
        report("Running", true, ("running", json!({"startedAt": TIME}))),
        ("DELETE", path.clone(), json!({})),
        report("Succeeded", false, ("terminated", json!({"exitCode": 0}))),
        ("DELETE", path.clone(), json!({"gracePeriodSeconds": 0})),
    ]
}

/// Returns a pod of a Deployment, with one container, two probes and ten variables.
fn pod(name: &str) -> Value {
    let probe = json!({"httpGet": {"path": "/healthz", "port": "http"}});
    let variables =
        (0..10).map(|it| json!({"name": format!("SETTING_{it}"), "value": format!("value-{it}")}));
    let container = json!({
        "name": "api", "image": IMAGE, "ports": [{"name": "http", "containerPort": 8080}],
        "env": Vec::from_iter(variables), "readinessProbe": probe, "livenessProbe": probe,
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
    });
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "api", "uid": "1", "controller": true});
    let labels =
        json!({"app": "api", "app.kubernetes.io/version": "1.42.7", "pod-template-hash": "7d9f8b6c5d"});
    json!({"metadata": {"name": name, "labels": labels, "ownerReferences": [owner]}, "spec": {"containers": [container]}})
}

/// Returns a kubelet's status of that pod, without addresses.
fn status(phase: &str, is_ready: bool, (state, details): (&str, Value)) -> Value {
    let conditions = [
        ("PodReadyToStartContainers", phase == "Running"),
        ("Initialized", true),
        ("Ready", is_ready),
        ("ContainersReady", is_ready),
    ];
    let conditions = conditions.map(|(kind, is_true)| {
        json!({"type": kind, "status": if is_true { "True" } else { "False" }, "lastTransitionTime": TIME})
    });
    let container = json!({
        "name": "api", "image": IMAGE, "imageID": format!("{IMAGE}@sha256:{:064}", 0),
        "containerID": format!("containerd://{:064}", 0), "ready": is_ready, "restartCount": 0, "state": {state: details},
    });
    json!({"phase": phase, "hostIP": "192.0.2.9", "startTime": TIME, "conditions": conditions, "containerStatuses": [container]})
}
