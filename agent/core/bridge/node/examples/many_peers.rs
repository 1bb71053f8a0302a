//! Measures changes of one peer in the kernel state of many, and prints the figures with their goals as JSON. Needs root.
//!
//! usage: many_peers [PEERS]
//!
//! The reconciler and the kernel are real. The peers exist only in the spec, with three separate ranges each. The program
//! makes the same calls as the agent. All times are processor time, including the kernel's, so other load changes
//! them only through the caches. The network namespace has no name, and ends with the program.

use std::error::Error;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use tokio::time::sleep;
use weave_kernel::names::BRIDGE_MAC;
use weave_lab::{TempNetns, sh};
use weave_node::net::{NodeNetwork, NodeSettings, mtu};
use weave_node::spec::{HostOptions, NodeSpec, PeerSpec};
use weave_proto::{Cidr, PeerName};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Most peers for which the mesh's range has room.
const MAX_PEERS: u32 = 8000;
/// How often each change of a peer is measured.
const ROUNDS: u32 = 7;
/// Time after a change in which all passes start that the change causes.
const SETTLE_TIME: Duration = Duration::from_millis(400);

/// A reconciler in its own network namespace.
struct Node {
    network: NodeNetwork,
    spec: NodeSpec,
}

impl Node {
    /// Starts a node, and leaves the calling thread in its namespace.
    fn start(peers: u32) -> Result<Self> {
        TempNetns::new().move_thread_in();
        sh("ip link add up0 type veth peer name up1; ip link set up0 up; ip link set up1 up");
        sh("ip address add 172.16.0.1/12 dev up0");
        let network = NodeNetwork::start(NodeSettings::default())?;
        let spec = NodeSpec {
            name: PeerName::from_bits([2, 0, 0, 0, 0, 1]),
            bridge_mac: BRIDGE_MAC,
            mesh_range: "10.32.0.0/11".parse()?,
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
        Ok(Self { network, spec })
    }

    /// Applies the spec. Returns the milliseconds for that, and for the passes that follow.
    async fn apply(&mut self) -> Result<f64> {
        self.spec.peers.sort_by_key(|peer| peer.peer);
        self.spec.vxlan_from = self.spec.peers.iter().filter_map(|peer| peer.underlay).collect();
        self.spec.vxlan_from.sort();
        let mut spec = self.spec.clone();
        let start = process_time();
        spec.mtu = mtu::underlay(spec.options.names, &spec.vxlan_from)?.overlay_mtu;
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
}

/// Returns the milliseconds that all threads have run.
fn process_time() -> f64 {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default().as_secs_f64() * 1e3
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
        let [mut giver, mut taker] = [index, index + 1].map(|at| list[at].ranges.to_vec());
        taker.splice(1..1, giver.pop());
        list[index].ranges = giver.into();
        list[index + 1].ranges = taker.into();
        Ok(())
    };
    let moved = node.change(move_range).await?;
    let remove = |list: &mut Vec<PeerSpec>, _| {
        list.remove(list.len() / 2);
        Ok(())
    };
    let removed = node.change(remove).await?;
    Ok([
        row("kernel_peer_added", "reconciler: a peer is added", added, "ms", 20.0),
        row("kernel_path_changed", "reconciler: a peer's path changes", path, "ms", 20.0),
        row("kernel_range_moved", "reconciler: a range moves to another peer", moved, "ms", 20.0),
        row("kernel_peer_removed", "reconciler: a peer is removed", removed, "ms", 20.0),
    ])
}

#[tokio::main(flavor = "current_thread")]
#[expect(clippy::print_stdout, reason = "the figures are the program's result")]
async fn main() -> Result<()> {
    let peers = std::env::args().nth(1).map_or(Ok(5000), |text| text.parse());
    let peers = peers.ok().filter(|peers| (1..=MAX_PEERS).contains(peers));
    let peers = peers.ok_or_else(|| format!("usage: many_peers [PEERS], with 1 to {MAX_PEERS} peers"))?;
    // As in the agent.
    weave_kernel::sys::share_heap_between_threads();
    let mut node = Node::start(peers)?;
    node.apply().await?;
    let rows = peer_rows(&mut node, peers).await?;
    if node.network.health().repairs > 0 {
        return Err("the reconciler had to repair its own changes".into());
    }
    println!("{}", json!({ "peers": peers, "rows": rows }));
    Ok(())
}
