//! A mesh of many nodes.
#![expect(clippy::print_stdout, reason = "`make scale-agents` shows the times")]

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::lab::others;
use weave_netns::probe::Probe;
use weave_netns::wait::{eventually, pause};
use weave_netns::{AgentOptions, Host, Lab, Pod, probe, run_in_lab};

/// All nodes of a mesh of this size are linked.
const NODES: usize = 24;
/// A mesh of this size has few links. The variable `NODES` chooses another.
const LARGE_MESH: usize = 36;
/// So many of its nodes make the first split. The others get addresses from them.
const FOUNDERS: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Limit for an agent's memory.
const MAX_MEMORY_KIB: u64 = 96 * 1024;
/// Limit for an idle agent's share of one processor.
const MAX_IDLE_LOAD: f64 = 0.05;

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_nodes_that_start_together_connect_and_become_idle() {
    run_in_lab(|lab| {
        let names: Vec<String> = (0..NODES).map(|number| format!("n{number}")).collect();
        let hosts: Vec<_> = names.iter().map(|name| lab.host(name)).collect::<Result<_>>()?;
        for host in &hosts {
            host.launch(&AgentOptions::founder(NODES, &others(&hosts, host)))?;
        }
        for host in &hosts {
            wait_connected_to_all(host)?;
        }
        let pods: Vec<Pod> = hosts.iter().map(|host| host.pod("pod")).collect::<Result<_>>()?;
        // Every pod sends to three others and receives from three others.
        for (number, from) in pods.iter().enumerate() {
            for step in [1, 7, 12] {
                let to = &pods[(number + step) % NODES];
                eventually("a pod reaches a pod", || probe::ping(from.ns(), to.address()))?;
            }
        }
        check_idle_load(&hosts)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
#[expect(clippy::disallowed_methods, reason = "the developer chooses the size")]
fn long_timed_large_mesh_has_few_links_and_finds_other_paths_where_vxlan_fails() {
    run_in_lab(|lab| {
        let nodes = std::env::var("NODES").map_or(Ok(LARGE_MESH), |nodes| nodes.parse())?;
        let hosts: Vec<_> =
            (0..nodes).map(|number| lab.host(&format!("n{number}"))).collect::<Result<_>>()?;
        // A pod's namespace is the runtime's work, so it is not timed.
        let sandboxes: Vec<_> = hosts.iter().map(|host| host.bare_pod("pod")).collect::<Result<_>>()?;
        let start = Instant::now();
        let together = Barrier::new(nodes);
        let pods = in_parallel(sandboxes.into_iter().enumerate(), |(number, sandbox)| {
            let host = &hosts[number];
            // As in Kubernetes, each node has all others as targets.
            let targets = others(&hosts, host);
            let options = if number < FOUNDERS {
                AgentOptions::founder(FOUNDERS, &targets)
            } else {
                AgentOptions::with_peers(&targets).flag("--ipalloc-init=observer")
            };
            together.wait();
            host.launch(&options)?;
            wait_for_routes(host, 1)?;
            let pod = Pod::attach(host, sandbox, "pod")?;
            wait_for_routes(host, nodes - 1)?;
            Ok(pod)
        })?;
        println!("all agents have a pod and all routes after {:.1?}", start.elapsed());
        in_parallel(0..nodes, |number| {
            let ping = |step: usize| {
                probe::ping_by_socket(pods[number].ns(), pods[(number + step) % nodes].address())
            };
            [1, 7, nodes / 2].into_iter().try_for_each(ping).context("the first packet")
        })?;
        let (what, value) =
            ("agents that start together, until their pods communicate", start.elapsed().as_secs_f64());
        let row = json!({ "name": "agents_start", "what": what, "value": value, "unit": "s", "goal": 30 });
        println!("{}", json!({ "peers": nodes, "rows": [row] }));
        check_idle_load(&hosts)?;
        check_flows(&hosts[0], 3 * nodes)?;
        let unused = Ipv4Addr::from(u32::from(pods[1].address()) + 1);
        let control = Probe::ping(pods[0].ns(), pods[1].address());
        Probe::ping(pods[0].ns(), unused).with_control(control).ensure_blocked()?;
        eventually("most pairs have no link, and that is no problem", || {
            // Each round starts a program per node, which takes the processors from the agents.
            pause(Duration::from_secs(2));
            let links: usize = hosts.iter().map(|host| Ok(linked_names(host)?.len())).sum::<Result<_>>()?;
            ensure!(links <= 18 * nodes, "{links} ends of links");
            let problems = hosts[0].status(&[])?["problems"].clone();
            // The only one is the warning of --open-to-anyone.
            ensure!(problems.as_array().is_some_and(|all| all.len() == 1), "{problems}");
            Ok(())
        })?;
        check_fallback(lab, &hosts, &pods, "udp dport 6784", "sleeve")?;
        check_fallback(lab, &hosts, &pods, "meta l4proto udp", "relay")
    });
}

/// Checks that the flow logs of all nodes together have each ping once. All pods have the same name, so these are one flow.
fn check_flows(host: &Host, pings: usize) -> Result<()> {
    eventually("the flow logs have all pings", || {
        let start = Instant::now();
        let lines = host.weave(&["flows", "--json", "--from=pod"])?;
        println!("`weave flows` has the answers of all nodes after {:.1?}", start.elapsed());
        let flow: Value = serde_json::from_str(&lines).with_context(|| format!("not one flow:\n{lines}"))?;
        ensure!(flow["connections"] == pings, "{flow}");
        Ok(())
    })
}

/// Does the `work` of all nodes. As in a cluster, no node waits for another.
fn in_parallel<N: Send, T: Send>(
    nodes: impl Iterator<Item = N>,
    work: impl Fn(N) -> Result<T> + Copy + Send,
) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = nodes.map(|node| scope.spawn(move || work(node))).collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a thread has panicked")?).collect()
    })
}

fn wait_for_routes(host: &Host, peers: usize) -> Result<()> {
    eventually(&format!("{} has routes to {peers} peers", host.name()), || {
        // `ip route` would wait for the kernel's lock, together with all agents.
        let routes = std::fs::read_to_string(format!("/proc/{}/net/route", host.pid()?))?;
        let routes = routes.lines().filter(|line| line.starts_with("weave-vx\t"));
        let hops: BTreeSet<_> = routes.filter_map(|line| line.split('\t').nth(2)).collect();
        if hops.len() < peers {
            // More questions would take the processors from the agents.
            pause(Duration::from_secs(1));
        }
        ensure!(hops.len() >= peers, "it has routes to {}", hops.len());
        Ok(())
    })
}

/// Returns the host names of a node's neighbours.
fn linked_names(host: &Host) -> Result<Vec<Value>> {
    let connections = host.status(&["connections"])?;
    Ok(connections.as_array().into_iter().flatten().map(|it| it["nickname"].clone()).collect())
}

/// Drops the `blocked` packets between two nodes without a link, and checks that their pods then use `method`.
fn check_fallback(lab: &Lab, hosts: &[Arc<Host>], pods: &[Pod], blocked: &str, method: &str) -> Result<()> {
    let all = hosts.iter().map(|host| linked_names(host)).collect::<Result<Vec<_>>>()?;
    let (from, linked) = all.iter().enumerate().min_by_key(|(_, linked)| linked.len()).context("no nodes")?;
    let is_unlinked = |&other: &usize| !linked.iter().any(|name| name == hosts[other].name());
    let to = (0..hosts.len()).filter(|&to| to != from).find(is_unlinked).context("all nodes are linked")?;
    let ends = format!("{{ {}, {} }}", hosts[from].address(), hosts[to].address());
    lab.add_rules(method, &format!("ip saddr {ends} ip daddr {ends} {blocked} drop"))?;
    let start = Instant::now();
    eventually("the pods connect again", || probe::ping(pods[from].ns(), pods[to].address()))?;
    println!("{method} carries packets after {:.1?}", start.elapsed());
    let peers = hosts[from].status(&["peers"])?;
    let peer = peers.as_array().into_iter().flatten().find(|peer| peer["nickname"] == hosts[to].name());
    ensure!(peer.is_some_and(|peer| peer["method"]["name"] == method), "{peer:?}");
    Ok(())
}

fn wait_connected_to_all(host: &Host) -> Result<()> {
    eventually(&format!("{} is connected to all others", host.name()), || {
        pause(POLL_INTERVAL);
        let connections = host.status(&["connections"])?;
        let all = connections.as_array().into_iter().flatten();
        let up = all.filter(|one| one["state"] == "established").count();
        ensure!(up == NODES - 1, "{up} connections are established: {connections}");
        Ok(())
    })
}

/// Waits until the agents use little processor time, then checks their memory.
fn check_idle_load(hosts: &[Arc<Host>]) -> Result<()> {
    const MEASUREMENT: Duration = Duration::from_secs(3);
    let used = || hosts.iter().map(|host| host.processor_time()).sum::<Result<Duration>>();
    eventually("the agents are idle", || {
        let before = used()?;
        pause(MEASUREMENT);
        let load = (used()? - before).as_secs_f64() / MEASUREMENT.as_secs_f64() / hosts.len() as f64;
        ensure!(load < MAX_IDLE_LOAD, "an agent uses {load:.3} of a processor");
        Ok(())
    })?;
    for host in hosts {
        let memory = host.memory_kib()?;
        ensure!(memory < MAX_MEMORY_KIB, "{} uses {memory} KiB", host.name());
    }
    Ok(())
}
