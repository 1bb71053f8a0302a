//! For how long encrypted packets pause when an agent is replaced, in a locked mesh.

use std::time::Duration;

use anyhow::Result;
use weave_netns::Lab;
use weave_netns::pair::Pair;
use weave_netns::probe::Flow;
use weave_netns::settings::Settings;
use weave_netns::wait::eventually;

use crate::rows::Row;

const BUDGET_SECONDS: f64 = 0.5;
const INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let pair = Pair::from_hosts(lab.locked_mesh(["a", "b", "c"], &["--handover"])?.to_vec())?;
    let admin = &pair.hosts[0];
    let restart = row("pause_restart", &pair, rounds, |_| {
        admin.stop_agent()?;
        admin.relaunch()
    })?;
    let handover = row("pause_handover", &pair, rounds, |_| {
        let _predecessor = admin.launch_successor(&[])?;
        eventually(TIMEOUT, "the successor serves the node", || admin.probe_startup())
    })?;
    let set = row("pause_weave_set", &pair, rounds, |round| {
        admin.weave(&["set", &format!("dns-domain=round{round}.internal")]).map(drop)
    })?;
    Ok(vec![restart, handover, set])
}

/// Measures the longest time without an echo around `replace`, which gets the number of the round.
fn row(name: &str, pair: &Pair, rounds: usize, replace: impl Fn(usize) -> Result<()>) -> Result<Row> {
    let mut pauses = Vec::new();
    for round in 0..rounds {
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        flow.wait_echoes(50)?;
        replace(round)?;
        flow.wait_echoes(200)?;
        pauses.push(flow.finish()?.longest_gap.as_secs_f64());
    }
    Ok(Row::budget(name, "s", &pauses, BUDGET_SECONDS))
}
