//! An idle agent in a mesh of three peers, with twenty pods and without traffic.
//!
//! Its processor time has two parts. The first is the run time of its threads (/proc/PID/task/*/schedstat). The second is a
//! third of the additional soft interrupts, compared with the time while all three agents are stopped. The second part is
//! less exact: it is counted in ticks, and other programs also cause soft interrupts. It is never negative.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use weave_netns::settings::Settings;
use weave_netns::wait::{eventually, pause};
use weave_netns::{AgentOptions, Host, Lab, Pod, probe};

use crate::rows::{Goal, Row};

const PEERS: usize = 3;
const PODS: usize = 20;
/// The budget of private memory. The other resident pages are those of the program's file, which the kernel can drop.
const PRIVATE_MIB: f64 = 7.6;
/// The budget of processor time, in percent of one processor.
const PERCENT: f64 = 0.3;
/// How long after the last change the measurement starts.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The duration of a round.
const PERIOD: Duration = Duration::from_secs(5);
/// The unit of /proc/stat (USER_HZ).
const TICKS_PER_SECOND: f64 = 100.0;

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let hosts: Vec<_> = (0..PEERS).map(|number| lab.host(&format!("n{number}"))).collect::<Result<_>>()?;
    let peers: Vec<&Host> = hosts.iter().map(Arc::as_ref).collect();
    for host in &hosts {
        host.launch(&AgentOptions::founder(PEERS, &peers))?;
    }
    hosts.iter().try_for_each(|host| host.wait_ready())?;
    let pods: Vec<Pod> =
        (0..PODS).map(|number| hosts[0].pod(&format!("p{number}"))).collect::<Result<_>>()?;
    // The figures include the flow cache, which the agent loads when a pod has traffic.
    (0..100).try_for_each(|_| probe::send_udp(pods[0].ns(), pods[1].service(), b"x"))?;
    pause(SETTLE_TIME);
    let (mut private, mut resident, mut own, mut interrupts) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let pid = hosts[0].pid()?;
    for _ in 0..rounds.max(5) {
        let (before, soft, start) = (run_time(pid)?, soft_ticks()?, Instant::now());
        pause(PERIOD);
        let seconds = start.elapsed().as_secs_f64();
        own.push((run_time(pid)? - before) / 1e9 / seconds * 100.0);
        interrupts.push((soft_ticks()? - soft) / TICKS_PER_SECOND / seconds * 100.0);
        private.push(memory_mib(pid, "RssAnon:")?);
        resident.push(memory_mib(pid, "VmRSS:")?);
    }
    let quiet = quiet_interrupts(&hosts, rounds)?;
    let share = |while_running: &f64| f64::max(0.0, while_running - quiet) / 3.0;
    let total: Vec<_> = own.iter().zip(&interrupts).map(|(own, soft)| own + share(soft)).collect();
    Ok(vec![
        Row::budget("agent_rss_anon", "MiB", &private, PRIVATE_MIB),
        Row::paired("agent_rss", "MiB", Goal::None, &resident, &private),
        Row::budget("agent_idle_cpu", "%", &total, PERCENT),
        Row::budget("agent_idle_cpu_own", "%", &own, PERCENT),
    ])
}

/// Returns the time of soft interrupts while the agents are stopped, in percent of one processor.
fn quiet_interrupts(hosts: &[Arc<Host>], rounds: usize) -> Result<f64> {
    hosts.iter().try_for_each(|host| host.signal(Signal::STOP))?;
    let mut values = Vec::new();
    for _ in 0..rounds.max(5) {
        let (soft, start) = (soft_ticks()?, Instant::now());
        pause(PERIOD);
        values.push((soft_ticks()? - soft) / TICKS_PER_SECOND / start.elapsed().as_secs_f64() * 100.0);
    }
    hosts.iter().try_for_each(|host| host.signal(Signal::CONT))?;
    Ok(weave_netns::measure::median(&values))
}

/// Returns the run time of a process's threads, in nanoseconds.
pub(crate) fn run_time(pid: u32) -> Result<f64> {
    // A thread may end after it has been listed.
    eventually("all threads can be read", || {
        let mut total = 0.0;
        for task in fs::read_dir(format!("/proc/{pid}/task")).context("listing the agent's threads")? {
            let text = fs::read_to_string(task?.path().join("schedstat"))?;
            let time: f64 =
                text.split(' ').next().unwrap_or_default().parse().context("reading schedstat")?;
            total += time;
        }
        Ok(total)
    })
}

/// Returns the machine's time in soft interrupts, in ticks.
fn soft_ticks() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat").context("reading /proc/stat")?;
    let all = stat.lines().next().unwrap_or_default();
    all.split_whitespace().nth(7).context("no softirq in /proc/stat")?.parse().context("reading /proc/stat")
}

/// Returns the amount in the line of /proc/PID/status that starts with `label`.
pub(crate) fn memory_mib(pid: u32, label: &str) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).context("reading the agent's status")?;
    let line =
        status.lines().find_map(|line| line.strip_prefix(label)).with_context(|| format!("no {label}"))?;
    let kib: f64 = line.trim().trim_end_matches(" kB").parse().with_context(|| format!("reading {label}"))?;
    Ok(kib / 1024.0)
}
