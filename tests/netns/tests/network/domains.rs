//! Network policies with domain names. One node has two confined pods, and the cluster's resolver behind a Service.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use weave_netns::api_server::ApiServer;
use weave_netns::clock::{set_clock, with_own_clock};
use weave_netns::dns::{self, Client, IPV4_HOSTS, IPV6_HOSTS, Resolver, confine};
use weave_netns::family::IPV6_PREFIX;
use weave_netns::host::UPLINK;
use weave_netns::lab::{BRIDGE, OUTSIDE};
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::wait::{deadline, until};
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, run_in_lab};

/// The addresses of the Service kube-dns.
const CLUSTER_DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10));
const CLUSTER_DNS_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd00, 0x96, 0, 0, 0, 0, 0, 10));
const NODE_DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 20, 10));
/// The port at which first packets are counted.
const FIRST_PACKETS_PORT: u16 = 7001;
const ALLOWED: &str = "*.example.test:7000 *.example.test:7001/UDP";

#[test]
#[ignore = "needs libfaketime: make test-system"]
fn confined_pod_reaches_only_what_it_has_resolved_also_across_restarts() {
    run_in_lab(|lab| {
        let node = Node::start(lab)?;
        node.check_kinds_of_answers()?;
        node.check_answers_that_open_nothing()?;
        node.check_commands()?;
        node.step_clock()?;
        node.check_running_connection()?;
        node.check_first_packets(lab)
    });
}

struct Node {
    api: ApiServer,
    host: Arc<Host>,
    pod: Pod,
    neighbour: Pod,
    _resolvers: [Resolver; 4],
    resolver_pod: Pod,
    _outside: Server,
}

impl Node {
    fn start(lab: &Lab) -> Result<Self> {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        let spec = json!({ "clusterIPs": [CLUSTER_DNS, CLUSTER_DNS_IPV6] });
        api.put("services", json!({ "metadata": { "name": "kube-dns" }, "spec": spec }));
        confine(&api, ALLOWED);
        let wrapper = with_own_clock(lab, &host)?;
        let options = AgentOptions { flags: api.add_node(&host)?, wrapper, ..AgentOptions::default() };
        host.launch(
            &options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u").flag(IPV6_PREFIX).flag("--policy-min-ttl=2"),
        )?;
        host.wait_ready()?;
        let resolver_pod = api.start_pod(&host, "resolver")?;
        let (ipv4, ipv6) = (resolver_pod.ip(), resolver_pod.ipv6_service()?.ip());
        lab.underlay().ip_batch(&format!(
            "addr add 2001:db8::fe/64 dev {BRIDGE} nodad\nroute add local {IPV4_HOSTS} dev lo\nroute add local {IPV6_HOSTS} dev lo\n"
        ))?;
        let node = host.ns()?;
        node.ip_batch(&format!(
            "addr add {NODE_DNS}/32 dev lo\naddr add 2001:db8::a/64 dev {UPLINK} nodad\nroute add ::/0 via 2001:db8::fe\n"
        ))?;
        // These are the rules of kube-proxy and of node-local DNS.
        node.nft(&format!(
            "table inet dns {{
                chain services {{
                    type nat hook prerouting priority dstnat
                    ip daddr {CLUSTER_DNS} dnat to {ipv4}
                    ip6 daddr {CLUSTER_DNS_IPV6} dnat to {ipv6}
                }}
                chain questions {{ type filter hook prerouting priority raw; ip daddr {NODE_DNS} notrack; }}
                chain answers {{ type filter hook output priority raw; ip saddr {NODE_DNS} notrack; }}
            }}\n"
        ))?;
        let resolvers = [
            Resolver::start(resolver_pod.ns(), ipv4)?,
            Resolver::start(resolver_pod.ns(), ipv6)?,
            Resolver::start(&node, NODE_DNS)?,
            Resolver::start(lab.underlay(), OUTSIDE.parse()?)?,
        ];
        let outside = Server::start_at(lab.underlay(), "outside", (Ipv6Addr::UNSPECIFIED, PORT).into())?;
        let (pod, neighbour) = (api.start_pod(&host, "confined")?, api.start_pod(&host, "confined2")?);
        let node = Self { api, host, pod, neighbour, _resolvers: resolvers, resolver_pod, _outside: outside };
        for pod in [&node.pod, &node.neighbour] {
            eventually("the policy applies", || {
                reaches(pod, Client::new(pod.ns(), CLUSTER_DNS)?.resolve("1.example.test")?)
            })?;
        }
        Ok(node)
    }

    fn resolve(&self, server: IpAddr, name: &str) -> Result<IpAddr> {
        Client::new(self.pod.ns(), server)?.resolve(name)
    }

    /// Checks that these connections are dropped, while a pod without a policy reaches the same addresses.
    fn all_denied(&self, connections: &[(&Pod, IpAddr)]) -> Result<()> {
        let probes = connections.iter().map(|&(pod, address)| {
            let server = SocketAddr::new(address, PORT);
            Probe::tcp(pod.ns(), server).with_control(Probe::tcp(self.resolver_pod.ns(), server))
        });
        probe::ensure_all_dropped(&Vec::from_iter(probes))
    }

    fn check_kinds_of_answers(&self) -> Result<()> {
        let pod = &self.pod;
        reaches(pod, self.resolve(CLUSTER_DNS, "2.Example.TEST")?)?;
        reaches(pod, self.resolve(NODE_DNS, "3.example.test")?).context("by node-local DNS")?;
        self.resolve(CLUSTER_DNS, "4.bare.example.test")?;
        reaches(pod, self.resolve(CLUSTER_DNS, "4.target.test")?).context("by a second question")?;
        let large = Client::new(pod.ns(), CLUSTER_DNS)?.with_edns().resolve("300.many.example.test")?;
        reaches(pod, large).context("by EDNS and fragments")?;
        reaches(pod, dns::resolve_by_tcp(pod.ns(), CLUSTER_DNS, "600.many.example.test")?)
            .context("by TCP")?;
        reaches(pod, dns::resolve_by_tcp(pod.ns(), NODE_DNS, "900.many.example.test")?)
            .context("by local TCP")?;
        // The node's first IPv6 packet to the outside may wait for neighbour discovery.
        let address = self.resolve(CLUSTER_DNS_IPV6, "300.many.example.test")?;
        eventually("the pod connects by IPv6", || reaches(pod, address))
    }

    fn check_answers_that_open_nothing(&self) -> Result<()> {
        let asked = self.resolve(CLUSTER_DNS, "10.twice.example.test")?;
        reaches(&self.pod, asked)?;
        let _server =
            Server::start_at(self.neighbour.ns(), "neighbour", (Ipv6Addr::UNSPECIFIED, PORT).into())?;
        let (ipv4, ipv6) = (self.neighbour.ip(), self.neighbour.ipv6_service()?.ip());
        for (server, address) in [(CLUSTER_DNS, ipv4), (CLUSTER_DNS_IPV6, ipv6)] {
            ensure!(self.resolve(server, &dns::name_at(address, "example.test"))? == address);
            eventually("a free pod connects", || reaches(&self.resolver_pod, address))?;
        }
        self.all_denied(&[
            (&self.pod, ipv4),
            (&self.pod, ipv6),
            (&self.neighbour, asked),
            (&self.pod, dns::address(11, false)),
            (&self.pod, self.resolve(CLUSTER_DNS, "12.other.test")?),
            (&self.pod, self.resolve(OUTSIDE.parse()?, "13.example.test")?),
            (&self.pod, dns::address(14, true)),
        ])
    }

    fn check_commands(&self) -> Result<()> {
        for (command, expected) in [
            ("policy why lab/confined new.example.test 7000", "is allowed"),
            ("policy why lab/confined 198.18.0.2 7000", "annotation weave-net/egress-domains"),
            ("policy why lab/confined2 198.18.0.2 7000", "names: *.example.test. It has not"),
            ("status policy lab/confined", "*.example.test[Domain]"),
            ("status policy lab/confined", "198.18.0.103, 398 more"),
            ("flows --denied", "12.other.test (198.18.0.12)"),
            ("trace lab/confined 2.example.test:7000", "annotation weave-net/egress-domains"),
        ] {
            let output = || Ok(self.host.try_weave(&Vec::from_iter(command.split(' ')))?.output());
            until(&format!("weave {command} shows {expected:?}"), output, |output| {
                output.contains(expected) && !output.contains("FAILED")
            })?;
        }
        Ok(())
    }

    /// Sets the agent's wall clock beyond all TTLs. The next check needs earlier answers, also after a restart.
    fn step_clock(&self) -> Result<()> {
        set_clock(&self.host, "+2d")?;
        eventually("the agent has the new time", || {
            let status: Value =
                serde_json::from_str(&self.host.weave(&["status", "policy", "lab/confined", "--json"])?)?;
            let expires = status["resolved"][0]["expires"].as_u64();
            ensure!(expires > Some(UNIX_EPOCH.elapsed()?.as_secs() + 2 * 86_400), "{status}");
            Ok(())
        })
    }

    /// A connection outlasts its TTL, a changed policy, lost rules and a killed agent. It ends with its name in the policy.
    fn check_running_connection(&self) -> Result<()> {
        let (pod, known) = (&self.pod, dns::address(2, false));
        let resolve_short = || self.resolve(CLUSTER_DNS, "20.short.example.test");
        let short = resolve_short()?;
        // An answer lasts two seconds. On a busy machine, the connection may need a later one.
        let flow = std::thread::scope(|scope| {
            let flow = scope.spawn(|| Flow::tcp(pod.ns(), (short, PORT).into(), Duration::from_millis(50)));
            until("the flow has connected", || resolve_short().map(|_| flow.is_finished()), |has| *has)?;
            flow.join().ok().context("the thread has panicked")?
        })?;
        eventually("the address expires", || self.all_denied(&[(pod, short)]))?;

        self.host.signal(Signal::STOP)?;
        eventually("DNS bypasses a paused agent", || self.resolve(CLUSTER_DNS, "21.example.test"))?;
        self.host.kill_agent()?;
        reaches(pod, known).context("without an agent")?;
        self.all_denied(&[(pod, self.resolve(CLUSTER_DNS, "22.example.test")?)])?;
        confine(&self.api, &format!("{ALLOWED} 12.other.test:7000"));
        self.host.relaunch()?;
        eventually("an earlier answer counts for the new name", || reaches(pod, dns::address(12, false)))?;
        // The kernel drops the packets that it holds while a table is replaced. A client then repeats its question.
        reaches(pod, eventually("DNS answers", || self.resolve(CLUSTER_DNS, "22.example.test"))?)?;

        let node = self.host.ns()?;
        node.nft("delete table inet weave_policy")?;
        eventually("the rules are restored", || node.run("nft list table inet weave_policy"))?;
        reaches(pod, known).context("with restored rules")?;
        flow.wait_echoes(20)?;
        ensure!(!self.host.log().contains("stopped existing"), "an allowed connection was stopped");

        confine(&self.api, "*.example.test:7001/UDP");
        eventually("the connection is stopped", || {
            let before = flow.echoes();
            self.all_denied(&[(pod, known)])?;
            ensure!(flow.echoes() == before, "it has {} more echoes", flow.echoes() - before);
            Ok(())
        })?;
        // The flow cannot end while it waits for an echo.
        confine(&self.api, ALLOWED);
        flow.wait_echoes(1)
    }

    /// Each lookup has a new address, so the pod also exceeds its limit. That closes its oldest address, but stops no connection.
    fn check_first_packets(&self, lab: &Lab) -> Result<()> {
        let oldest = self.resolve(CLUSTER_DNS, "30.example.test")?;
        let flow = Flow::tcp(self.pod.ns(), (oldest, PORT).into(), Duration::from_millis(50))?;
        let receiver =
            lab.underlay().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, FIRST_PACKETS_PORT)))??;
        receiver.set_read_timeout(Some(deadline()))?;
        let sender = self.pod.ns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        let mut client = Client::new(self.pod.ns(), CLUSTER_DNS)?;
        for number in 1000..11_000 {
            let address = client.resolve(&format!("{number}.example.test"))?;
            sender.send_to(b"?", (address, FIRST_PACKETS_PORT))?;
            receiver.recv(&mut [0]).with_context(|| format!("the first packet to {address} is lost"))?;
        }
        eventually("the oldest address closes", || self.all_denied(&[(&self.pod, oldest)]))?;
        flow.wait_echoes(20).context("beyond the limit")?;
        eventually("the status names the pod at its limit, and nothing else", || {
            let warnings = self.host.status(&[])?["warnings"].to_string();
            ensure!(
                warnings.contains("early: lab/confined\"") && !warnings.contains("domain names"),
                "{warnings}"
            );
            Ok(())
        })
    }
}

/// Connects once. A lost first packet is an error.
fn reaches(pod: &Pod, address: IpAddr) -> Result<()> {
    probe::ask_tcp(pod.ns(), SocketAddr::new(address, PORT)).map(drop)
}
