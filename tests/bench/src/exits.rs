//! A stream through an exit node against a stream to a pod on that node.

use anyhow::Result;
use weave_netns::Lab;
use weave_netns::exits::{LAN, Lan, PLAINTEXT, PRINTER, wait_source};
use weave_netns::measure::{self, Path};
use weave_netns::settings::Settings;

use crate::dataplane::PERIOD;
use crate::rows::{Goal, Row};
use crate::tunnels::measure_in_turns;

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    Ok(vec![
        row("exit_tcp_fastdp", settings, rounds, &[PLAINTEXT], 0.65)?,
        row("exit_tcp_sleeve", settings, rounds, &[], 0.82)?,
    ])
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
