//! The status shows the real packet loss on every kind of path, and warns of it only if the path is faulty.
//!
//! The figure covers two minutes, so each long test runs its cases side by side, each in a lab of its own.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::{self, ErrorKind, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::probe::Flow;
use weave_netns::wait::{pause, until};
use weave_netns::{Host, Lab, Pair, PathKind, eventually, run_in_lab};

/// The period that the figure covers, and within which a warning must appear.
const TWO_MINUTES: Duration = Duration::from_secs(120);
/// Time between two readings of the status. A warning would last longer.
const READ_INTERVAL: Duration = Duration::from_secs(20);
/// How long an agent is down after a crash, and runs until its next restart.
const RESTART_PAUSE: Duration = Duration::from_secs(5);
/// Time between two packets of a flow.
const FLOW_INTERVAL: Duration = Duration::from_millis(100);

fn side_by_side<Case: Debug + Copy + Send>(cases: &[Case], test: fn(&Lab, Case) -> Result<()>) {
    thread::scope(|scope| {
        for &case in cases {
            scope.spawn(move || run_in_lab(|lab| test(lab, case).with_context(|| format!("{case:?}"))));
        }
    });
}

/// Starts one pair at a time, so that dozens of starting agents do not disturb those that measure already.
fn start_pair(lab: &Lab, kind: PathKind, flags: &[&str]) -> Result<Pair> {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    Pair::with_flags(lab, kind, 1500, flags)
}

/// Returns the details of a node's warning about packet loss.
fn warning(host: &Host) -> Result<Option<String>> {
    let status = host.status(&[])?;
    let problems = status["problems"].as_array().context("no problems in the status")?;
    let found = problems.iter().find(|problem| problem["kind"] == "packet_loss");
    Ok(found.map(|problem| problem["detail"].to_string()))
}

fn ensure_no_warning(pair: &Pair) -> Result<()> {
    for host in &pair.hosts {
        let warning = warning(host)?;
        ensure!(warning.is_none(), "{} warns of packet loss: {warning:?}", host.name());
    }
    Ok(())
}

/// Returns the numbers of lost and of all probes, as `weave nodes` on `from` shows them.
fn figure(from: &Host, to: &Host) -> Result<(f64, f64)> {
    let nodes: Value = serde_json::from_str(&from.weave(&["nodes", "--json"])?)?;
    let node = nodes.as_array().into_iter().flatten().find(|node| node["name"] == to.name());
    let loss = &node.context("the node is not listed")?["path"]["loss"];
    loss["lost"].as_f64().zip(loss["probes"].as_f64()).with_context(|| format!("no figure in {nodes}"))
}

/// Captures the probes that a node sends over VXLAN. In the `filter`, `udp[31]` is their kind, and `udp[42:4]` their length.
fn capture_probes(host: &Host, filter: &str) -> Result<Capture> {
    let probes = format!("src {} and udp dst port 6784 and udp[28:2] = 0x88b5", host.address());
    Capture::hex(&*host.ns()?, UPLINK, &format!("{probes} and {filter}"))
}

/// Waits for `count` packets, and returns the source ports of all captured ones.
fn source_ports(capture: &Capture, host: &Host, count: usize) -> Result<BTreeSet<u16>> {
    let sender = format!("{}.", host.address());
    let port = |line: &String| line.split_once(&sender)?.1.split_once(' ')?.0.parse::<u16>().ok();
    let read = || Ok(Vec::from_iter(capture.lines().iter().filter_map(port)));
    Ok(until("enough probes are sent", read, |ports| ports.len() >= count)?.into_iter().collect())
}

#[test]
#[ignore = "needs root: make test"]
fn dead_link_of_a_bond_shows_as_loss_and_keeps_the_path() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let (a, b) = (&*pair.hosts[0], &*pair.hosts[1]);
        let requests = capture_probes(a, "udp[31] = 1 and udp[42:4] = 1")?;
        let replies = capture_probes(b, "udp[31] = 2 and udp[42:4] = 1")?;
        let other_replies = capture_probes(b, "udp[31] = 2 and udp[42:4] != 1")?;
        let _flow = Flow::udp(pair.one.ns(), pair.other.service(), FLOW_INTERVAL)?;

        // Both nodes run on one kernel, so they have the same port for the probes that do not vary it.
        let fixed = Vec::from_iter(source_ports(&other_replies, b, 1)?);
        ensure!(fixed.len() == 1, "{fixed:?}");
        let path_changes = || a.log().matches("instead of fastdp").count();
        let earlier_changes = path_changes();
        let dead_link = format!("udp sport 49152-49184 udp sport & 3 == {}", (fixed[0] + 1) % 4);
        lab.add_rules("bond", &format!("udp dport 6784 {dead_link} drop"))?;

        until("the figure shows the loss", || figure(a, b), |&(lost, _)| lost >= 8.0)?;
        for (capture, host) in [(&requests, a), (&replies, b)] {
            let ports = source_ports(capture, host, 50)?;
            ensure!(ports.len() > 8 && ports.iter().all(|port| (49152..=49184).contains(port)), "{ports:?}");
        }
        ensure!(path_changes() == earlier_changes, "{}", a.log());
        pair.ensure_methods(["fastdp"; 2])
    });
}

/// Otherwise a dead link of a bond would sooner or later get all probes of a test, and the MTU would shrink.
#[test]
#[ignore = "needs root: make test"]
fn size_probes_keep_their_port_until_it_fails() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let a = &*pair.hosts[0];
        let _flow = Flow::udp(pair.one.ns(), pair.other.service(), FLOW_INTERVAL)?;
        let size_probes = || capture_probes(a, "udp[31] = 1 and udp[42:4] > 1000");
        // On a busy machine, a late reply also changes the port.
        let twice_in_a_row = || {
            until(
                "two probes have one port",
                || source_ports(&size_probes()?, a, 2),
                |ports| ports.len() == 1,
            )
        };
        let port = twice_in_a_row()?.pop_first().context("no port")?;

        let capture = size_probes()?;
        lab.add_rules("bond", &format!("udp dport 6784 udp sport {port} drop"))?;
        until(
            "a probe has another port",
            || source_ports(&capture, a, 1),
            |ports| ports.iter().any(|&other| other != port),
        )
        .map(drop)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_figure_and_warning_follow_the_real_loss() {
    let kinds = [PathKind::Fastdp, PathKind::Sleeve, PathKind::Quic, PathKind::Relay];
    let cases = kinds.map(|kind| [0, 1, 5, 20].map(|percent| (kind, percent)));
    side_by_side(cases.as_flattened(), compare_with_real_loss);
}

/// Loses `percent` of the round trips on the uplink of the first node.
#[expect(clippy::print_stdout, reason = "the log shows the measured figures")]
fn compare_with_real_loss(lab: &Lab, (kind, percent): (PathKind, u8)) -> Result<()> {
    let pair = start_pair(lab, kind, &[])?;
    let (a, b) = (&*pair.hosts[0], &*pair.hosts[1]);
    ensure!(a.path_to(b)?["loss"].is_null(), "a new path has a figure");

    let real = f64::from(percent) / 100.0;
    let per_direction = (10_000.0 * (1.0 - (1.0 - real).sqrt())).round();
    let drop = |end| format!("ip {end} {} numgen random mod 10000 < {per_direction} drop\n", a.address());
    if percent > 0 {
        lab.add_rules("loss", &(drop("saddr") + &drop("daddr")))?;
    }
    let flow = Flow::udp(pair.one.ns(), pair.other.service(), FLOW_INTERVAL)?;

    let start = Instant::now();
    let mut first_warning = None;
    while start.elapsed() < TWO_MINUTES {
        pause(READ_INTERVAL.min(TWO_MINUTES.saturating_sub(start.elapsed())));
        if percent < 5 {
            ensure_no_warning(&pair)?;
        } else if first_warning.is_none() && (warning(a)?.is_some() || warning(b)?.is_some()) {
            first_warning = Some(start.elapsed());
        }
    }

    let figures = [figure(a, b)?, figure(b, a)?];
    pair.ensure_methods([kind.method(); 2])?;
    if percent >= 5 {
        ensure!(first_warning.is_some(), "no node has warned within two minutes: {figures:?}");
        for (host, other) in [(a, b), (b, a)] {
            eventually("each node names the other", || {
                let warning = warning(host)?.context("no warning")?;
                ensure!(warning.contains(&format!("{} (", other.name())), "{warning}");
                Ok(())
            })?;
        }
    }

    let report = flow.finish()?;
    let of_pods = (f64::from(u32::try_from(report.lost)?), f64::from(u32::try_from(report.sent)?));
    let of_agents = (figures[0].0 + figures[1].0, figures[0].1 + figures[1].1);
    println!("{kind:?}, {percent} %: agents {figures:?}, pods {of_pods:?}, warning after {first_warning:?}");
    for (who, (lost, sent)) in [("pods", of_pods), ("agents", of_agents)] {
        // 4.5 standard deviations, and a few packets that a busy machine drops.
        let tolerance = 4.5 * (sent * real * (1.0 - real)).sqrt() + 3.0;
        ensure!((lost - sent * real).abs() <= tolerance, "the {who} have lost {lost} of {sent}");
    }
    Ok(())
}

/// Something that can happen to a healthy path.
#[derive(Debug, Clone, Copy)]
enum Situation {
    /// The agents get no CPU for up to some seconds at a time.
    BusyNodes,
    /// Each agent is replaced while it runs, is restarted, and is killed.
    Restarts,
    /// A TCP stream fills an uplink of 1 Mb/s, whose queue holds so many packets.
    FullUplink { queue: u32, sender: CongestionControl },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CongestionControl {
    /// The only one that every kernel allows in a namespace.
    Reno,
    MachineDefault,
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_healthy_path_causes_no_warning() {
    let situations = [
        Situation::BusyNodes,
        Situation::Restarts,
        Situation::FullUplink { queue: 5, sender: CongestionControl::Reno },
        Situation::FullUplink { queue: 5, sender: CongestionControl::MachineDefault },
        Situation::FullUplink { queue: 50, sender: CongestionControl::Reno },
    ];
    let cases =
        [PathKind::Fastdp, PathKind::Sleeve].map(|kind| situations.map(|situation| (kind, situation)));
    side_by_side(cases.as_flattened(), |lab, (kind, situation)| {
        let pair = start_pair(lab, kind, &["--handover"])?;
        let _flow = Flow::udp(pair.one.ns(), pair.other.service(), FLOW_INTERVAL)?;
        match situation {
            Situation::BusyNodes => stall_agents(&pair)?,
            Situation::Restarts => restart_agents(&pair)?,
            Situation::FullUplink { queue, sender } => fill_uplink(lab, &pair, queue, sender)?,
        }
        // The control: the agents do measure.
        let (a, b) = (&pair.hosts[0], &pair.hosts[1]);
        let figures = eventually("both nodes have a figure", || Ok([figure(a, b)?, figure(b, a)?]))?;
        println!("{kind:?}, {situation:?}: {figures:?}");
        ensure_no_warning(&pair)
    });
}

fn stall_agents(pair: &Pair) -> Result<()> {
    let start = Instant::now();
    while start.elapsed() < TWO_MINUTES {
        for millis in [50, 200, 800, 2000] {
            for host in &pair.hosts {
                host.signal(Signal::STOP)?;
                pause(Duration::from_millis(millis));
                host.signal(Signal::CONT)?;
                pause(Duration::from_millis(500));
            }
        }
        ensure_no_warning(pair)?;
    }
    Ok(())
}

/// Restarts one agent after the other. The other one has a figure by then, so it could warn.
fn restart_agents(pair: &Pair) -> Result<()> {
    let (a, b) = (&pair.hosts[0], &pair.hosts[1]);
    for (host, other) in [(a, b), (b, a)] {
        eventually("the other node has a figure", || {
            pause(RESTART_PAUSE);
            figure(other, host)
        })?;
        let has_recovered = || {
            pair.wait_reachable("the pods reach each other again")?;
            pause(RESTART_PAUSE);
            ensure_no_warning(pair)
        };

        let old = host.launch_successor(&[])?.context("no agent ran")?;
        eventually("the successor serves the node", || host.probe_startup())?;
        old.stop()?;
        has_recovered()?;

        host.stop_agent()?;
        host.relaunch()?;
        host.wait_ready()?;
        has_recovered()?;

        host.kill_agent()?;
        pause(RESTART_PAUSE);
        host.relaunch()?;
        host.wait_ready()?;
        has_recovered()?;
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the log shows the measured figures")]
fn fill_uplink(lab: &Lab, pair: &Pair, queue: u32, sender: CongestionControl) -> Result<()> {
    // The queue is in the network, because the sender's kernel would keep a queue of its own short.
    let port = pair.hosts[1].underlay_port();
    lab.underlay()
        .run(&format!("tc qdisc add dev {port} root handle 1: tbf rate 1mbit burst 2000 limit 2000"))?;
    lab.underlay().run(&format!("tc qdisc add dev {port} parent 1:1 pfifo limit {queue}"))?;
    if sender == CongestionControl::Reno {
        pair.one.ns().sysctl("net.ipv4.tcp_congestion_control", "reno")?;
    }

    let listener = pair.other.ns().enter(|| TcpListener::bind((pair.other.ip(), 0)))??;
    let address = listener.local_addr()?;
    let mut stream = pair.one.ns().enter(|| TcpStream::connect(address))??;
    let (mut receiver, _) = listener.accept()?;
    stream.set_write_timeout(Some(READ_INTERVAL))?;
    thread::scope(|scope| {
        scope.spawn(move || io::copy(&mut receiver, &mut io::sink()));
        let start = Instant::now();
        scope.spawn(move || {
            while start.elapsed() < TWO_MINUTES {
                let written = stream.write(&[0; 8192]);
                if written.is_err_and(|error| error.kind() != ErrorKind::WouldBlock) {
                    break;
                }
            }
        });
        while start.elapsed() < TWO_MINUTES {
            ensure_no_warning(pair)?;
            pause(READ_INTERVAL);
        }
        anyhow::Ok(())
    })?;

    let shapers: Value =
        serde_json::from_str(&lab.underlay().run(&format!("tc -s -j qdisc show dev {port}"))?)?;
    let drops = shapers[0]["drops"].as_u64();
    println!("queue of {queue}, {sender:?}: {drops:?} of {} packets dropped", shapers[0]["packets"]);
    ensure!(drops > Some(0), "the stream has not filled the uplink: {shapers}");
    Ok(())
}
