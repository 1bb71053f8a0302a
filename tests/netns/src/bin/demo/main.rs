//! `make demo`: three nodes with six pods. One agent is killed, and one node loses power.

#![expect(clippy::print_stdout, reason = "a command-line program")]

mod matrix;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result};
use weave_netns::lab::{Lab, error_chain};
use weave_netns::settings::Settings;
use weave_netns::{AgentOptions, Host};

use matrix::ServingPod;

const NODES: usize = 3;
const PODS: [&str; 2] = ["red", "blue"];
/// The lab's name with `KEEP=1`.
const KEPT_LAB: &str = "wvdemo";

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
    Lab::remove(KEPT_LAB, &settings)?;
    if std::env::args().any(|argument| argument == "--clean") {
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
    wait_for_fastdp(&hosts)?;
    heading(&format!("{}: weave status", hosts[0].name()));
    for topic in [&["status"][..], &["status", "connections"], &["status", "ipam"]] {
        println!("$ weave {}\n{}", topic.join(" "), hosts[0].weave(topic)?.trim_end());
    }
    kill_an_agent(&hosts[1], &pods)?;
    lose_a_node(&hosts, &mut pods)?;
    Ok(pods)
}

fn create_mesh(lab: &Lab) -> Result<Vec<Arc<Host>>> {
    heading("Three nodes, each a network namespace: the first founds a mesh, the others join with a token");
    let start = Instant::now();
    let hosts: Vec<_> =
        (1..=NODES).map(|number| lab.host(&format!("node{number}"))).collect::<Result<_>>()?;
    let [first, others @ ..] = &hosts[..] else { return Ok(hosts) };
    println!("{}$ weave launch", first.name());
    first.launch(&AgentOptions::secured())?;
    first.wait_ready()?;
    let token = first.token()?;
    for host in others {
        println!("{}$ weave launch --token {token}", host.name());
        host.launch(&AgentOptions::joining(&token))?;
    }
    hosts.iter().try_for_each(|host| host.wait_ready())?;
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

/// Waits until the kernels carry all packets. If `sleeve` replies first, two new nodes use it for some seconds, and it
/// needs their agents.
fn wait_for_fastdp(hosts: &[Arc<Host>]) -> Result<()> {
    for host in hosts {
        for other in hosts.iter().filter(|other| other.name() != host.name()) {
            host.wait_path_alive(other, "fastdp")?;
        }
    }
    Ok(())
}

fn kill_an_agent(host: &Host, pods: &[ServingPod]) -> Result<()> {
    heading(&format!("The agent of {} is killed: its pods stay connected", host.name()));
    host.kill_agent()?;
    matrix::wait_connected(pods).context("without the agent")?;
    host.relaunch()?;
    host.wait_ready()?;
    println!("The agent runs again.");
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
    lost.relaunch()?;
    lost.wait_ready()?;
    println!("Its pods can get addresses after {:.1} s.", start.elapsed().as_secs_f64());
    pods.extend(attach_pods_of(lost)?);
    matrix::wait_connected(pods).context("after the node's restart")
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
    if let [first, .., last] = pods.as_slice() {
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
