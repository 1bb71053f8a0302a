//! The steps that `weave rmpeer` prints keep a lost node out of a mesh without encryption.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::probe::{self, Flow, Probe};
use weave_netns::{AgentOptions, Host, Pair, Pod, command, eventually, run_in_lab};

const SECRET_FILE: &str = "cluster-secret";

/// Replaces the secret as the note says.
fn follow(note: &str, hosts: &[&Host]) -> Result<()> {
    ensure!(note.contains(&format!("/var/lib/weave/{SECRET_FILE}")), "{note}");
    let create = note.split('`').nth(1).context("the note has no command")?;
    let logged = note.split('"').nth(1).context("the note has no line of the log")?;
    let secret = command::succeed(command::words("sh", ["-c", create]), "")?;
    for (done, step) in note.lines().filter_map(|line| line.strip_prefix("  ")).enumerate() {
        for host in hosts {
            let file = host.data_dir().join(SECRET_FILE);
            let text = std::fs::read_to_string(&file)?;
            let mut lines: Vec<_> = text.lines().collect();
            match step {
                "1. Add the new secret as the second line." => lines.insert(1, secret.trim()),
                "2. Swap the two lines." => lines.swap(0, 1),
                "3. Delete the second line, on all nodes within an hour." => lines.truncate(1),
                _ => bail!("unknown step: {step}"),
            }
            std::fs::write(&file, lines.join("\n"))?;
        }
        eventually(step, || {
            ensure!(hosts.iter().all(|host| host.log().matches(logged).count() > done), "not logged");
            Ok(())
        })?;
    }
    Ok(())
}

/// Waits until the status names exactly these nodes as locked out.
fn wait_locked_out(host: &Host, names: &[&str]) -> Result<()> {
    eventually("the status names the nodes that are locked out", || {
        let status = host.try_weave(&["status"])?.stdout;
        let line = status.lines().find(|line| line.contains("has locked out")).unwrap_or_default();
        let named = line.split("which").next().unwrap_or_default();
        let has_all = names.iter().all(|name| line.contains(&format!("({name})")));
        ensure!(!status.is_empty() && has_all && named.matches('(').count() == names.len(), "{status}");
        Ok(())
    })
}

fn capture_arrivals(from: &Pod, to: &Pod) -> Result<Capture> {
    Capture::inbound(to.ns(), INTERFACE, &format!("src host {}", from.ip()))
}

fn ensure_nothing_arrives(from: &Pod, to: &Pod) -> Result<()> {
    let arrivals = capture_arrivals(from, to)?;
    Probe::ping(from.ns(), to.ip()).ensure_blocked()?;
    let arrived = arrivals.finish()?;
    ensure!(arrived.is_empty(), "{} reaches {}: {arrived:?}", from.name(), to.name());
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn new_secret_locks_out_lost_nodes_but_not_stopped_agents() {
    run_in_lab(|lab| {
        let [a, b] = [lab.host("a")?, lab.host("b")?];
        let [removed, stolen, late] = [lab.host("removed")?, lab.host("stolen")?, lab.host("late")?];
        a.launch(&AgentOptions::secured())?;
        a.wait_ready()?;
        for host in [&b, &removed, &stolen, &late] {
            host.launch(&AgentOptions::joining(&a.token()?))?;
            host.wait_ready()?;
        }
        let pair = Pair::from_hosts(vec![a.clone(), b.clone()])?;
        let pods = [removed.pod("removed-pod")?, stolen.pod("stolen-pod")?, late.pod("late-pod")?];
        for (host, pod) in [&removed, &stolen, &late].into_iter().zip(&pods) {
            host.wait_path_alive(&a, "fastdp")?;
            eventually("a member reaches the pod", || probe::ping(pod.ns(), pair.one.ip()))?;
        }
        removed.stop_agent()?;
        let note = eventually("the peer is removed", || {
            let finished = a.try_weave(&["rmpeer", "--yes", "--force", "removed"])?;
            ensure!(finished.success(), "{}", finished.output());
            Ok(finished.stderr)
        })?;
        late.stop_agent()?;
        pair.wait_methods(["fastdp"; 2])?;
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), Duration::from_millis(50))?;
        follow(&note, &[&a, &b])?;
        removed.relaunch()?;
        wait_locked_out(&a, &["stolen", "late"])?;
        for pod in &pods {
            eventually("the path is closed", || ensure_nothing_arrives(pod, &pair.one))?;
        }

        // A restart opens no path, and closes none to a peer that is only stopped.
        b.stop_agent()?;
        a.kill_agent()?;
        a.relaunch()?;
        a.wait_ready()?;
        ensure_nothing_arrives(&pods[1], &pair.one)?;
        wait_locked_out(&a, &["stolen", "late"])?;
        let report = flow.finish()?;
        ensure!(report.lost == 0, "{report:?}");

        // The two remedies of the warning.
        b.relaunch()?;
        std::fs::copy(a.data_dir().join(SECRET_FILE), late.data_dir().join(SECRET_FILE))?;
        late.launch(&AgentOptions::secured())?;
        a.wait_path_alive(&late, "fastdp")?;
        let arrivals = capture_arrivals(&pods[2], &pair.one)?;
        eventually("the node is back", || probe::ping(pods[2].ns(), pair.one.ip()))?;
        arrivals.wait()?;
        eventually("the peer is removed", || a.weave(&["rmpeer", "--yes", "stolen"]))?;
        wait_locked_out(&a, &[])?;
        ensure_nothing_arrives(&pods[1], &pair.one)
    });
}
