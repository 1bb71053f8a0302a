//! Nodes that cannot use UDP join by TCP, directly or through a proxy.

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Flow, Probe};
use weave_netns::program::Version;
use weave_netns::proxy::{PROXY_PASSWORD, Proxy, TCP_PORT};
use weave_netns::wait::{throughout, until};
use weave_netns::{AgentOptions, Host, Pair, Pod, eventually, run_in_lab};

const STALL: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(50);

fn connection<'a>(from: &'a Netns, to: &Host) -> Probe<'a> {
    Probe::connect(from, SocketAddr::from((to.address(), TCP_PORT)))
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn node_behind_a_proxy_reaches_all_nodes_and_returns_to_udp() {
    run_in_lab(|lab| {
        let proxy = Proxy::start(lab)?;
        let pair = proxy.join_hub(lab, &[])?;
        let [node, hub] = [&pair.hosts[0], &pair.hosts[1]];
        let (third, old) = (lab.host("third")?, lab.host("old")?);
        old.install(Version::Released, Version::Released)?;
        let mut pods = Vec::new();
        for (host, flags) in [(&third, &[&*format!("--tcp-port={TCP_PORT}")][..]), (&old, &[])] {
            host.launch(&AgentOptions::joining(&hub.token()?).flags(flags))?;
            host.wait_ready()?;
            let pod = host.pod(host.name())?;
            let server = pod.serve()?;
            eventually("a relay carries the packets", || {
                probe::reach(pair.one.ns(), pod.service(), host.name())
            })?;
            pods.push((pod, server));
        }
        pair.transfer(4 << 20)?;
        probe::transfer(pair.one.ns(), pods[0].0.service(), 1 << 20)?;
        ensure_explained(node, hub, &third)?;
        ensure_closed_to_pods([(hub, &pair.other), (&third, &pods[0].0)], &old)?;

        let flows = [
            Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?,
            Flow::tcp(pods[0].0.ns(), pair.one.service(), INTERVAL)?,
        ];
        lab.cut(&[&proxy.host], &[hub])?;
        throughout(STALL, "the link outlasts a stall", || {
            ensure!(hub.connection_to(node)?["tcp"] == true, "it has ended");
            Ok(())
        })?;
        lab.heal()?;
        flows.iter().try_for_each(|flow| flow.wait_echoes(5))?;

        Proxy::release(lab)?;
        eventually("the node returns to UDP", || {
            let connections = node.status(&["connections"])?;
            ensure!(
                connections.as_array().is_some_and(|all| all.iter().all(|it| it["tcp"] == false)),
                "{connections}"
            );
            ensure!(node.method_to(&third)? == "fastdp", "{connections}");
            pair.ensure_methods(["fastdp"; 2])
        })?;
        for flow in flows {
            flow.wait_echoes(5)?;
            let report = flow.finish()?;
            ensure!(report.lost == 0, "{report:?}");
        }
        Ok(())
    });
}

/// Checks that the TCP ports of two nodes are open to nodes, and closed to their pods. The first node has no TCP target. The agent of
/// `unrelated` has no such port, so another server can have it there.
fn ensure_closed_to_pods(listeners: [(&Host, &Pod); 2], unrelated: &Host) -> Result<()> {
    let _server = unrelated.ns()?.enter(|| TcpListener::bind(("0.0.0.0", TCP_PORT)))??;
    for (from, pod) in listeners {
        for (to, _) in listeners {
            connection(&*from.ns()?, to).reply()?;
            connection(pod.ns(), to).with_control(connection(pod.ns(), unrelated)).ensure_blocked()?;
        }
    }
    Ok(())
}

/// Checks that all paths are encrypted, are explained, and cause no warning. The proxy's password must show nowhere.
fn ensure_explained(node: &Host, hub: &Host, third: &Host) -> Result<()> {
    for (from, to, method) in
        [(node, hub, "quic"), (hub, node, "quic"), (node, third, "relay"), (third, node, "relay")]
    {
        eventually("the status explains the path", || {
            let (path, problems) = (from.path_to(to)?, &from.status(&[])?["problems"]);
            let is_explained =
                path["reason"].as_str().is_some_and(|it| it.contains("node gets no answer by UDP"));
            ensure!(path["name"] == method && path["encrypted"] == true && is_explained, "{path}");
            ensure!(*problems == json!([]), "{}: {problems}", from.name());
            Ok(())
        })?;
    }
    let command_line = std::fs::read_to_string(format!("/proc/{}/cmdline", node.pid()?))?;
    for text in [command_line, node.log(), node.weave(&["report"])?] {
        ensure!(!text.contains(PROXY_PASSWORD), "{text}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn wrong_password_and_taken_port_are_named_and_tcp_needs_no_proxy() {
    run_in_lab(|lab| {
        let (proxy, hub, node) = (Proxy::start(lab)?, lab.host("hub")?, lab.host("node")?);
        lab.add_rules("no-udp", "ip protocol udp drop")?;
        hub.launch(&AgentOptions::secured().flag(&format!("--tcp-port={TCP_PORT}")).flag("--encrypt"))?;
        hub.wait_ready()?;
        let _taken = node.ns()?.enter(|| TcpListener::bind(("0.0.0.0", 8443)))??;
        let wrong = format!("--https-proxy={}", proxy.url().replace(PROXY_PASSWORD, "wrong"));
        let options = AgentOptions::joining(&hub.token()?).flag(&wrong).flag("--tcp-port=8443");
        node.launch(&options)?;
        eventually("the status names both faults", || {
            let problems = node.status(&[])?["problems"].to_string();
            let expected = ["check the user and the password", "TCP port 8443 cannot be opened"];
            ensure!(expected.iter().all(|text| problems.contains(text)), "{problems}");
            Ok(())
        })?;
        node.stop_agent()?;
        node.launch(&AgentOptions::joining(&hub.token()?).flag(&format!("--https-proxy={}", proxy.url())))?;
        node.wait_ready()?;
        ensure!(!node.log().contains("keeping --tcp-port"), "a port that was never open is kept");
        node.stop_agent()?;
        node.launch(&options.flag("--no-proxy=172.30.0.0/24"))?;
        let pair = Pair::from_hosts(vec![node, hub])?;
        pair.hosts[1].kill_agent()?;
        pair.hosts[1].relaunch()?;
        pair.wait_reachable("the pods connect after a restart of the hub")?;
        pair.ensure_methods(["quic"; 2])?;
        let hub = &pair.hosts[1];
        hub.stop_agent()?;
        hub.launch(&AgentOptions::secured().flag("--encrypt"))?;
        pair.wait_reachable("the pods connect after the hub has started without its --tcp-port")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn two_nodes_without_udp_communicate_through_either_of_two_hubs() {
    run_in_lab(|lab| {
        let hubs = [lab.host("hub1")?, lab.host("hub2")?];
        let nodes = vec![lab.host("plant1")?, lab.host("plant2")?];
        let port = format!("--tcp-port={TCP_PORT}");
        let blocked = format!("{{ {}, {} }}", nodes[0].address(), nodes[1].address());
        lab.add_rules(
            "no-udp",
            &format!("ip saddr {blocked} ip protocol udp drop\nip daddr {blocked} ip protocol udp drop"),
        )?;
        hubs[0].launch(&AgentOptions::secured().flag(&port))?;
        hubs[0].wait_ready()?;
        hubs[1].launch(&AgentOptions::joining(&hubs[0].token()?).flag(&port))?;
        hubs[1].wait_ready()?;
        let command =
            hubs[0].weave(&["token", &hubs[0].address().to_string(), &hubs[1].address().to_string()])?;
        let options = AgentOptions::joining(command.split_whitespace().last().context("no token")?);
        nodes.iter().try_for_each(|node| node.launch(&options))?;
        let pair = Pair::from_hosts(nodes)?;
        let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let listening = pair.hosts[0].ns()?.run("ss -Hltn")?;
        ensure!(!listening.contains(&format!(":{TCP_PORT} ")), "a node listens by default: {listening}");

        // Packets can pass before the status shows their path.
        let shown = || pair.hosts[0].path_to(&pair.hosts[1]);
        let path = until("a hub relays", shown, |path| path["name"] == "relay")?;
        ensure!(path["encrypted"] == true, "{path}");
        let is_first = hubs[0].status(&[])?["name"] == path["via"];
        hubs[usize::from(!is_first)].power_off()?;
        pair.wait_reachable("the other hub relays")?;
        flow.wait_echoes(5)?;
        let report = flow.finish()?;
        ensure!(report.lost == 0, "{report:?}");
        Ok(())
    });
}
