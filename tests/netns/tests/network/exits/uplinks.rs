//! Exit nodes with VPNs, several addresses and large routing tables, whose own routing changes.

use std::fmt::Write as _;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::capture::Capture;
use weave_netns::exits::{ExitMesh, Lan, PARTNER, PARTNER6, PLAINTEXT, PRINTER, ensure_source, wait_source};
use weave_netns::host::UPLINK;
use weave_netns::lab::{BRIDGE, GATEWAY};
use weave_netns::probe::{Flow, PORT, Probe, Server};
use weave_netns::site::add_public_ipv6;
use weave_netns::wait::pause;
use weave_netns::{Host, eventually, run_in_lab};

use super::{INTERVAL, IPV6};

/// A route that is wider than the LAN.
const WIDE: &str = "192.168.6.0/23";

fn wait_output(host: &Host, line: &str, text: &str) -> Result<()> {
    eventually(&format!("`{line}` prints {text:?}"), || {
        let output = host.try_weave(&Vec::from_iter(line.split(' ')))?.output();
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn lost_lan_never_leads_to_the_default_gateway_even_after_a_reboot() {
    run_in_lab(|lab| {
        let ExitMesh { a, hub1, hub2, .. } = &ExitMesh::new(lab, &[PLAINTEXT])?;
        let _lans = [Lan::behind(hub1)?, Lan::behind(hub2)?];
        // The first exit node has its LAN in the table of a VPN.
        hub1.ns()?.ip_batch(
            "route del 192.168.7.0/24\nroute add 192.168.7.0/24 dev office table 52\nrule add from 10.32.0.0/12 lookup 52\n",
        )?;
        let pod = a.pod("web")?;
        a.route(&format!("add {WIDE} --via hub1,hub2"))?;
        a.wait_route(WIDE, Some("hub1"), &["ready", "ready"])?;
        wait_source(pod.ns(), PRINTER, Lan::NODE)?;
        let gateway = Capture::inbound(lab.underlay(), BRIDGE, "dst net 192.168.6.0/23")?;

        // The rest of the destination lies behind the default gateway.
        let behind_gateway = SocketAddr::from(([192, 168, 6, 9], PORT));
        lab.underlay().ip(&format!("addr add {}/32 dev lo", behind_gateway.ip()))?;
        let _server = Server::start_at(lab.underlay(), "other", behind_gateway)?;
        ensure_source(pod.ns(), behind_gateway, hub1.address())?;

        hub1.stop_agent()?;
        hub1.ns()?.ip("route flush table 52")?;
        Probe::tcp(pod.ns(), PRINTER).ensure_blocked()?;
        hub1.power_off()?;
        hub1.power_on()?;
        hub1.resume()?;
        a.wait_route(WIDE, Some("hub2"), &["not_serving", "ready"])?;
        wait_output(a, "status", "it has lost its way to 192.168.7.0/24")?;
        wait_source(pod.ns(), PRINTER, Lan::NODE)?;
        gateway.wait()?;
        let leaked = Vec::from_iter(gateway.finish()?.into_iter().filter(|line| line.contains("192.168.7.")));
        ensure!(leaked.is_empty(), "{leaked:?}");

        hub1.ns()?.ip(&format!("route add 192.168.7.0/24 via {GATEWAY}"))?;
        a.wait_route(WIDE, Some("hub2"), &["ready", "ready"])?;

        // Without forwarding on its device, an exit node drops the replies.
        hub2.ns()?.sysctl("net.ipv4.conf.office.forwarding", "0")?;
        a.wait_route(WIDE, Some("hub1"), &["ready", "not_serving"])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn lost_family_changes_its_exit_node_alone() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[IPV6, PLAINTEXT])?;
        let ExitMesh { a, hub1, hub2, .. } = &mesh;
        let [first, second] = [add_public_ipv6(lab, hub1)?, add_public_ipv6(lab, hub2)?];
        lab.underlay().ip(&format!("addr add {}/128 dev lo nodad", PARTNER6.ip()))?;
        let _partner6 = Server::start_at(lab.underlay(), "partner", PARTNER6)?;
        let pod = a.pod_in("billing")?;
        mesh.route_billing()?;
        wait_source(pod.ns(), PARTNER6, first)?;

        hub1.ns()?.ip("-6 route del default")?;
        wait_source(pod.ns(), PARTNER6, second)?;
        ensure_source(pod.ns(), PARTNER, hub1.address())?;
        wait_output(a, "route list", "hub1 (IPv4), hub2 (IPv6)")?;
        wait_output(
            a,
            "check",
            &format!("exit node hub2, from 3 nodes. It leaves by {UPLINK} as {second}."),
        )?;

        // In IPv6, the subnet of the uplink is a LAN.
        let router = SocketAddr::from((Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0xffff), PORT));
        let _router = Server::start_at(lab.underlay(), "router", router)?;
        Probe::tcp(pod.ns(), router).with_control(Probe::tcp(pod.ns(), PARTNER6)).ensure_blocked()?;

        hub2.ns()?.ip("-6 route del default")?;
        wait_output(a, "status", "has no working exit node for IPv6")?;
        a.ensure_fails(&["check"], "it has lost its way to the IPv6 internet")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn exit_sends_with_the_source_of_its_route_and_reports_a_change() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[PLAINTEXT])?;
        let ExitMesh { a, hub1, .. } = &mesh;
        let [floating, special] = [201, 202].map(|last| Ipv4Addr::new(172, 30, 0, last));
        let (pod, local, other) = (a.pod_in("billing")?, hub1.pod_in("billing")?, hub1.pod_in("shop")?);
        mesh.route_billing()?;
        wait_output(a, "route list", &format!("see that of the NAT: {} on hub1", hub1.address()))?;
        let flow = Flow::udp(pod.ns(), PARTNER, INTERVAL)?;

        let node = hub1.ns()?;
        node.ip_batch(&format!(
            "addr add {floating}/32 dev {UPLINK}\naddr add {special}/32 dev {UPLINK}\nroute replace default via {GATEWAY} src {floating}\n"
        ))?;
        wait_source(pod.ns(), PARTNER, floating)?;
        ensure_source(local.ns(), PARTNER, floating)?;
        ensure_source(other.ns(), PARTNER, hub1.address())?;
        let change = format!("the exit node hub1 has changed from {} to {floating}", hub1.address());
        wait_output(a, "status", &change)?;
        a.stop_agent()?;
        a.resume()?;
        wait_output(a, "route list", &change)?;

        node.ip_batch(&format!(
            "route add default via {GATEWAY} src {special} table 100\nrule add to {} lookup 100\n",
            PARTNER.ip()
        ))?;
        wait_source(pod.ns(), PARTNER, special)?;
        wait_output(a, "route list", &special.to_string())?;
        wait_output(a, "route list", &PARTNER.ip().to_string())?;

        // An open flow does not keep an address that the node has lost.
        node.ip_batch(&format!(
            "route flush table 100\nroute replace default via {GATEWAY}\naddr del {floating}/32 dev {UPLINK}\naddr del {special}/32 dev {UPLINK}\n"
        ))?;
        wait_source(pod.ns(), PARTNER, hub1.address())?;
        flow.wait_echoes(25)?;
        eventually("the old address is no change", || {
            let route = a.route_status("default")?;
            ensure!(route["exits"][0]["source_changes"] == json!([]), "{route}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn default_route_leads_to_every_public_address() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[PLAINTEXT])?;
        let ExitMesh { a, hub1, .. } = &mesh;
        let node = hub1.ns()?;
        // The exit node has a public subnet on its uplink, a tunnel to a public network, and a LAN with public addresses.
        let vpn = hub1.bare_pod("vpn")?;
        node.ip_batch(&format!(
            "addr add 198.51.100.2/24 dev {UPLINK}\nlink add tunnel up type veth peer name eth0 netns {}\n\
             addr add 10.8.0.2/32 dev tunnel\nroute add 192.0.2.0/25 dev tunnel\naddr add 192.0.2.130/25 dev tunnel\n",
            vpn.name()
        ))?;
        vpn.ip_batch("link set eth0 up\naddr add 192.0.2.9/32 dev eth0\naddr add 192.0.2.137/32 dev eth0\nroute add default dev eth0\n")?;
        lab.underlay().ip(&format!("addr add 198.51.100.9/24 dev {BRIDGE}"))?;
        let [neighbour, behind_tunnel, in_lan, published] =
            [[198, 51, 100, 9], [192, 0, 2, 9], [192, 0, 2, 137], [198, 51, 100, 2]]
                .map(|ip| SocketAddr::from((ip, PORT)));
        let (pod, proxy) = (a.pod_in("billing")?, hub1.pod("proxy")?);
        let _servers = [
            Server::start_at(lab.underlay(), "neighbour", neighbour)?,
            Server::start(&vpn, "vpn", PORT)?,
            proxy.serve()?,
        ];
        node.nft(&format!(
            "table ip ports {{ chain in {{ type nat hook prerouting priority dstnat; ip daddr {} dnat to {}; }}; }}",
            published.ip(),
            proxy.address()
        ))?;

        mesh.route_billing()?;
        for server in [neighbour, behind_tunnel, published] {
            eventually(&format!("{server} answers"), || Probe::tcp(pod.ns(), server).reply())?;
        }
        Probe::tcp(pod.ns(), in_lan).with_control(Probe::tcp(pod.ns(), behind_tunnel)).ensure_blocked()
    });
}

/// Returns the CPU time of the agent in hundredths of a second.
fn cpu_ticks(host: &Host) -> Result<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", host.pid()?))?;
    stat.split(' ').skip(13).take(2).map(|ticks| Ok(ticks.parse::<u64>()?)).sum()
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_exit_with_a_large_routing_table_stays_idle() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[])?;
        let ExitMesh { a, hub1, .. } = &mesh;
        let mut routes = String::new();
        for number in 0..200_000_u32 {
            writeln!(
                routes,
                "route add {}/24 via {GATEWAY} proto bgp",
                Ipv4Addr::from((20 << 24) + (number << 8))
            )?;
        }
        hub1.ns()?.ip_batch(&routes)?;
        let pod = a.pod_in("billing")?;
        mesh.route_billing()?;
        wait_source(pod.ns(), PARTNER, hub1.address())?;
        eventually("the agent needs less than a twentieth of a CPU", || {
            let before = cpu_ticks(hub1)?;
            pause(Duration::from_secs(10));
            let used = cpu_ticks(hub1)? - before;
            ensure!(used < 50, "{used} ticks in ten seconds");
            Ok(())
        })?;
        hub1.ns()?.ip("route del default")?;
        a.wait_route("default", Some("hub2"), &["not_serving", "ready"])
    });
}
