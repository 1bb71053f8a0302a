//! Tests network policies with real agents and a real API server.
//!
//! There are no kubelets. So the tests create the objects of the pods, and report their addresses.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};
use weave_k8s::agents::{Agents, cluster_policy_definition};
use weave_netns::cni::{self, Call};
use weave_netns::lab::GATEWAY;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::rules::{self, Service, local_port};
use weave_netns::wait::{eventually, pause, throughout, until};
use weave_netns::{Host, Lab, Pod, run_in_lab};

/// How soon a change must have an effect, as docs/reference/policies.md promises.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// How long something must not happen.
const WHILE: Duration = Duration::from_secs(2);

/// The namespace that the lab names in CNI_ARGS.
const NAMESPACE: &str = "lab";
/// The range of pods' addresses.
const POD_RANGE: &str = "10.32.0.0/12";
/// The usual address of node-local DNS.
const NODE_DNS: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);
/// The second port of servers.
const OTHER_PORT: u16 = PORT + 1;
/// The port of a node that leads to the pod `far`.
const HOST_PORT: u16 = 8081;
/// Pods that are created and deleted while other objects change.
const GUESTS: usize = 8;
/// The pause between two messages of a connection.
const FLOW_INTERVAL: Duration = Duration::from_millis(20);
/// Policies that change at the same time.
const POLICIES: usize = 10;
const CLUSTER_POLICIES: &str = "policy.networking.k8s.io/v1alpha2";

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn policies_decide_who_reaches_a_pod() {
    run_in_lab(|lab| {
        let cluster = start(lab)?;
        let server = pod(&cluster, 0, "server", &json!({"app": "server"}))?;
        let near = pod(&cluster, 0, "near", &json!({"role": "client"}))?;
        let far = pod(&cluster, 1, "far", &json!({"role": "client"}))?;
        let stranger = pod(&cluster, 1, "stranger", &json!({}))?;
        let _servers = [server.serve()?, far.serve()?];
        for from in [&near, &far, &stranger] {
            eventually("all pods reach the server", || probe::reach(from.ns(), server.service(), "server"))?;
        }
        probe::ping(near.ns(), cluster.hosts[0].address())?;
        let node = cluster.hosts[0].ns()?;
        let allowed = [far.ns(), &*node].map(|from| Flow::tcp(from, server.service(), FLOW_INTERVAL));
        let forbidden = Flow::udp(stranger.ns(), server.service(), FLOW_INTERVAL)?;
        forbidden.wait_echoes(1)?;

        let client = json!([{"from": [{"podSelector": {"matchLabels": {"role": "client"}}}],
                             "ports": [{"port": 7000}]}]);
        apply(
            &cluster,
            "server",
            &json!({"podSelector": {"matchLabels": {"app": "server"}}, "ingress": client}),
        )?;
        eventually("the stranger is cut off", || {
            let before = forbidden.echoes();
            blocked(&stranger, &server)?;
            ensure!(
                forbidden.echoes() == before,
                "its connection has had {} more echoes",
                forbidden.echoes() - before
            );
            Ok(())
        })?;
        let report = forbidden.finish()?;
        ensure!(report.lost > 0, "the stranger's connection continues: {report:?}");
        Probe::udp(near.ns(), server.service()).ensure_dropped().context("the port of another protocol")?;
        probe::ask_tcp(near.ns(), server.service())?;
        probe::ask_tcp(&node, server.service()).context("the node must reach its own pod")?;
        // Debian's nftables service does this at each reload.
        node.nft("flush ruleset")?;
        eventually("the rules are restored", || node.run("nft list table inet weave_policy"))?;
        blocked(&stranger, &server).context("after a flush of all rules")?;
        check_trace(&cluster, "far", "ok")?;
        check_trace(&cluster, "stranger", "FAILED")?;
        let exposed = cluster.hosts[0].try_weave(&["expose", "10.44.3.9"])?;
        ensure!(exposed.stderr.contains("policies for nodes would not apply"), "{exposed:?}");

        cluster.hosts[0].kill_agent()?;
        cluster.hosts[0].relaunch()?;
        throughout(WHILE, "a restart opens no gap", || blocked(&stranger, &server))?;
        cluster.wait_ready(&cluster.hosts[0], 2)?;
        blocked(&stranger, &server).context("after a restart")?;
        for flow in allowed {
            let report = flow?.finish().context("an allowed connection has ended")?;
            ensure!(report.lost == 0, "an allowed connection lost messages: {report:?}");
        }

        let none = json!({"podSelector": {"matchLabels": {"role": "client"}}, "policyTypes": ["Egress"]});
        apply(&cluster, "clients", &none)?;
        eventually("the clients may not open connections", || {
            blocked(&near, &server)?;
            blocked(&far, &server)
        })?;
        Probe::ping(near.ns(), cluster.hosts[0].address()).ensure_dropped()?;
        probe::ask_tcp(stranger.ns(), far.service()).context("egress policies must not affect ingress")?;
        check_denials(&cluster)?;

        cluster.plane.kubectl()?.run(&["-n", NAMESPACE, "delete", "networkpolicy", "--all"])?;
        eventually("everybody reaches the server again", || {
            [&near, &far, &stranger]
                .into_iter()
                .try_for_each(|from| probe::ask_tcp(from.ns(), server.service()).map(drop))
        })?;
        check_enforcement_can_be_switched_off(&cluster, &near, &server)
    });
}

/// Checks that `weave trace` sends a packet from this pod through the policies, and names the one that decides.
fn check_trace(cluster: &Agents, from: &str, result: &str) -> Result<()> {
    let ends = [from, "server:7000"].map(|name| format!("{NAMESPACE}/{name}"));
    let output = cluster.hosts[0].try_weave(&["trace", &ends[0], &ends[1]])?.output();
    for (step, text) in [("policy", "NetworkPolicy"), ("answer", "TCP 7000")] {
        let is_found = |line: &str| [result, step, text].iter().all(|word| line.contains(word));
        ensure!(output.lines().any(is_found), "no line has {result} {step}:\n{output}");
    }
    let is_dropped = output.contains("drops the packet by the network policies");
    ensure!(is_dropped == (result == "FAILED"), "the kernel decides differently:\n{output}");
    Ok(())
}

/// Checks that an agent with EXPECT_NPC=0 removes the rules of the agent before it. Both pods are on the first node.
fn check_enforcement_can_be_switched_off(cluster: &Agents, client: &Pod, server: &Pod) -> Result<()> {
    apply(cluster, "closed", &json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}))?;
    eventually("all pods are isolated", || blocked(client, server))?;
    let host = &cluster.hosts[0];
    host.stop_agent()?;
    blocked(client, server).context("the rules must stay while no agent runs")?;
    host.launch(&cluster.options(0)?.flag("--expect-npc=0"))?;
    cluster.wait_ready(host, 2)?;
    probe::reach(client.ns(), server.service(), server.name())?;
    let tables = host.ns()?.run("nft list tables")?;
    ensure!(!tables.contains("weave_policy"), "the policy table is left: {tables}");
    host.ns()?.nft("table inet weave_policy {}")?;
    eventually("the table of a saved ruleset is removed", || {
        let tables = host.ns()?.run("nft list tables")?;
        ensure!(!tables.contains("weave_policy"), "{tables}");
        Ok(())
    })
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn new_pod_is_isolated_from_its_first_packet_on_also_without_the_api_server() {
    run_in_lab(|lab| {
        let cluster = start(lab)?;
        let server = pod(&cluster, 0, "server", &json!({"app": "server"}))?;
        let _serves = server.serve()?;
        let friends = json!([{"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}]}]);
        apply(&cluster, "friends", &json!({"podSelector": {}, "ingress": friends}))?;
        wait_for_one_policy(&cluster)?;
        let early = cluster.hosts[1].pod("early")?;
        eventually("a pod whose labels are unknown is isolated", || blocked(&early, &server))?;
        let _serves = early.serve()?;
        throughout(WHILE, "it stays isolated", || only_node_reaches(&cluster.hosts[1], &server, &early))?;
        create_pod(&cluster, 1, "early", &json!({"role": "friend"}))?;
        eventually("it is allowed when its labels are known", || {
            probe::ask_tcp(early.ns(), server.service())
        })?;

        create_pod(&cluster, 1, "friend", &json!({"role": "friend"}))?;
        let friend = cluster.hosts[1].pod("friend")?;
        // The API server does not have the address yet, so only the agent can announce it.
        eventually("the address of a new pod is known at other nodes", || {
            probe::ask_tcp(friend.ns(), server.service())
        })?;

        report_address(&cluster, &friend)?;
        let host = &cluster.hosts[0];
        let saved = || Ok(std::fs::read_to_string(host.data_dir().join("network-policies.json"))?);
        until("the friend's address is saved", saved, |saved| {
            saved.contains(&format!("\"{}\"", friend.address()))
        })?;
        let _paused = cluster.plane.pause_api()?;
        drop(server);
        host.power_off()?;
        host.power_on()?;
        host.relaunch()?;
        cluster.wait_ready(host, 2)?;
        let server = host.pod("server")?;
        let _serves = server.serve()?;
        let other = host.pod("other")?;
        throughout(WHILE, "the last known policies are in force", || {
            only_node_reaches(host, &other, &server)
        })?;
        eventually("the friend's address is known from before", || {
            probe::ask_tcp(friend.ns(), server.service())
        })
        .map(drop)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn timed_new_pod_and_changed_policy_take_effect_within_a_second() {
    run_in_lab(|lab| {
        let cluster = start(lab)?;
        let server = pod(&cluster, 0, "server", &json!({}))?;
        let _serves = server.serve()?;
        let (friend, stranger) = (json!({"role": "friend"}), pod(&cluster, 1, "stranger", &json!({}))?);
        eventually("the nodes have a path", || probe::ask_tcp(stranger.ns(), server.service()))?;
        let friends = json!([{"from": [{"podSelector": {"matchLabels": friend}}]}]);
        apply(&cluster, "friends", &json!({"podSelector": {}, "ingress": friends}))?;
        // The first policy may take longer, because the agents must list all pods.
        eventually("the first policy is in force", || blocked(&stranger, &server))?;

        create_pod(&cluster, 1, "friend", &friend)?;
        let friend = cluster.hosts[1].pod("friend")?;
        // Each pause is the limit itself. One attempt follows, and a delay of the test cannot make it fail.
        pause(MAX_DELAY);
        probe::ask_tcp(friend.ns(), server.service()).context("a new pod of another node")?;
        apply(&cluster, "friends", &json!({"podSelector": {}}))?;
        pause(MAX_DELAY);
        blocked(&friend, &server).context("after a change of the policy")
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn policies_see_pods_behind_services_and_the_addresses_of_clients() {
    run_in_lab(|lab| {
        let cluster = start(lab)?;
        cluster.plane.kubectl()?.apply(&cluster_policy_definition().to_string())?;
        let network = Network::new(lab, &cluster)?;
        network.check_without_policies()?;
        network.check_services()?;
        network.check_clients_from_outside()?;
        network.check_ports()?;
        network.check_changes()?;
        network.check_cluster_policies()
    });
}

/// A server and a client on each of two nodes. The first node has the rules of kube-proxy's nftables mode, the second those of
/// its iptables mode. The servers give the name `web` to different ports.
struct Network<'a> {
    cluster: &'a Agents,
    outside: &'a Netns,
    near: Pod,
    far: Pod,
    clients: [Pod; 2],
    _servers: Vec<Server>,
}

/// A client, a server, and whether the client must reach it by TCP.
type Expectation<'a> = (&'a Netns, SocketAddr, bool);

impl<'a> Network<'a> {
    fn new(lab: &'a Lab, cluster: &'a Agents) -> Result<Self> {
        let mut objects = [("near", 0), ("far", 1), ("client0", 0), ("client1", 1)]
            .map(|(name, node)| pod_object(cluster, node, name, &json!({"role": "client"})));
        for (object, port) in objects.iter_mut().zip([PORT, OTHER_PORT]) {
            object["metadata"]["labels"] = json!({"role": "server"});
            object["spec"]["containers"][0]["ports"] = json!([{"name": "web", "containerPort": port}]);
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        cluster.plane.kubectl()?.apply(&list.to_string())?;
        let [first, second] = [&cluster.hosts[0], &cluster.hosts[1]];
        let (near, far) = (first.pod("near")?, second.pod("far")?);
        let clients = [first.pod("client0")?, second.pod("client1")?];
        let services = [service_of(&near), service_of(&far)];
        rules::kube_proxy_nftables(&*first.ns()?, POD_RANGE, &services, &[near.address()].into())?;
        rules::kube_proxy(&*second.ns()?, POD_RANGE, &services)?;
        open_host_port(lab, &*second.ns()?, &far)?;
        let mut servers = vec![start_node_dns(&*first.ns()?)?];
        for pod in [&near, &far, &clients[0], &clients[1]] {
            for port in [PORT, OTHER_PORT] {
                servers.push(Server::start(pod.ns(), pod.name(), port)?);
            }
        }
        Ok(Self { cluster, outside: lab.underlay(), near, far, clients, _servers: servers })
    }

    fn at_node(&self, node: usize, port: u16) -> SocketAddr {
        (self.cluster.hosts[node].address(), port).into()
    }

    /// Sets the policy for all pods with a role.
    fn restrict(&self, role: &str, mut spec: Value) -> Result<()> {
        spec["podSelector"] = json!({"matchLabels": {"role": role}});
        apply(self.cluster, role, &spec)
    }

    /// Opens the connections that no later policy allows, as controls.
    fn check_without_policies(&self) -> Result<()> {
        let [first, second] = &self.clients;
        expect(
            "pods reach each other without policies",
            &[
                (first.ns(), second.service(), true),
                (second.ns(), first.service(), true),
                (first.ns(), (self.near.address(), OTHER_PORT).into(), true),
                (self.near.ns(), service_of(&self.far).cluster.into(), true),
                (self.far.ns(), self.near.service(), true),
            ],
        )?;
        probe::ask_udp(self.far.ns(), self.near.service()).map(drop)
    }

    /// Egress policies apply to the translated destination.
    fn check_services(&self) -> Result<()> {
        let [first, second] = [self.clients[0].ns(), self.clients[1].ns()];
        let dns = SocketAddr::from((NODE_DNS, 53));
        let services = [&self.near, &self.far].map(|pod| SocketAddr::from(service_of(pod).cluster));
        let servers = json!([{"podSelector": {"matchLabels": {"role": "server"}}}]);
        self.restrict("client", json!({"policyTypes": ["Egress"], "egress": [{"to": servers}]}))?;
        expect(
            "clients reach only the selected pods, also through Services",
            &[
                (first, services[0], true),
                (first, services[1], true),
                (second, services[0], true),
                (second, services[1], true),
                (first, self.clients[1].service(), false),
                (second, self.clients[0].service(), false),
                (first, dns, false),
            ],
        )?;
        let blocks = ["10.96.0.0/16", "169.254.20.10/32"].map(|cidr| json!({"ipBlock": {"cidr": cidr}}));
        self.restrict("client", json!({"policyTypes": ["Egress"], "egress": [{"to": blocks}]}))?;
        expect(
            "a block matches node-local DNS, but not the addresses of Services",
            &[
                (first, dns, true),
                (first, services[0], false),
                (first, services[1], false),
                (second, services[0], false),
                (second, services[1], false),
            ],
        )?;
        probe::ask_udp(first, dns).context("node-local DNS by UDP").map(drop)
    }

    /// Ingress policies apply to the client's address before its node hides it. A pod always reaches itself.
    fn check_clients_from_outside(&self) -> Result<()> {
        let [near, far] = [&self.near, &self.far].map(service_of);
        let allow = |cidr: &str| {
            let from = json!([{"ipBlock": {"cidr": cidr}}]);
            self.restrict(
                "server",
                json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{"from": from}]}),
            )
        };
        self.restrict("client", json!({"policyTypes": ["Egress"], "egress": [{}]}))?;
        allow(&format!("{GATEWAY}/32"))?;
        expect(
            "the client's own address decides",
            &[
                (self.outside, self.at_node(0, local_port(&near)), true),
                (self.outside, self.at_node(0, near.node_port), true),
                (self.outside, self.at_node(1, HOST_PORT), true),
                (self.outside, self.at_node(1, near.node_port), false),
                (self.near.ns(), near.cluster.into(), true),
                (self.far.ns(), far.cluster.into(), true),
                (self.near.ns(), far.cluster.into(), false),
                // Its egress policy allows everything, but the server's policy decides as well.
                (self.clients[0].ns(), self.near.service(), false),
            ],
        )?;
        allow(POD_RANGE)?;
        expect(
            "a node that forwards for a client replaces its address",
            &[
                (self.outside, self.at_node(0, local_port(&near)), false),
                (self.outside, self.at_node(1, HOST_PORT), false),
                (self.outside, self.at_node(1, near.node_port), true),
            ],
        )
    }

    fn check_ports(&self) -> Result<()> {
        let client = self.clients[0].ns();
        self.restrict("server", json!({"ingress": [{}]}))?;
        self.restrict(
            "client",
            json!({"policyTypes": ["Egress"], "egress": [{"ports": [{"port": "web"}]}]}),
        )?;
        expect(
            "a named port is that of the destination",
            &[
                (client, (self.near.address(), PORT).into(), true),
                (client, (self.near.address(), OTHER_PORT).into(), false),
                (client, (self.far.address(), PORT).into(), false),
                (client, (self.far.address(), OTHER_PORT).into(), true),
                (client, (self.clients[1].address(), PORT).into(), false),
            ],
        )?;
        Probe::ping(client, self.near.address()).ensure_dropped().context("with a rule that has ports")?;
        self.restrict("client", json!({"policyTypes": ["Egress"], "egress": [{}]}))?;
        eventually("a rule without ports allows ICMP", || probe::ping(client, self.near.address()))
    }

    /// Policies, labels and pods change all the time. This must not affect connections that they always allow or deny.
    fn check_changes(&self) -> Result<()> {
        let (node, server) = (&self.cluster.hosts[0], self.near.service());
        let clients = json!([{"from": [{"podSelector": {"matchLabels": {"role": "client"}}}]}]);
        self.restrict("server", json!({"ingress": clients}))?;
        expect(
            "only clients reach servers",
            &[(self.clients[1].ns(), server, true), (self.far.ns(), server, false)],
        )?;
        let is_ending = AtomicBool::new(false);
        let repeat = |action: &dyn Fn(usize) -> Result<()>| {
            (0..).take_while(|_| !is_ending.load(Ordering::Relaxed)).try_for_each(action)
        };
        let connect = |client: &Pod| {
            repeat(&|_| {
                pause(Duration::from_millis(20));
                probe::ask_tcp(client.ns(), server).map(drop)
            })
        };
        let denied = Flow::udp(self.far.ns(), server, Duration::from_millis(2))?;
        std::thread::scope(|scope| {
            let threads = [
                scope.spawn(|| connect(&self.clients[0])),
                scope.spawn(|| connect(&self.clients[1])),
                scope.spawn(|| repeat(&|round| self.change_policies_and_labels(round))),
            ];
            let guests = (0..GUESTS).try_for_each(|number| self.check_guest(number).map(drop));
            is_ending.store(true, Ordering::Relaxed);
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)?;
            guests
        })?;
        let report = denied.finish()?;
        ensure!(report.lost == report.sent, "denied packets arrived: {report:?}");
        // The last change is a single pod's, for which the agent updates only some elements of sets.
        let guest = self.check_guest(GUESTS)?;
        let verdict =
            || Ok(node.try_weave(&["policy", "why", &guest.to_string(), &server.to_string()])?.code);
        until("the server's node denies the deleted pod's address", verdict, |code| *code == Some(1))?;

        // After a restart, the agent compiles all policies again. It replaces the table if the kernel has another one.
        create_pod(self.cluster, 0, "last", &json!({}))?;
        let table = || node.ns()?.run("nft --terse --handle list table inet weave_policy");
        let before = table()?;
        node.kill_agent()?;
        node.relaunch()?;
        node.wait_ready()?;
        let _last = node.pod("last")?;
        let after = table()?;
        ensure!(after == before, "changes have led to another table than a restart:\n{before}\n{after}");
        Ok(())
    }

    /// Changes objects that do not decide about port [`PORT`] of servers.
    fn change_policies_and_labels(&self, round: usize) -> Result<()> {
        let kubectl = self.cluster.plane.kubectl()?;
        let group = |number: usize| json!({"matchLabels": {"group": format!("g{}", (round + number) % 3)}});
        let servers = json!({"to": [{"podSelector": {"matchLabels": {"role": "server"}}}]});
        let policies = (0..POLICIES).map(|number| {
            let from = json!([{"podSelector": group(number + 1), "namespaceSelector": group(number + 2)}]);
            let spec = json!({
                "podSelector": group(number), "policyTypes": ["Ingress", "Egress"], "egress": [servers],
                "ingress": [{"from": from, "ports": [{"port": OTHER_PORT}, {"port": "web", "protocol": "UDP"}]}],
            });
            policy(&format!("changing{number}"), &spec)
        });
        let list = json!({"apiVersion": "v1", "kind": "List", "items": policies.collect::<Vec<_>>()});
        kubectl.apply(&list.to_string())?;
        let label = format!("group=g{}", round % 3);
        if round.is_multiple_of(4) {
            kubectl.run(&["label", "--overwrite", "namespace", NAMESPACE, &label])?;
        }
        kubectl.run(&[
            "-n",
            NAMESPACE,
            "label",
            "--overwrite",
            "pods",
            "near",
            "far",
            "client0",
            "client1",
            &label,
        ])?;
        let deleted = format!("changing{}", round % POLICIES);
        kubectl.run(&["-n", NAMESPACE, "delete", "networkpolicy", &deleted]).map(drop)
    }

    /// Creates a pod that may connect to servers if its number is even, and deletes it. Returns its address, which the next
    /// one may get.
    fn check_guest(&self, number: usize) -> Result<Ipv4Addr> {
        let (name, is_client) = (format!("guest{number}"), number.is_multiple_of(2));
        create_pod(self.cluster, 1, &name, &json!({"role": if is_client { "client" } else { "guest" }}))?;
        let guest = self.cluster.hosts[1].pod(&name)?;
        if is_client {
            eventually("a new pod is allowed", || probe::ask_tcp(guest.ns(), self.near.service()))?;
        } else {
            let [guest, client] =
                [&guest, &self.clients[1]].map(|pod| Probe::udp(pod.ns(), self.near.service()));
            guest.with_control(client).ensure_dropped()?;
        }
        report_address(self.cluster, &guest)?;
        let address = guest.address();
        guest.detach(&self.cluster.hosts[1])?;
        let delete = ["-n", NAMESPACE, "delete", "pod", &name, "--force", "--grace-period=0"];
        self.cluster.plane.kubectl()?.run(&delete)?;
        Ok(address)
    }

    /// The definition of ClusterNetworkPolicies is younger than the agents.
    fn check_cluster_policies(&self) -> Result<()> {
        let kubectl = self.cluster.plane.kubectl()?;
        let set = |tier: &str, action: &str| {
            let range = json!({"start": PORT, "end": OTHER_PORT});
            let pods = |role| json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"role": role}}}});
            let rule = json!({
                "action": action, "from": [pods("client")], "protocols": [{"tcp": {"destinationPort": {"range": range}}}],
            });
            let policy = json!({
                "apiVersion": CLUSTER_POLICIES, "kind": "ClusterNetworkPolicy", "metadata": {"name": tier.to_lowercase()},
                "spec": {"tier": tier, "priority": 1, "subject": pods("server"), "ingress": [rule]},
            });
            kubectl.apply(&policy.to_string()).map(drop)
        };
        let result =
            |is_allowed| [&self.near, &self.far].map(|pod| (self.clients[0].ns(), pod.service(), is_allowed));
        set("Baseline", "Deny")?;
        set("Admin", "Deny")?;
        expect("tier Admin overrides NetworkPolicies", &result(false))?;
        set("Admin", "Pass")?;
        expect("NetworkPolicies override tier Baseline", &result(true))?;
        kubectl.run(&["-n", NAMESPACE, "delete", "networkpolicy", "--all"])?;
        expect("tier Baseline decides without NetworkPolicies", &result(false))
    }
}

fn service_of(pod: &Pod) -> Service {
    let number = if pod.name() == "near" { 1 } else { 2 };
    Service {
        cluster: SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, number), 80),
        node_port: 30080 + u16::from(number),
        endpoint: SocketAddrV4::new(pod.address(), PORT),
    }
}

/// Starts the server of node-local DNS: a process of the node, whose packets are not tracked.
fn start_node_dns(node: &Netns) -> Result<Server> {
    node.ip(&format!("address add {NODE_DNS}/32 dev lo"))?;
    node.nft(&format!(
        "table ip node_dns {{\n\
         chain in {{ type filter hook prerouting priority raw; ip daddr {NODE_DNS} notrack; }}\n\
         chain out {{ type filter hook output priority raw; ip saddr {NODE_DNS} notrack; }}\n}}\n"
    ))?;
    Server::start_at(node, "dns", (NODE_DNS, 53).into())
}

fn open_host_port(lab: &Lab, node: &Netns, pod: &Pod) -> Result<()> {
    let mapping = json!({"hostPort": HOST_PORT, "containerPort": PORT, "protocol": "tcp"});
    let conf = json!({
        "cniVersion": "1.0.0", "name": cni::NETWORK, "type": "portmap", "snat": true, "prevResult": pod.result(),
        "capabilities": {"portMappings": true}, "runtimeConfig": {"portMappings": [mapping]},
    });
    Call::new(&lab.settings().plugins.join("portmap"), "ADD", pod.ns(), &conf).succeed(node).map(drop)
}

/// Waits until all probes have the expected results at the same time.
fn expect(what: &str, probes: &[Expectation<'_>]) -> Result<()> {
    let check = |&(from, to, is_allowed): &Expectation<'_>| {
        let probe = Probe::tcp(from, to);
        if is_allowed { probe.reply().map(drop) } else { probe.ensure_dropped() }
    };
    eventually(what, || {
        std::thread::scope(|scope| {
            let threads: Vec<_> = probes.iter().map(|probe| scope.spawn(|| check(probe))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a probe panicked"))?)
        })
    })
}

fn start(lab: &Lab) -> Result<Agents> {
    let cluster = Agents::start(lab, &["node1", "node2"])?;
    cluster.launch_all()?;
    let kubectl = cluster.plane.kubectl()?;
    kubectl.run(&["create", "namespace", NAMESPACE])?;
    kubectl.run(&["-n", NAMESPACE, "create", "serviceaccount", "default"])?;
    Ok(cluster)
}

/// Creates a pod's object, as a Deployment would.
fn create_pod(cluster: &Agents, node: usize, name: &str, labels: &Value) -> Result<()> {
    cluster.plane.kubectl()?.apply(&pod_object(cluster, node, name, labels).to_string()).map(drop)
}

fn pod_object(cluster: &Agents, node: usize, name: &str, labels: &Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": labels},
        "spec": {
            "nodeName": cluster.hosts[node].name(),
            "automountServiceAccountToken": false,
            "containers": [{"name": "server", "image": "none"}],
        },
    })
}

/// Creates a pod's object, attaches the pod, and reports its address as the kubelet does.
fn pod(cluster: &Agents, node: usize, name: &str, labels: &Value) -> Result<Pod> {
    create_pod(cluster, node, name, labels)?;
    let pod = cluster.hosts[node].pod(name)?;
    report_address(cluster, &pod)?;
    Ok(pod)
}

fn report_address(cluster: &Agents, pod: &Pod) -> Result<()> {
    let kubectl = cluster.plane.kubectl()?;
    let mut object = kubectl.get(&["-n", NAMESPACE, "pod", pod.name()])?;
    object["status"] = json!({"phase": "Running", "podIP": pod.address(), "podIPs": [{"ip": pod.address()}]});
    let path = format!("/api/v1/namespaces/{NAMESPACE}/pods/{}/status", pod.name());
    kubectl.put(&path, &object).map(drop)
}

fn apply(cluster: &Agents, name: &str, spec: &Value) -> Result<()> {
    cluster.plane.kubectl()?.apply(&policy(name, spec).to_string()).map(drop)
}

fn policy(name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": spec,
    })
}

/// Waits until all agents enforce a policy.
fn wait_for_one_policy(cluster: &Agents) -> Result<()> {
    cluster.hosts.iter().try_for_each(|host| {
        let status = || Ok(host.status(&[])?["node"]["policies"].clone());
        until(&format!("{} enforces the policy", host.name()), status, |status| status["policies"] == 1)
            .map(drop)
    })
}

/// Checks that one pod's connection to the other is dropped.
fn blocked(from: &Pod, to: &Pod) -> Result<()> {
    Probe::tcp(from.ns(), to.service()).ensure_dropped()
}

/// Like [`blocked`], for a connection that is never allowed. The control comes from the node of `to`.
fn only_node_reaches(node: &Host, from: &Pod, to: &Pod) -> Result<()> {
    let node = node.ns()?;
    Probe::tcp(from.ns(), to.service()).with_control(Probe::tcp(&node, to.service())).ensure_dropped()
}

/// Checks that the agent counts denied packets with the policy that denied them.
fn check_denials(cluster: &Agents) -> Result<()> {
    eventually("the denied packets are counted", || {
        let status = cluster.hosts[0].status(&[])?;
        let denied = status["node"]["policies"]["denied"].as_array().context("no policies")?;
        let has = |policy: &str, direction: &str| {
            denied
                .iter()
                .any(|it| it["policy"] == policy && it["direction"] == direction && it["port"] == 7000)
        };
        ensure!(has("NetworkPolicy lab/server", "ingress"), "{denied:?}");
        ensure!(has("NetworkPolicy lab/clients", "egress"), "{denied:?}");
        Ok(())
    })
}
