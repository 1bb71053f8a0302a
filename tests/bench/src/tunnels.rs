//! Tunnels in user space: sleeve, QUIC and relay against fastdp.
//!
//! The networks differ in `--methods`, and relay has a third node ([`relayed`]). All have the same pods, NAT tables and links,
//! and are measured in turns.
//!
//! The goals are close to the results of a CPU without VAES, which encrypts more slowly.

mod over_tcp;
mod relayed;
mod syscalls;

use anyhow::Result;
use weave_netns::Lab;
use weave_netns::host::UPLINK;
use weave_netns::measure::{self, Flood, Path, RoundTrips};
use weave_netns::ns::Netns;
use weave_netns::settings::Settings;

use self::relayed::RelayNetwork;
use self::syscalls::SyscallCounter;
use crate::dataplane::{PERIOD, WeaveNetwork};
use crate::rows::{Goal, Row};

/// The part of fastdp's speed that sleeve must reach, on links with and without segmentation offload.
const SLEEVE_SHARE: f64 = 0.5;
const SLEEVE_SHARE_NO_OFFLOAD: f64 = 0.55;
/// The part of fastdp's speed that QUIC must reach, with and without segmentation offload.
const QUIC_SHARE: f64 = 0.14;
const QUIC_SHARE_NO_OFFLOAD: f64 = 0.28;
/// The part of sleeve's speed that QUIC must reach.
const QUIC_SHARE_OF_SLEEVE: f64 = 0.26;
/// The part of sleeve's speed that a relay must reach, with and without segmentation offload.
const RELAY_SHARE: f64 = 0.69;
const RELAY_SHARE_NO_OFFLOAD: f64 = 0.36;
/// The part of its speed with IPv4 that a method must reach with IPv6.
const IPV6_SHARE: f64 = 0.95;
/// The least ratio of sleeve's packet rate to that of fastdp: without and with GSO by the sender, and for the smallest packets.
const UDP_RATIO: f64 = 2.1;
const UDP_RATIO_GSO: f64 = 0.22;
const UDP_RATIO_SMALLEST: f64 = 3.9;
/// How many microseconds sleeve may add to the median round trip when idle, and to the 99th percentile under load.
const ADDED_IDLE: f64 = 55.0;
const ADDED_LOADED: f64 = 200.0;
/// How many times the median round trip of fastdp that of a tunnel may take: when idle, and during a stream.
const MAX_RTT_RATIOS: [(&str, f64, f64); 3] =
    [("sleeve", 2.2, 1.4), ("quic", 5.4, 28.0), ("relay", 6.0, 3.0)];
/// How many times the median round trip of sleeve that of QUIC may take, both during a stream.
const MAX_QUIC_RTT_TO_SLEEVE: f64 = 22.0;
/// How many system calls a node may need per thousand packets of a stream.
const MAX_CALLS: f64 = 60.0;

/// Floods without and with GSO by the sender.
const FLOOD: Flood = Flood { payload_len: 1200, batch: 1 };
const FLOOD_GSO: Flood = Flood { payload_len: 1200, batch: 50 };
/// The payload of a stream's packets through sleeve: 1500 bytes minus 60 of the tunnel and 52 of IPv4 and TCP.
const STREAM_PAYLOAD: f64 = 1388.0;

/// Measures all paths in each round, in changing order. Returns the values by path and round.
pub(crate) fn measure_in_turns<P: Copy, T: Clone>(
    rounds: usize,
    paths: &[P],
    sample: impl Fn(P) -> Result<T>,
) -> Result<Vec<Vec<T>>> {
    let mut samples = vec![Vec::new(); paths.len()];
    for round in 0..rounds {
        for turn in 0..paths.len() {
            let index = (round + turn) % paths.len();
            samples[index].push(sample(paths[index])?);
        }
    }
    Ok(samples)
}

fn tcp(path: Path<'_>) -> Result<f64> {
    measure::tcp_gigabits(path, 1, PERIOD)
}

/// Rows that are measured together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Group {
    Streams,
    Floods,
    Trips,
    Calls,
    Ipv6,
    OverTcp,
}

impl Group {
    pub(crate) const ALL: [Self; 6] =
        [Self::Streams, Self::Floods, Self::Trips, Self::Calls, Self::Ipv6, Self::OverTcp];

    pub(crate) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "streams" => Self::Streams,
            "floods" => Self::Floods,
            "trips" => Self::Trips,
            "calls" => Self::Calls,
            "ipv6" => Self::Ipv6,
            "over-tcp" => Self::OverTcp,
            _ => return None,
        })
    }

    /// Returns whether the group needs all networks, not only fastdp and sleeve.
    const fn needs_all(self) -> bool {
        matches!(self, Self::Streams | Self::Trips)
    }
}

/// The networks under test.
struct Networks {
    fastdp: WeaveNetwork,
    sleeve: WeaveNetwork,
    /// QUIC and relay, if all networks are needed.
    rest: Option<(WeaveNetwork, RelayNetwork)>,
}

/// Returns two nodes that use only this method, with more flags for the agents.
fn network_by(lab: &Lab, method: &str, flags: &[&str]) -> Result<WeaveNetwork> {
    let ours =
        WeaveNetwork::with(lab, method, |options| options.flag(&format!("--methods={method}")).flags(flags))?;
    let [here, there] = ours.hosts();
    here.wait_method(there, method)?;
    there.wait_method(here, method)?;
    Ok(ours)
}

impl Networks {
    fn set_up(lab: &Lab, all: bool) -> Result<Self> {
        let by = |method| network_by(lab, method, &[]);
        // The goals of the tunnels refer to fastdp without the flow cache.
        let (fastdp, sleeve) = (network_by(lab, "fastdp", &["--accelerate=never"])?, by("sleeve")?);
        let rest =
            all.then(|| Ok::<_, anyhow::Error>((by("quic")?, RelayNetwork::set_up(lab)?))).transpose()?;
        Ok(Self { fastdp, sleeve, rest })
    }

    /// Returns the paths of fastdp, sleeve, QUIC and relay.
    fn paths(&self) -> Vec<Path<'_>> {
        let rest = self.rest.iter().flat_map(|(quic, relay)| [quic.path(), relay.path()]);
        self.two().into_iter().chain(rest).collect()
    }

    /// Returns the devices at the ends of all links between nodes.
    fn devices(&self) -> impl Iterator<Item = (&Netns, &str)> {
        let quic = self.rest.iter().flat_map(|(quic, _)| quic.nodes());
        let pairs = self.fastdp.nodes().chain(self.sleeve.nodes()).chain(quic);
        let relay = self.rest.iter().flat_map(|(_, relay)| relay.devices());
        pairs.map(|node| (&**node, UPLINK)).chain(relay)
    }

    /// Returns the paths of fastdp and sleeve.
    fn two(&self) -> [Path<'_>; 2] {
        [self.fastdp.path(), self.sleeve.path()]
    }
}

pub(crate) fn measure(settings: &Settings, rounds: usize, groups: &[Group]) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let networks = Networks::set_up(&lab, groups.iter().any(|group| group.needs_all()))?;
    let mut rows = Vec::new();
    for group in groups {
        rows.extend(match group {
            Group::Streams => throughput(&networks, rounds),
            Group::Floods => floods(&networks, rounds),
            Group::Trips => round_trips(&networks, rounds),
            Group::Calls => system_calls(&networks, rounds),
            Group::Ipv6 => families(settings, rounds),
            Group::OverTcp => over_tcp::measure(settings, rounds),
        }?);
    }
    Ok(rows)
}

fn throughput(networks: &Networks, rounds: usize) -> Result<Vec<Row>> {
    let with = measure_in_turns(rounds, &networks.paths(), tcp)?;
    networks.devices().try_for_each(|device| set_offload(device, "off"))?;
    let without = measure_in_turns(rounds, &networks.paths(), tcp)?;
    networks.devices().try_for_each(|device| set_offload(device, "on"))?;
    let row = |name: &str, goal, ours, reference| Row::paired(name, "Gb/s", goal, ours, reference);
    Ok(vec![
        row("sleeve_tcp1", Goal::AtLeast(SLEEVE_SHARE), &with[1], &with[0]),
        row("quic_tcp1", Goal::AtLeast(QUIC_SHARE), &with[2], &with[0]),
        row("quic_tcp1_to_sleeve", Goal::AtLeast(QUIC_SHARE_OF_SLEEVE), &with[2], &with[1]),
        row("relay_tcp1", Goal::AtLeast(RELAY_SHARE), &with[3], &with[1]),
        row("sleeve_tcp1_nooffload", Goal::AtLeast(SLEEVE_SHARE_NO_OFFLOAD), &without[1], &without[0]),
        row("quic_tcp1_nooffload", Goal::AtLeast(QUIC_SHARE_NO_OFFLOAD), &without[2], &without[0]),
        row("relay_tcp1_nooffload", Goal::AtLeast(RELAY_SHARE_NO_OFFLOAD), &without[3], &without[1]),
    ])
}

/// Compares the two families on the same pods. These networks are separate, so that the other rows are without IPv6.
fn families(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let (lab, mut rows) = (Lab::new(settings)?, Vec::new());
    for method in ["fastdp", "sleeve"] {
        let network = network_by(&lab, method, &["--ipv6-prefix=auto"])?;
        let speeds = measure_in_turns(rounds, &[network.ipv6_path()?, network.path()], tcp)?;
        rows.push(Row::paired(
            &format!("{method}6_tcp1"),
            "Gb/s",
            Goal::AtLeast(IPV6_SHARE),
            &speeds[0],
            &speeds[1],
        ));
    }
    Ok(rows)
}

fn floods(networks: &Networks, rounds: usize) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (name, flood, goal) in [
        ("sleeve_udp_pps", FLOOD, Goal::AtLeast(UDP_RATIO)),
        ("sleeve_udp_pps_gso", FLOOD_GSO, Goal::AtLeast(UDP_RATIO_GSO)),
        ("sleeve_udp_pps_smallest", Flood::SMALLEST, Goal::AtLeast(UDP_RATIO_SMALLEST)),
    ] {
        let rates = measure_in_turns(rounds, &networks.two(), |path| {
            Ok(measure::udp_flood(path, flood, PERIOD)?.kilopackets)
        })?;
        rows.push(Row::paired(name, "kpps", goal, &rates[1], &rates[0]));
    }
    Ok(rows)
}

/// Selects a percentile.
type Percentile = fn(&RoundTrips) -> f64;

fn round_trips(networks: &Networks, rounds: usize) -> Result<Vec<Row>> {
    let idle = measure_in_turns(rounds, &networks.paths(), |path| measure::round_trips(path, PERIOD))?;
    let loaded =
        measure_in_turns(rounds, &networks.paths(), |path| measure::round_trips_loaded(path, PERIOD))?;
    let values =
        |trips: &[RoundTrips], value: fn(&RoundTrips) -> f64| trips.iter().map(value).collect::<Vec<_>>();
    let row = |name: &str, goal, ours: &[RoundTrips], reference: &[RoundTrips], value: Percentile| {
        Row::paired(name, "us", goal, &values(ours, value), &values(reference, value))
    };
    let added = |name, trips: &[Vec<RoundTrips>], value: fn(&RoundTrips) -> f64, budget| {
        let pairs = trips[1].iter().zip(&trips[0]);
        let added: Vec<_> = pairs.map(|(ours, fastdp)| value(ours) - value(fastdp)).collect();
        Row::budget(name, "us", &added, budget)
    };
    let (p50, p99): (Percentile, Percentile) = (|trips| trips.p50, |trips| trips.p99);
    let mut rows = vec![
        added("sleeve_rtt_added", &idle, p50, ADDED_IDLE),
        added("sleeve_rtt_p99_loaded", &loaded, p99, ADDED_LOADED),
    ];
    for (place, (name, max_idle, max_loaded)) in (1..).zip(MAX_RTT_RATIOS) {
        rows.extend([
            row(&format!("{name}_rtt"), Goal::AtMost(max_idle), &idle[place], &idle[0], p50),
            row(&format!("{name}_rtt_loaded"), Goal::AtMost(max_loaded), &loaded[place], &loaded[0], p50),
            row(&format!("{name}_rtt_loaded_p99"), Goal::None, &loaded[place], &loaded[0], p99),
        ]);
    }
    let goal = Goal::AtMost(MAX_QUIC_RTT_TO_SLEEVE);
    rows.push(row("quic_rtt_loaded_to_sleeve", goal, &loaded[2], &loaded[1], p50));
    Ok(rows)
}

/// Counts the system calls at both ends of a stream. The first row is the end with more.
fn system_calls(networks: &Networks, rounds: usize) -> Result<Vec<Row>> {
    let (mut sender, mut receiver) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let [here, there] = networks.sleeve.hosts();
        let (sends, receives) = (SyscallCounter::start(here)?, SyscallCounter::start(there)?);
        let thousands = measure::tcp_bytes(networks.sleeve.path(), PERIOD)? / STREAM_PAYLOAD / 1e3;
        sender.push(sends.finish()? / thousands);
        receiver.push(receives.finish()? / thousands);
    }
    let most: Vec<_> = sender.iter().zip(&receiver).map(|(one, other)| one.max(*other)).collect();
    let row = |name, calls: &[f64]| Row::budget(name, "/1000", calls, MAX_CALLS);
    Ok(vec![
        row("sleeve_syscalls", &most),
        row("sleeve_syscalls_sender", &sender),
        row("sleeve_syscalls_receiver", &receiver),
    ])
}

/// Switches a device's segmentation offloads `on` or `off`.
pub(crate) fn set_offload((node, device): (&Netns, &str), value: &str) -> Result<()> {
    let features = ["tx-udp_tnl-segmentation", "tx-udp_tnl-csum-segmentation", "tx-udp-segmentation"];
    let each = features.map(|feature| format!("{feature} {value}")).join(" ");
    node.run(&format!("ethtool -K {device} {each}")).map(drop)
}
