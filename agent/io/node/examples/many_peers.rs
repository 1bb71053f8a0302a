//! Measures one node with the kernel state of many peers, and prints the figures with their goals as JSON. Needs root.
//!
//! usage: many_peers [PEERS]
//!
//! The reconciler and the kernel are real. The peers exist only in the spec, with three separate ranges each. The program
//! makes the same calls as the agent. All times are processor time, including the kernel's, so other load changes
//! them only through the caches. The network namespaces have no names, and end with the program.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use tokio::time::{interval, sleep};
use weave_kernel::names::{BRIDGE_MAC, VXLAN};
use weave_lab::{Netns, enter, sh};
use weave_node::net::{NodeNetwork, NodeSettings, VxlanUsage, mtu};
use weave_node::spec::{HostOptions, NodeSpec, PeerSpec};
use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, PeerName};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Most peers for which the universe has room.
const MAX_PEERS: u32 = 8000;
/// Pods that each node gets.
const PODS: u8 = 60;
/// How often each change of a peer is measured.
const ROUNDS: u32 = 7;
/// Time after a change in which all passes start that the change causes.
const SETTLE_TIME: Duration = Duration::from_millis(400);

/// A reconciler in its own network namespace.
struct Node {
    namespace: File,
    /// The namespace with the other ends of the pods' links.
    pods: File,
    network: NodeNetwork,
    /// The reconciler's directory in `/proc`.
    thread: PathBuf,
    spec: NodeSpec,
}

impl Node {
    /// Starts a node, and leaves the calling thread in its namespace.
    fn start(peers: u32) -> Result<Self> {
        let (namespace, pods) = (File::open(Netns::new().path())?, File::open(Netns::new().path())?);
        enter(&path(&namespace));
        sh("ip link add up0 type veth peer name up1; ip link set up0 up; ip link set up1 up");
        sh("ip address add 172.16.0.1/12 dev up0");
        let before = threads()?;
        let network = NodeNetwork::start(NodeSettings::default())?;
        let thread = threads()?.difference(&before).next().ok_or("the reconciler has no thread")?.clone();
        let spec = NodeSpec {
            name: PeerName::from_bits([2, 0, 0, 0, 0, 1]),
            bridge_mac: BRIDGE_MAC,
            universe: "10.32.0.0/11".parse()?,
            address: Some([10, 32, 0, 1].into()),
            extra_addresses: Vec::new(),
            own_ranges: vec!["10.32.0.0/24".parse()?],
            peers: (0..peers).map(peer).collect::<Result<_>>()?,
            vxlan_from: Vec::new(),
            has_tun: false,
            pods: Vec::new(),
            mtu: 1450,
            options: HostOptions::default(),
        };
        Ok(Self { namespace, pods, network, thread, spec })
    }

    /// Applies the spec. Returns the milliseconds for that, and for the passes that follow.
    async fn apply(&mut self) -> Result<f64> {
        self.spec.peers.sort_by_key(|peer| peer.peer);
        self.spec.vxlan_from = self.spec.peers.iter().filter_map(|peer| peer.underlay).collect();
        self.spec.vxlan_from.sort();
        let mut spec = self.spec.clone();
        let start = process_time();
        spec.mtu = mtu::underlay(&spec.vxlan_from)?.overlay_mtu;
        self.network.set_spec(spec);
        self.network.wait_applied().await?;
        sleep(SETTLE_TIME).await;
        // The reply waits for a pass that is still running.
        self.network.wait_applied().await?;
        Ok(process_time() - start)
    }

    /// Returns the median milliseconds for a change. `change` gets the peers and the number of the round.
    async fn change(&mut self, change: impl Fn(&mut Vec<PeerSpec>, u32) -> Result<()>) -> Result<f64> {
        let mut times = Vec::new();
        for round in 0..ROUNDS {
            change(&mut self.spec.peers, round)?;
            times.push(self.apply().await?);
        }
        Ok(median(times))
    }

    /// Adds a pod. Returns the reconciler's milliseconds until the pod is attached. As in the agent, the spec with the
    /// pod's address arrives first.
    async fn add_pod(&mut self, number: u8) -> Result<f64> {
        let pod = PodPort {
            host_interface: format!("vethwe{number}"),
            mac: [0x5e, 0, 0, 0, 0, number],
            address: [10, 32, 0, 2 + number].into(),
            netns: String::new(),
            pod: None,
        };
        enter(&path(&self.namespace));
        sh(&format!("ip link add vethwe{number} type veth peer name pod{number} netns {}", path(&self.pods)));
        self.spec.pods.push(pod.clone());
        let (spec, start) = (self.spec.clone(), self.thread_time()?);
        self.network.set_spec(spec);
        self.network.attach(pod).await?;
        // The kernel adds up a thread's time when the thread sleeps.
        sleep(Duration::from_millis(2)).await;
        Ok(self.thread_time()? - start)
    }

    /// Returns the percentage of a processor at rest, from one periodic complete pass to the end of the next. Another
    /// program changes nftables every second, as kube-proxy does in a large cluster. Also returns the most megabytes
    /// between the passes.
    async fn rest(&self) -> Result<(f64, f64)> {
        let usage = VxlanUsage::open()?;
        // A new routing rule triggers a complete pass. This one comes after the main table, and changes no route.
        sh("ip rule add priority 40000 lookup 100");
        sleep(SETTLE_TIME).await;
        self.network.wait_applied().await?;
        let mut seconds = interval(Duration::from_secs(1));
        let (mut start, began) = (process_time(), seconds.tick().await);
        let (passes, mut memory) = (self.network.health().complete_passes, 0.0);
        for second in (0_u32..).take_while(|_| self.network.health().complete_passes == passes) {
            // Starting the other program is not the agent's work.
            let before = milliseconds(ClockId::ThreadCPUTime);
            sh(&format!("nft add table ip other{second}"));
            start += milliseconds(ClockId::ThreadCPUTime) - before;
            usage.peers_used_within(VXLAN, Duration::from_secs(1))?;
            if second % 10 == 0 {
                self.network.vxlan_traffic().await?;
                self.network.counters().await?;
                self.network.dropped_pods().await?;
                memory = megabytes("RssAnon:")?.max(memory);
            }
            seconds.tick().await;
        }
        Ok(((process_time() - start) / began.elapsed().as_secs_f64() / 10.0, memory))
    }

    /// Returns the milliseconds that the reconciler has run.
    fn thread_time(&self) -> Result<f64> {
        let statistics = std::fs::read_to_string(self.thread.join("schedstat"))?;
        Ok(statistics.split(' ').next().unwrap_or_default().parse::<f64>()? / 1e6)
    }
}

/// Returns a path by which other processes can open the file, too.
fn path(file: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())
}

fn threads() -> Result<BTreeSet<PathBuf>> {
    std::fs::read_dir("/proc/self/task")?.map(|task| Ok(task?.path())).collect()
}

/// Returns the milliseconds that all threads have run.
fn process_time() -> f64 {
    milliseconds(ClockId::ProcessCPUTime)
}

/// Returns a figure of this process's memory.
fn megabytes(key: &str) -> Result<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib = status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
    Ok(kib.ok_or_else(|| format!("the kernel does not report {key}"))?.parse::<f64>()? * 1024.0 / 1e6)
}

fn milliseconds(clock: ClockId) -> f64 {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default().as_secs_f64() * 1e3
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Returns a peer. As in a real mesh, the order of the names is not that of the addresses.
fn peer(number: u32) -> Result<PeerSpec> {
    let [a, b, c, d] = number.wrapping_mul(0x9e37_79b1).to_be_bytes();
    let first = |range: u32| 0x0a20_0100 + (range * (MAX_PEERS + ROUNDS) + number) * 64;
    let ranges = (0..3).map(|range| Ok(Cidr::new(address(first(range)), 26)?));
    Ok(PeerSpec {
        peer: PeerName::from_bits([0x7a, 0, a, b, c, d]),
        underlay: Some(address(0xac11_0000 + number)),
        overlay: address(first(0) + 1),
        ranges: ranges.collect::<Result<_>>()?,
        uses_tun: false,
        mtu: None,
    })
}

fn address(bits: u32) -> IpAddr {
    Ipv4Addr::from(bits).into()
}

fn row(name: &str, what: &str, value: f64, unit: &str, goal: f64) -> Value {
    json!({ "name": name, "what": what, "value": (value * 100.0).round() / 100.0, "unit": unit, "goal": goal })
}

/// Returns the index of a peer in the middle of the list.
const fn middle(list: &[PeerSpec], round: u32) -> usize {
    (list.len() - ROUNDS as usize) / 2 + round as usize
}

/// Returns the rows for changes of one peer.
async fn peer_rows(node: &mut Node, peers: u32) -> Result<[Value; 4]> {
    let added = node.change(|list, round| peer(peers + round).map(|peer| list.push(peer))).await?;
    let change_path = |list: &mut Vec<PeerSpec>, round| {
        let index = middle(list, round);
        list[index].underlay = Some(address(0xac12_0000 + round));
        Ok(())
    };
    let path = node.change(change_path).await?;
    let move_range = |list: &mut Vec<PeerSpec>, round| {
        let index = middle(list, round);
        let range = list[index].ranges.pop();
        list[index + 1].ranges.splice(1..1, range);
        Ok(())
    };
    let moved = node.change(move_range).await?;
    let remove = |list: &mut Vec<PeerSpec>, _| {
        list.remove(list.len() / 2);
        Ok(())
    };
    let removed = node.change(remove).await?;
    Ok([
        row("kernel_peer_added", "a peer is added", added, "ms", 20.0),
        row("kernel_path_changed", "a peer's path changes", path, "ms", 20.0),
        row("kernel_range_moved", "a range moves to another peer", moved, "ms", 20.0),
        row("kernel_peer_removed", "a peer is removed", removed, "ms", 20.0),
    ])
}

/// Adds pods to `node` and to a node with three peers in turns. Returns the ratio of the median times.
async fn add_ratio(node: &mut Node) -> Result<f64> {
    let mut small = Node::start(3)?;
    small.apply().await?;
    let (mut of_small, mut of_large) = (Vec::new(), Vec::new());
    for number in 0..PODS {
        of_small.push(small.add_pod(number).await?);
        of_large.push(node.add_pod(number).await?);
    }
    sleep(SETTLE_TIME).await;
    Ok(median(of_large) / median(of_small))
}

#[tokio::main(flavor = "current_thread")]
#[expect(clippy::print_stdout, reason = "the figures are the program's result")]
async fn main() -> Result<()> {
    let peers = std::env::args().nth(1).map_or(Ok(5000), |text| text.parse());
    let peers = peers.ok().filter(|peers| (1..=MAX_PEERS).contains(peers));
    let peers = peers.ok_or_else(|| format!("usage: many_peers [PEERS], with 1 to {MAX_PEERS} peers"))?;
    // As in the agent.
    weave_kernel::sys::share_heap_between_threads();
    let (anonymous, resident) = (megabytes("RssAnon:")?, megabytes("VmRSS:")?);
    let mut node = Node::start(peers)?;
    let mut rows = vec![row("kernel_first_load", "first load", node.apply().await? / 1e3, "s", 5.0)];
    let ratio = add_ratio(&mut node).await?;
    rows.extend(peer_rows(&mut node, peers).await?);
    rows.push(row("kernel_add", "work that an ADD waits for, relative to 3 peers", ratio, "times", 1.25));
    let (share, memory) = node.rest().await?;
    rows.push(row("kernel_at_rest", "share of a processor at rest", share, "%", 2.0));
    let (kept, peak) = (memory - anonymous, megabytes("VmHWM:")? - resident);
    rows.push(row("kernel_memory", "the reconciler's memory at rest", kept, "MB", 150.0));
    rows.push(row("kernel_memory_peak", "the same during a complete comparison", peak, "MB", 150.0));
    if node.network.health().repairs > 0 {
        return Err("the reconciler had to repair its own changes".into());
    }
    println!("{}", json!({ "peers": peers, "rows": rows }));
    Ok(())
}
