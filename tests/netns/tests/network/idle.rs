//! Idle agents: how often they are woken, and how soon they notice a failed path when traffic starts.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::pair::MAX_SWITCH_GAP;
use weave_netns::probe::Flow;
use weave_netns::wait::{ensure_at_most, pause};
use weave_netns::{eventually, probe, run_in_lab};

/// Without traffic for this time, an agent and its paths are idle.
const IDLE_AFTER: Duration = Duration::from_secs(15);
const MEASUREMENT: Duration = Duration::from_secs(20);
/// Limit per second for all threads of an agent with three peers. If idle paths were probed like active ones, it would be 70.
const MAX_WAKE_UPS: f64 = 60.0;

#[test]
#[ignore = "needs root: make test"]
fn timed_idle_agent_with_three_peers_is_rarely_woken() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c", "d"])?;
        let _pods = [hosts[0].pod("one")?, hosts[1].pod("other")?];
        pause(IDLE_AFTER);
        let pid = hosts[0].pid()?;
        let before = wake_ups(pid)?;
        pause(MEASUREMENT);
        let per_second = (wake_ups(pid)? - before) / MEASUREMENT.as_secs_f64();
        ensure!(
            per_second <= MAX_WAKE_UPS,
            "{per_second:.1} wake-ups per second, {MAX_WAKE_UPS} are allowed"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_failed_idle_path_is_replaced_soon_after_the_first_packet() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        eventually("the pods connect", || probe::ping(one.ns(), other.address()))?;
        pause(IDLE_AFTER);
        hosts[0].wait_path_alive(&hosts[1], "fastdp")?;
        hosts[1].wait_path_alive(&hosts[0], "fastdp")?;
        lab.underlay().nft(
            "table bridge block {\n chain forward {\n  type filter hook forward priority 0;\n  udp dport 6784 drop\n }\n}\n",
        )?;
        // Pings would measure in steps of their timeout, which is a second.
        let _server = other.serve()?;
        let flow = Flow::udp(one.ns(), other.service(), Duration::from_millis(100))?;
        flow.wait_echoes(1)?;
        ensure_at_most(MAX_SWITCH_GAP, "the outage", flow.finish()?.longest_gap)
    });
}

/// Returns how often the threads of a process have waited so far. Each wait ends with a wake-up.
fn wake_ups(pid: u32) -> Result<f64> {
    let mut total = 0.0;
    for task in fs::read_dir(format!("/proc/{pid}/task")).context("listing the agent's threads")? {
        let status = fs::read_to_string(task?.path().join("status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        total += line.context("no voluntary_ctxt_switches")?.trim().parse::<f64>()?;
    }
    Ok(total)
}
