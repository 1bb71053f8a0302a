//! Each kind of NAT against each other kind, in one mesh with two public nodes.
#![expect(clippy::print_stdout, reason = "the times are of interest")]

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::probe::{self, Flow, Server};
use weave_netns::site::{Nat, Site, add_public_ipv6};
use weave_netns::wait::{ensure_at_most, throughout, within};
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, run_in_lab};

/// The time within which a pair gets its direct path.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The same after a router has changed: two rounds of introductions. The rounds of the nodes may not coincide before the second.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(100);
/// The routers forget a silent flow after this many seconds.
const IDLE_SECONDS: u32 = 30;
/// Agents probe a path for 11 s after its last packet. The routers' time begins after that.
const SILENCE: Duration = Duration::from_secs(IDLE_SECONDS as u64 + 13);
/// The 3 s of a failover, and a margin for the interval of the messages and for a busy machine.
const MAX_GAP: Duration = Duration::from_secs(4);
const INTERVAL: Duration = Duration::from_millis(200);

const NODES: [(&str, Option<Nat>); 8] = [
    ("hub", None),
    ("public", None),
    ("drop1", Some(Nat::Dropping)),
    ("drop2", Some(Nat::Dropping)),
    ("accept1", Some(Nat::Accepting)),
    ("accept2", Some(Nat::Accepting)),
    ("random", Some(Nat::RandomPorts)),
    ("double", Some(Nat::TwoInARow)),
];

struct Node {
    host: Arc<Host>,
    nat: Option<Nat>,
    site: Option<Site>,
    pod: Pod,
    _server: Server,
}

impl Node {
    /// Starts a node that knows only the hub, and its pod.
    fn start(lab: &Lab, (name, nat): (&str, Option<Nat>), token: Option<&str>) -> Result<Self> {
        let site = nat.map(|nat| Site::new(lab, name, nat)).transpose()?;
        Self::start_at(
            lab,
            (name, nat),
            site,
            &token.map_or_else(AgentOptions::secured, AgentOptions::joining),
        )
    }

    fn start_at(
        lab: &Lab,
        (name, nat): (&str, Option<Nat>),
        site: Option<Site>,
        options: &AgentOptions,
    ) -> Result<Self> {
        site.iter().try_for_each(|site| site.set_idle_timeout(IDLE_SECONDS))?;
        let host = site.as_ref().map_or_else(|| lab.host(name), |site| Ok(Arc::clone(&site.node)))?;
        host.launch(options)?;
        host.wait_ready()?;
        let pod = host.pod(name)?;
        Ok(Self { _server: pod.serve()?, host, nat, site, pod })
    }

    /// Returns the best method that the NATs allow to another node.
    fn best_method_to(&self, other: &Self) -> &'static str {
        match (self.nat, other.nat) {
            (None, None) => "fastdp",
            (Some(Nat::RandomPorts), Some(_)) | (Some(_), Some(Nat::RandomPorts)) => "relay",
            (Some(_), _) | (_, Some(_)) => "sleeve",
        }
    }

    /// Checks that the path to each other node has the best method.
    fn ensure_paths(&self, nodes: &[Self]) -> Result<()> {
        let peers = self.host.status(&["peers"])?;
        for other in nodes.iter().filter(|other| other.host.name() != self.host.name()) {
            let found = peers.as_array().into_iter().flatten().find(|it| it["nickname"] == other.host.name());
            let path = found.map_or(&Value::Null, |peer| &peer["method"]);
            let is_best = path["name"] == self.best_method_to(other);
            let (from, to) = (self.host.name(), other.host.name());
            ensure!(is_best && !path["round_trip_us"].is_null(), "{from} to {to}: {path}");
        }
        Ok(())
    }

    fn site(&self) -> Result<&Site> {
        self.site.as_ref().context("the node is public")
    }
}

fn ensure_all_paths(nodes: &[Node]) -> Result<()> {
    nodes.iter().try_for_each(|node| node.ensure_paths(nodes))
}

/// Opens a TCP connection from the pod of one node to those of others.
fn connect(from: &Node, others: &[Node]) -> Result<Vec<Flow>> {
    let open = |to: &Node| {
        within(DIRECT_TIMEOUT, "two pods connect", || Flow::tcp(from.pod.ns(), to.pod.service(), INTERVAL))
    };
    others.iter().map(open).collect()
}

/// Sends a single datagram between the pods of each pair. None may be lost.
fn ensure_connected(nodes: &[Node]) -> Result<()> {
    let mut pairs =
        nodes.iter().enumerate().flat_map(|(at, from)| nodes[..at].iter().map(move |to| (from, to)));
    pairs.try_for_each(|(from, to)| probe::ask_udp(from.pod.ns(), to.pod.service()).map(drop))
}

/// Cuts the direct path between two sites while it has traffic. A relay must take over in time.
fn ensure_failover(from: &Node, to: &Node) -> Result<()> {
    let flow = Flow::udp(from.pod.ns(), to.pod.service(), INTERVAL / 4)?;
    let ensure_relayed = |expected: bool| {
        let methods = [from.host.method_to(&to.host)?, to.host.method_to(&from.host)?];
        ensure!(methods.iter().all(|method| (method == "relay") == expected), "{methods:?}");
        Ok(())
    };
    within(DIRECT_TIMEOUT, "the traffic takes a direct path", || ensure_relayed(false))?;
    flow.wait_echoes(25)?;
    from.site()?.cut_off_from(to.site()?)?;
    within(DIRECT_TIMEOUT, "a relay takes over", || ensure_relayed(true))?;
    flow.wait_echoes(5)?;
    let report = flow.finish()?;
    println!("the failover took {:.1?}", report.longest_gap);
    ensure_at_most(MAX_GAP, "the failover", report.longest_gap)
}

fn finish(flows: Vec<Flow>) -> Result<()> {
    for flow in flows {
        flow.wait_echoes(1)?;
        let report = flow.finish()?;
        ensure!(report.lost == 0, "{report:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_each_pair_gets_and_keeps_the_best_path_that_its_nats_allow() {
    run_in_lab(|lab| {
        let mut nodes = vec![Node::start(lab, NODES[0], None)?];
        let (token, mut flows) = (nodes[0].host.token()?, Vec::new());
        for description in &NODES[1..] {
            let node = Node::start(lab, *description, Some(&token))?;
            let ready = Instant::now();
            flows.extend(connect(&node, &nodes)?);
            nodes.push(node);
            let left = DIRECT_TIMEOUT.saturating_sub(ready.elapsed());
            within(left, "each pair has its best path", || ensure_all_paths(&nodes))?;
            println!("{} had its best paths after {:.1?}", description.0, ready.elapsed());
        }
        finish(flows)?;

        throughout(SILENCE, "idle pairs keep their paths", || {
            weave_netns::wait::pause(Duration::from_secs(1));
            ensure_all_paths(&nodes)
        })?;
        ensure_connected(&nodes).context("the first packets after the silence")?;
        ensure_explained(&nodes)?;
        routers_change(&nodes)?;
        ensure_failover(&nodes[2], &nodes[7])
    });
}

/// Checks what the status, `weave check` and `weave doctor` say.
fn ensure_explained(nodes: &[Node]) -> Result<()> {
    for node in nodes {
        let status = node.host.status(&[])?;
        let kind = node.nat.map(|nat| if nat == Nat::RandomPorts { "random_ports" } else { "keeps_ports" });
        ensure!(
            status["router"]["nat"]["kind"] == json!(kind),
            "{}: {}",
            node.host.name(),
            status["router"]["nat"]
        );
        ensure!(status["problems"] == json!([]), "{}: {}", node.host.name(), status["problems"]);
    }
    let host = &nodes[2].host;
    let cause = "drop1 is behind a NAT that keeps ports; random is behind a NAT with random ports";
    for command in [&["status", "connections"][..], &["doctor"]] {
        let output = host.try_weave(command)?.stdout;
        ensure!(output.lines().any(|line| line.contains("relay") && line.contains(cause)), "{output}");
    }
    let checked = host.weave(&["check"])?;
    let has =
        |pair: &str, path: &str| checked.lines().any(|line| line.starts_with(pair) && line.contains(path));
    let is_shown = has("drop1 <-> random", "relay through") && has("accept1 <-> double", "direct, sleeve");
    ensure!(is_shown && checked.contains("All is well"), "{checked}");
    Ok(())
}

/// One router of each kind that keeps ports forgets its flows, and another one changes its address.
fn routers_change(nodes: &[Node]) -> Result<()> {
    let flows = [connect(&nodes[2], &nodes[3..])?, connect(&nodes[5], &nodes[..5])?];
    let mut moved = Vec::new();
    for (forgets, moves) in [(&nodes[2], &nodes[3]), (&nodes[4], &nodes[5])] {
        forgets.site()?.forget_flows()?;
        moved.push((moves, moves.site()?.change_address()?));
    }
    within(DIRECT_TIMEOUT, "the nodes learn their new addresses", || {
        moved.iter().try_for_each(|(node, address)| {
            let nat = &node.host.status(&[])?["router"]["nat"];
            ensure!(
                nat["address"].as_str().is_some_and(|it| it.starts_with(&format!("{address}:"))),
                "{nat}"
            );
            Ok(())
        })
    })?;
    within(2 * DIRECT_TIMEOUT, "all pods communicate again", || ensure_connected(nodes))?;
    within(RECOVERY_TIMEOUT, "each pair finds its direct path again", || {
        weave_netns::wait::pause(Duration::from_secs(1));
        ensure_all_paths(nodes)
    })?;
    ensure_connected(nodes)?;
    flows.into_iter().try_for_each(finish)
}

/// The hub is a virtual machine whose network card has only a private address. It is the only node that can introduce.
#[test]
#[ignore = "needs root: make test"]
fn timed_hub_in_a_cloud_introduces_and_its_closed_port_is_a_warning() {
    run_in_lab(|lab| {
        let hub = Node::start(lab, ("hub", Some(Nat::OneToOne)), None)?;
        let command = hub.host.weave(&["token", &hub.site()?.public_address().to_string()])?;
        let token = command.split_whitespace().last();
        let mut nodes = vec![hub];
        for description in [("home", Some(Nat::Dropping)), ("shop", Some(Nat::Accepting))] {
            nodes.push(Node::start(lab, description, token)?);
        }
        within(DIRECT_TIMEOUT, "each pair has its best path", || ensure_all_paths(&nodes))?;
        let problems = |node: &Node| Ok::<_, anyhow::Error>(node.host.status(&[])?["problems"].clone());
        for node in &nodes {
            ensure!(problems(node)? == json!([]), "{}: {}", node.host.name(), problems(node)?);
        }

        nodes[0].site()?.block_sleeve()?;
        eventually("the status names the closed port", || {
            let shown = problems(&nodes[1])?.to_string();
            ensure!(shown.contains("hub") && shown.contains("6785"), "{shown}");
            Ok(())
        })
    });
}

/// The hub sees the home in one family. Chance decides whether the other site has that one.
#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_home_with_both_families_reaches_sites_with_either_one() {
    run_in_lab(|lab| {
        for (other, has_only_ipv6) in [("ipv4", false), ("ipv6", true)] {
            let hub = Node::start(lab, (&format!("hub-{other}"), None), None)?;
            let ipv6 = add_public_ipv6(lab, &hub.host)?;
            let command =
                hub.host.weave(&["token", &hub.host.address().to_string(), &format!("[{ipv6}]:6783")])?;
            let options = AgentOptions::joining(command.split_whitespace().last().context("no token")?);
            let mut nodes = vec![hub];
            for (name, has_ipv4, has_ipv6) in
                [(format!("h-{other}"), true, true), (other.to_owned(), !has_only_ipv6, has_only_ipv6)]
            {
                let site = Site::new(lab, &name, Nat::Dropping)?;
                if has_ipv6 {
                    site.add_ipv6(lab)?;
                    eventually("IPv6 works", || probe::ping(&*site.node.ns()?, ipv6))?;
                }
                if !has_ipv4 {
                    site.block_udp()?;
                }
                nodes.push(Node::start_at(lab, (&name, Some(Nat::Dropping)), Some(site), &options)?);
            }
            eventually("each pair has a direct path, and no node warns", || {
                for node in &nodes {
                    let problems = &node.host.status(&[])?["problems"];
                    ensure!(*problems == json!([]), "{}: {problems}", node.host.name());
                }
                ensure_all_paths(&nodes)?;
                ensure_connected(&nodes)
            })?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_site_that_only_receives_keeps_its_stream_when_its_nat_forgets() {
    run_in_lab(|lab| {
        let hub = Node::start(lab, ("hub", None), None)?;
        let mobile = Node::start(lab, ("mobile", Some(Nat::RandomPorts)), Some(&hub.host.token()?))?;
        let receiver = mobile.pod.ns().enter(|| UdpSocket::bind("0.0.0.0:9000"))??;
        receiver.set_read_timeout(Some(INTERVAL))?;
        let deliver = || -> Result<()> {
            probe::send_udp(hub.pod.ns(), (mobile.pod.address(), 9000), b"x")?;
            receiver.recv(&mut [0; 1]).map(drop).context("no packet arrives")
        };
        within(DIRECT_TIMEOUT, "the stream begins", deliver)?;
        // A keep-alive may hide the fault once.
        for _ in 0..3 {
            let start = Instant::now();
            while start.elapsed() < DIRECT_TIMEOUT + MAX_GAP {
                within(MAX_GAP, "the stream goes on", deliver)?;
                weave_netns::wait::pause(INTERVAL);
            }
            mobile.site()?.forget_flows()?;
        }
        within(MAX_GAP, "the stream goes on", deliver)
    });
}
