//! The status and the metrics say when the agent lacks processor time for the packets that it carries.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io, thread};

use anyhow::{Context as _, Result, ensure};
use weave_netns::command::{self, ChildGuard};
use weave_netns::{Host, Pair, PathKind, cgroup, eventually, run_in_lab};

const PORT: u16 = 4000;

#[test]
#[ignore = "needs root: make test"]
fn timed_status_tells_a_limit_from_a_busy_node() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        let (limited, busy) = (&pair.hosts[0], &pair.hosts[1]);
        let mut sockets = Vec::new();
        for (from, to) in [(&pair.one, &pair.other), (&pair.other, &pair.one)] {
            let socket = from.ns().enter(|| UdpSocket::bind((from.ip(), PORT)))??;
            sockets.push((socket, SocketAddr::from((to.ip(), PORT))));
        }
        let group = format!("{}-limited", lab.tag());
        limit_agent(limited, &group)?;
        let job = start_competing_job(busy)?;

        // The warning needs packets that wait for half of the time. So they must also flow between two checks.
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let sender = scope.spawn(|| send_until(&is_done, &sockets));
            let named = eventually("each node names its shortage", || {
                ensure_shortage(busy, "cpu.weight", "weave_processor_wait_seconds_total")?;
                ensure_shortage(limited, "cpu.max", "weave_processor_throttled_seconds_total")
            });
            is_done.store(true, Ordering::Relaxed);
            sender.join().unwrap()?;
            named
        })?;

        drop(job);
        limited.kill_agent()?;
        Ok(cgroup::starting_with(&group).iter().try_for_each(|group| cgroup::remove(group))?)
    });
}

/// Sends datagrams from each socket to its destination, without a pause.
fn send_until(is_done: &AtomicBool, sockets: &[(UdpSocket, SocketAddr)]) -> io::Result<()> {
    while !is_done.load(Ordering::Relaxed) {
        for (socket, destination) in sockets {
            socket.send_to(&[0; 1200], destination)?;
        }
    }
    Ok(())
}

/// Moves the agent to a new control group, which gets 5 % of a processor.
fn limit_agent(host: &Host, name: &str) -> Result<()> {
    // `ip netns exec` has given the agent a /sys without control groups.
    let show = format!(
        "mount -t tmpfs tmpfs /sys/fs && ln -s /proc/{}/root/sys/fs/cgroup /sys/fs",
        std::process::id()
    );
    command::succeed(
        command::words("nsenter", ["-m", "-t", &host.pid()?.to_string(), "sh", "-c", &show]),
        "",
    )?;
    let version_1 = Path::new("/sys/fs/cgroup/cpu");
    let (group, limit) = if version_1.exists() {
        (version_1.join(name), "cpu.cfs_quota_us")
    } else {
        fs::write("/sys/fs/cgroup/cgroup.subtree_control", "+cpu")?;
        (version_1.with_file_name(name), "cpu.max")
    };
    fs::create_dir(&group)?;
    fs::write(group.join(limit), "5000")?;
    Ok(fs::write(group.join("cgroup.procs"), host.pid()?.to_string())?)
}

/// Lets the agent's packet threads share one processor with a job of a higher priority.
fn start_competing_job(host: &Host) -> Result<ChildGuard> {
    for thread in fs::read_dir(format!("/proc/{}/task", host.pid()?))?.flatten() {
        if fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.starts_with("sleeve-")) {
            for change in ["taskset -p 1", "renice 7"] {
                command::succeed(command::line(&format!("{change} {}", thread.file_name().display())), "")?;
            }
        }
    }
    Ok(ChildGuard(command::words("taskset", ["1", "sh", "-c", "while :; do :; done"]).spawn()?))
}

/// Checks that a warning names the setting, and that the metric has counted at least a second.
fn ensure_shortage(host: &Host, setting: &str, metric: &str) -> Result<()> {
    let status = host.try_weave(&["status", "--json"])?.stdout;
    ensure!(status.contains(setting), "{}: {status}", host.name());
    let request = command::line("curl -s --noproxy * http://127.0.0.1:6782/metrics");
    let metrics = host.ns()?.enter(|| command::succeed(request, ""))??;
    let seconds = metrics.lines().find_map(|line| line.strip_prefix(metric)).context("no such metric")?;
    ensure!(seconds.trim().parse::<f64>()? >= 1.0, "{metric}{seconds}");
    Ok(())
}
