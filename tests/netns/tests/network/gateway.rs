//! A host without weave routes to the pods through a node, unless that node has `--no-gateway`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::ns::Netns;
use weave_netns::pair::PASSWORD;
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::{AgentOptions, Family, Host, Pair, Pod, eventually, in_both_families};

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
        let pair = Pair::from_hosts(lab.mesh_with(&["a", "b"], |options| options.flag(PASSWORD))?)?;
        let (a, b, neighbour) = (&pair.hosts[0], &pair.hosts[1], lab.host("neighbour")?);
        let (gateway, client) = (lan_address(a, family)?, lan_address(&neighbour, family)?);
        let (node, outside, pods) = (a.ns()?, neighbour.ns()?, [&pair.one, &pair.other]);
        for pod in pods {
            outside.ip(&format!("route add {} via {gateway}", pod.ip()))?;
            eventually("the node is a gateway", || probe::reach(&outside, pod.service(), pod.name()))?;
        }
        let own_address: IpAddr =
            a.weave(&["expose"])?.split_whitespace().next().unwrap_or_default().parse()?;
        outside.ip(&format!("route add {own_address} via {}", a.address()))?;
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
        a.launch(&AgentOptions::founder(2, &[b]).flags(&[PASSWORD, "--no-gateway"]))?;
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

        for (port, pod) in (30080..).zip(pods) {
            probe::reach(&outside, publish(&node, (gateway, port).into(), pod.service())?, pod.name())?;
            probe::reach(&node, pod.service(), pod.name())?;
        }
        probe::ping(&node, own_address)?;
        let _server = Server::start_at(&outside, "neighbour", (client, PORT).into())?;
        probe::reach(pair.one.ns(), (client, PORT).into(), "neighbour").map(drop)
    });
}
