//! Network policies with Services of IPVS, on closed nodes. The test configures the kernel as kube-proxy's IPVS mode does.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::api_server::ApiServer;
use weave_netns::lab::GATEWAY;
use weave_netns::probe::Probe;
use weave_netns::vm::{Nic, Vm};
use weave_netns::{eventually, run_in_lab};

use super::{IP, Nodes, amd64, flow_cache, status};

const POD_CIDR: &str = "10.32.0.0/12";
const IPV6_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0);

/// The ports of the servers. Both ends allow the clients to use the first.
const ALLOWED: u16 = 80;
/// Only the clients' egress policy denies this one.
const NO_EGRESS: u16 = 81;
/// The servers admit the outside host to this one.
const FOR_OUTSIDE: u16 = 82;
/// The servers admit the pod CIDR, and so the nodes, to this one.
const FOR_POD_CIDR: u16 = 83;
/// A port of UDP.
const STREAM: u16 = 84;
const TCP_PORTS: [u16; 4] = [ALLOWED, NO_EGRESS, FOR_OUTSIDE, FOR_POD_CIDR];
/// A Service's port is this much higher than that of its backend, so that a verdict on the wrong one shows.
const SHIFT: u16 = 30_000;

/// The backend of a Service, as seen from the node that has it. The value is the end of the Service's address.
#[derive(Debug, Clone, Copy)]
enum Backend {
    LocalServer = 1,
    RemoteServer,
    LocalClient,
    ThisNode,
    OtherNode,
}

impl Backend {
    fn service(self, is_ipv6: bool, port: u16) -> SocketAddr {
        let address = if is_ipv6 {
            IpAddr::from([0xfd96, 0, 0, 0, 0, 0, 0, self as u16])
        } else {
            IpAddr::from([10, 96, 0, self as u8])
        };
        SocketAddr::new(address, port + SHIFT)
    }
}

/// A node with three pods. Policies select the client and the server, but not the stranger.
struct Node<'a> {
    vm: &'a Vm<'a>,
    client: Ipv4Addr,
    server: Ipv4Addr,
}

#[test]
#[ignore = "needs a virtual machine: make test-vm"]
fn vm_policies_apply_to_services_of_ipvs() {
    run_in_lab(|lab| {
        let one = Vm::start(lab, amd64("trixie", Nic::Virtio), 1)?;
        let two = Vm::start(lab, amd64("bookworm", Nic::Virtio), 2)?;
        let nodes = Nodes { lab, api: ApiServer::start(lab)?, one, two };
        check(&nodes).with_context(|| format!("{}\n{}", nodes.one.console(), nodes.two.console()))
    });
}

fn check(nodes: &Nodes<'_>) -> Result<()> {
    for vm in [&nodes.one, &nodes.two] {
        nodes.launch(vm, &format!("--no-gateway --no-masq-local --ipv6-prefix={IPV6_PREFIX}/64"))?;
    }
    let (one, two) = (Node::start(nodes, &nodes.one)?, Node::start(nodes, &nodes.two)?);
    for (node, other) in [(&one, &two), (&two, &one)] {
        node.add_services(other)?;
        eventually("all connections work without policies", || node.check_connections(false))?;
        eventually("all NodePorts work without policies", || {
            TCP_PORTS.iter().try_for_each(|&port| node.node_port(nodes, port).reply().map(drop))
        })?;
    }

    add_policies(nodes);
    for node in [&one, &two] {
        eventually("the policies decide", || node.check_connections(true))?;
        for port in [FOR_OUTSIDE, FOR_POD_CIDR] {
            node.node_port(nodes, port).reply()?;
        }
        for port in [ALLOWED, NO_EGRESS] {
            node.node_port(nodes, port).ensure_dropped()?;
        }
    }
    // Only the newer kernel has the flow cache.
    one.check_cached_stream_is_cut(&nodes.api)?;
    [&one, &two].into_iter().try_for_each(|node| node.check_flush(nodes))
}

fn add_policies(nodes: &Nodes<'_>) {
    let block = |cidr: String| json!({ "ipBlock": { "cidr": cidr } });
    let pods = |role| json!({ "podSelector": selector(role) });
    let host = |vm: &Vm<'_>| block(format!("{}/32", vm.address()));
    let egress = json!([
        { "to": [pods("server"), host(&nodes.one), host(&nodes.two)], "ports": [{ "port": ALLOWED }] },
    ]);
    let ingress = json!([
        { "from": [pods("client")] },
        { "from": [block(format!("{GATEWAY}/32"))], "ports": [{ "port": FOR_OUTSIDE }] },
        { "from": [block(POD_CIDR.to_owned())], "ports": [{ "port": FOR_POD_CIDR }] },
    ]);
    let clients = json!({ "podSelector": selector("client"), "policyTypes": ["Egress"], "egress": egress });
    put_policy(&nodes.api, "clients", &clients);
    put_policy(&nodes.api, "servers", &json!({ "podSelector": selector("server"), "ingress": ingress }));
}

fn put_policy(api: &ApiServer, name: &str, spec: &Value) {
    api.put("networkpolicies", json!({ "metadata": { "namespace": "lab", "name": name }, "spec": spec }));
}

/// Selects the pods with this role on both nodes.
fn selector(role: &str) -> Value {
    let names = [format!("{role}-vm1"), format!("{role}-vm2")];
    json!({ "matchExpressions": [{ "key": "app", "operator": "In", "values": names }] })
}

fn ipv6(pod: Ipv4Addr) -> IpAddr {
    Ipv6Addr::from_bits(IPV6_PREFIX.to_bits() | u128::from(pod.to_bits())).into()
}

impl<'a> Node<'a> {
    fn start(nodes: &Nodes<'_>, vm: &'a Vm<'a>) -> Result<Self> {
        let attach = |role: &str| -> Result<Ipv4Addr> {
            Ok(nodes.attach(vm, &format!("{role}-{}", vm.name()))?.parse()?)
        };
        let node = Self { vm, client: attach("client")?, server: attach("server")? };
        attach("stranger")?;
        let listeners = TCP_PORTS.map(|port| ("server", port));
        for (role, port) in
            listeners.into_iter().chain([("client", ALLOWED), ("node", ALLOWED), ("node", NO_EGRESS)])
        {
            // The lab's probes expect a name and the client's address.
            let greeting = format!("echo {role} {GATEWAY}:1; cat");
            vm.run(&format!(
                "{} nc -ll -p {port} -e sh -c '{greeting}' > /dev/null 2>&1 &",
                node.enter(role)
            ))?;
        }
        Ok(node)
    }

    /// Returns the start of a command that runs in a pod, or on the node.
    fn enter(&self, role: &str) -> String {
        if role == "node" { String::new() } else { format!("{IP} netns exec {role}-{}", self.vm.name()) }
    }

    fn add_services(&self, other: &Self) -> Result<()> {
        let mut backends = vec![
            (Backend::ThisNode, IpAddr::from(self.vm.address())),
            (Backend::OtherNode, other.vm.address().into()),
        ];
        for (backend, pod) in [
            (Backend::LocalServer, self.server),
            (Backend::RemoteServer, other.server),
            (Backend::LocalClient, self.client),
        ] {
            backends.extend([(backend, pod.into()), (backend, ipv6(pod))]);
        }

        let mut script = vec![format!("{IP} link add kube-ipvs0 type dummy")];
        let mut services = Vec::new();
        for (backend, address) in backends {
            let service = |port| backend.service(address.is_ipv6(), port);
            script.push(format!("{IP} address add {} dev kube-ipvs0", service(0).ip()));
            services.extend([ALLOWED, NO_EGRESS].map(|port| ("-t", service(port), address, port)));
            services.push(("-u", service(STREAM), address, STREAM));
        }
        // Of the NodePorts, the first and the third have the external traffic policy Local.
        for (port, pod) in TCP_PORTS.into_iter().zip([self.server, other.server].repeat(2)) {
            services.push(("-t", (self.vm.address(), port + SHIFT).into(), pod.into(), port));
        }
        script.push("ipvsadm --restore <<END".to_owned());
        for (protocol, service, address, port) in services {
            script.push(format!("-A {protocol} {service} -s rr"));
            script.push(format!("-a {protocol} {service} -r {} -m", SocketAddr::new(address, port)));
        }
        script.push("END\nsysctl -w net.ipv4.vs.conntrack=1".to_owned());
        script.push(format!("nft -f - <<END\n{}\nEND", self.masquerading_rules()));
        self.vm.run(&script.join("\n")).map(drop)
    }

    /// Returns the rules that hide a client that is no pod, that of a NodePort with the policy Cluster, and a pod that
    /// reaches itself.
    fn masquerading_rules(&self) -> String {
        let (client, client6) = (self.client, ipv6(self.client));
        format!(
            "table inet kube-proxy {{
                chain services {{
                    ip daddr 10.96.0.0/24 ip saddr != {POD_CIDR} meta mark set mark | 0x4000
                    ip6 daddr fd96::/64 ip6 saddr != {IPV6_PREFIX}/64 meta mark set mark | 0x4000
                    ip daddr {} tcp dport {{ {}, {} }} meta mark set mark | 0x4000
                }}
                chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
                chain output {{ type nat hook output priority -100; jump services; }}
                chain postrouting {{
                    type nat hook postrouting priority 100
                    ip saddr {client} ip daddr {client} masquerade
                    ip6 saddr {client6} ip6 daddr {client6} masquerade
                    meta mark & 0x4000 != 0 meta mark set mark ^ 0x4000 masquerade fully-random
                }}
            }}",
            self.vm.address(),
            NO_EGRESS + SHIFT,
            FOR_POD_CIDR + SHIFT,
        )
    }

    fn node_port<'l>(&self, nodes: &Nodes<'l>, port: u16) -> Probe<'l> {
        Probe::tcp(nodes.lab.underlay(), (self.vm.address(), port + SHIFT).into())
    }

    /// Returns the client and the destination of each connection, and whether the policies allow it.
    fn connections(&self) -> Vec<(&'static str, SocketAddr, bool)> {
        let mut connections = Vec::new();
        for is_ipv6 in [false, true] {
            for server in [Backend::LocalServer, Backend::RemoteServer] {
                connections.extend([
                    ("client", server.service(is_ipv6, ALLOWED), true),
                    ("client", server.service(is_ipv6, NO_EGRESS), false),
                    ("stranger", server.service(is_ipv6, ALLOWED), false),
                ]);
            }
            connections.extend([
                ("client", Backend::LocalClient.service(is_ipv6, ALLOWED), true),
                ("node", Backend::LocalServer.service(is_ipv6, ALLOWED), true),
                ("node", Backend::RemoteServer.service(is_ipv6, ALLOWED), false),
            ]);
        }
        for (port, is_allowed) in [(ALLOWED, true), (NO_EGRESS, false)] {
            let services = [Backend::ThisNode, Backend::OtherNode].map(|host| host.service(false, port));
            let direct = SocketAddr::from((self.vm.address(), port));
            connections.extend(services.into_iter().chain([direct]).map(|to| ("client", to, is_allowed)));
        }
        connections.extend([
            ("client", (self.vm.address(), ALLOWED + SHIFT).into(), true),
            ("stranger", (self.vm.address(), ALLOWED + SHIFT).into(), false),
            // The kubelet's probes.
            ("node", (self.server, ALLOWED).into(), true),
            ("node", (ipv6(self.server), ALLOWED).into(), true),
        ]);
        connections
    }

    /// Opens all connections at once.
    fn check_connections(&self, has_policies: bool) -> Result<()> {
        let mut script = Vec::new();
        for (role, to, _) in self.connections() {
            let socat = format!("{} socat -t 20 - TCP:{to},connect-timeout=10", self.enter(role));
            script.push(format!("echo \"{role} {to} $({socat} 2>&1 < /dev/null | xargs)\" &"));
        }
        let printed = self.vm.run(&format!("{}\nwait", script.join("\n")))?;
        for (role, to, is_allowed) in self.connections() {
            let expected =
                if is_allowed || !has_policies { format!(" {GATEWAY}:1") } else { "timed out".to_owned() };
            let line = printed.lines().find(|line| line.starts_with(&format!("{role} {to} ")));
            ensure!(line.is_some_and(|line| line.contains(&expected)), "{role} to {to}:\n{printed}");
        }
        Ok(())
    }

    /// Checks that after a flush, IPVS leads no packet to the server, and the node still reaches it.
    fn check_flush(&self, nodes: &Nodes<'_>) -> Result<()> {
        let warnings = status(self.vm)?["warnings"].to_string();
        ensure!(!warnings.contains("reload of its firewall"), "{warnings}");
        self.vm.run("weave stop && nft flush ruleset")?;
        let segments =
            || self.vm.run(&format!("{} grep ^Tcp: /proc/net/snmp | cut -d' ' -f11", self.enter("server")));
        let before = segments()?;
        self.node_port(nodes, FOR_OUTSIDE).ensure_dropped()?;
        ensure!(segments()? == before, "a segment has reached the server");
        for server in [self.server.into(), ipv6(self.server)] {
            let server = SocketAddr::new(server, ALLOWED);
            let greeting =
                self.vm.run(&format!("socat -t 20 - TCP:{server},connect-timeout=10 < /dev/null"))?;
            ensure!(greeting.contains("server"), "{greeting}");
        }
        Ok(())
    }

    /// The stream has no replies, and its client has no policy. So only a chain after IPVS can stop it.
    fn check_cached_stream_is_cut(&self, api: &ApiServer) -> Result<()> {
        let ingress = json!([{ "ports": [{ "protocol": "UDP", "port": STREAM }] }]);
        put_policy(api, "stream", &json!({ "podSelector": selector("server"), "ingress": ingress }));
        let (server, stranger) = (self.enter("server"), self.enter("stranger"));
        let service = Backend::LocalServer.service(false, STREAM);
        self.vm.run(&format!(
            "{server} socat -u UDP-RECV:{STREAM} /dev/null > /dev/null 2>&1 &
            {stranger} socat -b 100 -u /dev/zero UDP-SENDTO:{service} > /dev/null 2>&1 &"
        ))?;
        let packets_in_a_while = |pod: &str, counter: &str| -> Result<u64> {
            let read = format!("$({pod} cat /sys/class/net/eth0/statistics/{counter})");
            Ok(self.vm.run(&format!("before={read}; sleep 2; echo $(({read} - before))"))?.parse()?)
        };
        eventually("the stream is cached", || {
            let cache = flow_cache(self.vm)?;
            ensure!(cache["flows"].as_u64() > Some(0), "{cache}");
            ensure!(packets_in_a_while(&server, "rx_packets")? > 0, "nothing arrives");
            Ok(())
        })?;

        api.delete("networkpolicies", "stream");
        eventually("the stream no longer arrives", || {
            let arrived = packets_in_a_while(&server, "rx_packets")?;
            ensure!(arrived == 0, "{arrived} packets have arrived");
            Ok(())
        })?;
        ensure!(packets_in_a_while(&stranger, "tx_packets")? > 0, "the stream has ended");
        Ok(())
    }
}
