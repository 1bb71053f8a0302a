//! The node's own IPv6: its router, other networks, repairs, and nodes that cannot have IPv6.

use etherparse::{Icmpv6Type, PacketBuilder};
use weave_netns::lab::BRIDGE;
use weave_netns::probe::Server;
use weave_netns::raw_link::RawLink;
use weave_netns::wait::within;
use weave_netns::{HostOptions, command};

use super::*;

/// A host behind the underlay's router.
pub(super) const OUTSIDE: SocketAddr =
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 9, 0, 0, 0, 0, 1)), PORT);

/// Returns a frame with a message of neighbour discovery. `macs` are the frame's destination and source.
pub(super) fn icmpv6_frame(
    macs: ([u8; 6], [u8; 6]),
    from: Ipv6Addr,
    to: Ipv6Addr,
    message: &[u8],
) -> Vec<u8> {
    let bytes5to8 = [message[4], message[5], message[6], message[7]];
    let kind = Icmpv6Type::Unknown { type_u8: message[0], code_u8: 0, bytes5to8 };
    let headers = PacketBuilder::ethernet2(macs.1, macs.0).ipv6(from.octets(), to.octets(), 255).icmpv6(kind);
    let mut frame = Vec::new();
    assert!(headers.write_to_vec(&mut frame, &message[8..]).is_ok());
    frame
}

/// Returns the message by which a router offers itself as the default for 1800 s.
pub(super) fn router_advertisement() -> Vec<u8> {
    vec![134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0]
}

/// Makes the underlay a router with the host [`OUTSIDE`], and gives the node an address.
pub(super) fn add_router(lab: &Lab, host: &Host) -> Result<()> {
    lab.underlay().ip_batch(&format!(
        "addr add fe80::fe/64 dev {BRIDGE} nodad\naddr add 2001:db8::fe/64 dev {BRIDGE} nodad\naddr add {}/128 dev lo nodad\n",
        OUTSIDE.ip()
    ))?;
    lab.underlay().sysctl("net.ipv6.conf.all.forwarding", "1")?;
    let node = host.ns()?;
    node.ip(&format!("addr add 2001:db8::a/64 dev {UPLINK} nodad"))?;
    // Without a link-local address, the node cannot find its router for forwarded packets.
    node.ip(&format!("addr add fe80::a/64 dev {UPLINK} nodad"))?;
    advertise(lab, host)
}

/// Sends router advertisements until the node has a default route.
fn advertise(lab: &Lab, host: &Host) -> Result<()> {
    let (link, node) = (RawLink::open(lab.underlay(), BRIDGE)?, host.ns()?);
    let macs = ([0x33, 0x33, 0, 0, 0, 1], lab.underlay().mac(BRIDGE)?);
    let frame = icmpv6_frame(macs, "fe80::fe".parse()?, "ff02::1".parse()?, &router_advertisement());
    eventually("the node accepts the router", || {
        link.send(&frame)?;
        let routes = node.ip("-6 route show default")?;
        ensure!(routes.contains("proto ra"), "the default routes are {routes:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn node_keeps_its_router_and_masquerades_pods() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        add_router(lab, &host)?;
        let (node, _server) = (host.ns()?, Server::start_at(lab.underlay(), "outside", OUTSIDE)?);
        host.launch(&AgentOptions::founder(1, &[]).flag(PREFIX))?;
        host.wait_ready()?;
        let pod = host.pod("pod")?;
        ensure!(probe::reach(pod.ns(), OUTSIDE, "outside")?.client.ip().to_string() == "2001:db8::a");
        node.ip("-6 route del default")?;
        advertise(lab, &host)?;
        // ifup writes this value whenever it starts the uplink.
        node.sysctl(&format!("net.ipv6.conf.{UPLINK}.accept_ra"), "1")?;
        node.ip("-6 route del default")?;
        advertise(lab, &host)?;
        node.ip("link add later type veth")?;
        let accept_ra = |device: &str| node.read_sysctl(&format!("net.ipv6.conf.{device}.accept_ra"));
        ensure!(accept_ra("later")?.trim() == "2", "a later uplink ignores its router");
        ensure!(accept_ra("weave")?.trim() == "0", "a pod can become the node's router");

        let tracked = || node.run("conntrack -L -f ipv6");
        let address = format!("={} ", twin(pod.address()));
        ensure!(tracked()?.contains(&address), "no connection is tracked");
        pod.detach(&host)?;
        until("the pod's connections are deleted", tracked, |tracked| !tracked.contains(&address))?;

        lab.underlay().ip("route add fd00:6::/64 via 2001:db8::a")?;
        let (global, exempt) =
            (["--ipv6-prefix=2001:db8:6::/64"], [PREFIX, "--no-masquerade=2001:db8:9::/48"]);
        for (flags, is_masqueraded) in [(&global[..], true), (&exempt, false)] {
            restart(&host, &AgentOptions::founder(1, &[]).flags(flags))?;
            let pod = host.pod(&format!("seen{}", flags.len()))?;
            let seen = probe::reach(pod.ns(), OUTSIDE, "outside")?.client.ip();
            let expected = if is_masqueraded { "2001:db8::a".parse()? } else { pod.ipv6_service()?.ip() };
            ensure!(seen == expected, "{flags:?}: the server sees {seen}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn translated_destinations_lead_to_local_and_remote_pods() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[PREFIX])?;
        let (a, node) = (&pair.hosts[0], pair.hosts[0].ns()?);
        add_router(lab, a)?;
        let near = a.pod("near")?;
        let pods = [&pair.one, &near, &pair.other];
        let _servers = pods.map(Pod::serve_ipv6);
        // As kube-proxy does for a Service and its NodePort: it marks packets of a pod to itself for masquerading.
        let mut rules = String::new();
        for (port, pod) in (30_000..).zip(pods) {
            let to = pod.ipv6_service()?;
            rules += &format!(
                "ip6 saddr {} tcp dport {port} meta mark set 0x4000; tcp dport {port} dnat to {to}; ",
                to.ip()
            );
        }
        node.nft(&format!(
            "table ip6 proxy {{ chain services {{ type nat hook prerouting priority dstnat; {rules} }}; }}"
        ))?;
        for bridge_netfilter in ["0", "1"] {
            node.sysctl("net.bridge.bridge-nf-call-ip6tables", bridge_netfilter)?;
            for (port, pod) in (30_000..).zip(pods) {
                for (client, address) in [(pair.one.ns(), "fd00:96::1"), (lab.underlay(), "2001:db8::a")] {
                    let answer = probe::ask_tcp(client, SocketAddr::new(address.parse()?, port))?;
                    ensure!(answer.server == pod.name(), "{answer:?}");
                }
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_ipv6_objects_are_repaired_kept_at_a_restart_and_reset() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[PREFIX])?;
        let (a, node) = (&pair.hosts[0], pair.hosts[0].ns()?);
        let _server = pair.other.serve_ipv6()?;
        add_router(lab, a)?;
        let outside = Capture::start(&node, UPLINK, &format!("net {RANGE}"))?;
        let own_objects = || -> Result<Vec<String>> {
            Ok(a.fingerprint()?.into_iter().filter(|line| !line.contains(UPLINK)).collect())
        };
        let before = own_objects()?;
        let ping = Probe::ping(pair.one.ns(), pair.other.ipv6_service()?.ip());
        for change in [
            "ip -6 route flush proto 87",
            "ip -6 neigh flush dev weave-vx nud permanent",
            "ip -6 neigh flush dev weave nud permanent",
            "ip -6 addr flush dev weave",
            "ip link del weave-vx",
            "sysctl -w net.ipv6.conf.all.forwarding=0",
            "nft flush set inet weave sources6",
        ] {
            node.run(change)?;
            // The agent does not wait for its periodic pass, which comes every 30 s.
            within(Duration::from_secs(20), &format!("`{change}` is undone"), || {
                let now = own_objects()?;
                ensure!(now == before, "{now:#?} instead of {before:#?}");
                let outcome = ping.send()?;
                ensure!(outcome.is_reply(), "{ping}: {outcome:?}");
                Ok(())
            })?;
        }
        node.ip("-6 rule add priority 100 lookup 7")?;
        node.ip("-6 route add default via 2001:db8::fe table 7")?;
        wait_reach(&pair.one, &pair.other)?;

        let before = a.fingerprint()?;
        a.kill_agent()?;
        a.relaunch()?;
        a.wait_ready()?;
        ensure!(a.fingerprint()? == before, "the restart has changed the node");
        a.kill_agent()?;
        node.ip("-6 route flush proto 87")?;
        ping.ensure_blocked()?;
        ensure!(outside.finish()?.is_empty(), "packets of pods left the overlay");

        a.relaunch()?;
        a.wait_ready()?;
        a.reset()?;
        let left = a.fingerprint()?;
        ensure!(!left.iter().any(|line| line.contains("fd00:6:")), "{left:#?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn node_that_cannot_have_ipv6_says_why_and_has_ipv4() {
    run_in_lab(|lab| {
        let (disabled, narrow) =
            (lab.host("disabled")?, lab.host_with(HostOptions::new("narrow").mtu(1300))?);
        disabled.ns()?.sysctl("net.ipv6.conf.all.disable_ipv6", "1")?;
        let options = AgentOptions::founder(1, &[]).flag(PREFIX);

        let overlapping = lab.host("overlapping")?;
        overlapping.ns()?.ip(&format!("route add fd00:6::/48 dev {UPLINK}"))?;
        overlapping.launch(&options)?;
        let (status, log) = overlapping.wait_ended()?;
        let overlap = "overlaps the existing route fd00:6::/48 on device eth0";
        ensure!(!status.success() && log.contains(overlap) && log.contains("--ipv6-prefix"), "{log}");
        // A node that has its share of the range must keep running.
        overlapping.launch(&AgentOptions::founder(1, &[]))?;
        overlapping.wait_ready()?;
        overlapping.stop_agent()?;

        for (host, reason) in
            [(&disabled, "disable_ipv6"), (&narrow, "the MTU of pods is 1250"), (&overlapping, overlap)]
        {
            host.launch(&options)?;
            host.wait_ready()?;
            wait_warning(host, &["have no IPv6", reason])?;
            let (one, other) = (host.pod("one")?, host.pod("other")?);
            ensure!(one.addresses().len() == 1, "{}", one.result());
            probe::ping(one.ns(), other.address())?;
        }

        add_router(lab, &narrow)?;
        let lookup = |host: &Host| {
            anyhow::Ok(host.ns()?.finish(command::line("ip -6 route get fd00:6::a2f:9"), "")?.output())
        };
        let route = lookup(&narrow)?;
        ensure!(route.contains("No route to host"), "packets to pods are not refused: {route}");
        ensure!(lookup(&overlapping)?.contains(UPLINK), "the other program's route is hidden");

        disabled.ns()?.sysctl("net.ipv6.conf.all.disable_ipv6", "0")?;
        wait_warning(&disabled, &[])?;
        let range = || Ok(disabled.status(&[])?["node"]["ipv6_range"].clone());
        until("the node has IPv6", range, |range| *range == RANGE)?;
        probe::ping(&*disabled.ns()?, disabled.pod("new")?.ipv6_service()?.ip())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn ip6tables_that_drops_forwarded_packets_is_opened_or_named() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &[PREFIX])?;
        let (a, node) = (&pair.hosts[0], pair.hosts[0].ns()?);
        let _server = pair.other.serve_ipv6()?;
        let programs = ["ip6tables-nft", "ip6tables-legacy"];
        for program in programs {
            node.run(&format!("{program} -P FORWARD DROP"))?;
            wait_reach(&pair.one, &pair.other)?;
        }
        node.nft("table ip6 other { chain passing { type filter hook forward priority 0; policy drop; }; }")?;
        node.ip(&format!("route add fd00:6::/48 dev {UPLINK}"))?;
        eventually("the doctor names all three faults", || {
            let shown = a.try_weave(&["doctor"])?.output();
            let texts = [
                "ip6 other passing (policy drop)",
                "both ip6tables-legacy and ip6tables-nft",
                "ip route delete fd00:6::/48",
            ];
            ensure!(texts.iter().all(|text| shown.contains(text)), "{shown}");
            Ok(())
        })?;
        a.reset()?;
        for program in programs {
            let rules = node.run(&format!("{program} -S FORWARD"))?;
            ensure!(rules.trim() == "-P FORWARD DROP", "{program} has {rules}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn large_datagrams_pass_a_narrow_path_to_another_network() {
    run_in_lab(|lab| {
        let (host, far) = (lab.host("a")?, lab.host_with(HostOptions::new("far").without_uplink())?);
        add_router(lab, &host)?;
        let (router, far, node) = (lab.underlay(), far.ns()?, host.ns()?);
        far.ip(&format!("link add {UPLINK} type veth peer name far0 netns {}", router.name()))?;
        far.ip_batch(&format!(
            "link set {UPLINK} up\naddr add 2001:db8:2::2/64 dev {UPLINK} nodad\naddr add 2001:db8:2::3/64 dev {UPLINK} nodad\n\
             addr add 198.51.100.2/24 dev {UPLINK}\naddr add 198.51.100.3/24 dev {UPLINK}\n\
             route add default via 2001:db8:2::1\nroute add default via 198.51.100.1\n"
        ))?;
        router.ip_batch(
            "link set far0 up\naddr add fe80::1/64 dev far0 nodad\naddr add 2001:db8:2::1/64 dev far0 nodad\n\
             addr add 198.51.100.1/24 dev far0\nroute add 2001:db8:2::2/127 dev far0 mtu lock 1280\n\
             route add 198.51.100.2/31 dev far0 mtu lock 1280\n",
        )?;
        far.wait_for_links()?;
        router.sysctl("net.ipv4.ip_forward", "1")?;
        host.launch(&AgentOptions::founder(1, &[]).flag(PREFIX))?;
        host.wait_ready()?;
        let (pod, server) = (host.pod("pod")?, far.enter(|| UdpSocket::bind(("::", PORT)))??);
        server.set_read_timeout(Some(Duration::from_millis(200)))?;
        // Each setting has its own destinations, whose MTU is not known yet.
        for (last, netfilter) in [(2, "0"), (3, "1")] {
            for tables in ["iptables", "ip6tables"] {
                node.sysctl(&format!("net.bridge.bridge-nf-call-{tables}"), netfilter)?;
            }
            for (to, sizes) in [
                (format!("198.51.100.{last}"), [1252, 1253, 1422, 1423, 1473, 3000]),
                (format!("2001:db8:2::{last}"), [1232, 1233, 1402, 1403, 1453, 3001]),
            ] {
                for size in sizes {
                    eventually(&format!("{size} bytes reach {to}"), || {
                        probe::send_udp(pod.ns(), (to.parse::<IpAddr>()?, PORT), &vec![0; size])?;
                        while server.recv(&mut [0; 4000])? != size {}
                        Ok(())
                    })?;
                }
            }
        }
        Ok(())
    });
}
