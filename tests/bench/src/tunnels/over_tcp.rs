//! The method `quic` over TCP: its speed against `quic` over UDP, and how long a stream delays a request.

use anyhow::{Result, ensure};
use weave_netns::Lab;
use weave_netns::host::UPLINK;
use weave_netns::measure::{self, Path};
use weave_netns::proxy::Proxy;
use weave_netns::settings::Settings;

use super::{measure_in_turns, network_by, tcp};
use crate::dataplane::{PERIOD, WeaveNetwork};
use crate::rows::{Goal, Row};

/// The part of its speed over UDP that QUIC must reach over TCP.
const OVER_TCP_SHARE: f64 = 0.93;
/// The speed of the slow path in Mb/s.
const SLOW_MEGABITS: f64 = 100.0;
/// The part of the slow path that a stream must fill. A short queue must not leave the path idle.
const SLOW_SHARE: f64 = 0.86;
/// How many milliseconds a stream may add to the 99th percentile of a request on the slow path.
const ADDED_MS: f64 = 30.0;

pub(super) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let mut rows = vec![speed(settings, rounds)?];
    rows.extend(slow_path(settings, rounds)?);
    Ok(rows)
}

/// Compares one stream over TCP and over UDP. Nodes that know only each other's TCP port never use UDP.
fn speed(settings: &Settings, rounds: usize) -> Result<Row> {
    let lab = Lab::new(settings)?;
    let over_udp = network_by(&lab, "quic", &[])?;
    let over_tcp = WeaveNetwork::with(&lab, "tcp", |mut options| {
        options.peers.iter_mut().for_each(|peer| *peer = format!("tcp://{peer}:8443"));
        options.flags(&["--methods=quic", "--tcp-port=8443"])
    })?;
    let speeds = measure_in_turns(rounds, &[over_tcp.path(), over_udp.path()], tcp)?;
    let [here, there] = over_tcp.hosts();
    ensure!(here.connection_to(there)?["tcp"] == true, "the nodes have not used TCP");
    Ok(Row::paired("quic_over_tcp_tcp1", "Gb/s", Goal::AtLeast(OVER_TCP_SHARE), &speeds[0], &speeds[1]))
}

/// Measures a path whose slow part is behind a proxy, so that a stream could fill the proxy's buffers, too. Without the flow
/// cache's programs, the request has no queue of its own.
fn slow_path(settings: &Settings, rounds: usize) -> Result<[Row; 2]> {
    let lab = Lab::new(settings)?;
    let proxy = Proxy::start(&lab)?;
    let pair = proxy.join_hub(&lab, &["--accelerate=never"])?;
    let shaper = format!("tbf rate {SLOW_MEGABITS}mbit burst 64k latency 500ms");
    proxy.host.ns()?.run(&format!("tc qdisc add dev {UPLINK} root {shaper}"))?;
    let path = Path::new(pair.one.ns(), pair.other.ns(), pair.other.address());
    let (mut added, mut speeds) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let idle = measure::round_trips(path, PERIOD)?;
        added.push((measure::round_trips_loaded(path, 2 * PERIOD)?.p99 - idle.p50) / 1e3);
        speeds.push(tcp(path)? * 1e3);
    }
    let full = vec![SLOW_MEGABITS; rounds];
    Ok([
        Row::budget("quic_over_tcp_slow_added_p99", "ms", &added, ADDED_MS),
        Row::paired("quic_over_tcp_slow_tcp1", "Mb/s", Goal::AtLeast(SLOW_SHARE), &speeds, &full),
    ])
}
