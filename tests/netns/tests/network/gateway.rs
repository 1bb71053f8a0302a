//! A host without weave routes to the pods through a node, if that node is a gateway or admits its network.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::api_server::ApiServer;
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::ns::Netns;
use weave_netns::pair::{AS_GATEWAY, PASSWORD};
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::{AgentOptions, Family, Host, Pair, Pod, eventually, in_both_families};

use crate::ipv6::twin;

/// The interval of a flow that is busy enough for the flow cache.
const INTERVAL: Duration = Duration::from_millis(2);

/// Returns a host's address in the network between the nodes. Adds it first for IPv6.
pub(crate) fn lan_address(host: &Host, family: Family) -> Result<IpAddr> {
    if family == Family::Ipv4 {
        return Ok(host.address().into());
    }
    let address = format!("fd00:1::{}", host.address().octets()[3]);
    host.ns()?.ip(&format!("address add {address}/64 dev {UPLINK} nodad"))?;
    Ok(address.parse()?)
}

/// Returns a node's own address in the pod CIDR.
pub(crate) fn node_address(host: &Host, family: Family) -> Result<IpAddr> {
    let ipv4 = serde_json::from_value(host.status(&[])?["node"]["address"].take())?;
    Ok(if family == Family::Ipv4 { IpAddr::V4(ipv4) } else { twin(ipv4).into() })
}

/// Waits until the status names a refused source and its remedy. That must not count as a problem.
pub(crate) fn wait_refused(host: &Host, source: IpAddr, remedy: &str) -> Result<()> {
    eventually("the status names the source", || {
        let status = host.weave(&["status"])?;
        let is_named = |line: &str| line.contains(&format!("Refused: {source} ")) && line.contains(remedy);
        ensure!(status.lines().any(is_named), "{status}");
        Ok(())
    })?;
    let problems = host.status(&[])?["problems"].to_string();
    ensure!(!problems.contains(remedy), "{problems}");
    Ok(())
}

/// Translates an address to that of a pod, as portmap and kube-proxy do.
pub(crate) fn publish(node: &Netns, public: SocketAddr, pod: SocketAddr) -> Result<SocketAddr> {
    let (ip, port) = (if pod.is_ipv4() { "ip" } else { "ip6" }, public.port());
    node.nft(&format!(
        "table {ip} published {{ chain ports {{
            type nat hook prerouting priority -100
            meta l4proto {{ tcp, udp }} th dport {port} dnat to {pod}
        }}; }}"
    ))?;
    Ok(public)
}

in_both_families!(neighbour_is_logged_and_no_gateway_leaves_it_only_published_ports);
fn neighbour_is_logged_and_no_gateway_leaves_it_only_published_ports(family: Family) {
    family.run_in_lab(|lab| {
        let pair =
            Pair::from_hosts(lab.mesh_with(&["a", "b"], |options| options.flags(&[PASSWORD, AS_GATEWAY]))?)?;
        let (a, b, neighbour) = (&pair.hosts[0], &pair.hosts[1], lab.host("neighbour")?);
        let (gateway, client) = (lan_address(a, family)?, lan_address(&neighbour, family)?);
        let (node, outside, pods) = (a.ns()?, neighbour.ns()?, [&pair.one, &pair.other]);
        for pod in pods {
            outside.ip(&format!("route add {} via {gateway}", pod.ip()))?;
            eventually("the node is a gateway", || probe::reach(&outside, pod.service(), pod.name()))?;
        }
        let own_address = node_address(a, family)?;
        outside.ip(&format!("route add {own_address} via {gateway}"))?;
        probe::ping(&outside, own_address)?;
        eventually("the flow log names the host", || {
            let flows = b.weave(&["flows", "--from", &client.to_string()])?;
            let routed: Vec<_> =
                flows.lines().filter(|it| it.starts_with(&format!("{client} via a "))).collect();
            ensure!(!routed.is_empty() && routed.iter().all(|it| it.contains("other")), "{flows}");
            Ok(())
        })?;
        let older = Flow::udp(&outside, pair.other.service(), INTERVAL)?;
        older.wait_echoes(200)?;

        a.stop_agent()?;
        a.launch(&AgentOptions::founder(2, &[b]).flag(PASSWORD))?;
        a.wait_ready()?;
        pair.wait_reachable("the pods reach each other")?;
        let busy = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        eventually("the flow cache is in use, and drops are counted", || {
            let cache = &a.status(&[])?["node"]["flow_cache"];
            let drops = a.drops("no_gateway")?;
            ensure!(cache["flows"].as_u64() > Some(0) && drops > 0, "{drops} drops, {cache}");
            Ok(())
        })?;
        let capture = |pod: &Pod| Capture::inbound(pod.ns(), INTERFACE, &format!("udp port {PORT}"));
        let captures = [capture(&pair.one)?, capture(&pair.other)?];
        let [to_one, to_other] = pods.map(|pod| Probe::udp(&outside, pod.service()));
        probe::ensure_all_dropped(&[to_one, to_other, Probe::ping(&outside, own_address)])?;
        for capture in captures {
            let arrived = capture.finish()?;
            ensure!(arrived.is_empty(), "{arrived:?}");
        }
        drop((older, busy));
        wait_refused(a, client, "--no-gateway=false")?;

        for (port, pod) in (30080..).zip(pods) {
            probe::reach(&outside, publish(&node, (gateway, port).into(), pod.service())?, pod.name())?;
            probe::reach(&node, pod.service(), pod.name())?;
        }
        probe::ping(&node, own_address)?;
        let _server = Server::start_at(&outside, "neighbour", (client, PORT).into())?;
        probe::reach(pair.one.ns(), (client, PORT).into(), "neighbour").map(drop)
    });
}

in_both_families!(gateway_leads_to_containers_but_to_no_port_of_a_node);
fn gateway_leads_to_containers_but_to_no_port_of_a_node(family: Family) {
    family.run_in_lab(|lab| {
        let pair = Pair::from_hosts(lab.locked_mesh(["a", "b"], &[AS_GATEWAY])?.to_vec())?;
        let (a, b, neighbour) = (&pair.hosts[0], &pair.hosts[1], lab.host("neighbour")?);
        let (gateway, client) = (lan_address(a, family)?, lan_address(&neighbour, family)?);
        let (node, outside) = (a.ns()?, neighbour.ns()?);
        outside.ip(&format!("route add {} via {gateway}", pair.other.ip()))?;
        eventually("the node is a gateway", || probe::reach(&outside, pair.other.service(), "other"))?;

        // `weave expose` admits containers, and no other host.
        b.weave(&["expose"])?;
        let mut programs = vec![(a, node_address(a, family)?), (b, node_address(b, family)?)];
        if family == Family::Ipv4 {
            programs.push((b, b.weave(&["expose", "10.47.250.1"])?.trim().parse()?));
        }
        for (host, address) in programs {
            let program = SocketAddr::new(address, PORT);
            let _server = Server::start_at(&*host.ns()?, "program", program)?;
            outside.ip(&format!("route add {address} via {gateway}"))?;
            eventually("the host pings the node", || probe::ping(&outside, address))?;
            let probes =
                [Probe::tcp, Probe::udp].map(|ask| ask(&outside, program).with_control(ask(&node, program)));
            // The gateway learns of an extra address by gossip.
            eventually("the port is closed", || probe::ensure_all_dropped(&probes))?;
        }
        wait_refused(a, client, "`weave token`")?;
        let question = ["policy", "why", "--via=a", &client.to_string(), "b", "22"];
        a.ensure_fails(&question, "a gateway leads to containers")
    });
}

in_both_families!(cluster_admits_only_its_gateway_clients);
fn cluster_admits_only_its_gateway_clients(family: Family) {
    family.run_in_lab(|lab| {
        let api = ApiServer::start(lab)?;
        let (host, control_plane, stranger) = (lab.host("a")?, lab.host("control")?, lab.host("stranger")?);
        let (gateway, client) = (lan_address(&host, family)?, lan_address(&control_plane, family)?);
        let refused = lan_address(&stranger, family)?;
        let clients = format!("--gateway-clients={client}/{}", if client.is_ipv4() { 32 } else { 128 });
        let options = AgentOptions {
            flags: api.add_node(&host)?,
            ..AgentOptions::default().secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u")
        };
        host.launch(&options.flag(&clients))?;
        host.wait_ready()?;
        let webhook = api.start_pod(&host, "webhook")?;
        let program = SocketAddr::new(node_address(&host, family)?, PORT);
        let _servers = [webhook.serve()?, Server::start_at(&*host.ns()?, "program", program)?];
        let (inside, outside) = (control_plane.ns()?, stranger.ns()?);
        for (from, to) in [(&inside, webhook.ip()), (&inside, program.ip()), (&outside, webhook.ip())] {
            from.ip(&format!("route add {to} via {gateway}"))?;
        }

        let admitted = Probe::tcp(&inside, webhook.service());
        eventually("the client reaches the pod", || admitted.reply())?;
        probe::ensure_all_dropped(&[
            Probe::tcp(&outside, webhook.service()).with_control(admitted),
            Probe::tcp(&inside, program).with_control(Probe::tcp(webhook.ns(), program)),
        ])?;
        wait_refused(&host, refused, &format!(",{refused}/"))?;

        let pod = webhook.service().to_string();
        host.weave(&["policy", "why", "--via=a", &client.to_string(), &pod])?;
        host.ensure_fails(&["policy", "why", "--via=a", &refused.to_string(), &pod], "a is no gateway")?;
        host.ensure_fails(&["expose", "--local-only"], "network policy")
    });
}
