//! `weave flows` equals the list of the connections that a test has made.

mod recording;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, ErrorKind};
use std::net::{IpAddr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::api_server::ApiServer;
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::pair::AS_GATEWAY;
use weave_netns::probe::{self, PORT};
use weave_netns::rng::SeededRng;
use weave_netns::rules::{Service, kube_proxy};
use weave_netns::wait::{deadline, until};
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, run_in_lab};

const IPV6: &str = "--ipv6-prefix=auto";
const SCANNED_PORTS: u16 = 1500;

/// The number of connections of each flow, written as `SOURCE DESTINATION PROTOCOL PORT` and the policy that denied it.
type Flows = BTreeMap<String, u64>;

fn describe(flow: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let end = |end: &Value| match text(&end["type"]).as_str() {
        "workload" => format!("{}:{}", text(&end["kind"]), text(&end["name"])),
        "container" | "node" => text(&end["name"]).replace("lab/", ""),
        "outside" => text(&end["address"]),
        other => other.to_owned(),
    };
    let (source, destination) = (end(&flow["source"]), end(&flow["destination"]));
    let line = format!(
        "{source} {destination} {} {} {}",
        text(&flow["protocol"]),
        flow["port"],
        text(&flow["denied_by"])
    );
    line.trim_end().to_owned()
}

fn wait_flows(host: &Host, filter: &[&str], expected: &Flows) -> Result<()> {
    eventually("the flows are those that were made", || {
        let mut flows = Flows::new();
        for line in host.weave(&[&["flows", "--json"], filter].concat())?.lines() {
            let flow: Value = serde_json::from_str(line)?;
            flows.insert(describe(&flow), flow["connections"].as_u64().context("no number")?);
        }
        ensure!(flows == *expected, "found {flows:#?}\nexpected {expected:#?}");
        Ok(())
    })
}

/// Makes connections, and keeps their list.
#[derive(Default)]
struct Traffic {
    made: Flows,
    /// The sockets stay open, so that no later datagram has the same source port and passes for the same connection.
    sockets: Vec<UdpSocket>,
}

impl Traffic {
    /// Connects to a port, which may be closed. `ends` are the names of source and destination.
    fn tcp(&mut self, from: &Netns, to: SocketAddr, ends: &str) -> Result<()> {
        if let Err(error) = from.enter(|| TcpStream::connect_timeout(&to, deadline()))? {
            ensure!(error.kind() == ErrorKind::ConnectionRefused, "connecting {ends}: {error}");
        }
        *self.made.entry(format!("{ends} TCP {}", to.port())).or_default() += 1;
        Ok(())
    }

    /// Sends two datagrams, which are one connection.
    fn udp(&mut self, from: &Netns, to: SocketAddr, ends: &str) -> Result<()> {
        let socket = from.enter(|| UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }))??;
        socket.send_to(b"1", to).and_then(|_| socket.send_to(b"2", to))?;
        self.sockets.push(socket);
        *self.made.entry(format!("{ends} UDP {}", to.port())).or_default() += 1;
        Ok(())
    }

    /// Makes random connections between the pods, in both families.
    fn random(&mut self, pods: &[Pod], rng: &mut SeededRng) -> Result<()> {
        let mut below = |bound: usize| rng.below(bound as u64) as usize;
        for _ in 0..20 {
            let source = below(pods.len());
            let (from, to) = (&pods[source], &pods[(source + 1 + below(pods.len() - 1)) % pods.len()]);
            let target = SocketAddr::new(to.addresses()[below(2)], [80, 443][below(2)]);
            let ends = format!("{} {}", from.name(), to.name());
            if below(2) == 0 {
                self.tcp(from.ns(), target, &ends)?
            } else {
                self.udp(from.ns(), target, &ends)?
            }
        }
        Ok(())
    }
}

/// Returns two nodes and three pods. The second node has no flow log.
fn start_containers(lab: &Lab) -> Result<([Arc<Host>; 2], Vec<Pod>)> {
    let [a, b] = [lab.host("a")?, lab.host("b")?];
    a.launch(&AgentOptions::founder(2, &[&b]).flag(IPV6))?;
    b.launch(&AgentOptions::founder(2, &[&a]).flags(&[IPV6, "--flow-log=false"]))?;
    for (host, other) in [(&a, &b), (&b, &a)] {
        host.wait_ready()?;
        host.wait_path_alive(other, "fastdp")?;
    }
    let pods = vec![a.pod("web")?, a.pod("cache")?, b.pod("db")?];
    Ok(([a, b], pods))
}

#[test]
#[ignore = "needs root: make test"]
fn flows_of_containers_survive_restarts_reused_addresses_and_a_scan() {
    run_in_lab(|lab| {
        let ([a, b], mut pods) = start_containers(lab)?;
        let (mut traffic, mut rng) = (Traffic::default(), SeededRng::new(54));
        let _server = pods[2].serve()?;
        let _older_than_the_log = pods[0].ns().enter(|| TcpStream::connect(pods[2].service()))??;
        recording::wait_gap(&a, "no flow log on b: it is off")?;
        b.stop_agent()?;
        b.launch(&AgentOptions::founder(2, &[&a]).flag(IPV6))?;
        b.wait_ready().and_then(|()| b.wait_path_alive(&a, "fastdp"))?;
        traffic.made.insert(format!("web db TCP {PORT}"), 1);
        wait_flows(&a, &[], &traffic.made)?;

        let cluster = "10.96.0.10:80".parse()?;
        let service =
            Service { cluster, node_port: 30080, endpoint: SocketAddrV4::new(pods[2].address(), PORT) };
        kube_proxy(&*a.ns()?, "10.32.0.0/12", &[service])?;
        probe::ask_tcp(pods[1].ns(), cluster.into())?;
        traffic.made.insert(format!("cache db TCP {PORT}"), 1);
        traffic.udp(pods[0].ns(), (OUTSIDE.parse::<IpAddr>()?, 53).into(), &format!("web {OUTSIDE}"))?;
        traffic.tcp(pods[0].ns(), (b.address(), 22).into(), "web b")?;
        traffic.tcp(&*a.ns()?, (pods[2].address(), 22).into(), "a db")?;
        probe::ping(pods[2].ns(), pods[0].address())?;
        traffic.made.insert("db web ICMP 0".to_owned(), 1);
        traffic.random(&pods, &mut rng)?;
        wait_flows(&b, &[], &traffic.made)?;

        // The kernel counts on while no agent runs.
        a.stop_agent()?;
        let missing = b.try_weave(&["flows"])?;
        ensure!(missing.code == Some(1) && missing.stderr.contains("no answer from a"), "{}", missing.stderr);
        b.kill_agent()?;
        traffic.random(&pods, &mut rng)?;
        a.relaunch().and_then(|()| b.relaunch())?;
        wait_flows(&a, &[], &traffic.made)?;
        wait_no_gap(&a)?;

        let cache = pods.remove(1);
        let address = format!(";IP={}", cache.address());
        cache.detach(&a)?;
        let heir = Pod::attach_with(&a, a.bare_pod("heir")?, "heir", &address)?;
        let line = follow(&a, || traffic.tcp(heir.ns(), (pods[1].address(), 80).into(), "heir db"))?;
        ensure!(describe(&serde_json::from_str(&line)?) == "heir db TCP 80", "{line}");

        let scanner = heir.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        for address in [pods[0].ip(), pods[1].ip(), OUTSIDE.parse()?] {
            (1000..1000 + SCANNED_PORTS)
                .try_for_each(|port| scanner.send_to(b"?", (address, port)).map(drop))?;
        }
        traffic.made.insert("heir many ANY 0".to_owned(), 3 * u64::from(SCANNED_PORTS));
        // The scanner's own single connection just before the scan cannot be told from it.
        traffic.made.remove("heir db TCP 80");
        traffic.made.entry("heir many ANY 0".to_owned()).and_modify(|connections| *connections += 1);
        traffic.tcp(pods[0].ns(), (pods[1].address(), 8080).into(), "web db")?;
        wait_flows(&a, &[], &traffic.made)?;

        check_crowded_keys_are_freed(&b)?;
        recording::wait_gap(&b, "more connections than could be counted")?;
        traffic.tcp(pods[0].ns(), (pods[1].address(), 8080).into(), "web db")?;
        wait_flows(&a, &[], &traffic.made)
    });
}

/// Waits until an answer has no warning. One about pending names passes, but a gap stays.
fn wait_no_gap(host: &Host) -> Result<()> {
    eventually("the answer has no gap", || {
        let warnings = host.try_weave(&["flows"])?.stderr;
        ensure!(warnings.is_empty(), "{warnings}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn new_log_has_idle_and_early_connections_and_notices_counters_lost_after_a_crash() {
    run_in_lab(|lab| {
        let a = lab.host("a")?;
        a.launch(&AgentOptions::founder(1, &[]).flag("--flow-log=false"))?;
        a.wait_ready()?;
        let (web, db, mut traffic) = (a.pod("web")?, a.pod("db")?, Traffic::default());
        let server = SocketAddr::new(db.ip(), 5432);
        let _listener = db.ns().enter(|| TcpListener::bind(server))??;
        let _idle = web.ns().enter(|| TcpStream::connect(server))??;
        traffic.made.insert("web db TCP 5432".to_owned(), 1);
        a.stop_agent()?;
        // The longer timeout makes the connection look idle for more than a week.
        a.ns()?.sysctl("net.netfilter.nf_conntrack_tcp_timeout_established", "1200000")?;
        a.launch(&AgentOptions::founder(1, &[]))?;
        eventually("the node is primed", || a.weave(&["prime", "--timeout=0"]).map(drop))?;
        traffic.tcp(web.ns(), (db.address(), 80).into(), "web db")?;
        wait_flows(&a, &[], &traffic.made)?;

        a.kill_agent()?;
        ensure!(a.data_dir().join("flow-log/flows").exists(), "the start of the log was not saved");
        a.relaunch()?;
        wait_flows(&a, &[], &traffic.made)?;
        wait_no_gap(&a)?;

        // Another option makes the agent replace the table that has counted this connection.
        a.kill_agent()?;
        traffic.tcp(web.ns(), (db.address(), 81).into(), "web db")?;
        a.launch(&AgentOptions::founder(1, &[]).flag(AS_GATEWAY))?;
        wait_flows(&a, &[], &traffic.made)?;

        a.kill_agent()?;
        a.ns()?.nft("flush ruleset")?;
        a.relaunch()?;
        recording::wait_gap(&a, "the kernel's counters were lost")
    });
}

/// Fills the kernel's set with keys, as a pod can do within an hour, and waits until the agent has emptied it.
fn check_crowded_keys_are_freed(host: &Host) -> Result<()> {
    let keys: Vec<_> =
        (1..=7200).map(|port| format!("192.0.2.1 . 192.0.2.2 . tcp . {port} counter")).collect();
    let node = host.ns()?;
    node.nft(&format!("add element inet weave flow_keys {{ {} }}", keys.join(", ")))?;
    eventually("the keys are freed", || {
        let set = node.run("nft list set inet weave flow_keys")?;
        ensure!(!set.contains("192.0.2.1 "), "the set has {} lines", set.lines().count());
        Ok(())
    })
}

/// Returns the first line that `weave flows --follow` prints for the pod `heir`, which `connect` lets connect.
fn follow(host: &Host, connect: impl FnOnce() -> Result<()>) -> Result<String> {
    let mut command = Command::new(host.agent_program());
    command.args(["flows", "--follow", "--json", "--from=heir", "--run-dir"]).arg(host.run_dir());
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let (output, (sender, lines)) = (child.stdout.take().context("no output")?, mpsc::channel());
    std::thread::spawn(move || sender.send(BufReader::new(output).lines().next()));
    let line = connect().and_then(|()| Ok(lines.recv_timeout(deadline())?));
    child.kill().and_then(|()| child.wait())?;
    Ok(line?.context("the command has ended")??)
}

/// Starts a pod of a Deployment.
fn deployed(api: &ApiServer, host: &Host, deployment: &str, hash: &str) -> Result<Pod> {
    let (name, owner) = (format!("{deployment}-{hash}-x"), format!("{deployment}-{hash}"));
    let owner = json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": "1", "controller": true });
    let labels = json!({ "app": deployment, "pod-template-hash": hash });
    let metadata = json!({ "namespace": "lab", "name": name, "labels": labels, "ownerReferences": [owner] });
    api.put("pods", json!({ "metadata": metadata, "spec": { "nodeName": host.name(), "containers": [] } }));
    host.pod(&name)
}

#[test]
#[ignore = "needs root: make test"]
fn flows_name_workloads_and_policies_and_a_damaged_log_begins_again() {
    run_in_lab(|lab| {
        let (api, [a, b]) = (ApiServer::start(lab)?, [lab.host("a")?, lab.host("b")?]);
        for host in [&a, &b] {
            let options = AgentOptions { flags: api.add_node(host)?, ..AgentOptions::default() };
            host.launch(&options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"))?;
            host.wait_ready()?;
        }
        a.wait_path_alive(&b, "fastdp").and_then(|()| b.wait_path_alive(&a, "fastdp"))?;
        let db = deployed(&api, &b, "db", "1")?;
        let (old, new) = (deployed(&api, &a, "web", "1")?, deployed(&api, &a, "web", "2")?);
        let mut traffic = Traffic::default();
        let (database, ends) = ((db.address(), 5432).into(), "Deployment:web Deployment:db");
        traffic.tcp(new.ns(), database, ends)?;
        // Once the node knows the workload of the new pod, it has received the old one, too.
        wait_flows(&a, &["--namespace=lab"], &traffic.made)?;
        traffic.tcp(old.ns(), database, ends)?;
        // The pod is gone before its connection is read.
        api.delete("pods", old.name());
        old.detach(&a)?;
        wait_flows(&a, &["--namespace=lab"], &traffic.made)?;

        let spec = json!({ "podSelector": { "matchLabels": { "app": "db" } }, "policyTypes": ["Ingress", "Egress"] });
        api.put(
            "networkpolicies",
            json!({ "metadata": { "namespace": "lab", "name": "closed" }, "spec": spec }),
        );
        let isolated = || Ok(b.status(&[])?["node"]["policies"]["pods"].clone());
        until("the policy is in force for one pod", isolated, |pods| *pods == 1)?;
        let mut denied = Traffic::default();
        denied.udp(new.ns(), (db.address(), 53).into(), "Deployment:web Deployment:db")?;
        denied.udp(db.ns(), (new.address(), 54).into(), "Deployment:db Deployment:web")?;
        let by_policy =
            denied.made.into_iter().map(|(flow, count)| (flow + " NetworkPolicy lab/closed", count));
        let denied: Flows = by_policy.collect();
        wait_flows(&a, &["--denied"], &denied)?;
        traffic.made.extend(denied);
        wait_flows(&a, &[], &traffic.made)?;

        b.stop_agent()?;
        std::fs::write(b.data_dir().join("flow-log/flows"), "weave flow log, format 1\n{\"log\":")?;
        b.relaunch().and_then(|()| b.wait_ready())?;
        eventually("the status names the damage", || {
            let warnings = b.status(&[])?["warnings"].to_string();
            ensure!(warnings.contains("the flow log has begun again"), "{warnings}");
            let flows = b.try_weave(&["flows", "--node=b"])?;
            ensure!(
                flows.code == Some(0) && flows.stderr.contains("the saved log could not be read"),
                "{flows:?}"
            );
            Ok(())
        })
    });
}
