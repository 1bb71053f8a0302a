//! Host ports behave alike whether the node's plugin `portmap` maps them or the agent does.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::cni::{Call, NETWORK};
use weave_netns::command::{self, ChildGuard};
use weave_netns::containerd::image;
use weave_netns::host::UPLINK;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::program::Version;
use weave_netns::wait::until;
use weave_netns::{AgentOptions, Family, Host, Lab, Podman, eventually, run_in_lab};

use crate::dns::wait_warning;

const HOST_PORT: u16 = 8080;
const INTERVAL: Duration = Duration::from_millis(10);
const TABLE: &str = "weave_ports";

/// A node whose pods are attached by the network configuration that `weave setup-cni` has written.
struct Node(Arc<Host>);

/// A pod with a server in each of its families.
struct Sandbox {
    name: String,
    namespace: Netns,
    mappings: Value,
    addresses: Vec<IpAddr>,
    servers: Vec<Server>,
}

impl Node {
    /// Installs weave's files, and none of the standard plugins.
    fn set_up_cni(&self) -> Result<String> {
        let [data, bin, conf] = self.0.folder_flags();
        self.0.weave(&["setup-cni", &data, &bin, &conf, &self.0.netavark_flag()])
    }

    /// Calls the plugins as containerd does: by today's configuration, and backwards for DEL.
    fn call_chain(&self, verb: &str, name: &str, pod: &Netns, mappings: &Value) -> Result<Value> {
        let text = std::fs::read_to_string(self.0.cni_conf_dir().join("10-weave.conflist"))?;
        let network: Value = serde_json::from_str(&text)?;
        let mut plugins = network["plugins"].as_array().context("no plugins")?.clone();
        if verb == "DEL" {
            plugins.reverse();
        }
        let (path, mut result) = (self.0.cni_bin_dir(), Value::Null);
        for mut conf in plugins {
            (conf["name"], conf["cniVersion"]) = (network["name"].clone(), network["cniVersion"].clone());
            if conf["capabilities"]["portMappings"] == true {
                conf["runtimeConfig"] = json!({ "portMappings": mappings });
            }
            if !result.is_null() {
                conf["prevResult"] = result;
            }
            let program = path.join(conf["type"].as_str().context("no type")?);
            let args = Some(format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=lab;K8S_POD_NAME={name}"));
            result = Call { args, path: &path, ..Call::new(&program, verb, pod, &conf) }
                .succeed(&*self.0.ns()?)?;
        }
        Ok(result)
    }

    /// Starts a pod to whose server a port of the node leads, by TCP and UDP.
    fn start(&self, name: &str, host_address: &str, host_port: u16) -> Result<Sandbox> {
        // containerd writes the keys with capitals.
        let mappings = json!(["tcp", "udp"].map(|protocol| {
            json!({ "HostIP": host_address, "HostPort": host_port, "ContainerPort": PORT, "Protocol": protocol })
        }));
        let namespace = self.0.bare_pod(name)?;
        let result = self.call_chain("ADD", name, &namespace, &mappings)?;
        let mut pod = Sandbox {
            name: name.to_owned(),
            namespace,
            mappings,
            addresses: Vec::new(),
            servers: Vec::new(),
        };
        for ip in result["ips"].as_array().context("no addresses")? {
            let address =
                ip["address"].as_str().and_then(|text| text.split('/').next()).context("no address")?;
            let address: IpAddr = address.parse()?;
            pod.servers.push(Server::start_at(&pod.namespace, name, (address, PORT).into())?);
            pod.addresses.push(address);
        }
        Ok(pod)
    }

    fn delete(&self, pod: Sandbox) -> Result<()> {
        let Sandbox { name, namespace, mappings, .. } = pod;
        self.call_chain("DEL", &name, &namespace, &mappings).map(drop)
    }

    fn rules(&self) -> Result<String> {
        self.0.ns()?.run("nft --stateless list ruleset")
    }

    /// Waits until neither the agent's table nor a rule of `portmap` for a pod is left.
    fn wait_no_mappings(&self) -> Result<()> {
        let is_clean = |rules: &String| !rules.contains(TABLE) && !rules.contains("CNI-DN-");
        until("no host port is left", || self.rules(), is_clean).map(drop)
    }

    fn at(&self, port: u16) -> SocketAddr {
        (self.0.address(), port).into()
    }
}

/// Returns a host's IPv4 and IPv6 address in the network between the nodes, after adding the second.
fn lan_addresses(host: &Host) -> Result<[IpAddr; 2]> {
    let ipv6: IpAddr = format!("fd00:1::{}", host.address().octets()[3]).parse()?;
    host.ns()?.ip(&format!("address add {ipv6}/64 dev {UPLINK} nodad"))?;
    Ok([host.address().into(), ipv6])
}

/// Checks that the pod replies by TCP and UDP, and returns the client's address as the pod sees it.
fn ask(from: &Netns, server: impl Into<SocketAddr>, pod: &Sandbox) -> Result<IpAddr> {
    let server = server.into();
    let (tcp, udp) = (probe::ask_tcp(from, server)?, probe::ask_udp(from, server)?);
    let is_right = tcp.server == pod.name && udp.server == pod.name && tcp.client.ip() == udp.client.ip();
    ensure!(is_right, "{server} should lead to {}: {tcp:?}, {udp:?}", pod.name);
    Ok(tcp.client.ip())
}

/// A node with both families and a folder of policies, and a host without weave.
struct Scene {
    node: Node,
    node_addresses: [IpAddr; 2],
    client: Arc<Netns>,
    client_addresses: [IpAddr; 2],
}

impl Scene {
    fn new(lab: &Lab) -> Result<Self> {
        let (host, client) = (lab.host("node")?, lab.host("client")?);
        let (node_addresses, client_addresses) = (lan_addresses(&host)?, lan_addresses(&client)?);
        let policies = host.create_policy_dir()?;
        let policy_dir = format!("--policy-dir={}", policies.display());
        // In Kubernetes, `--no-masq-local` is the default.
        host.launch(&AgentOptions::default().flags(&["--no-masq-local", &policy_dir]))?;
        host.wait_ready()?;
        Ok(Self { node: Node(host), node_addresses, client: client.ns()?, client_addresses })
    }

    fn check_all_cases(&self) -> Result<()> {
        let web = self.node.start("web", "", HOST_PORT)?;
        self.check_clients(&web).context("clients")?;
        self.check_host_addresses().context("hostIP")?;
        self.check_policy(&web).context("a policy")?;
        let web = self.check_replacement(web).context("a replaced pod")?;
        self.check_stopped_agent(web).context("a stopped agent")
    }

    fn check_clients(&self, web: &Sandbox) -> Result<()> {
        let (own, neighbour) = (self.node.0.ns()?, self.node.0.pod("neighbour")?);
        for (family, address) in self.node_addresses.into_iter().enumerate() {
            let port = (address, HOST_PORT);
            // The first IPv6 packet waits for neighbour discovery, which needs a checked link-local address.
            let seen = eventually("the host port replies", || ask(&self.client, port, web))?;
            ensure!(seen == self.client_addresses[family], "the pod sees the client as {seen}");
            let seen = ask(neighbour.ns(), port, web)?;
            ensure!(seen == neighbour.addresses()[family], "the pod sees its neighbour as {seen}");
            ask(&own, port, web).context("from the node")?;
            ask(&web.namespace, port, web).context("from the pod itself")?;
        }
        ask(&own, (Ipv4Addr::LOCALHOST, HOST_PORT), web).context("from localhost")?;

        // The same port of another host is not the pod's.
        let _server = Server::start(&self.client, "client", HOST_PORT)?;
        for from in [&*own, neighbour.ns()] {
            probe::reach(from, (self.client_addresses[0], HOST_PORT).into(), "client")?;
        }
        neighbour.detach(&self.node.0)
    }

    fn check_host_addresses(&self) -> Result<()> {
        const SHARED: u16 = 8081;
        let own = self.node.0.ns()?;
        let [ipv4, ipv6] = self.node_addresses;
        let outer = self.node.start("outer", &ipv4.to_string(), SHARED)?;
        let local = self.node.start("local", "127.0.0.1", SHARED)?;
        ask(&self.client, (ipv4, SHARED), &outer)?;
        ask(&own, (Ipv4Addr::LOCALHOST, SHARED), &local)?;

        let by_ipv6 = Probe::tcp(&self.client, (ipv6, SHARED).into());
        by_ipv6.ensure_refused()?;
        let six = self.node.start("six", "::", SHARED)?;
        ask(&self.client, (ipv6, SHARED), &six)?;
        ask(&self.client, (ipv4, SHARED), &outer)?;

        self.node.delete(outer)?;
        Probe::tcp(&self.client, (ipv4, SHARED).into()).ensure_refused()?;
        ask(&own, (Ipv4Addr::LOCALHOST, SHARED), &local)?;
        self.node.delete(local)?;
        self.node.delete(six)
    }

    /// A policy sees the client's own address, and the port of the container.
    fn check_policy(&self, web: &Sandbox) -> Result<()> {
        let file = self.node.0.folder().join("policies/web.yaml");
        for (admitted, denied) in [(0, 1), (1, 0)] {
            let client = self.client_addresses[admitted];
            let block = json!({ "cidr": format!("{client}/{}", if client.is_ipv4() { 32 } else { 128 }) });
            let policy = json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": { "name": "web", "namespace": "lab" },
                "spec": { "podSelector": {}, "ingress": [{ "from": [{ "ipBlock": block }], "ports": [{ "port": PORT }] }] },
            });
            std::fs::write(&file, policy.to_string())?;
            let [admitted, denied] = [admitted, denied]
                .map(|family| Probe::tcp(&self.client, (self.node_addresses[family], HOST_PORT).into()));
            eventually("the policy applies", || denied.ensure_dropped())?;
            admitted.reply()?;
        }
        std::fs::remove_file(&file)?;
        eventually("the policy has ended", || ask(&self.client, self.node.at(HOST_PORT), web)).map(drop)
    }

    /// A sender that never pauses keeps its connection in the kernel's table.
    fn check_replacement(&self, old: Sandbox) -> Result<Sandbox> {
        let senders =
            self.node_addresses.map(|address| Flow::udp(&self.client, (address, HOST_PORT).into(), INTERVAL));
        let senders = senders.into_iter().collect::<Result<Vec<_>>>()?;
        senders.iter().try_for_each(|sender| sender.wait_echoes(10))?;
        let former = old.addresses.clone();
        self.node.delete(old)?;
        self.node.wait_no_mappings()?;

        // Without a pod, the datagrams reach the node itself.
        let own = self.node.0.ns()?;
        let stand_ins =
            self.node_addresses.map(|address| Server::start_at(&own, "node", (address, HOST_PORT).into()));
        let stand_ins = stand_ins.into_iter().collect::<Result<Vec<_>>>()?;
        senders.iter().try_for_each(|sender| sender.wait_echoes(10))?;
        drop(stand_ins);

        let new = self.node.start("new-web", "", HOST_PORT)?;
        ensure!(new.addresses != former, "the new pod has the old one's address");
        senders.iter().try_for_each(|sender| sender.wait_echoes(100))?;
        Ok(new)
    }

    fn check_stopped_agent(&self, web: Sandbox) -> Result<()> {
        let (host, port) = (&self.node.0, self.node.at(HOST_PORT));
        let open = Flow::tcp(&self.client, port, INTERVAL)?;
        host.stop_agent()?;
        ask(&self.client, port, &web)?;
        host.relaunch()?;
        host.wait_ready()?;
        ask(&self.client, port, &web)?;
        open.finish_without_loss(10)?;

        host.stop_agent()?;
        self.node.delete(web)?;
        host.relaunch()?;
        host.wait_ready()?;
        self.node.wait_no_mappings()
    }
}

#[test]
#[ignore = "needs root: make test"]
fn agent_maps_host_ports_on_a_node_without_portmap() {
    Family::Ipv6.run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        scene.node.set_up_cni()?;
        scene.check_all_cases()
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn portmap_of_the_node_maps_host_ports_in_the_same_way() {
    Family::Ipv6.run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        scene.node.0.setup_cni()?;
        let first = scene.node.start("first", "", HOST_PORT)?;
        let rules = scene.node.rules()?;
        ensure!(rules.contains("CNI-DN-") && !rules.contains(TABLE), "{rules}");
        scene.node.delete(first)?;
        scene.check_all_cases()
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn rules_that_a_removed_portmap_has_left_do_not_block_the_port() {
    run_in_lab(|lab| {
        let node = Node(lab.single_node()?);
        node.0.setup_cni()?;
        let old = node.start("old", "", HOST_PORT)?;
        std::fs::remove_file(node.0.cni_bin_dir().join("portmap"))?;
        node.set_up_cni()?;
        let new = node.start("new", "", HOST_PORT)?;
        node.delete(old)?;
        ensure!(node.rules()?.contains("CNI-DN-"), "portmap has left no rule");
        ask(lab.underlay(), node.at(HOST_PORT), &new)?;
        ask(&*node.0.ns()?, (Ipv4Addr::LOCALHOST, HOST_PORT), &new).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn table_of_host_ports_is_repaired_and_ends_with_its_pods() {
    Family::Ipv6.run_in_lab(|lab| {
        let Scene { node, client, node_addresses, .. } = Scene::new(lab)?;
        let (own, port) = (node.0.ns()?, node.at(HOST_PORT));
        node.set_up_cni()?;
        let old = node.start("old", "", HOST_PORT)?;
        let fixed = node.start("fixed", &node_addresses[1].to_string(), HOST_PORT)?;
        Probe::tcp(&own, (Ipv6Addr::LOCALHOST, HOST_PORT).into())
            .with_control(Probe::tcp(&own, (Ipv4Addr::LOCALHOST, HOST_PORT).into()))
            .ensure_refused()?;

        // A restarted agent leaves the table alone, and nft can load what it lists.
        let listing = || own.run(&format!("nft --handle list table inet {TABLE}"));
        let before = listing()?;
        node.0.kill_agent()?;
        node.0.relaunch()?;
        node.0.wait_ready()?;
        node.0.pod("later")?.detach(&node.0)?;
        ensure!(listing()? == before, "the table was replaced:\n{before}");
        node.0.bare_pod("scratch")?.nft(&before)?;
        own.nft("flush ruleset")?;
        eventually("the table is back", || ask(&client, port, &old))?;

        // The runtime may start a pod's successor first, and may lose a DEL.
        let new = node.start("new", "", HOST_PORT)?;
        ask(&client, port, &new)?;
        drop((old, new, fixed));
        node.wait_no_mappings()?;

        let _last = node.start("last", "", HOST_PORT)?;
        node.0.stop_agent()?;
        node.0.reset()?;
        node.wait_no_mappings()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn host_port_leaves_the_addresses_of_services_to_ipvs() {
    run_in_lab(|lab| {
        let Scene { node, client, .. } = Scene::new(lab)?;
        let (own, service) = (node.0.ns()?, SocketAddr::from(([10, 96, 0, 1], HOST_PORT)));
        own.ip("link add kube-ipvs0 type bridge")?;
        own.ip(&format!("address add {}/32 dev kube-ipvs0", service.ip()))?;
        let _server = Server::start_at(&own, "service", service)?;
        node.set_up_cni()?;
        let web = node.start("web", "", HOST_PORT)?;
        ask(&client, node.at(HOST_PORT), &web)?;
        ask(&own, (Ipv4Addr::LOCALHOST, HOST_PORT), &web)?;
        probe::reach(&web.namespace, service, "service").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn host_port_that_cannot_be_mapped_leaves_nothing_and_is_reported() {
    run_in_lab(|lab| {
        let node = Node(lab.single_node()?);
        node.set_up_cni()?;
        let ensure_refused = |name: &str, host_address: &str, port: u16, reason: &str| {
            let error = node.start(name, host_address, port).err().context("the pod has started")?;
            ensure!(format!("{error:#}").contains(reason), "{error:#}");
            ensure!(node.0.allocations()?.is_empty(), "an address is left");
            Ok(())
        };
        ensure_refused("zero", "", 0, "0 is not a port")?;
        ensure_refused("name", "localhost", HOST_PORT, "is not an IP address")?;

        // Only the program that owns a table can change it.
        let own = node.0.ns()?;
        let mut owner = command::words("nft", ["--interactive"]);
        owner.stdin(Stdio::piped()).stdout(Stdio::null());
        let mut owner = ChildGuard(own.enter(|| owner.spawn())??);
        let input = owner.0.stdin.as_mut().context("no input")?;
        input.write_all(format!("add table inet {TABLE} {{ flags owner; }}\n").as_bytes())?;
        until("the table exists", || node.rules(), |rules| rules.contains(TABLE))?;
        let error = node.start("refused", "", HOST_PORT).err().context("the pod has started")?;
        ensure!(format!("{error:#}").contains("cannot map the host ports"), "{error:#}");
        wait_warning(&node.0, "host ports of pods may not work", true)?;
        drop(owner);
        wait_warning(&node.0, "host ports of pods may not work", false)?;
        until("the address is free", || node.0.allocations(), |found| found.is_empty()).map(drop)
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn host_ports_outlast_upgrade_and_rollback_and_end_with_their_pods() {
    run_in_lab(|lab| {
        let (node, client) = (Node(lab.host("node")?), lab.underlay());
        let replace = |version| {
            node.0.stop_agent()?;
            node.0.install(version, version)?;
            node.set_up_cni()?;
            node.0.relaunch()?;
            node.0.wait_ready()
        };
        node.0.install(Version::Released, Version::Released)?;
        node.0.launch(&AgentOptions::default())?;
        node.0.wait_ready()?;
        node.set_up_cni()?;
        let old = node.start("old", "", HOST_PORT)?;
        ensure!(node.rules()?.contains(TABLE), "the agent has not mapped the port");
        let open = Flow::udp(client, node.at(HOST_PORT), INTERVAL)?;

        replace(Version::Today)?;
        let new = node.start("new", "", HOST_PORT + 1)?;
        ask(client, node.at(HOST_PORT), &old)?;
        ask(client, node.at(HOST_PORT + 1), &new)?;
        open.finish_without_loss(10)?;
        node.delete(old)?;

        replace(Version::Released)?;
        ask(client, node.at(HOST_PORT + 1), &new)?;
        node.delete(new)?;
        node.wait_no_mappings()
    });
}

#[test]
#[ignore = "needs podman: make test-system"]
fn podman_publishes_ports_by_the_agent_and_keeps_their_clients() {
    run_in_lab(|lab| {
        let (node, image) = (Node(lab.single_node()?), image(lab)?);
        node.set_up_cni()?;
        let podman = Podman::with_netavark(&node.0, &image)?;
        let run_dir = format!("--opt=runDir={}", node.0.run_dir().display());
        let data_dir = format!("--opt=dataDir={}", node.0.data_dir().display());
        podman.run(&["network", "create", "--driver", "weave", &run_dir, &data_dir, NETWORK])?;

        let range = format!("--publish=20000-20199:{}-{}/udp", PORT - 199, PORT);
        podman.container("web", NETWORK, &[&format!("--publish={HOST_PORT}:{PORT}"), &range])?;
        podman.run(&["network", "reload", "web"])?;
        let server = Server::start(&podman.ns("web")?, "web", PORT)?;
        for answer in [
            probe::ask_tcp(lab.underlay(), node.at(HOST_PORT))?,
            probe::ask_tcp(&*node.0.ns()?, (Ipv4Addr::LOCALHOST, HOST_PORT).into())?,
            probe::ask_udp(lab.underlay(), node.at(20199))?,
        ] {
            ensure!(answer.server == "web", "{answer:?}");
        }
        let client = lab.host("client")?;
        let answer = probe::ask_tcp(&*client.ns()?, node.at(HOST_PORT))?;
        ensure!(answer.client.ip() == client.address(), "{answer:?}");
        let rules = node.rules()?;
        ensure!(rules.contains(TABLE) && !rules.contains("CNI-DN-"), "{rules}");
        drop(server);
        podman.remove("web")?;
        node.wait_no_mappings()
    });
}
