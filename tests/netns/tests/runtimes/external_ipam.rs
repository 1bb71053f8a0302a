//! Pods whose address another IPAM plugin allocates, outside of weave's range.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::cni::{self, Call, INTERFACE};
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::{Host, eventually, run_in_lab};

/// Debian's folder of the standard plugins.
const PLUGINS: &str = "/usr/lib/cni";

/// A pod with an address from the plugin `host-local`.
struct ExternalPod<'a> {
    host: &'a Host,
    namespace: Netns,
    conf: Value,
    address: Ipv4Addr,
}

impl<'a> ExternalPod<'a> {
    fn attach(host: &'a Host, name: &str) -> Result<Self> {
        let mut conf = cni::weave_conf("1.0.0", host);
        conf["ipam"] = json!({
            "type": "host-local", "subnet": "10.22.0.0/16", "dataDir": leases(host), "routes": [{ "dst": "0.0.0.0/0" }],
        });
        let mut pod = Self { host, namespace: host.bare_pod(name)?, conf, address: Ipv4Addr::UNSPECIFIED };
        let result = pod.call("ADD")?;
        pod.address = cni::first_address(&result)?;
        pod.conf["prevResult"] = result;
        Ok(pod)
    }

    fn call(&self, verb: &str) -> Result<Value> {
        let call = Call::new(self.host.shim_program(), verb, &self.namespace, &self.conf);
        Call { path: Path::new(PLUGINS), ..call }.succeed(&*self.host.ns()?)
    }

    fn service(&self) -> SocketAddr {
        SocketAddr::from((self.address, PORT))
    }
}

/// Returns the folder in which host-local stores a node's allocations.
fn leases(host: &Host) -> PathBuf {
    host.run_dir().join("leases")
}

/// Calls `weave-ipam` for the pod's interface, as another plugin would. A runtime sends DEL after a refused ADD.
fn ensure_weave_ipam_leaves_alone(pod: &ExternalPod<'_>) -> Result<()> {
    let (host, node) = (pod.host, pod.host.ns()?);
    host.setup_cni()?;
    let mut conf = cni::weave_conf("1.0.0", host);
    conf["type"] = json!("bridge");
    conf["ipam"] = json!({ "type": "weave-ipam", "runDir": host.run_dir(), "dataDir": host.data_dir() });
    let call = |verb| Call::new(&host.cni_bin_dir().join("weave-ipam"), verb, &pod.namespace, &conf);
    let refusal = call("ADD").fail(&node)?.to_string();
    ensure!(refusal.contains(&format!("is a pod of weave-net, with address {}", pod.address)), "{refusal}");
    call("DEL").succeed(&node)?;
    pod.call("CHECK").map(drop)
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn external_pod_reaches_its_node_all_pods_and_the_outside() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let node = hosts[0].ns()?;
        let (near, far) = (hosts[0].pod("near")?, hosts[1].pod("far")?);
        let pod = ExternalPod::attach(&hosts[0], "pod")?;
        let other = ExternalPod::attach(&hosts[0], "other")?;
        ensure!(pod.address.octets()[..2] == [10, 22], "host-local allocated {}", pod.address);
        let outside = SocketAddr::new(OUTSIDE.parse()?, PORT);
        let _servers = [
            near.serve()?,
            far.serve()?,
            Server::start(&pod.namespace, "pod", PORT)?,
            Server::start(&other.namespace, "other", PORT)?,
            Server::start_at(lab.underlay(), "outside", outside)?,
        ];
        let reach = |from: &Netns, to: SocketAddr, name: &str| {
            eventually("the server replies", || probe::reach(from, to, name))
                .with_context(|| format!("{} to {name}", from.name()))
        };
        for (from, address) in [(near.ns(), near.address()), (&other.namespace, other.address)] {
            let seen = reach(from, pod.service(), "pod")?.client;
            ensure!(seen.ip() == address, "the pod sees {seen} instead of {address}");
        }
        reach(&node, pod.service(), "pod")?;
        let bridge = hosts[0].status(&[])?["node"]["address"].as_str().unwrap_or_default().to_owned();
        // Its packets to pods of the range are masqueraded by default, as those of any client outside of the range.
        for to in [&near, &far] {
            let seen = reach(&pod.namespace, to.service(), to.name())?.client;
            ensure!(seen.ip().to_string() == bridge, "{} sees {seen} instead of {bridge}", to.name());
        }
        // The other node would take it for its node.
        let other_node: IpAddr = serde_json::from_value(hosts[1].status(&[])?["node"]["address"].take())?;
        let _program = Server::start(&*hosts[1].ns()?, "program", PORT)?;
        let [of_pod, of_node] =
            [&pod.namespace, &node].map(|from| Probe::tcp(from, (other_node, PORT).into()));
        of_pod.with_control(of_node).ensure_dropped()?;
        let seen = reach(&pod.namespace, outside, "outside")?.client;
        ensure!(seen.ip() == hosts[0].address(), "the outside sees {seen}");
        ensure_weave_ipam_leaves_alone(&pod)?;

        pod.namespace.ip(&format!("addr add 10.22.9.9/32 dev {INTERFACE}"))?;
        Probe::ping_with(&pod.namespace, near.address(), "-I 10.22.9.9")
            .ensure_counted(|| hosts[0].drops("forged_address"))?;

        // Only fastdp works without an agent.
        hosts[0].wait_path_alive(&hosts[1], "fastdp")?;
        hosts[1].wait_path_alive(&hosts[0], "fastdp")?;
        let flow = Flow::udp(&pod.namespace, far.service(), Duration::from_millis(5))?;
        hosts[0].kill_agent()?;
        hosts[0].relaunch()?;
        hosts[0].wait_ready()?;
        hosts[0].wait_connected(&[&hosts[1]])?;
        pod.call("CHECK")?;
        let report = flow.finish()?;
        ensure!(report.lost == 0, "a restart of the agent disturbed the flow: {report:?}");

        pod.call("DEL")?;
        pod.call("DEL").context("the second DEL")?;
        let routes = node.ip("route show")?;
        ensure!(!routes.contains(&pod.address.to_string()), "DEL left the pod's route:\n{routes}");
        ensure!(routes.contains(&other.address.to_string()), "DEL removed another pod's route:\n{routes}");
        other.call("CHECK").map(drop)
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn external_address_that_the_node_routes_elsewhere_is_refused_and_released() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let node = host.ns()?;
        node.ip("route add 10.22.0.2/32 dev lo")?;
        let refusal = ExternalPod::attach(&host, "refused").err().context("the pod was attached")?;
        let error = format!("{refusal:#}");
        ensure!(error.contains("10.22.0.2"), "the error does not name the address: {error}");
        node.ip("route del 10.22.0.2/32 dev lo")?;
        let leases = std::fs::read_dir(leases(&host).join(cni::NETWORK))?;
        let leases: Vec<PathBuf> = leases.filter_map(|entry| Some(entry.ok()?.path())).collect();
        ensure!(!leases.iter().any(|path| path.ends_with("10.22.0.2")), "host-local's leases are {leases:?}");
        let pod = ExternalPod::attach(&host, "pod")?;
        probe::ping(&node, pod.address)
    });
}
