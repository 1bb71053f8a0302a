//! The procedure of docs/start/migrating-from-weave-net.md, under traffic.
//!
//! The images of the old networks are not available offline. The reference plugin `bridge` and a VXLAN device replace them, with their
//! names, ports, routes and rules for masquerading. The nodes filter reverse paths strictly.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::Cluster;
use weave_k8s::cluster::{PROXY_MODES, condition, name};
use weave_k8s::http_client::HTTP_PORT;
use weave_k8s::programs::{in_repository, program};
use weave_k8s::wait::{eventually, timeout_option};
use weave_netns::probe::{Flow, PORT, Server};
use weave_netns::{Lab, command, run_in_lab};

const NODES: [&str; 2] = ["node1", "node2"];
/// The range of weave, and that of kube-proxy, which also has the old network.
const NEW_RANGE: &str = "10.48.0.0/16";
const ALL_PODS: &str = "10.32.0.0/11";
const LABEL: &str = "weave-net/migrated";

/// Creates one Ethernet segment for all pods, as Weave Net does. $1 is the node's number, and $2 the other node's address.
const WEAVE_NET: &str = r#"
cp /opt/cni/bin/bridge /opt/cni/bin/weave-plugin-2.8.1
ln -sf weave-plugin-2.8.1 /opt/cni/bin/weave-net
mkdir -p /var/lib/weave && touch /var/lib/weave/weave-netdata.db
setsid flock --no-fork /var/lib/weave/weave-netdata.db sleep 1000 > /dev/null 2>&1 &
echo $! > /run/router.pid
ip link add weave mtu 1376 up type bridge
ip link add vxlan-6784 mtu 1376 master weave up type vxlan id 1 dstport 6784 remote "$2"
ip link add vethwe-bridge mtu 1376 master weave up type veth peer name vethwe-datapath
ip address add "10.33.$1.1/16" dev weave
iptables -P FORWARD DROP
iptables -N WEAVE-NPC
iptables -A WEAVE-NPC -j ACCEPT
iptables -A FORWARD -o weave -j WEAVE-NPC
iptables -A FORWARD -i weave ! -o weave -j ACCEPT
iptables -t nat -N WEAVE
iptables -t nat -A POSTROUTING -j WEAVE
iptables -t nat -A WEAVE ! -s 10.33.0.0/16 -d 10.33.0.0/16 -j MASQUERADE
iptables -t nat -A WEAVE -s 10.33.0.0/16 ! -d 10.33.0.0/16 -j MASQUERADE
cat > /run/network <<END
{"cniVersion": "0.3.0", "name": "weave", "plugins": [{"type": "weave-net", "bridge": "weave", "mtu": 1376, "ipam": {"type": "host-local",
  "subnet": "10.33.0.0/16", "rangeStart": "10.33.$1.2", "routes": [{"dst": "0.0.0.0/0", "gw": "10.33.$1.1"}], "dataDir": "/run/old"}}]}
END
cp /run/network /etc/cni/net.d/10-weave.conflist"#;

/// Creates a routed network with one subnet per node, as Flannel does.
const FLANNEL: &str = r#"
other=$((3 - $1))
ip link add flannel.1 address "02:00:00:00:00:0$1" mtu 1450 up type vxlan id 1 dstport 8472 nolearning
ip address add "10.33.$1.0/32" dev flannel.1
ip neighbour add "10.33.$other.0" lladdr "02:00:00:00:00:0$other" dev flannel.1
bridge fdb append "02:00:00:00:00:0$other" dev flannel.1 dst "$2"
ip route add "10.33.$other.0/24" via "10.33.$other.0" dev flannel.1 onlink
iptables -t nat -A POSTROUTING ! -s 10.33.0.0/16 -d 10.33.0.0/16 -j MASQUERADE
iptables -t nat -A POSTROUTING -s 10.33.0.0/16 ! -d 10.33.0.0/16 -j MASQUERADE
cat > /run/network <<END
{"cniVersion": "0.3.1", "name": "cbr0", "plugins": [{"type": "bridge", "mtu": 1450, "isDefaultGateway": true,
  "ipam": {"type": "host-local", "subnet": "10.33.$1.0/24", "dataDir": "/run/old"}}]}
END
cp /run/network /etc/cni/net.d/10-flannel.conflist"#;

/// A cluster that migrates.
struct Migration {
    cluster: Cluster,
    /// The name of the agents' DaemonSet.
    agents: &'static str,
}

impl Migration {
    fn start(lab: &Lab, old_network: &str, agents: &'static str) -> Result<Self> {
        let cluster = Cluster::without_weave(lab, &NODES)?;
        for (index, node) in cluster.nodes().iter().enumerate() {
            node.restart_proxy(PROXY_MODES[index], &[("cluster-cidr", ALL_PODS)])?;
            node.host().ns()?.sysctl("net.ipv4.conf.all.rp_filter", "1")?;
            let other = cluster.nodes()[1 - index].host().address().to_string();
            node.run("bash", &["-euc", old_network, "old", &(index + 1).to_string(), &other])?;
        }
        Ok(Self { cluster, agents })
    }

    /// Applies the chart with these values, and waits until all agents have them.
    fn install(&self, values: &str) -> Result<()> {
        let mut render = command::words(in_repository("deploy/chart/manifest.sh"), [program("helm")?]);
        render.args(["--set", &format!("ipallocRange={NEW_RANGE},maxUnavailable=2"), "--set", values]);
        self.cluster.kubectl().apply(&command::succeed(render, "")?)?;
        self.kubectl(&format!("-n kube-system rollout status {} daemonset/{}", timeout_option(), self.agents))
            .map(drop)
    }

    fn kubectl(&self, line: &str) -> Result<String> {
        self.cluster.kubectl().run(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn weave(&self, node: &str, line: &str) -> Result<String> {
        let agents = self.cluster.kubectl().list(&[
            "pods",
            "-n",
            "kube-system",
            "-l",
            &format!("name={}", self.agents),
        ])?;
        let agent = agents
            .iter()
            .find(|pod| pod["spec"]["nodeName"] == node && condition(pod, "Ready") == Some("True"));
        self.kubectl(&format!(
            "exec -n kube-system {} -c weave -- weave {line}",
            name(agent.context("no ready agent")?)
        ))
    }

    fn wait_shown(&self, node: &str, line: &str, text: &str) -> Result<()> {
        eventually(&format!("`weave {line}` shows {text:?}"), || {
            let output = self.weave(node, line).unwrap_or_else(|error| format!("{error:#}"));
            ensure!(output.contains(text), "{output}");
            Ok(())
        })
    }

    /// Creates a pod behind a Service of the same name, until it has an address that begins so. Returns its name and address.
    fn pod(&self, name: &'static str, node: &str, start: &str) -> Result<(&'static str, String)> {
        let address = eventually("the runtime uses the expected network", || {
            self.kubectl(&format!("delete pod --ignore-not-found {name}"))?;
            let address = self.cluster.create_pod(name, node)?;
            ensure!(address.starts_with(start), "{name} has {address}");
            Ok(address)
        })?;
        self.kubectl(&format!("expose pod {name} --port {HTTP_PORT}")).map(|_| (name, address))
    }

    /// Checks that each pod reaches each other with its own address, directly and through the Service.
    fn check_all_pairs(&self, pods: &[&(&str, String)]) -> Result<()> {
        for (to, address) in pods {
            let targets = [address.clone(), self.cluster.service_address(to)?];
            for ((from, source), target) in
                pods.iter().filter(|it| it.0 != *to).flat_map(|it| targets.iter().map(move |to| (it, to)))
            {
                eventually(&format!("{from} reaches {to} at {target}"), || {
                    let seen = self.cluster.source_address(from, target, HTTP_PORT)?;
                    ensure!(seen == *source, "{from} arrives as {seen}");
                    Ok(())
                })?;
            }
        }
        Ok(())
    }

    /// Starts one long connection between pods on the two nodes.
    fn flow(&self, from: (&str, &str), to: (&str, &str)) -> Result<(Flow, Server)> {
        let namespace = |(node, address)| self.cluster.node(node)?.pod_namespace(address);
        let server = Server::start(&namespace(to)?, "server", PORT)?;
        let address = SocketAddr::new(to.1.parse::<IpAddr>()?, PORT);
        Ok((Flow::tcp(&namespace(from)?, address, Duration::from_millis(50))?, server))
    }

    /// Lets a new pod exchange connections only with `friend`, and checks it.
    fn check_policy(&self, [pod, friend, stranger]: [&(&str, String); 3]) -> Result<()> {
        let selector = |name| json!({"matchLabels": {"app": name}});
        let peers = json!([{"podSelector": selector(friend.0)}]);
        let spec =
            json!({"podSelector": selector(pod.0), "ingress": [{"from": peers}], "egress": [{"to": peers}]});
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": pod.0}, "spec": spec});
        self.cluster.kubectl().apply(&policy.to_string())?;
        let connect = |(from, to): (&(&str, String), &(&str, String))| {
            self.cluster.responding_pod(from.0, &to.1, HTTP_PORT)
        };
        eventually("the policy selects old pods", || {
            for (from, to) in [(stranger, pod), (pod, stranger)] {
                self.cluster.kubectl().ensure_dropped(from.0, &format!("{}:{HTTP_PORT}", to.1))?;
            }
            connect((friend, pod)).and_then(|_| connect((pod, friend)))
        })?;
        self.cluster.kubectl().delete(&policy.to_string()).map(drop)
    }

    /// Checks that an old pod of the first node cannot send to the tunnel of the second.
    fn check_agents_closed(&self, pod: &str) -> Result<()> {
        let (near, far) = (self.cluster.node("node1")?, self.cluster.node("node2")?);
        let socket = near.pod_namespace(pod)?.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        eventually("the old pod's packet is dropped", || {
            socket.send_to(b"forged", (far.host().address(), 6785))?;
            let status: Value = serde_json::from_str(&self.weave("node1", "status --json")?)?;
            ensure!(status["node"]["drops"]["pod_to_agent"].as_u64() > Some(0), "{}", status["node"]);
            Ok(())
        })
    }

    /// Labels the first node, and checks that it keeps the old network while another Node has no agent. That Node stays, marked
    /// to be skipped, and must hold up neither the migration nor an update.
    fn check_early_label(&self) -> Result<()> {
        let labels = json!({"kubernetes.io/os": "linux", "type": "virtual-kubelet"});
        let node =
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node3", "labels": labels}})
                .to_string();
        self.cluster.kubectl().apply(&node)?;
        self.kubectl(&format!("label node node1 {LABEL}=true"))?;
        self.wait_shown("node1", "status --json", "until all Nodes have a ready agent, and node3 has none")?;
        let networks = self.cluster.node("node1")?.run("ls", &["/etc/cni/net.d"])?;
        ensure!(!networks.contains("migrated"), "{networks}");
        self.kubectl(&format!("label node node3 {LABEL}=skip")).map(drop)
    }

    /// Moves all pods. `remove` removes the old network from a node. `values` are those of the chart during and after the migration.
    fn run(&self, values: [&str; 2], remove: impl Fn(&str) -> Result<()>) -> Result<()> {
        let (old1, old2) = (self.pod("old1", "node1", "10.33.")?, self.pod("old2", "node2", "10.33.")?);
        let old_flow = self.flow(("node1", &old1.1), ("node2", &old2.1))?;
        self.install(values[0])?;
        self.check_agents_closed(&old1.1)?;
        self.wait_shown("node1", "migrate", &format!("label --overwrite node node1 {LABEL}=true"))?;

        // No node is drained, so that old and new pods share nodes, as those of a DaemonSet do.
        self.check_early_label()?;
        let new1 = self.pod("new1", "node1", "10.48.")?;
        let mixed_flow = self.flow(("node2", &old2.1), ("node1", &new1.1))?;
        self.wait_shown("node2", "migrate finish", "these Nodes still need the old network: node1, node2")?;
        self.kubectl(&format!("label node node1 {LABEL}-"))?;
        self.pod("back", "node1", "10.33.")?;
        self.kubectl(&format!("label node node1 node2 {LABEL}=true"))?;
        let new2 = self.pod("new2", "node2", "10.48.")?;
        self.check_all_pairs(&[&old1, &old2, &new1, &new2])?;
        self.check_policy([&new2, &old1, &old2])?;
        [old_flow, mixed_flow].into_iter().try_for_each(finish)?;

        self.check_all_pairs(&[&new1, &new2])?;
        let new_flow = self.flow(("node1", &new1.1), ("node2", &new2.1))?;
        self.kubectl("delete pod old1 old2 back")?;
        self.wait_shown("node2", "migrate", "After that, no Node can go back")?;
        NODES.into_iter().try_for_each(remove)?;
        self.kubectl(&format!("label node node1 node2 {LABEL}-"))?;
        self.wait_shown("node1", "status --json", "because it has no other network")?;
        self.install(values[1])?;
        self.check_all_pairs(&[&new1, &new2, &self.pod("last", "node1", "10.48.")?])?;
        self.wait_shown("node1", "status", "No problems")?;
        finish(new_flow)
    }
}

fn finish((flow, _server): (Flow, Server)) -> Result<()> {
    flow.wait_echoes(3)?;
    let report = flow.finish()?;
    ensure!(report.lost == 0, "{report:?}");
    Ok(())
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_cluster_leaves_weave_net_for_encrypted_tunnels_without_a_lost_connection() {
    run_in_lab(|lab| {
        let migration = Migration::start(lab, WEAVE_NET, "weave-net2")?;
        migration.kubectl("create clusterrole weave-net --verb get --resource namespaces")?;
        migration.kubectl("-n kube-system create role weave-net --verb get --resource configmaps")?;
        let roles = || migration.kubectl("-n kube-system get -o json clusterrole/weave-net role/weave-net");
        let old_roles = roles()?;
        let remove = |node: &str| {
            ensure!(roles()? == old_roles, "the chart has changed the roles of Weave Net");
            let rules = migration.cluster.node(node)?.run("iptables", &["-S", "FORWARD"])?;
            ensure!(
                rules.contains("-i weave2 ! -o weave -m comment"),
                "new pods bypass the old policies: {rules}"
            );
            ensure!(
                migration
                    .cluster
                    .node(node)?
                    .host()
                    .ns()?
                    .read_sysctl("net.ipv4.conf.weave2.route_localnet")?
                    .trim()
                    == "1"
            );
            migration.wait_shown(node, "reset --weave-net", "Weave Net is running")?;
            migration.cluster.node(node)?.run("bash", &["-c", "kill $(cat /run/router.pid)"])?;
            let removed = eventually("Weave Net is removed", || migration.weave(node, "reset --weave-net"))?;
            ensure!(
                removed.contains("removed device weave\n") && removed.contains("weave-plugin"),
                "{removed}"
            );
            Ok(())
        };
        let values = [
            "migrateFrom=weave-net=10.33.0.0/16,env.WEAVE_ENCRYPT=true",
            "secondNames=true,env.WEAVE_ENCRYPT=true",
        ];
        migration.run(values, remove).with_context(|| migration.cluster.diagnosis())
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn cluster_leaves_flannel_without_a_lost_connection() {
    run_in_lab(|lab| {
        let migration = Migration::start(lab, FLANNEL, "weave-net")?;
        let remove = "rm /etc/cni/net.d/10-flannel.conflist; ip link delete cni0; ip link delete flannel.1";
        let remove = |node: &str| migration.cluster.node(node)?.run("bash", &["-ec", remove]).map(drop);
        let values = ["migrateFrom=flannel=10.33.0.0/16", "secondNames=false"];
        migration.run(values, remove).with_context(|| migration.cluster.diagnosis())
    });
}
