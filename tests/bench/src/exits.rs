//! A stream through an exit node against a stream to a pod on that node, and the failover of 60 routes against that of 6.

use std::time::Duration;

use anyhow::Result;
use weave_netns::exits::{ExitMesh, LAN, Lan, PARTNER, PLAINTEXT, PRINTER, wait_source};
use weave_netns::measure::{self, Path};
use weave_netns::probe::Flow;
use weave_netns::settings::Settings;
use weave_netns::{Lab, Pod};

use crate::dataplane::PERIOD;
use crate::rows::{Goal, Row};
use crate::sizes::Sizes;
use crate::tunnels::measure_in_turns;

const USUAL_ROUTES: usize = 6;
const ECHO_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    Ok(vec![
        row("exit_tcp_fastdp", settings, rounds, &[PLAINTEXT], 0.65)?,
        row("exit_tcp_sleeve", settings, rounds, &[], 0.82)?,
        Sizes::new(USUAL_ROUTES, rounds, |routes| Redundant::start(settings, routes))?.compare(
            "exit_failover_60",
            1.1,
            Redundant::time_failover,
        )?,
    ])
}

/// A mesh with two exit nodes. Each container has a namespace of its own, with a default route through both.
struct Redundant {
    containers: Vec<Pod>,
    mesh: ExitMesh,
    _lab: Lab,
}

impl Redundant {
    fn start(settings: &Settings, routes: usize) -> Result<Self> {
        let lab = Lab::new(settings)?;
        let mesh = ExitMesh::new(&lab, &[])?;
        let mut containers = Vec::new();
        for namespace in (0..routes).map(|number| format!("team{number}")) {
            containers.push(mesh.a.pod_in(&namespace)?);
            mesh.a.route(&format!("add default --via hub1,hub2 --from {namespace}"))?;
        }
        mesh.a.wait_route("default", Some("hub1"), &["ready", "ready"])?;
        Ok(Self { containers, mesh, _lab: lab })
    }

    /// Switches the active exit node off and on again. Returns the milliseconds in which the last container gets no reply.
    fn time_failover(&self) -> Result<f64> {
        let ExitMesh { a, hub1, hub2, .. } = &self.mesh;
        let is_first_active = a.route_status("default")?["active"]["node"] == hub1.name();
        let (active, next) = if is_first_active { (hub1, hub2) } else { (hub2, hub1) };
        let flow = Flow::udp(self.containers[self.containers.len() - 1].ns(), PARTNER, ECHO_INTERVAL)?;
        flow.wait_echoes(50)?;
        active.power_off()?;
        flow.wait_echoes(50)?;
        let gap = flow.finish()?.longest_gap;
        self.containers
            .iter()
            .try_for_each(|container| wait_source(container.ns(), PARTNER, next.address()))?;

        active.power_on()?;
        active.resume()?;
        a.wait_route("default", Some(next.name()), &["ready", "ready"])?;
        Ok(gap.as_secs_f64() * 1e3)
    }
}

/// `min_share` is the part of the throughput between pods that the route must reach.
fn row(name: &str, settings: &Settings, rounds: usize, flags: &[&str], min_share: f64) -> Result<Row> {
    let lab = Lab::new(settings)?;
    let [a, shop] = lab.locked_mesh(["a", "shop"], flags)?;
    let lan = Lan::behind(&shop)?;
    let (client, server) = (a.pod("client")?, shop.pod("server")?);
    a.route(&format!("add {LAN} --via shop"))?;
    wait_source(client.ns(), PRINTER, Lan::NODE)?;

    let paths = [
        Path::new(client.ns(), &lan.printer, PRINTER.ip()),
        Path::new(client.ns(), server.ns(), server.address()),
    ];
    let samples = measure_in_turns(rounds, &paths, |path| measure::tcp_gigabits(path, 1, PERIOD))?;
    Ok(Row::paired(name, "Gb/s", Goal::AtLeast(min_share), &samples[0], &samples[1]))
}
