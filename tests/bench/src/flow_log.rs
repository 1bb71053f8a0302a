//! What the flow log costs connections, streams and packets, and how much memory and disk it takes when pods fill it.
//! Also how long its readers take for 3,000 flows, against 300.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use weave_netns::map::map_url;
use weave_netns::settings::Settings;
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually};

use crate::dataplane::Measurement::{Connections, Tcp1, Udp};
use crate::dataplane::{WeaveNetwork, take_turns};
use crate::idle::memory_mib;
use crate::rows::{Goal, Row};
use crate::sizes::Sizes;

/// The part of the new connections per second that must remain.
const MIN_CONNECTION_RATIO: f64 = 0.97;
/// The budgets of a full log.
const MEMORY_MIB: f64 = 5.0;
const DISK_MIB: f64 = 0.6;
/// So many pods, each with so many flows, are more than the log holds.
const PODS: usize = 32;
const FLOWS_PER_POD: usize = 250;
/// The pods of the smaller log that the commands read, and the flows of each. Ten times as many pods nearly fill a log.
const USUAL_PODS: usize = 6;
const USUAL_FLOWS_PER_POD: usize = 50;
/// With this many connections, a flow is not taken for a part of a scan.
const CONNECTIONS_PER_FLOW: usize = 3;
/// The first of the addresses for benchmarks (RFC 2544). The lab's gateway has no route to them.
const FIRST_DESTINATION: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let with = WeaveNetwork::set_up(&lab)?;
    let without = WeaveNetwork::with(&lab, "off", |agent| agent.flag("--flow-log=false"))?;
    let mut rows = Vec::new();
    for (measurement, min_ratio) in [(Connections, MIN_CONNECTION_RATIO), (Tcp1, 1.0), (Udp, 1.0)] {
        let (name, unit, _) = measurement.rows()[0];
        let values = &take_turns(measurement, &[with.path(), without.path()], &[], rounds)?[0];
        rows.push(Row::paired(
            &format!("flow_log_{name}"),
            unit,
            Goal::AtLeast(min_ratio),
            &values[0],
            &values[1],
        ));
    }
    rows.extend(measure_full_log(&lab)?);
    Ok(rows)
}

/// Fills the log of one node, and lets a pod scan all ports. Returns the growth of the agent's memory, and the size of the file.
fn measure_full_log(lab: &Lab) -> Result<[Row; 2]> {
    let host = lab.single_node()?;
    let pods: Vec<_> = (0..PODS).map(|number| host.pod(&format!("pod{number}"))).collect::<Result<_>>()?;
    let before = memory_mib(host.pid()?, "RssAnon:")?;
    send_flows(&pods, FLOWS_PER_POD)?;
    let scanner = socket(&pods[0])?;
    for port in 1..=u16::MAX {
        scanner.send_to(b"x", (destination(u32::from(port % 1000)), port))?;
    }
    let answer = host.try_weave(&["flows"])?;
    ensure!(answer.stderr.contains("did not fit"), "the log is not full: {}", answer.stderr);
    let growth = memory_mib(host.pid()?, "RssAnon:")? - before;
    host.stop_agent()?;
    let file_mib =
        std::fs::metadata(host.data_dir().join("flow-log/flows"))?.len() as f64 / f64::from(1 << 20);
    Ok([
        Row::budget("flow_log_full_memory", "MiB", &[growth], MEMORY_MIB),
        Row::budget("flow_log_full_disk", "MiB", &[file_mib], DISK_MIB),
    ])
}

/// Sends datagrams from each pod to hosts of its own.
fn send_flows(pods: &[Pod], flows_per_pod: usize) -> Result<()> {
    let mut destinations = (0..).map(destination);
    for pod in pods {
        let sockets: Vec<_> = (0..CONNECTIONS_PER_FLOW).map(|_| socket(pod)).collect::<Result<_>>()?;
        // Each host gets another port, because the log would join the hosts of one port.
        for (address, port) in destinations.by_ref().take(flows_per_pod).zip(1000_u16..) {
            sockets.iter().try_for_each(|socket| socket.send_to(b"x", (address, port)).map(drop))?;
        }
    }
    Ok(())
}

/// A node with flows in its log.
struct Node {
    host: Arc<Host>,
    pods: Vec<Pod>,
    access_key: String,
}

impl Node {
    fn start(lab: &Lab, pods: usize) -> Result<Self> {
        let host = lab.host(&format!("log{pods}"))?;
        let policy_dir = format!("--policy-dir={}", host.create_policy_dir()?.display());
        host.launch(&AgentOptions::founder(1, &[]).flag(&policy_dir))?;
        host.wait_ready()?;
        let attach = |number| {
            let name = format!("app{number}");
            Pod::attach_with(&host, host.bare_pod(&name)?, &name, &format!(";WEAVE_LABELS=app={name}"))
        };
        let pods: Vec<_> = (0..pods).map(attach).collect::<Result<_>>()?;
        send_flows(&pods, USUAL_FLOWS_PER_POD)?;
        let access_key = map_url(&host)?.split_once("#key=").context("no key")?.1.to_owned();
        let node = Self { host, pods, access_key };
        eventually("the log has all flows", || node.list_flows())?;
        Ok(node)
    }

    /// Checks that a text has the destination of each flow.
    fn ensure_all_flows(&self, text: &str) -> Result<()> {
        ensure!(
            text.matches("198.18.").count() >= self.pods.len() * USUAL_FLOWS_PER_POD,
            "flows are missing: {text:.2000}"
        );
        Ok(())
    }

    fn list_flows(&self) -> Result<()> {
        self.ensure_all_flows(&self.host.weave(&["flows"])?)
    }

    fn load_map(&self) -> Result<()> {
        let request = format!(
            "curl -fsS --noproxy * --oauth2-bearer {} http://127.0.0.1:6784/ui/flows",
            self.access_key
        );
        self.ensure_all_flows(&self.host.ns()?.run(&request)?)
    }

    fn policy_file(&self) -> String {
        format!("{}/suggested.yaml", self.host.folder().display())
    }

    /// Saves the suggested policies. The exit code is ignored, because it reports doubts about the young log.
    fn suggest_policies(&self) -> Result<()> {
        let suggested = self.host.try_weave(&["policy", "suggest", "lab"])?;
        self.ensure_all_flows(&suggested.stdout).context(suggested.stderr)?;
        Ok(std::fs::write(self.policy_file(), suggested.stdout)?)
    }

    fn check_policies(&self) -> Result<()> {
        let checked = self.host.try_weave(&["policy", "check", "--observed", &self.policy_file()])?.output();
        let expected = format!("none of {}", self.pods.len() * USUAL_FLOWS_PER_POD);
        ensure!(checked.contains(&expected), "{checked:.2000}");
        Ok(())
    }
}

pub(crate) fn measure_readers(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let nodes = Sizes::new(USUAL_PODS, rounds, |pods| Node::start(&lab, pods))?.paced();
    Ok(vec![
        nodes.time("flows_3000", 6.0, Node::list_flows)?,
        nodes.time("map_3000", 3.8, Node::load_map)?,
        nodes.time("policy_suggest_3000", 9.5, Node::suggest_policies)?,
        nodes.time("policy_check_3000", 11.5, Node::check_policies)?,
    ])
}

fn socket(pod: &Pod) -> Result<UdpSocket> {
    Ok(pod.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??)
}

fn destination(number: u32) -> Ipv4Addr {
    (u32::from(FIRST_DESTINATION) + number).into()
}
