//! Routes through other nodes: the way of a pod's packets, failover, and the ways that they must never take.

mod bystanders;
mod chaos;
mod failover;
mod leaks;
mod uplinks;

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_netns::dns::{self, Resolver};
use weave_netns::exits::{
    ExitMesh, LAN, Lan, PARTNER, PARTNER6, PLAINTEXT, PRINTER, ensure_source, wait_source,
};
use weave_netns::lab::{BRIDGE, GATEWAY};
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::site::{Nat, Site, add_public_ipv6};
use weave_netns::wait::deadline;
use weave_netns::{Host, Lab, command, eventually, run_in_lab};

const IPV6: &str = "--ipv6-prefix=auto";
const INTERVAL: Duration = Duration::from_millis(20);

/// Returns the node's nftables tables, its routing rules, and the agent's routes outside the main table.
fn kernel_objects(host: &Host) -> Result<String> {
    let script = "nft list tables | sort; nft --stateless --terse list table inet weave; ip rule; ip -6 rule; \
                  ip route show table all proto 87 | grep table; true";
    host.ns()?.succeed(command::words("sh", ["-c", script]), "")
}

fn carries_both_families(lab: &Lab, flags: &[&str]) -> Result<()> {
    let mesh = ExitMesh::new(lab, flags)?;
    let ExitMesh { a, hub1, hub2, .. } = &mesh;
    let outside = lab.underlay();
    let [own6, hub6] = [add_public_ipv6(lab, a)?, add_public_ipv6(lab, hub1)?];
    outside.ip(&format!("addr add {}/128 dev lo nodad", PARTNER6.ip()))?;
    let _partner6 = Server::start_at(outside, "partner", SocketAddr::new(PARTNER6.ip(), PORT))?;
    for host in [a, hub1] {
        host.ns()?.sysctl("net.ipv4.conf.all.rp_filter", "1")?;
    }
    let (old, other) = (a.pod_in("billing")?, a.pod_in("shop")?);
    let before = kernel_objects(a)?;
    ensure!(
        !before.contains("weave_routes") && !before.contains("/0x7f000000") && !before.contains("ct mark"),
        "{before}"
    );
    let unaffected = Flow::tcp(other.ns(), PARTNER, INTERVAL)?;

    mesh.route_billing()?;
    hub2.wait_route("default", Some("hub1"), &["ready", "ready"])?;
    for pod in [&old, &a.pod_in("billing")?, &hub1.pod_in("billing")?, &hub2.pod_in("billing")?] {
        ensure_source(pod.ns(), PARTNER, hub1.address())?;
        wait_source(pod.ns(), PARTNER6, hub6)?;
    }
    ensure_source(other.ns(), PARTNER, a.address())?;
    wait_source(other.ns(), PARTNER6, own6)?;

    let mtu = old.ns().mtu("eth0")?;
    for server in [PARTNER, PARTNER6] {
        probe::transfer(old.ns(), server, 2 << 20)?;
        probe::ping_sized(old.ns(), server.ip(), mtu)?;
        // With IPv6, the server must first learn the MTU from the exit node.
        eventually("fragments pass", || Probe::ping_with(old.ns(), server.ip(), "-s 4000").reply())?;
        let closed = Probe::udp(old.ns(), (server.ip(), PORT + 1).into());
        closed.with_control(Probe::udp(old.ns(), server)).ensure_refused()?;
    }

    // This error comes from a router, which is not the packet's destination.
    outside.ip_batch(&format!(
        "link add narrow mtu 1300 type veth peer name far\nlink set narrow up\nlink set far up\n\
         route add 198.51.100.0/24 dev narrow\nroute add 2001:db8:100::/48 dev narrow\naddr add 198.51.100.1/32 dev {BRIDGE}\n"
    ))?;
    for far in ["198.51.100.9", "2001:db8:100::9"] {
        eventually("the pod learns the MTU behind the exit node", || {
            let _lost = old.ns().run(&format!("ping -c 1 -W 1 -M do -s 1300 {far}"));
            let route = old.ns().ip(&format!("route get {far}"))?;
            ensure!(route.contains("mtu 1300"), "{route}");
            Ok(())
        })?;
    }

    // The second hub has no IPv6 uplink, and that family must not take the direct way.
    a.route("add default --via hub2 --from billing")?;
    wait_source(old.ns(), PARTNER, hub2.address())?;
    Probe::tcp(old.ns(), PARTNER6).ensure_blocked()?;

    a.route("remove default --from billing")?;
    ensure_source(old.ns(), PARTNER, a.address())?;
    unaffected.finish_without_loss(1)?;
    eventually("the node is as it was without routes", || {
        let after = kernel_objects(a)?;
        ensure!(after == before, "{after}\ninstead of\n{before}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn route_carries_both_families_over_vxlan() {
    run_in_lab(|lab| carries_both_families(lab, &[IPV6, PLAINTEXT]));
}

#[test]
#[ignore = "needs root: make test"]
fn route_carries_both_families_encrypted() {
    run_in_lab(|lab| carries_both_families(lab, &[IPV6]));
}

#[test]
#[ignore = "needs root: make test"]
fn default_route_leads_to_no_private_network_behind_the_exit_node() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[PLAINTEXT])?;
        let pod = mesh.a.pod_in("billing")?;
        mesh.route_billing()?;
        wait_source(pod.ns(), PARTNER, mesh.hub1.address())?;
        // The exit node has no route of its own to these, as in a cloud or with a VPN's routing table.
        for address in [Ipv4Addr::new(172, 31, 9, 9), Ipv4Addr::new(100, 100, 1, 2)] {
            lab.underlay().ip(&format!("addr add {address}/32 dev lo"))?;
            let server = SocketAddr::from((address, PORT));
            let _server = Server::start_at(lab.underlay(), "private", server)?;
            Probe::tcp(pod.ns(), server).ensure_blocked()?;
            mesh.a.route(&format!("add {address}/32 --via hub1"))?;
            wait_source(pod.ns(), server, mesh.hub1.address())?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn exit_forwards_only_to_the_destinations_of_its_routes() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[PLAINTEXT])?;
        let ExitMesh { a, hub1, hub2, .. } = &mesh;
        let (node, outside) = (a.ns()?, lab.underlay());
        // The exit node is no router, and has Docker's policy.
        hub1.ns()?.sysctl("net.ipv4.ip_forward", "0")?;
        hub1.ns()?.run("iptables-nft -P FORWARD DROP")?;
        let _lan = Lan::behind(hub1)?;
        let link_local = SocketAddr::from(([169, 254, 7, 7], PORT));
        outside.ip(&format!("addr add {}/32 dev lo", link_local.ip()))?;
        let _servers = [
            Server::start_at(outside, "link-local", link_local)?,
            Server::start(&*hub1.ns()?, "hub1", PORT)?,
            Server::start(&*hub2.ns()?, "hub2", PORT)?,
        ];
        let pod = a.pod_in("billing")?;
        let _pod_server = pod.serve()?;
        mesh.route_billing()?;
        wait_source(pod.ns(), PARTNER, hub1.address())?;

        // The status has this counter only after up to ten seconds.
        let refused = || {
            let counter = hub1.ns()?.run("nft list counter inet weave outside_range")?;
            let packets = counter.split_whitespace().skip_while(|word| *word != "packets").nth(1);
            Ok(packets.context("the counter has no packets")?.parse()?)
        };
        for server in [PRINTER, (Lan::NODE, PORT).into(), SocketAddr::new(GATEWAY.parse()?, PORT)] {
            Probe::tcp(pod.ns(), server).ensure_counted(refused)?;
        }

        // Nodes, link-local addresses, Services and the clients of a published port stay as they are.
        let service = SocketAddr::from(([10, 96, 0, 1], 443));
        node.nft(&format!(
            "table ip services {{ chain in {{ type nat hook prerouting priority dstnat; \
             ip daddr 10.96.0.1 tcp dport 443 dnat to {PARTNER}; tcp dport 30080 dnat to {}; }}; }}",
            pod.service()
        ))?;
        for server in [(hub2.address(), PORT).into(), link_local, service] {
            ensure_source(pod.ns(), server, a.address())?;
        }
        probe::ask_tcp(outside, (a.address(), 30080).into())?;

        // A node that ignores the routes gets no further.
        let exit: Ipv4Addr = serde_json::from_value(hub1.status(&[])?["node"]["address"].take())?;
        node.ip(&format!("route add {} via {exit} dev weave-vx onlink", link_local.ip()))?;
        Probe::tcp(&node, link_local).ensure_counted(refused)?;

        // The pod's node needs no route of its own to the LAN, even with a check of the reverse path.
        node.ip("route del default")?;
        node.sysctl("net.ipv4.conf.all.rp_filter", "2")?;
        a.route(&format!("add {LAN} --via hub1"))?;
        wait_source(pod.ns(), PRINTER, Lan::NODE)?;
        // The route does not open the exit node's own programs.
        let own_program = Probe::tcp(pod.ns(), (Lan::NODE, PORT).into());
        own_program.ensure_blocked()?;
        hub1.weave(&["expose"])?;
        own_program.reply()?;
        node.ip(&format!("route add default via {GATEWAY}"))?;

        a.route("add default --via hub1,hub2 --from billing --except 203.0.113.0/24")?;
        ensure_source(pod.ns(), PARTNER, a.address())?;

        hub2.wait_route("default", Some("hub1"), &["ready", "ready"])?;
        hub2.stop_agent()?;
        hub2.reset()?;
        let left = kernel_objects(hub2)?;
        ensure!(!left.contains("weave") && !left.contains("870"), "{left}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn exit_behind_nat_is_reached_through_a_relay() {
    run_in_lab(|lab| {
        let [hub] = lab.locked_mesh(["hub"], &[])?;
        let [home, shop] =
            [Site::new(lab, "home", Nat::RandomPorts)?, Site::new(lab, "shop", Nat::RandomPorts)?];
        home.cut_off_from(&shop)?;
        for site in [&home, &shop] {
            site.node.join(&hub.invite(&[])?, &[])?;
        }
        let _lan = Lan::behind(&shop.node)?;
        let _partner = Server::start_at(lab.underlay(), "partner", PARTNER)?;
        home.node.wait_path_alive(&shop.node, "relay")?;
        hub.route(&format!("add {LAN} --via shop"))?;
        hub.route("add default --via shop")?;
        for host in [&hub, &home.node] {
            host.wait_route(LAN, Some("shop"), &["ready"])?;
            let pod = host.pod("web")?;
            wait_source(pod.ns(), PRINTER, Lan::NODE)?;
            ensure_source(pod.ns(), PARTNER, shop.public_address())?;
            probe::transfer(pod.ns(), PRINTER, 1 << 20)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn policies_judge_the_destination_behind_the_exit() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[&format!("--policy-resolvers={}", PARTNER.ip())])?;
        let ExitMesh { a, hub1, .. } = &mesh;
        let outside = lab.underlay();
        let [named, unnamed] = [1, 2].map(|number| SocketAddr::new(dns::address(number, false), PORT));
        outside.ip(&format!("route add local {} dev lo", dns::IPV4_HOSTS))?;
        let _servers =
            [Server::start_at(outside, "named", named)?, Server::start_at(outside, "unnamed", unnamed)?];
        let _resolver = Resolver::start(outside, PARTNER.ip())?;
        let pod = a.pod_in("billing")?;
        mesh.route_billing()?;
        ensure_source(pod.ns(), unnamed, hub1.address())?;

        let policy = json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2",
            "kind": "ClusterNetworkPolicy",
            "metadata": {"name": "partners"},
            "spec": {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": [
                {"action": "Accept", "to": [{"networks": [format!("{}/32", PARTNER.ip())]}]},
                {"action": "Accept", "to": [{"domainNames": ["*.example.test"]}]},
                {"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]},
            ]},
        });
        let file = a.folder().join("policy.json");
        std::fs::write(&file, policy.to_string())?;
        a.weave(&["policy", "apply", "--yes", file.to_str().context("the path is no text")?])?;
        ensure_source(pod.ns(), PARTNER, hub1.address())?;
        Probe::tcp(pod.ns(), named).ensure_dropped()?;

        dns::Client::new(pod.ns(), PARTNER.ip())?.resolve(&dns::name_at(named.ip(), "example.test"))?;
        ensure_source(pod.ns(), named, hub1.address())?;
        Probe::tcp(pod.ns(), unnamed).ensure_dropped()
    });
}

/// A gateway passes the replies on, so that the pod's node drops them.
fn keeps_pod_addresses(lab: &Lab, flags: &[&str], is_gateway: bool) -> Result<()> {
    let no_masquerade = "--no-masquerade=203.0.113.0/24";
    let [a, b] = [lab.host("a")?, lab.host("b")?];
    a.found_locked(&[flags, &[no_masquerade, &format!("--no-gateway={}", !is_gateway)]].concat())?;
    b.join(&a.invite(&[])?, &[no_masquerade])?;
    let _partner = Server::start_at(lab.underlay(), "partner", PARTNER)?;
    lab.underlay().ip(&format!("route add 10.32.0.0/12 via {}", a.address()))?;
    lab.underlay().sysctl("net.ipv4.conf.all.rp_filter", "2")?;
    let (near, far) = (a.pod("near")?, b.pod("far")?);
    ensure_source(near.ns(), PARTNER, near.address())?;

    eventually("the status explains the lost replies", || {
        Probe::tcp(far.ns(), PARTNER).ensure_dropped()?;
        let status = if is_gateway { &b } else { &a }.try_weave(&["status"])?.output();
        ensure!(status.contains("--no-masquerade") && status.contains("weave route add"), "{status}");
        Ok(())
    })?;

    a.route("add 203.0.113.0/24 --via a")?;
    wait_source(far.ns(), PARTNER, far.address())?;
    ensure_source(near.ns(), PARTNER, near.address())
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_one_route_back_is_enough_without_masquerading() {
    run_in_lab(|lab| keeps_pod_addresses(lab, &[PLAINTEXT], false));
    run_in_lab(|lab| keeps_pod_addresses(lab, &[], true));
}

fn accepts_only_replies(lab: &Lab, flags: &[&str]) -> Result<()> {
    let ExitMesh { a, hub1, hub2, .. } = &ExitMesh::new(lab, flags)?;
    let pod = a.pod("web")?;
    a.route("add default --via hub1")?;
    wait_source(pod.ns(), PARTNER, hub1.address())?;

    // The pod has asked one server, and not the other. Each hub answers for both, without translating the source.
    let (asked, unasked) = (Ipv4Addr::new(198, 51, 100, 7), Ipv4Addr::new(198, 51, 100, 8));
    let client = pod.ns().enter(|| UdpSocket::bind(pod.service()))??;
    client.send_to(b"request", (asked, PORT))?;
    for hub in [hub2, hub1] {
        let node = hub.ns()?;
        node.nft(&format!(
            "table ip test {{ chain out {{ type filter hook output priority raw; udp sport {PORT} notrack; }}; }}"
        ))?;
        for server in [unasked, asked] {
            node.ip(&format!("addr add {server}/32 dev lo"))?;
            let socket = node.enter(|| UdpSocket::bind((server, PORT)))??;
            socket.send_to(hub.name().as_bytes(), pod.service())?;
        }
    }

    client.set_read_timeout(Some(deadline()))?;
    let mut buffer = [0; 4];
    let (_, from) = client.recv_from(&mut buffer)?;
    ensure!(from.ip() == asked && buffer == *b"hub1", "the first packet is {buffer:?} from {from}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn pod_gets_only_replies_and_only_from_exit_nodes() {
    run_in_lab(|lab| accepts_only_replies(lab, &[PLAINTEXT]));
    run_in_lab(|lab| accepts_only_replies(lab, &[]));
}
