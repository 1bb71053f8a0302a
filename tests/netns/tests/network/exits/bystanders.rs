//! A route changes nothing for the containers and the sites that do not use it.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::exits::{ExitMesh, LAN, Lan, PARTNER, PLAINTEXT, PRINTER, ensure_source, wait_source};
use weave_netns::probe::{self, PORT, Probe, Server};
use weave_netns::wait::pause;
use weave_netns::{eventually, run_in_lab};

#[test]
#[ignore = "needs root: make test"]
fn packets_that_take_no_route_keep_their_marks() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[PLAINTEXT])?;
        let ExitMesh { a, hub1, .. } = &mesh;
        let (node, vpn, in_vpn) = (a.ns()?, a.bare_pod("vpn")?, Ipv4Addr::new(10, 8, 0, 2));
        node.ip_batch(&format!(
            "link add vpn0 up type veth peer name eth0 netns {}\naddr add {in_vpn}/24 dev vpn0\n\
             route add default via 10.8.0.1 table 100\nrule add pref 100 fwmark 1 lookup 100\nrule add pref 99 to 172.30.0.0/24 lookup main\n",
            vpn.name()
        ))?;
        vpn.ip_batch(&format!(
            "link set eth0 up\naddr add 10.8.0.1/24 dev eth0\naddr add {}/32 dev eth0\n",
            PARTNER.ip()
        ))?;
        let _vpn_server = Server::start_at(&vpn, "vpn", PARTNER)?;
        node.nft("table ip vpn { chain in { type filter hook prerouting priority mangle; iifname weave meta mark set 1; }; }")?;
        let (private, routed) = (a.pod_in("media")?, a.pod_in("billing")?);
        wait_source(private.ns(), PARTNER, in_vpn)?;

        let _lan = Lan::behind(hub1)?;
        a.route(&format!("add {LAN} --via hub1"))?;
        mesh.route_billing()?;
        wait_source(private.ns(), PRINTER, Lan::NODE)?;
        wait_source(routed.ns(), PARTNER, hub1.address())?;
        ensure_source(private.ns(), PARTNER, in_vpn)?;

        // Without the table, only the routed connections stop, although another program has marked them.
        a.stop_agent()?;
        node.run("nft delete table inet weave_routes")?;
        Probe::tcp(routed.ns(), PARTNER).ensure_dropped()?;
        Probe::tcp(private.ns(), PRINTER).ensure_dropped()?;
        ensure_source(private.ns(), PARTNER, in_vpn)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn route_around_the_pod_cidr_leaves_it_out_and_names_the_nodes_inside() {
    run_in_lab(|lab| {
        let ExitMesh { a, hub1, hub2, .. } = &ExitMesh::new(lab, &[])?;
        let server = SocketAddr::from(([10, 200, 0, 9], PORT));
        lab.underlay().ip(&format!("addr add {}/32 dev lo", server.ip()))?;
        hub2.ns()?.ip_batch("link add lan up type veth peer name far\naddress add 10.7.0.1/24 dev lan\n")?;
        let (near, far) = (a.pod("near")?, hub2.pod("far")?);
        let _servers = [Server::start_at(lab.underlay(), "company", server)?, far.serve()?];

        let added = a.try_weave(&["route", "add", "10.0.0.0/8", "--via=hub1"])?;
        let note = "on hub2, containers reach the node's own network 10.7.0.0/24 only through the exit node";
        ensure!(
            added.success() && added.stderr.contains(note) && !added.stderr.contains("on a,"),
            "{added:?}"
        );
        wait_source(near.ns(), server, hub1.address())?;
        ensure_source(near.ns(), far.service(), near.address())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn idle_route_sends_no_probes_until_traffic_or_a_check() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[PLAINTEXT])?;
        let ExitMesh { a, hub1, hub2, .. } = &mesh;
        let pod = a.pod_in("billing")?;
        mesh.route_billing()?;
        // Only probes of exit nodes have this identifier.
        let capture = || Capture::start(&*a.ns()?, "weave-vx", "icmp[4:2] == 6783");
        let wait_silence = || {
            eventually("the probes end", || -> Result<()> {
                let probes = capture()?;
                pause(Duration::from_secs(3));
                let seen = probes.finish()?;
                ensure!(seen.is_empty(), "{seen:?}");
                Ok(())
            })
        };
        wait_silence()?;

        // No agent reports this fault, so only a probe finds it.
        hub1.ns()?.sysctl("net.ipv4.icmp_echo_ignore_all", "1")?;
        eventually("a check finds the fault", || {
            a.try_weave(&["check"])?;
            let route = a.route_status("default")?;
            ensure!(route["active"]["node"] == "hub2", "{route}");
            Ok(())
        })?;
        hub1.ns()?.sysctl("net.ipv4.icmp_echo_ignore_all", "0")?;
        a.wait_route("default", Some("hub2"), &["ready", "ready"])?;
        wait_silence()?;

        let probes = capture()?;
        ensure!(probe::ask_tcp(pod.ns(), PARTNER)?.client.ip() == hub2.address());
        probes.wait()
    });
}
