//! A node for tests: a network namespace with a bridge and the agent's CNI server. Pods are further namespaces.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use serde_json::{Value, json};
use weave_cni_server::server::Server;
use weave_cni_server::{BridgeInfo, Cni, Paths, pending_dels};
pub(crate) use weave_lab::{TempNetns, sh};

use super::fake_node::{FakeAllocator, FakePorts};
use super::{Folder, Ran};

pub(crate) type TestCni = Cni<FakeAllocator, FakePorts>;

/// Drops all capabilities that the agent's container does not have. Without them it cannot enter a pod's namespace.
fn drop_capabilities() {
    let kept = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    let inheritable = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable }).unwrap();
}

/// A node with a bridge. Its agent can be stopped and started.
pub(crate) struct Node {
    pub(crate) host: TempNetns,
    pub(crate) folder: Folder,
    pub(crate) agent: Arc<TestCni>,
    server: Option<RunningServer>,
}

struct RunningServer {
    stop: tokio::sync::watch::Sender<bool>,
    thread: JoinHandle<()>,
}

/// The node's address on the bridge.
pub(crate) const GATEWAY: &str = "10.32.0.1";

/// The directory of the reference plugins in Debian.
pub(crate) const PLUGINS: &str = "/usr/lib/cni";

/// The bridge's MAC address.
pub(crate) const BRIDGE_MAC: &str = "7a:00:00:00:00:01";

impl Node {
    /// Creates a node and starts its agent.
    pub(crate) fn new() -> Self {
        let mut node = Self::without_agent();
        node.start();
        node
    }

    /// Creates a node without starting its agent.
    pub(crate) fn without_agent() -> Self {
        Self::with_range("10.32.0.0/12", GATEWAY, "10.32.0.2")
    }

    /// Creates a node with the address `own`, in a mesh with this range. The first pod gets the address `first`.
    pub(crate) fn with_range(range: &str, own: &str, first: &str) -> Self {
        let host = TempNetns::new();
        let name = host.name();
        sh(&format!(
            "ip -n {name} link add weave address {BRIDGE_MAC} type bridge
             ip -n {name} addr add {own} dev weave nodad
             ip -n {name} link set weave up
             ip -n {name} route add {range} dev weave src {own}
             ip netns exec {name} sysctl -qw net.ipv4.ip_forward=1"
        ));
        let folder = Folder::new();
        let bridge = BridgeInfo {
            name: "weave".to_owned(),
            index: u32::try_from(host.link("weave")["ifindex"].as_u64().unwrap()).unwrap(),
            mac: weave_proto::local::cni::mac_from_text(BRIDGE_MAC).unwrap(),
            address: Some(own.parse().unwrap()),
            mtu: 1450,
            ipv6: None,
            is_ipv6_only: false,
            has_multicast: false,
            has_dns: false,
            dns_domain: None,
            range: range.parse().unwrap(),
        };
        let addresses = FakeAllocator::starting_at(first.parse().unwrap());
        let paths =
            Paths { run_dir: folder.path().into(), data_dir: folder.path().into(), ..Paths::default() };
        let agent = Arc::new(Cni::new(addresses, FakePorts::new(Ok(bridge)), paths));
        Self { host, folder, agent, server: None }
    }

    /// Starts the agent's server, and waits until it answers.
    pub(crate) fn start(&mut self) {
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let (ready, is_ready) = mpsc::channel();
        let agent = Arc::clone(&self.agent);
        let serve = move || {
            drop_capabilities();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let server = Server::bind(Arc::clone(&agent)).unwrap();
                ready.send(()).unwrap();
                let serving = server.run(stopped);
                tokio::select! {
                    () = serving => {}
                    watching = pending_dels::watch(agent) => watching.unwrap(),
                }
            });
        };
        let thread = self.host.inside(|| std::thread::spawn(serve));
        is_ready.recv().unwrap();
        self.wait_for_an_answer();
        self.server = Some(RunningServer { stop, thread });
    }

    /// Sends a request and waits for the answer. The agent performs pending DELs before it accepts requests.
    fn wait_for_an_answer(&self) {
        let mut stream = UnixStream::connect(self.folder.join("cni.sock")).unwrap();
        stream.write_all(b"{\"protocol\":1,\"verb\":\"status\"}\n").unwrap();
        assert_ne!(stream.read(&mut [0; 4096]).unwrap(), 0);
    }

    /// Tells the server that the agent is stopping. It still finishes its requests.
    pub(crate) fn begin_to_stop(&self) {
        self.server.as_ref().unwrap().stop.send_replace(true);
    }

    /// Stops the agent's server.
    pub(crate) fn stop(&mut self) {
        if let Some(RunningServer { stop, thread }) = self.server.take() {
            stop.send_replace(true);
            thread.join().unwrap();
        }
    }

    /// Returns the network configuration.
    pub(crate) fn conf(&self, version: &str) -> Value {
        json!({
            "cniVersion": version, "name": "weave", "type": "weave-net",
            "runDir": self.folder.path(), "dataDir": self.folder.path(),
        })
    }

    /// Runs the shim for the interface `eth0` of a pod.
    pub(crate) fn cni(&self, verb: &str, id: &str, netns: &str, conf: &Value) -> Ran {
        self.cni_with(&environment(verb, id, netns), conf)
    }

    /// Runs the shim with these variables.
    pub(crate) fn cni_with(&self, env: &[(&str, &str)], conf: &Value) -> Ran {
        self.host.inside(|| super::weave_net(env, conf))
    }

    /// Runs the shim as `weave-ipam`.
    pub(crate) fn ipam(&self, verb: &str, id: &str, conf: &Value) -> Ran {
        let env = environment(verb, id, "/var/run/netns/any");
        self.host.inside(|| super::weave_ipam(&env, conf))
    }

    /// Returns the names of the pods' links on the node.
    pub(crate) fn pod_links(&self) -> BTreeSet<String> {
        self.host.links().into_iter().filter(|name| name.starts_with("vethwepl")).collect()
    }

    /// Checks that nothing remains of any pod.
    #[track_caller]
    pub(crate) fn assert_clean(&self) {
        assert_eq!(self.pod_links(), BTreeSet::new());
        assert_eq!(self.agent.addresses().allocations(), vec![]);
        assert_eq!(self.agent.ports().attached().len(), 0);
        assert_eq!(self.folder.pending_dels(), Vec::<std::path::PathBuf>::new());
        let files = std::fs::read_dir(self.folder.join("cni/records")).map_or(0, Iterator::count);
        assert_eq!(files, 0, "files of attachments");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(RunningServer { stop, thread }) = self.server.take() {
            stop.send_replace(true);
            let _panicked_already = thread.join();
        }
    }
}

/// Returns the CNI variables for the interface `eth0` of a container.
pub(crate) fn environment<'a>(verb: &'a str, id: &'a str, netns: &'a str) -> Vec<(&'a str, &'a str)> {
    vec![
        ("CNI_COMMAND", verb),
        ("CNI_CONTAINERID", id),
        ("CNI_NETNS", netns),
        ("CNI_IFNAME", "eth0"),
        ("CNI_PATH", PLUGINS),
    ]
}

/// Returns whether a pod reaches an address.
pub(crate) fn reaches(from: &TempNetns, address: &str) -> bool {
    // A host that is reached refuses a TCP connection to a closed port.
    let connect = || {
        std::net::TcpStream::connect_timeout(
            &std::net::SocketAddr::new(address.parse().unwrap(), 9),
            weave_lab::wait::deadline(),
        )
    };
    from.inside(connect).is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}

pub(crate) fn is_installed(plugin: &str) -> bool {
    Path::new(PLUGINS).join(plugin).exists()
}
