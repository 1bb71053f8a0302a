//! A mesh of many nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use weave_netns::lab::others;
use weave_netns::wait::{eventually, pause};
use weave_netns::{AgentOptions, Host, Pod, probe, run_in_lab};

const NODES: usize = 24;
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Limit for an agent's memory.
const MAX_MEMORY_KIB: u64 = 96 * 1024;
/// Limit for an idle agent's share of one processor.
const MAX_IDLE_LOAD: f64 = 0.05;

#[test]
fn timed_nodes_that_start_together_connect_and_become_idle() {
    run_in_lab(|lab| {
        let names: Vec<String> = (0..NODES).map(|number| format!("n{number}")).collect();
        let hosts: Vec<_> = names.iter().map(|name| lab.host(name)).collect::<Result<_>>()?;
        for host in &hosts {
            host.launch(&AgentOptions::founder(NODES, &others(&hosts, host)))?;
        }
        let deadline = Instant::now() + TIMEOUT;
        for host in &hosts {
            wait_connected_to_all(host, deadline.saturating_duration_since(Instant::now()))?;
        }
        let pods: Vec<Pod> = hosts.iter().map(|host| host.pod("pod")).collect::<Result<_>>()?;
        // Every pod sends to three others and receives from three others.
        for (number, from) in pods.iter().enumerate() {
            for step in [1, 7, 12] {
                let to = &pods[(number + step) % NODES];
                eventually(TIMEOUT, "a pod reaches a pod", || probe::ping(from.ns(), to.address()))?;
            }
        }
        check_idle_load(&hosts)
    });
}

fn wait_connected_to_all(host: &Host, timeout: Duration) -> Result<()> {
    eventually(timeout, &format!("{} is connected to all others", host.name()), || {
        pause(POLL_INTERVAL);
        let connections = host.status(&["connections"])?;
        let all = connections.as_array().into_iter().flatten();
        let up = all.filter(|one| one["state"] == "established").count();
        ensure!(up == NODES - 1, "{up} connections are established: {connections}");
        Ok(())
    })
}

/// Waits until the agents use little processor time, then checks their memory.
fn check_idle_load(hosts: &[Arc<Host>]) -> Result<()> {
    const MEASUREMENT: Duration = Duration::from_secs(3);
    let pids: Vec<u32> = hosts.iter().map(|host| host.pid()).collect::<Result<_>>()?;
    let used = || pids.iter().try_fold(Duration::ZERO, |sum, &pid| anyhow::Ok(sum + processor_time(pid)?));
    eventually(TIMEOUT, "the agents are idle", || {
        let before = used()?;
        pause(MEASUREMENT);
        let load = (used()? - before).as_secs_f64() / MEASUREMENT.as_secs_f64() / NODES as f64;
        ensure!(load < MAX_IDLE_LOAD, "an agent uses {load:.3} of a processor");
        Ok(())
    })?;
    for host in hosts {
        let memory = host.memory_kib()?;
        ensure!(memory < MAX_MEMORY_KIB, "{} uses {memory} KiB", host.name());
    }
    Ok(())
}

/// Returns the processor time of all threads of a process so far.
fn processor_time(pid: u32) -> Result<Duration> {
    let mut total = 0_u64;
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // The first number is the thread's time in nanoseconds.
        let text = std::fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
        total += text.split_whitespace().next().and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
    }
    Ok(Duration::from_nanos(total))
}
