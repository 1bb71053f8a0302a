//! Tests of the lab itself, without agents. If they pass, a failure of another test is the agent's fault.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::command::{self, ChildGuard};
use weave_netns::host::UPLINK;
use weave_netns::packet;
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::raw_link::RawLink;
use weave_netns::reference::{ReferenceNode, ReferencePod, UNIVERSE};
use weave_netns::rules::{self, Service};
use weave_netns::settings::Settings;
use weave_netns::wait::throughout;
use weave_netns::{Host, Lab, eventually, leak, ns, run_in_lab};

/// Two nodes without agents: two pods on the first, one on the second.
struct ReferenceNetwork {
    hosts: [Arc<Host>; 2],
    pods: Vec<ServingPod>,
}

struct ServingPod {
    name: &'static str,
    pod: ReferencePod,
    _server: Server,
}

impl ReferenceNetwork {
    fn new(lab: &Lab) -> Result<Self> {
        let hosts = [lab.host("a")?, lab.host("b")?];
        let nodes = [ReferenceNode::set_up(&hosts[0], 1)?, ReferenceNode::set_up(&hosts[1], 2)?];
        nodes[0].add_peer(&hosts[0], &nodes[1])?;
        nodes[1].add_peer(&hosts[1], &nodes[0])?;
        let pods = [("client", 0), ("near", 0), ("far", 1)]
            .map(|(name, index)| {
                let pod = nodes[index].pod(&hosts[index], name)?;
                let server = Server::start(&pod.namespace, name, PORT)?;
                Ok(ServingPod { name, pod, _server: server })
            })
            .into_iter()
            .collect::<Result<_>>()?;
        let network = Self { hosts, pods };
        eventually("the pods connect", || network.check_connectivity())?;
        Ok(network)
    }

    fn check_connectivity(&self) -> Result<()> {
        for ServingPod { pod: from, .. } in &self.pods {
            for ServingPod { name, pod: to, .. } in &self.pods {
                let seen = probe::reach(&from.namespace, (to.address, PORT).into(), name)?;
                ensure!(seen.client.ip() == from.address, "{name} sees {}", seen.client);
            }
        }
        Ok(())
    }
}

#[test]
#[ignore = "needs root: make test"]
fn new_lab_removes_what_a_killed_lab_left() {
    run_in_lab(|lab| {
        let settings = Settings::read()?;
        // A lab's name contains its process id. While that process runs, other tests do not remove the lab.
        let owner = ChildGuard(command::line("sleep 60").spawn()?);
        let old_lab = &format!("wv{:x}-0", owner.0.id());
        let left = ns::Netns::create(&format!("{old_lab}-node"))?;
        std::fs::create_dir_all(settings.scratch.join(old_lab))?;
        let mut process = left.start(command::line("sleep 60"))?;
        drop(owner);
        drop(Lab::new(&settings)?);
        ensure!(ns::names(old_lab)?.is_empty(), "the old lab's namespace is left");
        ensure!(!settings.scratch.join(old_lab).exists(), "the old lab's files are left");
        ensure!(process.wait()?.code().is_none(), "the old lab's process was not killed");
        ensure!(leak::check(lab.tag(), lab.scratch(), &[]).is_err(), "the check misses a running lab");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn flows_count_the_packets_that_a_cut_drops() {
    run_in_lab(|lab| {
        let network = ReferenceNetwork::new(lab)?;
        let from = &network.pods[0].pod;
        let target = SocketAddr::from((network.pods[2].pod.address, PORT));
        let flow = Flow::udp(&from.namespace, target, Duration::from_millis(5))?;
        let tcp_flow = Flow::tcp(&from.namespace, target, Duration::from_millis(5))?;
        flow.wait_echoes(20)?;
        tcp_flow.wait_echoes(20)?;
        lab.cut(&[&network.hosts[0]], &[&network.hosts[1]])?;
        Probe::udp(&from.namespace, target).ensure_dropped()?;
        lab.heal()?;
        eventually("the path works again", || probe::ask_tcp(&from.namespace, target))?;
        let report = flow.finish()?;
        ensure!(report.lost > 10 && report.lost < report.sent, "{report:?}");
        ensure!(report.longest_gap > Duration::from_millis(250), "{report:?}");
        tcp_flow.finish_without_loss(21)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn flow_that_ends_during_a_cut_reports_the_gap() {
    run_in_lab(|lab| {
        let network = ReferenceNetwork::new(lab)?;
        let target = SocketAddr::from((network.pods[2].pod.address, PORT));
        let flow = Flow::udp(&network.pods[0].pod.namespace, target, Duration::from_millis(5))?;
        lab.cut(&[&network.hosts[0]], &[&network.hosts[1]])?;
        throughout(Duration::from_secs(1), "the flow runs", || Ok(()))?;
        let report = flow.finish()?;
        ensure!(report.longest_gap > Duration::from_millis(250), "{report:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_configured_packet_loss_is_applied() {
    run_in_lab(|lab| {
        let network = ReferenceNetwork::new(lab)?;
        lab.lose(30, &[&network.hosts[0]], &[&network.hosts[1]])?;
        let target = SocketAddr::from((network.pods[2].pod.address, PORT));
        let flow = Flow::udp(&network.pods[0].pod.namespace, target, Duration::from_millis(2))?;
        throughout(Duration::from_secs(1), "the flow runs", || Ok(()))?;
        let report = flow.finish()?;
        // Request or response is lost: 1 - 0.7 * 0.7 = 51 %.
        ensure!(report.lost * 10 > report.sent * 3 && report.lost * 10 < report.sent * 7, "{report:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn raw_frame_with_a_forged_source_reaches_another_node() {
    run_in_lab(|lab| {
        let network = ReferenceNetwork::new(lab)?;
        let from = &network.pods[0].pod;
        let to = &network.pods[2].pod;
        let link = RawLink::open(&from.namespace, "eth0")?;
        let gateway = network.hosts[0].ns()?.mac("cni0")?;
        let forged = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 1);
        let frame = packet::udp_frame(
            (gateway, from.namespace.mac("eth0")?),
            forged,
            SocketAddrV4::new(to.address, 9999),
            b"forged",
        );
        let capture = Capture::start(&to.namespace, "eth0", "udp port 9999")?;
        link.send(&frame)?;
        capture.wait()?;
        let seen = capture.finish()?;
        ensure!(seen.iter().any(|line| line.contains("192.0.2.1")), "{seen:#?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn capture_on_the_uplink_shows_packets_outside_the_tunnel() {
    run_in_lab(|lab| {
        let network = ReferenceNetwork::new(lab)?;
        let node = network.hosts[0].ns()?;
        let capture = Capture::start(&node, UPLINK, &format!("net {UNIVERSE}"))?;
        network.check_connectivity()?;
        ensure!(capture.lines().is_empty(), "packets outside the tunnel: {:#?}", capture.lines());
        node.ip("link del flannel.1")?;
        Probe::ping(&network.pods[0].pod.namespace, network.pods[2].pod.address).ensure_blocked()?;
        capture.wait().context("the capture misses packets outside the tunnel")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn docker_rules_drop_packets_between_pods() {
    run_in_lab(|lab| {
        let network = ReferenceNetwork::new(lab)?;
        rules::docker(&*network.hosts[0].ns()?)?;
        let from = &network.pods[0].pod;
        Probe::ping(&from.namespace, network.pods[2].pod.address).ensure_dropped()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn firewalld_rules_accept_only_trusted_devices() {
    run_in_lab(|lab| {
        let network = ReferenceNetwork::new(lab)?;
        let from = &network.pods[0].pod;
        let node = network.hosts[0].ns()?;
        rules::firewalld(&node, &[])?;
        Probe::ping(&from.namespace, network.pods[2].pod.address).ensure_blocked()?;
        node.nft("delete table inet firewalld")?;
        rules::firewalld(&node, &["cni0", "flannel.1"])?;
        probe::ping(&from.namespace, network.pods[2].pod.address)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn kube_proxy_rules_forward_services_to_their_pods() {
    run_in_lab(|lab| {
        let network = ReferenceNetwork::new(lab)?;
        let services: Vec<_> = (0..3_u8)
            .map(|number| Service {
                cluster: SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 10 + number), 80),
                node_port: 30080 + u16::from(number),
                endpoint: SocketAddrV4::new(network.pods[usize::from(number)].pod.address, PORT),
            })
            .collect();
        for host in &network.hosts {
            rules::kube_proxy(&*host.ns()?, UNIVERSE, &services)?;
        }
        let client = &network.pods[0].pod;
        for (service, ServingPod { name, .. }) in services.iter().zip(&network.pods) {
            for server in
                [SocketAddr::from(service.cluster), (network.hosts[0].address(), service.node_port).into()]
            {
                let response = probe::ask_tcp(&client.namespace, server)?;
                ensure!(response.server == *name, "{server} is {response:?}");
                let response = probe::ask_udp(&client.namespace, server)?;
                ensure!(response.server == *name, "{server} is {response:?}");
            }
            let outside = SocketAddr::from((network.hosts[0].address(), service.node_port));
            ensure!(probe::ask_tcp(lab.underlay(), outside)?.server == *name, "{outside} is not {name}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn node_keeps_only_its_disk_after_a_power_failure() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        std::fs::write(host.data_dir().join("kept"), "")?;
        std::fs::write(host.run_dir().join("lost"), "")?;
        host.ns()?.ip("route add 10.99.0.0/16 via 172.30.0.254")?;
        host.power_off()?;
        ensure!(host.ns().is_err(), "the namespace still exists");
        host.power_on()?;
        ensure!(
            host.data_dir().join("kept").exists() && !host.run_dir().join("lost").exists(),
            "the disk is empty, or /run is not"
        );
        ensure!(!host.ns()?.ip("route show")?.contains("10.99"), "the route still exists");
        probe::ping(lab.underlay(), host.address())
    });
}
