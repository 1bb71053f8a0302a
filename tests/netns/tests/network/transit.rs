//! A host forwards for pods what they need, and between its other networks only what it would without weave.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::ns::Netns;
use weave_netns::pair::{PASSWORD, PathKind};
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::wait::until;
use weave_netns::{AgentOptions, Family, Host, Lab, Pair, eventually, in_both_families, rules, run_in_lab};

use crate::gateway::publish;

const IPV4_SWITCH: &str = "net.ipv4.ip_forward";
const IPV6_SWITCH: &str = "net.ipv6.conf.all.forwarding";
/// The chains to which Docker 26 jumps first.
const DOCKER_JUMPS: [&str; 2] = ["DOCKER-USER", "DOCKER-ISOLATION-STAGE-1"];

const fn switch(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => IPV4_SWITCH,
        Family::Ipv6 => IPV6_SWITCH,
    }
}

/// A host without weave, in a network of its own. Its default route leads to a node.
struct Neighbour {
    ns: Netns,
    service: SocketAddr,
    /// The node's address in that network.
    router: IpAddr,
    _server: Server,
}

impl Neighbour {
    /// The node's device is `lan` followed by the number.
    fn new(host: &Host, family: Family, number: u8) -> Result<Self> {
        let (node, device) = (host.ns()?, format!("lan{number}"));
        let (network, suffix) = match family {
            Family::Ipv4 => (format!("192.168.{number}."), "/24"),
            Family::Ipv6 => (format!("fd00:{number}::"), "/64 nodad"),
        };
        let ns = host.bare_pod(&device)?;
        node.ip(&format!("link add {device} type veth peer name {UPLINK} netns {}", ns.name()))?;
        // Without a link-local address that is ready, the node cannot find a neighbour for a forwarded packet.
        node.ip_batch(&format!(
            "addr add {network}1{suffix} dev {device}\naddr add fe80::1/64 dev {device} nodad\nlink set {device} up\n"
        ))?;
        ns.ip_batch(&format!(
            "addr add {network}2{suffix} dev {UPLINK}\nlink set {UPLINK} up\nroute add default via {network}1\n"
        ))?;
        let service = SocketAddr::new(format!("{network}2").parse()?, PORT);
        let server = Server::start_at(&ns, &device, service)?;
        let router = format!("{network}1").parse()?;
        eventually("the neighbour reaches the node", || probe::ping(&ns, router))?;
        Ok(Self { ns, service, router, _server: server })
    }
}

/// Returns a host that does not forward.
fn plain_host(lab: &Lab) -> Result<Arc<Host>> {
    let host = lab.host("a")?;
    host.ns()?.sysctl(IPV4_SWITCH, "0")?;
    Ok(host)
}

fn launch(host: &Host) -> Result<()> {
    host.launch(&AgentOptions::founder(1, &[]))?;
    host.wait_ready()
}

fn wait_reply(what: &str, probe: &Probe<'_>) -> Result<()> {
    eventually(what, || {
        let outcome = probe.send()?;
        ensure!(outcome.is_reply(), "{probe}: {outcome:?}");
        Ok(())
    })
}

fn switches(node: &Netns) -> Result<String> {
    node.run("sysctl --all --pattern (lan.|eth0|all|default).(force_)?forwarding")
}

in_both_families!(host_that_did_not_forward_does_so_only_for_pods);
fn host_that_did_not_forward_does_so_only_for_pods(family: Family) {
    family.run_in_lab(|lab| {
        let host = plain_host(lab)?;
        let (node, office) = (host.ns()?, Neighbour::new(&host, family, 1)?);
        launch(&host)?;
        let pod = host.pod("pod")?;
        wait_reply("the pod reaches the first network", &Probe::tcp(pod.ns(), office.service))?;
        let storage = Neighbour::new(&host, family, 2)?;
        let from_pod = Probe::tcp(pod.ns(), storage.service);
        wait_reply("the pod reaches a network that came later", &from_pod)?;
        let _server = pod.serve()?;
        let published = publish(&node, (office.router, 30080).into(), pod.service())?;
        probe::reach(&office.ns, published, "pod")?;
        let transit = Probe::tcp(&office.ns, storage.service);
        transit.ensure_dropped()?;

        for change in ["nft delete table inet weave_transit", "nft flush ruleset"] {
            node.run(change)?;
            until("the filter is back", || node.run("nft list tables"), |it| it.contains("weave_transit"))?;
            transit.ensure_dropped()?;
        }
        host.bare_pod("saved")?.nft(&node.run("nft list table inet weave_transit")?)?;

        host.kill_agent()?;
        from_pod.reply()?;
        transit.ensure_dropped()?;
        host.relaunch()?;
        host.wait_ready()?;
        transit.ensure_dropped()?;

        // libvirt, podman and VPNs do this.
        node.sysctl(switch(family), "1")?;
        wait_reply("the host routes", &transit)?;
        node.sysctl(switch(family), "0")?;
        wait_reply("the pod reaches other networks again", &from_pod)?;
        transit.ensure_dropped()?;

        host.stop_agent()?;
        host.reset()?;
        transit.ensure_blocked()?;
        let (left, tables) = (switches(&node)?, node.run("nft list tables")?);
        ensure!(
            left.lines().all(|line| line.ends_with("= 0")) && !tables.contains("weave"),
            "{left}{tables}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn no_name_of_a_device_opens_a_network() {
    run_in_lab(|lab| {
        let host = plain_host(lab)?;
        let node = host.ns()?;
        let (office, storage) =
            (Neighbour::new(&host, Family::Ipv4, 1)?, Neighbour::new(&host, Family::Ipv4, 2)?);
        let rename = |old: &str, new: &str| {
            node.ip_batch(&format!("link set {old} down\nlink set {old} name {new} up\n"))
        };
        rename("lan2", "weavelan")?;
        launch(&host)?;
        let pod = host.pod("pod")?;
        let from_pod = Probe::udp(pod.ns(), storage.service);
        wait_reply("the pod reaches a device whose name resembles weave's", &from_pod)?;

        // A datagram needs no way back, so only a capture shows whether it has passed.
        let ensure_closed = || {
            let capture =
                Capture::inbound(&storage.ns, UPLINK, &format!("udp and src {}", office.service.ip()))?;
            Probe::udp(&office.ns, storage.service).with_control(from_pod.clone()).ensure_dropped()?;
            let arrived = capture.finish()?;
            ensure!(arrived.is_empty(), "{arrived:?}");
            Ok(())
        };
        ensure_closed()?;
        host.stop_agent()?;
        rename("lan1", "ens3")?;
        wait_reply("the renamed device works", &Probe::udp(pod.ns(), office.service))?;
        ensure_closed()
    });
}

in_both_families!(forwarding_of_single_devices_outlasts_the_agent_and_a_reset);
#[expect(clippy::print_stderr, reason = "the test says what it cannot check")]
fn forwarding_of_single_devices_outlasts_the_agent_and_a_reset(family: Family) {
    family.run_in_lab(|lab| {
        let host = plain_host(lab)?;
        let node = host.ns()?;
        let device_switch = |number: u8| match family {
            Family::Ipv4 => format!("net.ipv4.conf.lan{number}.forwarding"),
            Family::Ipv6 => format!("net.ipv6.conf.lan{number}.force_forwarding"),
        };
        let [first, second, later] = [1, 2, 3].map(|number| Neighbour::new(&host, family, number));
        let (first, second, later) = (first?, second?, later?);
        // Before Linux 6.17, single devices cannot forward IPv6.
        if family == Family::Ipv6 && node.read_sysctl(&device_switch(1)).is_err() {
            eprintln!("not tested: this kernel lacks force_forwarding");
            return Ok(());
        }
        [1, 2].into_iter().try_for_each(|number| node.sysctl(&device_switch(number), "1"))?;
        let (routed, from_later) =
            (Probe::tcp(&first.ns, second.service), Probe::tcp(&later.ns, first.service));
        routed.reply()?;
        let before = switches(&node)?;

        launch(&host)?;
        let pod = host.pod("pod")?;
        wait_reply("the pod reaches other networks", &Probe::tcp(pod.ns(), later.service))?;
        routed.reply()?;
        from_later.ensure_dropped()?;
        // systemd-networkd and NetworkManager write such switches.
        node.sysctl(&device_switch(3), "1")?;
        wait_reply("the third device forwards", &from_later)?;
        node.sysctl(&device_switch(3), "0")?;
        let filter = || node.run("nft list table inet weave_transit");
        until("the filter covers the device", filter, |it| !it.contains(r#"iifname "lan3" accept"#))?;
        from_later.ensure_dropped()?;

        host.stop_agent()?;
        host.reset()?;
        let after = switches(&node)?;
        ensure!(after == before, "{after} instead of {before}");
        routed.reply().map(drop)
    });
}

in_both_families!(bridge_of_another_program_still_passes_frames_through_netfilter);
fn bridge_of_another_program_still_passes_frames_through_netfilter(family: Family) {
    family.run_in_lab(|lab| {
        let host = plain_host(lab)?;
        let node = host.ns()?;
        for program in ["iptables", "ip6tables"] {
            node.sysctl(&format!("net.bridge.bridge-nf-call-{program}"), "1")?;
        }
        let (one, other) = (Neighbour::new(&host, family, 1)?, Neighbour::new(&host, family, 2)?);
        node.ip_batch("link add br0 up type bridge\nlink set lan1 master br0\nlink set lan2 master br0\n")?;
        for (from, to) in [(&one, &other), (&other, &one)] {
            from.ns.ip(&format!("route add {} dev {UPLINK}", to.service.ip()))?;
        }
        let bridged = Probe::tcp(&one.ns, other.service);
        wait_reply("the bridge connects its ports", &bridged)?;

        launch(&host)?;
        until("the filter exists", || node.run("nft list tables"), |it| it.contains("weave_transit"))?;
        bridged.reply().map(drop)
    });
}

in_both_families!(pods_reach_only_published_ports_on_bridges_of_runtimes);
fn pods_reach_only_published_ports_on_bridges_of_runtimes(family: Family) {
    family.run_in_lab(|lab| {
        let pair = Pair::from_hosts(lab.locked_mesh(["a", "b"], &[])?.to_vec())?;
        let host = &pair.hosts[0];
        let (node, container) = (host.ns()?, Neighbour::new(host, family, 1)?);
        let address = if family == Family::Ipv4 { "192.168.1.1/24" } else { "fd00:1::1/64 nodad" };
        node.ip_batch(&format!(
            "link add br-lan up type bridge\nlink set lan1 master br-lan\naddr flush dev lan1\n\
             addr add {address} dev br-lan\naddr add fe80::1/64 dev br-lan nodad\n"
        ))?;
        container.ns.ip("neighbour flush all")?;
        let direct = Probe::tcp(pair.one.ns(), container.service);
        wait_reply("the pod reaches a bridge of another program", &direct)?;
        let (from, to) = (pair.one.ip().to_string(), container.service.to_string());
        let why = ["policy", "why", &from, &to];
        host.weave(&why)?;

        node.ip_batch("link set lan1 down\nlink set lan1 name veth12ab34c\nlink set veth12ab34c up\n")?;
        let published = publish(&node, (container.router, 8080).into(), container.service)?;
        wait_reply("the published port answers", &Probe::tcp(pair.one.ns(), published))?;
        eventually("the bridge is closed", || direct.ensure_dropped())?;
        let refused = || Ok(host.status(&[])?["node"]["refused"].to_string());
        until("the status names the refusal", refused, |shown| shown.contains("unpublished_port"))?;
        Probe::tcp(&node, container.service).reply()?;

        // podman leaves the names of its ports to the kernel.
        node.ip_batch("link set veth12ab34c down\nlink set veth12ab34c name lan1\nlink set lan1 up\n")?;
        wait_reply("the bridge is open again", &direct)?;
        node.ip_batch("link set lan1 down\nlink set lan1 name veth0\nlink set veth0 up\n")?;
        wait_reply("the published port answers", &Probe::tcp(pair.one.ns(), published))?;
        eventually("the bridge of podman is closed", || direct.ensure_dropped())?;
        pair.hosts
            .iter()
            .try_for_each(|asked| asked.ensure_fails(&why, "on a bridge of Docker or podman"))?;
        host.weave(&["policy", "why", &from, &container.router.to_string(), "8080"]).map(drop)
    });
}

in_both_families!(packets_pass_through_a_node_whose_forward_chain_drops);
fn packets_pass_through_a_node_whose_forward_chain_drops(family: Family) {
    family.run_in_lab(|lab| {
        let flags = [PASSWORD, "--no-gateway=false"];
        let pair = Pair::from_hosts(lab.mesh_with(&["a", "b"], |options| options.flags(&flags))?)?;
        let (node, desk) = (pair.hosts[0].ns()?, Neighbour::new(&pair.hosts[0], family, 1)?);
        let iptables = if family == Family::Ipv4 { "iptables" } else { "ip6tables" };
        node.run(&format!("{iptables} -P FORWARD DROP"))?;
        wait_reply("the node is a gateway", &Probe::tcp(&desk.ns, pair.other.service()))?;
        let published = publish(&node, (desk.router, 30080).into(), pair.other.service())?;
        probe::reach(&desk.ns, published, "other").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn rules_of_an_older_agent_are_completed_and_moved_behind_docker_user() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let host = &pair.hosts[0];
        let (node, printer) = (host.ns()?, Neighbour::new(host, Family::Ipv4, 1)?);
        let exposed: IpAddr =
            host.weave(&["expose"])?.split_whitespace().next().unwrap_or_default().parse()?;
        let prints = Probe::tcp(pair.other.ns(), publish(&node, (exposed, 9100).into(), printer.service)?);
        let local = Probe::tcp(pair.one.ns(), printer.service);

        for iptables in ["iptables-nft", "iptables-legacy"] {
            let run = |change: &str| node.run(&format!("{iptables} -w {change}"));
            host.stop_agent()?;
            run("-P FORWARD DROP")?;
            for chain in DOCKER_JUMPS {
                run(&format!("-N {chain}"))?;
                run(&format!("-A FORWARD -j {chain}"))?;
            }
            run("-A FORWARD -j REJECT")?;
            for devices in ["-i weave", "-o weave", "-o vethwe+"] {
                run(&format!("-I FORWARD {devices} -m comment --comment weave-forward-accept -j ACCEPT"))?;
            }
            prints.ensure_blocked()?;
            host.relaunch()?;
            eventually("five rules follow the jumps", || {
                let listed = run("-S FORWARD")?;
                let targets: Vec<_> = listed.lines().filter_map(|line| line.split(" -j ").nth(1)).collect();
                ensure!(
                    targets.len() == 8 && targets[..2] == DOCKER_JUMPS && targets[2..7] == ["ACCEPT"; 5],
                    "{listed}"
                );
                Ok(())
            })?;
            wait_reply("a pod of the other node reaches the printer", &prints)?;

            run(&format!("-I DOCKER-USER -d {} -j DROP", printer.service.ip()))?;
            probe::ensure_all_dropped(&[local.clone(), prints.clone()])?;
            run("-F DOCKER-USER")?;
            local.reply()?;
            run("-P FORWARD ACCEPT")?;
            run("-F FORWARD")?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn rule_in_docker_user_stops_a_cached_flow() {
    run_in_lab(|lab| {
        let hosts = vec![lab.host("a")?, lab.host("b")?];
        let node = hosts[0].ns()?;
        rules::docker(&node)?;
        hosts[0].launch(&AgentOptions::founder(2, &[&hosts[1]]))?;
        hosts[1].launch(&AgentOptions::founder(2, &[&hosts[0]]))?;
        let pair = Pair::from_hosts(hosts)?;
        let _busy = Flow::udp(pair.one.ns(), pair.other.service(), Duration::from_millis(2))?;
        let cached = || Ok(pair.hosts[0].status(&[])?["node"]["flow_cache"]["flows"].as_u64());
        until("the flow is cached", cached, |&flows| flows > Some(0))?;

        node.run(&format!("iptables -I DOCKER-USER -d {} -j DROP", pair.other.ip()))?;
        // The cache forwards the flow until its lease ends.
        eventually("the flow ends at the rule", || {
            let capture = Capture::inbound(pair.other.ns(), INTERFACE, &format!("udp port {PORT}"))?;
            Probe::udp(pair.one.ns(), pair.other.service()).ensure_dropped()?;
            let arrived = capture.finish()?;
            ensure!(arrived.is_empty(), "{} packets have arrived", arrived.len());
            Ok(())
        })?;
        node.run("iptables -D DOCKER-USER 1")?;
        Probe::udp(pair.one.ns(), pair.other.service()).reply().map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn status_names_a_rule_in_docker_user_and_its_advice_helps() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let (node, printer) = (host.ns()?, Neighbour::new(&host, Family::Ipv4, 1)?);
        rules::docker(&node)?;
        launch(&host)?;
        let pod = host.pod("pod")?;
        let prints = Probe::tcp(pod.ns(), printer.service);
        wait_reply("the pod reaches the printer", &prints)?;

        node.run("iptables -I DOCKER-USER -j DROP")?;
        prints.ensure_dropped()?;
        let status =
            || Ok(host.try_weave(&["status"])?.output().split_whitespace().collect::<Vec<_>>().join(" "));
        let shown = until("the status names the rule", status, |it| it.contains("-A DOCKER-USER -j DROP"))?;
        let advice = shown.split('`').find(|text| text.starts_with("iptables-nft -I DOCKER-USER"));
        for command in advice.with_context(|| format!("no command in {shown}"))?.split("; ") {
            node.run(command)?;
        }
        prints.reply()?;
        until("the warning ends", status, |it| !it.contains("DOCKER-USER")).map(drop)
    });
}
