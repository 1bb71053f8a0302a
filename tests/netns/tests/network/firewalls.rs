//! Pods and Services work with the firewall rules of Docker, firewalld and kube-proxy.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use weave_netns::lab::{GATEWAY, others};
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::rules::{self, Service, local_port};
use weave_netns::wait::{pause, within};
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, run_in_lab};

const UNIVERSE: &str = "10.32.0.0/12";
/// If it is 1, bridged packets pass iptables.
const BRIDGE_NF: &str = "net.bridge.bridge-nf-call-iptables";

#[test]
#[ignore = "needs root: make test"]
fn timed_pods_are_connected_although_docker_drops_forwarded_packets() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?, lab.host("b")?];
        hosts.iter().try_for_each(|host| rules::docker(&*host.ns()?))?;
        launch(&hosts, "--no-masq-local")?;
        let pods = connected_pods(&hosts)?;
        let node = hosts[0].ns()?;
        // A restart of Docker puts its rules before the agent's.
        node.run("iptables -F FORWARD")?;
        rules::docker(&node)?;
        // The agent does not wait for its periodic pass, which comes every 30 s.
        within(Duration::from_secs(15), "a pod reaches the other node again", || {
            let outcome = Probe::ping(pods[0].0.ns(), pods[2].0.ip()).send()?;
            ensure!(outcome.is_reply(), "{outcome:?}");
            Ok(())
        })?;
        eventually("the pods reach each other again", || ensure_reachable(&pods))?;
        hosts[0].reset()?;
        let left = node.run("iptables-save")?;
        ensure!(!left.contains("weave"), "reset left a rule of weave:\n{left}");
        ensure!(left.contains("DOCKER-USER"), "reset removed Docker's rules:\n{left}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn forward_accept_never_keeps_docker_rules_and_causes_a_warning() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?, lab.host("b")?];
        let node = hosts[0].ns()?;
        hosts.iter().try_for_each(|host| rules::docker(&*host.ns()?))?;
        let rules = || -> Result<Vec<String>> {
            let saved = node.run("iptables-save -t filter")?;
            Ok(saved.lines().filter(|line| line.starts_with('-')).map(str::to_owned).collect())
        };
        let before = rules()?;
        launch(&hosts, "--forward-accept=never")?;
        let _pod = hosts[0].pod("pod")?;
        eventually("the status names the firewall", || {
            let status = hosts[0].status(&[])?;
            let text = format!("{} {}", status["warnings"], status["problems"]);
            ensure!(text.to_lowercase().contains("forward"), "{text}");
            Ok(())
        })?;
        let after = rules()?;
        ensure!(before == after, "Docker's rules changed from {before:#?} to {after:#?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pods_are_connected_if_firewalld_trusts_the_overlay_devices() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?, lab.host("b")?];
        for host in &hosts {
            rules::firewalld(&*host.ns()?, &["weave", "weave-vx"])?;
        }
        launch(&hosts, "--no-masq-local")?;
        connected_pods(&hosts).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn status_warns_if_firewalld_rejects_forwarded_packets() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?, lab.host("b")?];
        hosts.iter().try_for_each(|host| rules::firewalld(&*host.ns()?, &[]))?;
        launch(&hosts, "--no-masq-local")?;
        let _pods = [hosts[0].pod("one")?, hosts[1].pod("other")?];
        eventually("the status names the firewall", || {
            let status = hosts[0].status(&[])?;
            let text = format!("{} {}", status["warnings"], status["node"]["problems"]).to_lowercase();
            ensure!(text.contains("firewall") || text.contains("forward"), "{text}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn services_work_if_bridged_packets_pass_iptables() {
    run_in_lab(|lab| Cluster::new(lab, "1", Proxy::Iptables).map(drop));
}

#[test]
#[ignore = "needs root: make test"]
fn services_work_if_bridged_packets_bypass_iptables() {
    run_in_lab(|lab| Cluster::new(lab, "0", Proxy::Iptables).map(drop));
}

#[test]
#[ignore = "needs root: make test"]
fn services_of_kube_proxy_nftables_mode_keep_client_addresses_with_local_policy() {
    run_in_lab(|lab| {
        let cluster = Cluster::new(lab, "1", Proxy::Nftables)?;
        for value in ["1", "0"] {
            cluster.hosts.iter().try_for_each(|host| host.ns()?.sysctl(BRIDGE_NF, value))?;
            eventually("all services reply", || cluster.ensure_services())?;
            eventually("the policy Local is applied", || cluster.ensure_local_policy())?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn services_and_flows_survive_changes_of_the_bridge_sysctl() {
    run_in_lab(|lab| {
        let cluster = Cluster::new(lab, "1", Proxy::Iptables)?;
        cluster.hosts[0].wait_path_alive(&cluster.hosts[1], "fastdp")?;
        let interval = Duration::from_millis(5);
        let flows = [
            Flow::tcp(cluster.client.ns(), cluster.near.service(), interval)?,
            Flow::tcp(cluster.client.ns(), cluster.far.service(), interval)?,
            Flow::udp(cluster.client.ns(), cluster.far.service(), interval)?,
        ];
        for value in ["0", "1", "0", "1"] {
            cluster.hosts[0].ns()?.sysctl(BRIDGE_NF, value)?;
            eventually(&format!("all services reply with {value}"), || cluster.ensure_services())?;
        }
        for flow in flows {
            let report = flow.finish()?;
            ensure!(report.lost == 0, "a flow was disturbed: {report:?}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn service_under_load_loses_no_connection() {
    run_in_lab(|lab| {
        let cluster = Cluster::new(lab, "1", Proxy::Iptables)?;
        cluster.hosts[0].wait_path_alive(&cluster.hosts[1], "fastdp")?;
        let (ending, service) = (AtomicBool::new(false), cluster.service(&cluster.far));
        let connect = || -> Result<()> {
            let mut connections = 0;
            while !ending.load(Ordering::Relaxed) || connections <= 20 {
                probe::ask_tcp(cluster.client.ns(), service)?;
                connections += 1;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let clients = [(); 4].map(|()| scope.spawn(connect));
            pause(Duration::from_secs(3));
            ending.store(true, Ordering::Relaxed);
            clients
                .into_iter()
                .try_for_each(|client| client.join().map_err(|_| anyhow!("a client panicked"))?)
        })
    });
}

/// Two nodes with kube-proxy's rules: a client and a server on the first, a server on the second. Each pod has a Service.
struct Cluster<'a> {
    outside: &'a Netns,
    hosts: [Arc<Host>; 2],
    client: Pod,
    near: Pod,
    far: Pod,
    _servers: [Server; 3],
}

/// The mode of kube-proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Proxy {
    Iptables,
    Nftables,
}

impl<'a> Cluster<'a> {
    /// Creates the cluster, and waits until all services reply.
    fn new(lab: &'a Lab, bridge_nf: &str, proxy: Proxy) -> Result<Self> {
        let hosts = [lab.host("a")?, lab.host("b")?];
        hosts.iter().try_for_each(|host| host.ns()?.sysctl(BRIDGE_NF, bridge_nf))?;
        launch(&hosts, "--no-masq-local")?;
        let (client, near, far) = (hosts[0].pod("client")?, hosts[0].pod("near")?, hosts[1].pod("far")?);
        let servers = [client.serve()?, near.serve()?, far.serve()?];
        let cluster = Self { outside: lab.underlay(), hosts, client, near, far, _servers: servers };
        let Self { hosts, client, near, far, .. } = &cluster;
        let services = [client, near, far].map(service_of);
        for (host, pods) in hosts.iter().zip([&[client, near][..], &[far]]) {
            let (node, local_pods) = (host.ns()?, pods.iter().map(|pod| pod.address()).collect());
            match proxy {
                Proxy::Iptables => rules::kube_proxy(&node, UNIVERSE, &services)?,
                Proxy::Nftables => rules::kube_proxy_nftables(&node, UNIVERSE, &services, &local_pods)?,
            }
        }
        eventually("all services reply", || cluster.ensure_services())?;
        Ok(cluster)
    }

    fn service(&self, pod: &Pod) -> SocketAddr {
        service_of(pod).cluster.into()
    }

    /// Returns the address and port of a pod's Service on a node.
    fn node_port(&self, node: usize, pod: &Pod) -> SocketAddr {
        (self.hosts[node].address(), service_of(pod).node_port).into()
    }

    fn ensure_services(&self) -> Result<()> {
        self.ensure_services_for_pods().context("from a pod")?;
        self.ensure_services_for_nodes().context("from a node")?;
        self.ensure_services_for_outside().context("from outside")
    }

    /// The client uses the services of a pod on the same node, of itself (hairpin), and of a pod on the other node.
    fn ensure_services_for_pods(&self) -> Result<()> {
        for to in [&self.near, &self.client, &self.far] {
            let seen = ask(self.client.ns(), self.service(to), to.name())?;
            let is_masqueraded = to.name() == self.client.name();
            ensure!(is_masqueraded || seen.ip() == self.client.address(), "{} sees {seen}", to.name());
            ask(self.client.ns(), self.node_port(0, to), to.name())?;
            ask(self.client.ns(), self.node_port(1, to), to.name())?;
        }
        ask(self.far.ns(), self.service(&self.near), self.near.name()).map(drop)
    }

    fn ensure_services_for_nodes(&self) -> Result<()> {
        for host in &self.hosts {
            for to in [&self.near, &self.far] {
                ask(&*host.ns()?, self.service(to), to.name())
                    .with_context(|| format!("{} to {}", host.name(), to.name()))?;
            }
        }
        Ok(())
    }

    fn ensure_services_for_outside(&self) -> Result<()> {
        for node in [0, 1] {
            for to in [&self.near, &self.far] {
                ask(self.outside, self.node_port(node, to), to.name())
                    .with_context(|| format!("node {node} for {}", to.name()))?;
            }
        }
        Ok(())
    }

    /// With the policy `Local`, the pod's node keeps the client's address, and the other node does not reply.
    fn ensure_local_policy(&self) -> Result<()> {
        for (node, pod, other) in [(0, &self.near, 1), (1, &self.far, 0)] {
            let port =
                |node: usize| SocketAddr::from((self.hosts[node].address(), local_port(&service_of(pod))));
            let seen = ask(self.outside, port(node), pod.name())?;
            ensure!(seen.ip().to_string() == GATEWAY, "{} sees {seen} instead of {GATEWAY}", pod.name());
            let [without_pod, with_pod] = [other, node].map(|node| Probe::tcp(self.outside, port(node)));
            without_pod.with_control(with_pod).ensure_dropped()?;
        }
        Ok(())
    }
}

/// Returns the Service of a pod of the [`Cluster`].
fn service_of(pod: &Pod) -> Service {
    let number = ["client", "near", "far"].iter().zip(0..).find(|(name, _)| **name == pod.name());
    let number: u8 = number.map_or(0, |(_, number)| number);
    Service {
        cluster: SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 10 + number), 80),
        node_port: 30080 + u16::from(number),
        endpoint: SocketAddrV4::new(pod.address(), PORT),
    }
}

/// Sends requests by TCP and UDP to the server `name`. Returns the client's address as the server sees it.
fn ask(from: &Netns, service: SocketAddr, name: &str) -> Result<SocketAddr> {
    let (tcp, udp) = (probe::ask_tcp(from, service)?, probe::ask_udp(from, service)?);
    ensure!(tcp.server == name && udp.server == name, "{service} is {} and {}", tcp.server, udp.server);
    Ok(tcp.client)
}

/// Starts both agents with a flag, and waits until they are connected.
fn launch(hosts: &[Arc<Host>; 2], flag: &str) -> Result<()> {
    for host in hosts {
        host.launch(&AgentOptions::founder(2, &others(hosts, host)).flag(flag))?;
    }
    hosts.iter().try_for_each(|host| host.wait_ready())?;
    hosts[0].wait_connected(&[&hosts[1]])
}

/// Creates two pods on the first node and one on the second, and waits until they reach each other.
fn connected_pods(hosts: &[Arc<Host>; 2]) -> Result<Vec<(Pod, Server)>> {
    let pods = [hosts[0].pod("one")?, hosts[0].pod("two")?, hosts[1].pod("three")?];
    let serve = |pod: Pod| pod.serve().map(|server| (pod, server));
    let pods = pods.into_iter().map(serve).collect::<Result<Vec<_>>>()?;
    eventually("the pods reach each other", || ensure_reachable(&pods))?;
    Ok(pods)
}

fn ensure_reachable(pods: &[(Pod, Server)]) -> Result<()> {
    for (from, _) in pods {
        for (to, _) in pods {
            probe::reach(from.ns(), to.service(), to.name())?;
        }
    }
    Ok(())
}
