//! A node with 1,000 containers against one with 100, and a node with 100 networks against one with 10.
//!
//! The agent's processor time for an ADD and a DEL includes its work in the second after the last request, and any periodic
//! work that falls into it.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_netns::cni::{self, Call};
use weave_netns::dns::Client;
use weave_netns::measure::Path;
use weave_netns::ns::Netns;
use weave_netns::settings::Settings;
use weave_netns::wait::pause;
use weave_netns::{AgentOptions, Host, Lab, command};

use crate::rows::Row;
use crate::sizes::{Sizes, duration_ms, ensure_prints};

/// Ten times this, with [`ATTACHMENTS`] and the node's own port, fits the 1,023 ports of a bridge.
const USUAL_CONTAINERS: usize = 100;
/// How much more an attachment may cost next to ten times as many containers.
const FACTOR: f64 = 2.0;
/// The containers that a round attaches and detaches.
const ATTACHMENTS: usize = 20;
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The unit of /proc/PID/stat (USER_HZ).
const MS_PER_TICK: f64 = 10.0;
/// Selects every container, both as its subject and as a peer.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: own, namespace: shop}
spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}
";

/// The number of networks over which podman's containers are spread.
const USUAL_NETWORKS: usize = 10;
/// The containers of the nodes that differ in their networks. So the smallest network has two.
const CONTAINERS_IN_NETWORKS: usize = 200;
const DNS_SERVER: Ipv4Addr = Ipv4Addr::new(169, 254, 67, 83);

/// What the containers of a node are subject to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Plain,
    Policy,
    /// So many separate networks of podman, whose API does not run.
    Networks(usize),
}

struct Node {
    setup: Setup,
    host: Arc<Host>,
    running: Vec<Netns>,
    /// The addresses of `running`, in the same order.
    addresses: Vec<Ipv4Addr>,
    spare: Vec<Netns>,
}

impl Node {
    fn start(lab: &Lab, containers: usize, setup: Setup) -> Result<Self> {
        let host = lab.host(&format!("n{}", lab.hosts().len()))?;
        let mut options = AgentOptions::founder(1, &[]);
        if setup == Setup::Policy {
            let dir = host.create_policy_dir()?;
            std::fs::write(dir.join("policy.yaml"), POLICY)?;
            options = options.flag(&format!("--policy-dir={}", dir.display()));
        }
        host.launch(&options)?;
        host.wait_ready()?;
        let namespaces = |count| (0..count).map(|_| host.bare_pod("c")).collect::<Result<Vec<_>>>();
        let (running, spare) = (namespaces(containers)?, namespaces(ATTACHMENTS)?);
        call_for_each(setup, &host, "ADD", &running)?;
        let allocations = host.allocations()?;
        let address =
            |container: &Netns| Ok(allocations.get(container.name()).context("no address")?.parse()?);
        let addresses = running.iter().map(address).collect::<Result<_>>()?;
        Ok(Self { setup, host, running, addresses, spare })
    }

    /// Returns the milliseconds for one ADD and one DEL.
    fn attach_cpu_ms(&self) -> Result<f64> {
        let pid = self.host.pid()?;
        let before = processor_ms(pid)?;
        call_for_each(self.setup, &self.host, "ADD", &self.spare)?;
        call_for_each(self.setup, &self.host, "DEL", &self.spare)?;
        pause(SETTLE_TIME);
        Ok((processor_ms(pid)? - before) / ATTACHMENTS as f64)
    }

    /// Returns the path from the first container to another one in its network.
    fn path(&self) -> Path<'_> {
        let server = if let Setup::Networks(count) = self.setup { count } else { 1 };
        Path::new(&self.running[0], &self.running[server], self.addresses[server])
    }

    /// Returns the milliseconds in which the first container resolves the name of the last one.
    fn time_lookup(&self) -> Result<f64> {
        let last = self.running.len() - 1;
        let name = format!("{}.weave.local", container_name(&self.running[last]));
        let mut client = Client::new(&self.running[0], DNS_SERVER.into())?;
        duration_ms(|| {
            ensure!(client.resolve(&name)? == self.addresses[last], "{name} has another address");
            Ok(())
        })
    }

    /// Runs a command for a connection from the first container to the second.
    fn explain(&self, command: &str, port: &str, expected: &str) -> Result<()> {
        let line = format!("{command} {} {}{port}", self.addresses[0], self.addresses[1]);
        ensure_prints(&self.host, &line, expected, 1)
    }

    fn scrape(&self) -> Result<()> {
        let metrics = self.host.ns()?.run("curl -fsS --noproxy * http://127.0.0.1:6782/metrics")?;
        ensure!(metrics.contains("\nweave_"), "no metrics: {metrics}");
        Ok(())
    }

    /// Runs `weave doctor`. Its exit code is ignored, because it also reports that the machine has no CNI plugin.
    fn diagnose(&self) -> Result<()> {
        let report = self.host.try_weave(&["doctor"])?.output();
        ensure!(report.contains("ports: the agent uses them"), "{report}");
        Ok(())
    }

    /// Runs `weave attach` and `weave detach` for one more container.
    fn attach_by_hand(&self) -> Result<()> {
        for command in ["attach", "detach"] {
            ensure_prints(&self.host, &format!("{command} {}", self.spare[0].name()), "10.", 1)?;
        }
        Ok(())
    }

    fn restart(&self) -> Result<()> {
        self.host.stop_agent()?;
        self.host.relaunch()?;
        self.host.wait_ready()
    }
}

fn call_for_each(setup: Setup, host: &Host, verb: &str, containers: &[Netns]) -> Result<()> {
    match setup {
        Setup::Plain | Setup::Policy => call_as_cni_runtime(host, verb, containers),
        Setup::Networks(count) => {
            call_as_podman(host, if verb == "ADD" { "setup" } else { "teardown" }, containers, count)
        }
    }
}

fn container_name(container: &Netns) -> String {
    container.name().replace('.', "-")
}

fn call_as_podman(host: &Host, subcommand: &str, containers: &[Netns], networks: usize) -> Result<()> {
    let options = json!({ "runDir": host.run_dir(), "dataDir": host.data_dir() });
    for (index, container) in containers.iter().enumerate() {
        let input = json!({
            "container_id": container.name(),
            "container_name": container_name(container),
            "network": { "name": format!("net{}", index % networks), "options": options },
            "network_options": { "interface_name": cni::INTERFACE },
        });
        let call = command::words(host.shim_program(), [subcommand, &container.path().display().to_string()]);
        host.ns()?.succeed(call, &input.to_string())?;
    }
    Ok(())
}

fn call_as_cni_runtime(host: &Host, verb: &str, containers: &[Netns]) -> Result<()> {
    let conf = cni::weave_conf("1.0.0", host);
    for container in containers {
        let mut call = Call::new(host.shim_program(), verb, container, &conf);
        let name = container_name(container);
        call.args = Some(format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name};WEAVE_LABELS=app=web"));
        call.succeed(&*host.ns()?)?;
    }
    Ok(())
}

/// Returns the processor time of a process, including that of threads which have ended.
fn processor_ms(pid: u32) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).context("reading the agent's times")?;
    let (_, after_name) = stat.rsplit_once(") ").context("the agent's times have no name")?;
    // These are `utime` and `stime`, the fields 14 and 15 of proc_pid_stat(5).
    let ticks = after_name.split(' ').skip(11).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    Ok(ticks * MS_PER_TICK)
}

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (name, setup) in [
        ("attach_cpu_1000", Setup::Plain),
        ("attach_cpu_1000_policy", Setup::Policy),
        ("attach_cpu_1000_networks", Setup::Networks(USUAL_NETWORKS)),
    ] {
        let lab = Lab::new(settings)?;
        let nodes = Sizes::new(USUAL_CONTAINERS, rounds, |containers| Node::start(&lab, containers, setup))?;
        pause(SETTLE_TIME);
        rows.push(nodes.compare(name, FACTOR, Node::attach_cpu_ms)?);
        if setup == Setup::Policy {
            rows.extend(time_commands(&nodes)?);
        }
    }
    Ok(rows)
}

fn time_commands(nodes: &Sizes<Node>) -> Result<Vec<Row>> {
    Ok(vec![
        nodes.compare("dns_lookup_1000", 1.1, Node::time_lookup)?,
        nodes.time("status_1000", 3.0, |node| ensure_prints(&node.host, "status", "Ready: yes", 1))?,
        nodes.time("ps_1000", 3.3, |node| ensure_prints(&node.host, "ps", "shop/", node.running.len()))?,
        nodes.time("metrics_1000", 2.0, Node::scrape)?,
        nodes.time("policy_why_1000", 6.5, |node| node.explain("policy why", ":80", "shop/own"))?,
        nodes.time("trace_1000", 2.5, |node| node.explain("trace", "", "shop/own"))?,
        nodes.time("doctor_1000", 2.5, Node::diagnose)?,
        nodes.time("attach_command_1000", 4.4, Node::attach_by_hand)?,
        nodes.time("restart_1000", 6.5, Node::restart)?,
    ])
}

pub(crate) fn measure_networks(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let start = |setup| Node::start(&lab, CONTAINERS_IN_NETWORKS, setup);
    let nodes = Sizes::new(USUAL_NETWORKS, rounds, |count| start(Setup::Networks(count)))?;
    for node in [&nodes.usual, &nodes.tenfold] {
        let [from, to] = [0, 1].map(|index| node.addresses[index].to_string());
        node.host.ensure_fails(&["trace", &from, &to], "share no network")?;
    }
    let reference = start(Setup::Plain)?;
    let goals = [("network_connect_rate", 0.83), ("network_connect_rate_100", 0.85)];
    let mut rows = Vec::from(nodes.connection_rows(goals, reference.path(), Node::path)?);
    rows.push(nodes.compare("network_attach_cpu_100", 1.25, Node::attach_cpu_ms)?);
    Ok(rows)
}
