//! Throughput and round trips: weave against the hand-made network, and that against the underlay.
//!
//! Each network has two nodes, connected by a veth pair. All nodes have the same NAT table, so that connections are
//! tracked, and `bridge-nf-call-iptables` is 1, as kubelet sets it. weave's nodes also have the policy table of a cluster without policies.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use weave_netns::agent::SHIPPED_CAPABILITIES;
use weave_netns::host::{UPLINK, wire};
use weave_netns::measure::{self, Flood, Path};
use weave_netns::ns::Netns;
use weave_netns::reference::{self, ReferenceNode, ReferencePod};
use weave_netns::settings::Settings;
use weave_netns::wait::pause;
use weave_netns::{AgentOptions, Host, HostOptions, Lab, Pod, netfilter, probe};
use weave_policy::{Ruleset, nftables};

use crate::rows::{Goal, Row};

/// The duration of one sample of a tunnel.
pub(crate) const PERIOD: Duration = Duration::from_millis(700);
/// How long a network is measured before the next one. Short, because other work slows a machine down for seconds at a time.
const SLICE: Duration = Duration::from_millis(70);
/// The time in which an agent notices traffic and loads its BPF programs.
const LOAD_TIME: Duration = Duration::from_secs(3);
/// The number of slices per network and round. The round's value is their mean.
const SLICES: u8 = 10;
/// The part of the hand-made network's speed that fastdp must reach where the flow cache cannot help.
const SHARE: f64 = 0.95;
/// The part of their speed that the node's own packets must keep next to the programs on the uplink.
const UPLINK_SHARE: f64 = 0.98;
/// The address of a Service that leads to the receiving pod.
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 20);
/// Weave's address range.
pub(crate) const UNIVERSE: &str = "10.32.0.0/12";

/// What is measured on a path, in the order of the rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measurement {
    Tcp1,
    Tcp4,
    Udp,
    RoundTrip,
    RoundTripLoaded,
    Tcp1NoOffload,
    Connections,
    Requests,
}

impl Measurement {
    pub(crate) const ALL: [Self; 8] = [
        Self::Tcp1,
        Self::Tcp4,
        Self::Udp,
        Self::RoundTrip,
        Self::RoundTripLoaded,
        Self::Tcp1NoOffload,
        Self::Connections,
        Self::Requests,
    ];
    /// What is also measured through a Service.
    pub(crate) const OF_SERVICES: [Self; 4] = [Self::Tcp1, Self::Udp, Self::RoundTrip, Self::Connections];

    /// Returns the measurements of a subset.
    pub(crate) fn named(name: &str) -> Option<&'static [Self]> {
        match name {
            "streams" => Some(&[Self::Tcp1, Self::Tcp4, Self::Tcp1NoOffload]),
            "floods" => Some(&[Self::Udp]),
            "trips" => Some(&[Self::RoundTrip, Self::RoundTripLoaded]),
            "connections" => Some(&[Self::Connections, Self::Requests]),
            _ => None,
        }
    }

    /// Returns the name, unit and goal of each row.
    pub(crate) fn rows(self) -> Vec<(&'static str, &'static str, Goal)> {
        match self {
            Self::Tcp1 => vec![("tcp1", "Gb/s", Goal::AtLeast(1.3))],
            Self::Tcp4 => vec![("tcp4", "Gb/s", Goal::AtLeast(1.1))],
            Self::Udp => vec![("udp_pps", "kpps", Goal::AtLeast(1.8)), ("udp_cpu", "ns", Goal::AtMost(0.62))],
            Self::RoundTrip => vec![("rtt_p50", "us", Goal::AtMost(0.68)), ("rtt_p99", "us", Goal::None)],
            Self::RoundTripLoaded => {
                vec![("rtt_p50_loaded", "us", Goal::AtMost(0.88)), ("rtt_p99_loaded", "us", Goal::None)]
            }
            Self::Tcp1NoOffload => vec![("tcp1_nooffload", "Gb/s", Goal::AtLeast(SHARE))],
            Self::Connections => vec![("connect_rate", "1/s", Goal::AtLeast(1.0))],
            Self::Requests => vec![("request_rate", "1/s", Goal::AtLeast(1.0))],
        }
    }

    /// Measures once. Returns one value per row.
    fn take(self, path: Path<'_>) -> Result<Vec<f64>> {
        let both = |trips: measure::RoundTrips| vec![trips.p50, trips.p99];
        Ok(match self {
            Self::Tcp1 | Self::Tcp1NoOffload => vec![measure::tcp_gigabits(path, 1, SLICE)?],
            Self::Tcp4 => vec![measure::tcp_gigabits(path, 4, SLICE)?],
            Self::Udp => {
                let flood = measure::udp_flood(path, Flood::SMALLEST, SLICE)?;
                vec![flood.kilopackets, flood.nanoseconds]
            }
            Self::Connections => vec![measure::connections_per_second(path, SLICE)?],
            Self::Requests => vec![measure::requests_per_second(path, SLICE)?],
            Self::RoundTrip => both(measure::round_trips(path, SLICE)?),
            Self::RoundTripLoaded => both(measure::round_trips_loaded(path, SLICE)?),
        })
    }
}

/// Two nodes of the hand-made network, with one pod each.
pub(crate) struct HandMade {
    hosts: [Arc<Host>; 2],
    nodes: [Arc<Netns>; 2],
    pods: [ReferencePod; 2],
}

impl HandMade {
    pub(crate) fn set_up(lab: &Lab) -> Result<Self> {
        let hosts = pair(lab, "hand")?;
        let made = [ReferenceNode::set_up(&hosts[0], 1)?, ReferenceNode::set_up(&hosts[1], 2)?];
        made[0].add_peer(&hosts[0], &made[1])?;
        made[1].add_peer(&hosts[1], &made[0])?;
        let pods = [made[0].pod(&hosts[0], "a")?, made[1].pod(&hosts[1], "b")?];
        let nodes = [hosts[0].ns()?, hosts[1].ns()?];
        nodes.iter().try_for_each(|node| load_nat(node, reference::UNIVERSE))?;
        add_service(&nodes[0], pods[1].address)?;
        Ok(Self { hosts, nodes, pods })
    }

    pub(crate) fn path(&self) -> Path<'_> {
        Path::new(&self.pods[0].namespace, &self.pods[1].namespace, self.pods[1].address)
    }

    fn underlay(&self) -> Path<'_> {
        Path::new(&self.nodes[0], &self.nodes[1], self.hosts[1].address())
    }
}

/// Two nodes with agents and one pod each.
pub(crate) struct WeaveNetwork {
    hosts: [Arc<Host>; 2],
    nodes: [Arc<Netns>; 2],
    pods: [Pod; 2],
}

impl WeaveNetwork {
    pub(crate) fn set_up(lab: &Lab) -> Result<Self> {
        Self::with(lab, "weave", |options| options)
    }

    /// As [`Self::set_up`], with another name and with agent options that `choose` changes.
    pub(crate) fn with(lab: &Lab, name: &str, choose: impl Fn(AgentOptions) -> AgentOptions) -> Result<Self> {
        let hosts = pair(lab, name)?;
        for (host, peer) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
            host.launch(&choose(AgentOptions::founder(2, &[peer]).capabilities(&SHIPPED_CAPABILITIES)))?;
        }
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        hosts[0].wait_connected(&[&hosts[1]])?;
        let pods = [hosts[0].pod("a")?, hosts[1].pod("b")?];
        let nodes = [hosts[0].ns()?, hosts[1].ns()?];
        nodes.iter().try_for_each(|node| load_nat(node, UNIVERSE))?;
        add_service(&nodes[0], pods[1].address())?;
        // An agent loads its BPF programs when a pod has traffic.
        (0..100).try_for_each(|_| probe::send_udp(pods[0].ns(), pods[1].service(), b"x"))?;
        pause(LOAD_TIME);
        Ok(Self { hosts, nodes, pods })
    }

    /// Loads the policy table that each cluster and locked mesh has even without policies.
    pub(crate) fn with_policy_table(self) -> Result<Self> {
        let table = nftables::replacement(&Ruleset::default());
        for node in &self.nodes {
            node.enter(|| netfilter::send(&netfilter::open()?, &table))??;
        }
        Ok(self)
    }

    pub(crate) const fn hosts(&self) -> &[Arc<Host>; 2] {
        &self.hosts
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Arc<Netns>> {
        self.nodes.iter()
    }

    /// Returns the addresses of the pod that receives, and of the one that sends.
    pub(crate) const fn addresses(&self) -> [Ipv4Addr; 2] {
        [self.pods[1].address(), self.pods[0].address()]
    }

    /// Returns the path between the pods' IPv6 addresses, and makes the nodes treat it like that of IPv4.
    pub(crate) fn ipv6_path(&self) -> Result<Path<'_>> {
        for node in &self.nodes {
            node.sysctl("net.bridge.bridge-nf-call-ip6tables", "1")?;
        }
        Ok(Path { address: self.pods[1].ipv6_service()?.ip(), ..self.path() })
    }

    pub(crate) fn path(&self) -> Path<'_> {
        Path::new(self.pods[0].ns(), self.pods[1].ns(), self.pods[1].address())
    }
}

/// Compares weave with the hand-made network, and for information with the underlay.
pub(crate) fn ours(settings: &Settings, rounds: usize, measurements: &[Measurement]) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let hand_made = HandMade::set_up(&lab)?;
    let ours = WeaveNetwork::set_up(&lab)?.with_policy_table()?;
    let nodes: Vec<_> = hand_made.nodes.iter().chain(&ours.nodes).map(Arc::as_ref).collect();
    let paths = [ours.path(), hand_made.path(), hand_made.underlay()];
    let mut rows = Vec::new();
    for &measurement in measurements {
        let samples = take_turns(measurement, &paths, &nodes, rounds)?;
        for ((name, unit, goal), values) in measurement.rows().into_iter().zip(samples) {
            let [ours, hand_made, underlay] = values.as_slice() else { continue };
            rows.push(Row::paired(&format!("fastdp_{name}"), unit, goal, ours, hand_made));
            rows.push(Row::paired(&format!("fastdp_{name}_to_underlay"), unit, Goal::None, ours, underlay));
        }
        if Measurement::OF_SERVICES.contains(&measurement) {
            let samples =
                take_turns(measurement, &[paths[0], paths[1]].map(through_service), &nodes, rounds)?;
            let ((name, unit, goal), values) = (measurement.rows()[0], &samples[0]);
            rows.push(Row::paired(&format!("service_{name}"), unit, goal, &values[0], &values[1]));
        }
    }
    if measurements.contains(&Measurement::Udp) {
        rows.push(uplink_cost(&lab, &ours, rounds)?);
    }
    Ok(rows)
}

/// Compares small packets between two nodes themselves, with and without the flow cache's programs on their uplinks.
fn uplink_cost(lab: &Lab, with: &WeaveNetwork, rounds: usize) -> Result<Row> {
    let without =
        WeaveNetwork::with(lab, "bare", |options| options.flag("--no-shortcut"))?.with_policy_table()?;
    let paths = [with, &without].map(|it| Path::new(&it.nodes[0], &it.nodes[1], it.hosts[1].address()));
    let mut ours = Vec::new();
    let mut reference = Vec::new();
    for _ in 0..rounds {
        // An uplink has the programs only for a minute after a busy flow of a pod.
        Measurement::Udp.take(with.path())?;
        let rates = &take_turns(Measurement::Udp, &paths, &[], 1)?[0];
        ours.push(rates[0][0]);
        reference.push(rates[1][0]);
    }
    Ok(Row::paired("uplink_udp_pps", "kpps", Goal::AtLeast(UPLINK_SHARE), &ours, &reference))
}

/// Compares the hand-made network with the underlay.
pub(crate) fn hand_made(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let hand_made = HandMade::set_up(&lab)?;
    let nodes: Vec<_> = hand_made.nodes.iter().map(Arc::as_ref).collect();
    let mut rows = Vec::new();
    for measurement in Measurement::ALL {
        let samples = take_turns(measurement, &[hand_made.path(), hand_made.underlay()], &nodes, rounds)?;
        for ((name, unit, _), values) in measurement.rows().into_iter().zip(samples) {
            let [hand_made, underlay] = values.as_slice() else { continue };
            rows.push(Row::paired(&format!("handmade_{name}"), unit, Goal::None, hand_made, underlay));
        }
    }
    Ok(rows)
}

/// Returns the values by row, path and round.
pub(crate) fn take_turns(
    measurement: Measurement,
    paths: &[Path<'_>],
    nodes: &[&Netns],
    rounds: usize,
) -> Result<Vec<Vec<Vec<f64>>>> {
    let mut samples = vec![vec![Vec::new(); paths.len()]; measurement.rows().len()];
    let no_offload = matches!(measurement, Measurement::Tcp1NoOffload);
    if no_offload {
        nodes.iter().try_for_each(|node| tunnel_offload(node, "off"))?;
    }
    for round in 0..rounds {
        let mut sums = vec![vec![0.0; paths.len()]; samples.len()];
        for turn in 0..usize::from(SLICES) * paths.len() {
            let index = (round + turn) % paths.len();
            for (row, value) in measurement.take(paths[index])?.into_iter().enumerate() {
                sums[row][index] += value;
            }
        }
        for (row, sums) in samples.iter_mut().zip(sums) {
            row.iter_mut().zip(sums).for_each(|(values, sum)| values.push(sum / f64::from(SLICES)));
        }
    }
    if no_offload {
        nodes.iter().try_for_each(|node| tunnel_offload(node, "on"))?;
    }
    Ok(samples)
}

/// Creates two nodes, connected by a veth pair.
pub(crate) fn pair(lab: &Lab, name: &str) -> Result<[Arc<Host>; 2]> {
    let make = |end: &str| lab.host_with(HostOptions::new(&format!("{name}-{end}")).without_uplink());
    let hosts = [make("a")?, make("b")?];
    wire(&hosts[0], &hosts[1])?;
    Ok(hosts)
}

/// Loads the NAT table of a cluster node: an unused Service, and masquerading for packets that leave the cluster.
pub(crate) fn load_nat(node: &Netns, universe: &str) -> Result<()> {
    node.sysctl("net.bridge.bridge-nf-call-iptables", "1")?;
    node.nft(&format!(
        "table ip cluster_nat {{\n\
         chain services {{ ip daddr 10.96.0.10 udp dport 53 dnat to 10.96.0.11:53; }}\n\
         chain prerouting {{ type nat hook prerouting priority dstnat; jump services; }}\n\
         chain output {{ type nat hook output priority -100; jump services; }}\n\
         chain postrouting {{ type nat hook postrouting priority srcnat;\n\
           ip saddr {universe} ip daddr != {universe} masquerade; }}\n}}\n"
    ))
    .map(drop)
}

/// Makes a node translate [`SERVICE`] to a pod's address, as kube-proxy does.
fn add_service(node: &Netns, pod: Ipv4Addr) -> Result<()> {
    node.nft(&format!("add rule ip cluster_nat services ip daddr {SERVICE} dnat to {pod}")).map(drop)
}

pub(crate) fn through_service(path: Path<'_>) -> Path<'_> {
    Path { service: Some(SERVICE.into()), ..path }
}

/// Switches the uplink's segmentation of tunnel packets `on` or `off`. If it is off, the kernel must segment them.
fn tunnel_offload(node: &Netns, value: &str) -> Result<()> {
    node.run(&format!(
        "ethtool -K {UPLINK} tx-udp_tnl-segmentation {value} tx-udp_tnl-csum-segmentation {value}"
    ))
    .map(drop)
}
