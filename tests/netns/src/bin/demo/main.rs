//! `make demo`: a locked mesh of three nodes with six pods. One node loses power, and a policy denies a connection.

#![expect(clippy::print_stdout, reason = "a command-line program")]

mod matrix;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use weave_netns::lab::{Lab, error_chain};
use weave_netns::settings::Settings;
use weave_netns::{Host, eventually};

use matrix::ServingPod;

const NODES: usize = 3;
const PODS: [&str; 2] = ["red", "blue"];
/// The lab's name with `KEEP=1`.
const KEPT_LAB: &str = "wvdemo";
const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-blue, namespace: lab}
spec:
  podSelector: {matchLabels: {team: blue}}
  ingress: [{from: [{podSelector: {matchLabels: {team: blue}}}]}]
";

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("\nThe demonstration failed: {}", error_chain(&error));
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let settings = Settings::read()?;
    weave_netns::require_root("sudo make demo")?;
    let only_cleans = std::env::args().any(|argument| argument == "--clean");
    if only_cleans || settings.keep {
        Lab::remove(KEPT_LAB, &settings)?;
    }
    if only_cleans {
        println!("The demonstration is removed.");
        return Ok(());
    }
    settings.binary("weave")?;
    settings.binary("weave-net")?;
    let start = Instant::now();
    let mut lab = if settings.keep { Lab::named(KEPT_LAB, &settings)? } else { Lab::new(&settings)? };
    match show(&lab) {
        Ok(pods) if settings.keep => keep(&mut lab, pods),
        Ok(pods) => {
            drop(pods);
            lab.tear_down()?;
            println!("\nAll nodes are removed. `make demo KEEP=1` keeps them running.");
        }
        Err(error) => {
            println!("{}", lab.diagnosis());
            return Err(error);
        }
    }
    println!("It took {:.1} s.", start.elapsed().as_secs_f64());
    Ok(())
}

fn show(lab: &Lab) -> Result<Vec<ServingPod>> {
    let hosts = create_mesh(lab)?;
    let mut pods = attach_pods(&hosts)?;
    heading("Every pod reaches every other: ping, then TCP");
    matrix::wait_connected(&pods)?;
    wait_for_tunnels(&hosts)?;
    heading(&format!("{}: weave status", hosts[0].name()));
    for topic in [&["status"][..], &["status", "connections"], &["status", "ipam"]] {
        println!("$ weave {}\n{}", topic.join(" "), hosts[0].weave(topic)?.trim_end());
    }
    lose_a_node(&hosts, &mut pods)?;
    deny_a_connection(&hosts[0], &pods)?;
    Ok(pods)
}

fn create_mesh(lab: &Lab) -> Result<Vec<Arc<Host>>> {
    heading("Three nodes, each a network namespace: the first starts a locked mesh, and invites the others");
    let start = Instant::now();
    let hosts: Vec<_> =
        (1..=NODES).map(|number| lab.host(&format!("node{number}"))).collect::<Result<_>>()?;
    let [first, others @ ..] = &hosts[..] else { return Ok(hosts) };
    println!("{}$ weave launch --locked", first.name());
    first.found_locked(&[])?;
    for host in others {
        println!("{}$ weave invite", first.name());
        let invitation = first.invite(&[])?;
        println!("{}$ weave launch --token {invitation:.20}…", host.name());
        host.join(&invitation, &[])?;
    }
    println!("Pods can get addresses after {:.1} s.", start.elapsed().as_secs_f64());
    Ok(hosts)
}

fn attach_pods(hosts: &[Arc<Host>]) -> Result<Vec<ServingPod>> {
    heading("Two pods per node, attached by the CNI plugin weave-net");
    let mut pods = Vec::new();
    for host in hosts {
        pods.extend(attach_pods_of(host)?);
    }
    Ok(pods)
}

fn attach_pods_of(host: &Arc<Host>) -> Result<Vec<ServingPod>> {
    PODS.iter()
        .map(|name| {
            let start = Instant::now();
            let pod = ServingPod::attach(host, name)?;
            let milliseconds = start.elapsed().as_secs_f64() * 1e3;
            println!("{:<12} {:<16} {milliseconds:.1} ms", pod.name(), pod.address());
            Ok(pod)
        })
        .collect()
}

/// Waits until all nodes have direct encrypted tunnels. Two new nodes can use a relay or `quic` for some seconds.
fn wait_for_tunnels(hosts: &[Arc<Host>]) -> Result<()> {
    for host in hosts {
        for other in hosts.iter().filter(|other| other.name() != host.name()) {
            host.wait_path_alive(other, "sleeve")?;
        }
    }
    Ok(())
}

fn lose_a_node(hosts: &[Arc<Host>], pods: &mut Vec<ServingPod>) -> Result<()> {
    let lost = &hosts[NODES - 1];
    heading(&format!("{} loses power: the other pods stay connected", lost.name()));
    pods.retain(|pod| pod.node() != lost.name());
    lost.power_off()?;
    matrix::wait_connected(pods).context("without the node")?;
    heading(&format!("{} starts again with its disk, and gets new pods", lost.name()));
    lost.power_on()?;
    let start = Instant::now();
    lost.resume()?;
    println!("Its pods can get addresses after {:.1} s.", start.elapsed().as_secs_f64());
    pods.extend(attach_pods_of(lost)?);
    matrix::wait_connected(pods).context("after the node's restart")
}

fn deny_a_connection(admin: &Host, pods: &[ServingPod]) -> Result<()> {
    let [red, blue, .., server] = pods else { bail!("the demonstration needs three pods") };
    heading("One policy for all nodes: only blue pods may connect to blue pods");
    let file = admin.folder().join("policy.yaml");
    std::fs::write(&file, POLICY)?;
    println!("{}$ weave policy apply --yes policy.yaml", admin.name());
    admin.weave(&["policy", "apply", "--yes", &file.to_string_lossy()])?;
    eventually("the policy denies only the red pod", || {
        let results = [red.probe(server)?, blue.probe(server)?];
        ensure!(results == ["-", "ok"], "the red and the blue pod get {results:?}");
        Ok(())
    })?;
    println!("{} still reaches {}, but {} does not. Why?", blue.name(), server.name(), red.name());

    let (from, to) = (red.address().to_string(), server.service().to_string());
    println!("{}$ weave trace {from} {to}", admin.name());
    // A trace of a denied connection exits with an error.
    let trace = admin.try_weave(&["trace", &from, &to])?.output();
    println!("{}", trace.trim_end());
    ensure!(trace.contains("lab/only-blue"), "the trace does not name the policy");
    Ok(())
}

/// Keeps the nodes, and prints commands to explore and remove them.
fn keep(lab: &mut Lab, pods: Vec<ServingPod>) {
    let hosts = lab.hosts();
    lab.keep();
    heading("The nodes keep running. To explore them:");
    if let [first, ..] = hosts.as_slice() {
        let weave = lab.settings().binaries.join("weave");
        let (weave, run) = (weave.display(), first.run_dir());
        let node = format!("{KEPT_LAB}-{}", first.name());
        let mut commands: Vec<String> =
            ["status", "status connections", "status ipam", "check"].map(str::to_owned).into();
        if let [from, .., to] = pods.as_slice() {
            commands.push(format!("trace {} {}", from.address(), to.address()));
        }
        for command in commands {
            println!("  ip netns exec {node} {weave} --run-dir {} {command}", run.display());
        }
        println!("  ip netns exec {node} ip route");
        println!("  ip netns exec {node} nft list ruleset");
        println!("  ip netns exec {node} bridge -d link");
        println!("  tail -f {}", first.log_file().display());
    }
    if let [_red, first, .., last] = pods.as_slice() {
        println!(
            "  ip netns exec {} ping {}    # {} to {}",
            first.netns(),
            last.address(),
            first.name(),
            last.name()
        );
    }
    println!("The nodes are the namespaces {KEPT_LAB}-node1 to {KEPT_LAB}-node{NODES}. To remove them:");
    println!("  make demo-clean");
    for pod in pods {
        pod.keep();
    }
}

fn heading(text: &str) {
    println!("\n== {text}");
}
