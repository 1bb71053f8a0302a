//! A pod reaches other networks at least as well as a container behind plain masquerading, such as Docker's.

use std::io::Read as _;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::lab::{GATEWAY, OUTSIDE};
use weave_netns::ns::Netns;
use weave_netns::wait::{deadline, until};
use weave_netns::{AgentOptions, Host, Lab, eventually, run_in_lab};

/// The host's own rules, which a reload replaces in one transaction.
const HOST_RULES: &str = "table ip plain { chain out { type nat hook postrouting priority srcnat; ip saddr 172.17.0.0/16 masquerade; }; }";

/// A UDP socket in a client, and one of a server outside.
struct UdpFlow {
    client: UdpSocket,
    server: UdpSocket,
}

impl UdpFlow {
    fn open(lab: &Lab, client: &Netns, port: u16, server: (&str, u16)) -> Result<Self> {
        let client = client.enter(|| UdpSocket::bind(("0.0.0.0", port)))??;
        let server = lab.underlay().enter(|| UdpSocket::bind(server))??;
        client.connect(server.local_addr()?)?;
        let flow = Self { client, server };
        flow.set_read_timeout(deadline())?;
        Ok(flow)
    }

    fn set_read_timeout(&self, timeout: Duration) -> Result<()> {
        Ok([&self.client, &self.server]
            .iter()
            .try_for_each(|socket| socket.set_read_timeout(Some(timeout)))?)
    }

    /// Returns the source that the server sees, if its reply arrives.
    fn exchange(&self) -> Result<SocketAddr> {
        self.client.send(b"?")?;
        let (_, source) = self.server.recv_from(&mut [0]).context("no request arrives")?;
        self.server.send_to(b"!", source)?;
        self.client.recv(&mut [0]).with_context(|| format!("no reply to {source} arrives"))?;
        Ok(source)
    }
}

fn plain_container(host: &Host) -> Result<Netns> {
    let container = host.bare_pod("plain")?;
    let node = host.ns()?;
    node.ip(&format!("link add plain0 up type veth peer name eth0 netns {}", container.name()))?;
    node.ip("address add 172.17.0.1/16 dev plain0")?;
    node.nft(HOST_RULES)?;
    container.ip_batch(
        "link set eth0 up\naddress add 172.17.0.2/16 dev eth0\nroute add default via 172.17.0.1\n",
    )?;
    node.wait_for_links()?;
    Ok(container)
}

#[test]
#[ignore = "needs root: make test"]
fn pod_passes_the_same_events_as_a_plainly_masqueraded_container() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let pod = host.pod("pod")?;
        let plain = plain_container(&host)?;
        for client in [&plain, pod.ns()] {
            check_kept_ports(lab, client).with_context(|| format!("NAT traversal in {}", client.name()))?;
            check_stateless_firewall(lab, client)
                .with_context(|| format!("a firewall before {}", client.name()))?;
            check_reload(lab, &host, client)
                .with_context(|| format!("a reload next to {}", client.name()))?;
        }
        // The plain container fails these two.
        check_taken_ports(lab, &plain, pod.ns())?;
        check_late_close(lab, &host, pod.ns())
    });
}

fn check_kept_ports(lab: &Lab, client: &Netns) -> Result<()> {
    for port in [500, 5060, 20_000, 41_641] {
        for server in [OUTSIDE, GATEWAY] {
            let seen = UdpFlow::open(lab, client, port, (server, 0))?.exchange()?;
            ensure!(seen.port() == port, "{server} sees the port {port} as {seen}");
        }
    }
    Ok(())
}

fn check_stateless_firewall(lab: &Lab, client: &Netns) -> Result<()> {
    lab.underlay()
        .nft("table ip acl { chain out { type filter hook output priority 0; tcp dport < 32768 drop; }; }")?;
    let server = lab.underlay().enter(|| TcpListener::bind((OUTSIDE, 0)))??;
    let address = server.local_addr()?;
    for _ in 0..50 {
        client.enter(|| TcpStream::connect_timeout(&address, deadline()))??;
    }
    lab.underlay().nft("delete table ip acl").map(drop)
}

/// Begins a flow after `flush ruleset`, before the agent can restore its rules.
fn check_reload(lab: &Lab, host: &Host, client: &Netns) -> Result<()> {
    let flow = UdpFlow::open(lab, client, 0, (OUTSIDE, 0))?;
    // The first requests of a pod get no reply, and are repeated.
    flow.set_read_timeout(Duration::from_secs(1))?;
    host.signal(Signal::STOP)?;
    host.ns()?.nft(&format!("flush ruleset\n{HOST_RULES}"))?;
    let _without_rules = flow.exchange();
    host.signal(Signal::CONT)?;
    eventually("the flow gets replies", || flow.exchange())?;
    // This table returns last.
    eventually("the rules are back", || host.ns()?.run("nft list table inet weave_gates").map(drop))
}

fn check_taken_ports(lab: &Lab, first: &Netns, pod: &Netns) -> Result<()> {
    for port in 50_000..50_030 {
        UdpFlow::open(lab, first, port, (OUTSIDE, 3478))?.exchange()?;
        let seen = UdpFlow::open(lab, pod, port, (OUTSIDE, 3478))?.exchange()?;
        ensure!(seen.port() != port && seen.port() >= 32_768, "the taken port {port} becomes {seen}");
    }
    for agent_port in 6783..=6785 {
        UdpFlow::open(lab, pod, agent_port, (OUTSIDE, 0))?.exchange()?;
    }
    Ok(())
}

/// Closes a connection that conntrack has forgotten, as a pool does long after the server.
fn check_late_close(lab: &Lab, host: &Host, pod: &Netns) -> Result<()> {
    let node = host.ns()?;
    let server = lab.underlay().enter(|| TcpListener::bind((OUTSIDE, 0)))??;
    let address = server.local_addr()?;
    let mut stream = pod.enter(|| TcpStream::connect_timeout(&address, deadline()))??;
    drop(server.accept()?);
    stream.set_read_timeout(Some(deadline()))?;
    stream.read_to_end(&mut Vec::new())?;
    let leaks = Capture::start(&node, UPLINK, "src net 10.32.0.0/12")?;
    let fins = Capture::start(pod, "eth0", "tcp[tcpflags] & tcp-fin != 0")?;
    // A delayed ACK would create a new entry.
    let sockets = || lab.underlay().run(&format!("ss -Hatn sport = :{}", address.port()));
    until("the server's FIN is acknowledged", sockets, |sockets| sockets.contains("FIN-WAIT-2"))?;
    node.run("conntrack --flush")?;
    drop(stream);
    fins.wait()?;
    let leaked = leaks.finish()?;
    ensure!(leaked.is_empty(), "{leaked:?}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn option_makes_source_ports_random() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        host.launch(&AgentOptions::founder(1, &[]).flag("--masquerade-random"))?;
        host.wait_ready()?;
        let pod = host.pod("pod")?;
        let mut seen = Vec::new();
        for _ in 0..3 {
            seen.push(UdpFlow::open(lab, pod.ns(), 41_641, (OUTSIDE, 0))?.exchange()?.port());
        }
        ensure!(seen != [41_641; 3]);
        Ok(())
    });
}
