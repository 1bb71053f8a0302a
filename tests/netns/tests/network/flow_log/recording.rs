//! The log has all that short jobs do, under their own names. It has nothing that no pod has begun.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;

use anyhow::{Result, ensure};
use rustix::net::{AddressFamily, SendFlags, SocketType, netlink};
use serde_json::json;
use weave_netns::api_server::ApiServer;
use weave_netns::dns::{self, Client, IPV4_HOSTS, Resolver, confine};
use weave_netns::host::UPLINK;
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::send_udp;
use weave_netns::wait::{deadline, until};
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, run_in_lab};

use super::{Flows, IPV6, Traffic, wait_flows};

/// The address of the Service kube-dns, at which node-local DNS answers.
const NODE_DNS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10));
/// Addresses of the node `b` that no link uses.
const FURTHER_ADDRESSES: [&str; 2] = ["192.0.2.2", "2001:db8::b"];

#[test]
#[ignore = "needs root: make test"]
fn log_has_short_jobs_and_local_dns_but_no_replies() {
    run_in_lab(|lab| {
        let mut scene = Scene::start(lab)?;
        scene.reuse_an_address()?;
        scene.run_confined_jobs()?;
        scene.connect_to_further_addresses()?;
        scene.send_test_packets()?;
        wait_flows(&scene.a, &[], &scene.traffic.made)?;
        scene.check_forgotten_connections()?;
        until(
            "the denied flows have both names",
            || scene.a.try_weave(&["flows", "--denied"]),
            |denied| {
                denied.stdout.contains("7.one.test, 7.two.test (198.18.0.7)")
                    && !denied.stderr.contains("incomplete")
            },
        )?;
        scene.check_public_server(lab)?;
        scene.check_gaps()
    });
}

/// The pod `web` is on the node `a`, and `db` on `b`.
struct Scene {
    api: ApiServer,
    a: Arc<Host>,
    b: Arc<Host>,
    web: Pod,
    db: Pod,
    traffic: Traffic,
}

impl Scene {
    fn start(lab: &Lab) -> Result<Self> {
        let (api, [a, b]) = (ApiServer::start(lab)?, [lab.host("a")?, lab.host("b")?]);
        api.put(
            "services",
            json!({ "metadata": { "name": "kube-dns" }, "spec": { "clusterIPs": [NODE_DNS] } }),
        );
        confine(&api, "*.example.test");
        for (host, number) in [(&a, 1), (&b, 2)] {
            host.ns()?.ip(&format!("addr add 192.0.2.{number}/24 dev {UPLINK}"))?;
            host.ns()?.ip(&format!("addr add 2001:db8::{}/64 dev {UPLINK} nodad", host.name()))?;
            let options = AgentOptions { flags: api.add_node(host)?, ..AgentOptions::default() };
            host.launch(&options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u").flag(IPV6))?;
            host.wait_ready()?;
        }
        a.wait_path_alive(&b, "fastdp").and_then(|()| b.wait_path_alive(&a, "fastdp"))?;
        let (web, db) = (api.start_pod(&a, "web")?, api.start_pod(&b, "db")?);
        Ok(Self { api, a, b, web, db, traffic: Traffic::default() })
    }

    fn end_job(&self, job: Pod) -> Result<()> {
        self.api.delete("pods", job.name());
        job.detach(&self.a)
    }

    /// Jobs with one address connect to the same ports, on their own node and on the other.
    fn reuse_an_address(&mut self) -> Result<()> {
        let mut same_address = String::new();
        for (name, connections) in [("first", 3), ("second", 1), ("third", 2)] {
            let spec = json!({ "nodeName": "a", "containers": [] });
            self.api.put("pods", json!({ "metadata": { "namespace": "lab", "name": name }, "spec": spec }));
            // A node denies the packets of a pod that it does not know yet, and the log would show that.
            let client = format!("lab/{name}");
            for (host, server) in [(&self.a, "lab/web"), (&self.b, "lab/db")] {
                eventually("the node knows both pods", || {
                    host.weave(&["policy", "why", &client, server, "80"])
                })?;
            }
            let job = Pod::attach_with(&self.a, self.a.bare_pod(name)?, name, &same_address)?;
            same_address = format!(";IP={}", job.address());
            for server in [&self.web, &self.db].repeat(connections) {
                self.traffic.tcp(
                    job.ns(),
                    (server.ip(), 80).into(),
                    &format!("Pod:{name} Pod:{}", server.name()),
                )?;
            }
            self.end_job(job)?;
        }
        Ok(())
    }

    /// Each job is the only pod whose policy has domain names. It gets one forbidden address for two names from node-local DNS.
    fn run_confined_jobs(&mut self) -> Result<()> {
        let node = self.a.ns()?;
        node.ip(&format!("addr add {NODE_DNS}/32 dev lo"))?;
        node.nft(&format!(
            "table inet cache {{
                chain questions {{ type filter hook prerouting priority raw; ip daddr {NODE_DNS} notrack; }}
                chain answers {{ type filter hook output priority raw; ip saddr {NODE_DNS} notrack; }}
            }}\n"
        ))?;
        let _resolver = Resolver::start(&node, NODE_DNS)?;
        for name in ["confined", "confined2"] {
            let job = self.api.start_pod(&self.a, name)?;
            let lookups = || node.run("nft list set inet weave_policy lookups");
            until("the agent reads the job's answers", lookups, |set| {
                set.contains(&format!("{} .", job.ip()))
            })?;
            Client::new(job.ns(), NODE_DNS)?.resolve("7.one.test")?;
            let address = dns::resolve_by_tcp(job.ns(), NODE_DNS, "7.two.test")?;
            // The log learns of the job by another watch than the policies do.
            self.traffic.made.extend(["a UDP 53", "a TCP 53"].map(|flow| (format!("Pod:{name} {flow}"), 1)));
            wait_flows(&self.a, &[], &self.traffic.made)?;
            send_udp(job.ns(), (address, 443), b"?")?;
            self.end_job(job)?;
            self.traffic.made.insert(format!("Pod:{name} 198.18.0.7 UDP 443 NetworkPolicy lab/confine"), 1);
        }
        Ok(())
    }

    fn connect_to_further_addresses(&mut self) -> Result<()> {
        for address in FURTHER_ADDRESSES {
            self.traffic.udp(self.web.ns(), (address.parse::<IpAddr>()?, 123).into(), "Pod:web b")?;
        }
        Ok(())
    }

    fn send_test_packets(&mut self) -> Result<()> {
        let _server = self.db.serve()?;
        for target in
            [self.db.service().to_string(), self.db.ipv6_service()?.ip().to_string(), OUTSIDE.to_owned()]
        {
            self.a.weave(&["trace", "lab/web", &target])?;
        }
        self.a.weave(&["trace", "a", "lab/web"])?;
        self.a.weave(&["check"])?;
        // A pod imitates them.
        for ttl in [200, 209] {
            let socket = self.web.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
            socket.set_ttl(ttl).and_then(|()| socket.send_to(b"?", (self.db.ip(), 9)))?;
            self.traffic.sockets.push(socket);
        }
        self.traffic.made.insert("Pod:web Pod:db UDP 9".to_owned(), 2);
        Ok(())
    }

    /// The kernels forget a connection of each protocol, and then the server sends first.
    fn check_forgotten_connections(&mut self) -> Result<()> {
        let address = (self.db.ip(), 6000);
        let listener = self.db.ns().enter(|| TcpListener::bind(address))??;
        let udp_server = self.db.ns().enter(|| UdpSocket::bind(address))??;
        let mut client = self.web.ns().enter(|| TcpStream::connect(address))??;
        let (mut server, _) = listener.accept()?;
        self.traffic.made.insert("Pod:web Pod:db TCP 6000".to_owned(), 1);
        self.traffic.udp(self.web.ns(), address.into(), "Pod:web Pod:db")?;
        udp_server
            .set_read_timeout(Some(deadline()))
            .and_then(|()| client.set_read_timeout(Some(deadline())))?;
        let (_, udp_client) = udp_server.recv_from(&mut [0]).and_then(|_| udp_server.recv_from(&mut [0]))?;

        flush_conntrack(&self.a).and_then(|()| flush_conntrack(&self.b))?;
        udp_server.send_to(b"!", udp_client)?;
        for _ in 0..3 {
            server.write_all(b"!").and_then(|()| client.read_exact(&mut [0]))?;
        }
        // An agent lists the open connections at its start.
        self.a.stop_agent()?;
        self.a.relaunch().and_then(|()| self.a.wait_ready())?;
        wait_flows(&self.a, &[], &self.traffic.made)?;
        let flows = self.a.weave(&["flows", "--json"])?;
        let marked = Vec::from_iter(flows.lines().filter(|line| line.contains("has_late_replies")));
        ensure!(matches!(marked[..], [only] if only.contains("UDP") && only.contains(":6000")), "{flows}");
        Ok(())
    }

    /// More clients use a published port than the kernel has keys for.
    fn check_public_server(&self, lab: &Lab) -> Result<()> {
        lab.underlay().ip(&format!("route add local {IPV4_HOSTS} dev lo"))?;
        let rule = format!(
            "type nat hook prerouting priority dstnat; udp dport 30080 dnat to {}:8080",
            self.web.ip()
        );
        self.a.ns()?.nft(&format!("table ip published {{ chain ports {{ {rule}; }}; }}"))?;
        let port = (self.a.address(), 30080);
        let send = |number| UdpSocket::bind((dns::address(number, false), 0))?.send_to(b"?", port).map(drop);
        lab.underlay().enter(|| (1..=600).try_for_each(send))??;
        wait_flows(&self.a, &["--port=8080"], &Flows::from([("hosts Pod:web UDP 8080".to_owned(), 600)]))
    }

    fn check_gaps(&self) -> Result<()> {
        let node = self.a.ns()?;
        node.nft("add rule inet cache questions udp dport 4000 notrack")?;
        send_udp(self.web.ns(), (OUTSIDE.parse::<IpAddr>()?, 4000), b"?")?;
        wait_gap(&self.a, "tracking")?;
        node.nft("delete table inet weave")?;
        wait_gap(&self.a, "counters")
    }
}

pub(super) fn wait_gap(host: &Host, reason: &str) -> Result<()> {
    eventually("the answer names the gap", || {
        let warnings = host.try_weave(&["flows"])?.stderr;
        ensure!(warnings.contains(reason), "{warnings}");
        Ok(())
    })
}

/// Does what `conntrack --flush` does.
fn flush_conntrack(host: &Host) -> Result<()> {
    const DELETE: u16 = 0x0102;
    const REQUEST: u16 = 1;
    let message =
        [&20_u32.to_ne_bytes()[..], &DELETE.to_ne_bytes(), &REQUEST.to_ne_bytes(), &[0; 12]].concat();
    let open = || rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, Some(netlink::NETFILTER));
    rustix::net::send(host.ns()?.enter(open)??, &message, SendFlags::empty())?;
    Ok(())
}
