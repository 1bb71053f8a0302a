//! For how long encrypted packets pause when an agent is replaced, in a locked mesh.

use std::time::Duration;

use anyhow::Result;
use weave_netns::Lab;
use weave_netns::pair::Pair;
use weave_netns::probe::Flow;
use weave_netns::settings::Settings;
use weave_netns::wait::{eventually, pause};

use crate::rows::Row;

const BUDGET_SECONDS: f64 = 0.5;
const INTERVAL: Duration = Duration::from_millis(10);
/// The number of pods whose ports have programs of the flow cache, which end with the agent.
const BUSY_PODS: usize = 110;
/// The time in which the flow cache finds those pods.
const CACHE_DELAY: Duration = Duration::from_secs(5);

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
        eventually("the successor serves the node", || admin.probe_startup())
    })?;
    let set = row("pause_weave_set", &pair, rounds, |round| {
        admin.weave(&["set", &format!("dns-domain=round{round}.internal")]).map(drop)
    })?;
    let mut busy_pods = Vec::new();
    for number in 0..BUSY_PODS {
        let pod = admin.pod(&format!("busy{number}"))?;
        busy_pods.push((Flow::udp(pod.ns(), pair.other.service(), 2 * INTERVAL)?, pod));
    }
    let busy = row("pause_restart_busy", &pair, rounds, |_| {
        pause(CACHE_DELAY);
        admin.stop_agent()?;
        admin.relaunch()
    })?;
    // A flow that has lost messages waits for their echoes when it ends. So all of them end at once.
    std::thread::scope(|scope| {
        for busy_pod in busy_pods {
            scope.spawn(|| drop(busy_pod));
        }
    });
    Ok(vec![restart, handover, set, busy])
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
