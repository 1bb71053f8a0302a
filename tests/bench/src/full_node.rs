//! The agent's processor time for one ADD and one DEL: next to 1,000 containers against next to 100.
//!
//! Two nodes differ only in their number of containers. A round includes the work that the agent does in the second after
//! the last request, and any periodic work that falls into it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;
use weave_netns::cni::{self, Call};
use weave_netns::ns::Netns;
use weave_netns::settings::Settings;
use weave_netns::wait::pause;
use weave_netns::{AgentOptions, Host, Lab, command};

use crate::rows::{Goal, Row};

const FEW: usize = 100;
/// With [`ATTACHMENTS`] and the node's own port, this fits the 1,023 ports of a bridge.
const MANY: usize = 1000;
/// How much more an attachment may cost next to [`MANY`] containers.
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
const NETWORKS: usize = 10;

/// What the containers of a node are subject to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Plain,
    Policy,
    /// Separate networks of podman, whose API does not run.
    Networks,
}

struct Node {
    setup: Setup,
    host: Arc<Host>,
    _running: Vec<Netns>,
    spare: Vec<Netns>,
}

impl Node {
    fn start(lab: &Lab, containers: usize, setup: Setup) -> Result<Self> {
        let host = lab.host(&format!("n{containers}"))?;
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
        Ok(Self { setup, host, _running: running, spare })
    }

    /// Returns the milliseconds for one ADD and one DEL.
    fn round(&self) -> Result<f64> {
        let pid = self.host.pid()?;
        let before = processor_ms(pid)?;
        call_for_each(self.setup, &self.host, "ADD", &self.spare)?;
        call_for_each(self.setup, &self.host, "DEL", &self.spare)?;
        pause(SETTLE_TIME);
        Ok((processor_ms(pid)? - before) / ATTACHMENTS as f64)
    }
}

fn call_for_each(setup: Setup, host: &Host, verb: &str, containers: &[Netns]) -> Result<()> {
    match setup {
        Setup::Plain | Setup::Policy => call_as_cni_runtime(host, verb, containers),
        Setup::Networks => call_as_podman(host, if verb == "ADD" { "setup" } else { "teardown" }, containers),
    }
}

fn call_as_podman(host: &Host, subcommand: &str, containers: &[Netns]) -> Result<()> {
    let options = json!({ "runDir": host.run_dir(), "dataDir": host.data_dir() });
    for (index, container) in containers.iter().enumerate() {
        let input = json!({
            "container_id": container.name(),
            "container_name": container.name().replace('.', "-"),
            "network": { "name": format!("net{}", index % NETWORKS), "options": options },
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
        let name = container.name().replace('.', "-");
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
        ("attach_cpu_1000_networks", Setup::Networks),
    ] {
        let lab = Lab::new(settings)?;
        let (few, many) = (Node::start(&lab, FEW, setup)?, Node::start(&lab, MANY, setup)?);
        pause(SETTLE_TIME);
        let (mut next_to_few, mut next_to_many) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            next_to_few.push(few.round()?);
            next_to_many.push(many.round()?);
        }
        rows.push(Row::paired(name, "ms", Goal::AtMost(FACTOR), &next_to_many, &next_to_few));
    }
    Ok(rows)
}
