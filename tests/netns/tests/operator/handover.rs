//! A new agent replaces a running one only if it can work, and the old one returns if the new one fails.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::lab::run_in_lab;
use weave_netns::pair::{Pair, PathKind};
use weave_netns::probe::{Flow, Server};
use weave_netns::program::Version;
use weave_netns::wait::eventually;
use weave_netns::{Host, Lab};

const INTERVAL: Duration = Duration::from_millis(10);

fn pair(lab: &Lab) -> Result<Pair> {
    Pair::with_flags(lab, PathKind::Sleeve, 1500, &["--handover"])
}

fn wait_serving(host: &Host) -> Result<()> {
    eventually("the successor serves the node", || host.probe_startup())
}

fn ensure_ends_with(host: &Host, cause: &str) -> Result<()> {
    let (status, _) = host.wait_ended()?;
    let log = host.log();
    ensure!(!status.success() && log.contains(cause), "{status}: {log}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn successor_with_a_wrong_value_costs_no_packet() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let host = &pair.hosts[0];
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let _old = host.launch_successor(&["--ipalloc-range=10.64.0.0/12"])?;
        ensure_ends_with(host, "the running agent keeps this node")?;
        host.launch_successor(&["--host=192.0.2.99"])?;
        ensure_ends_with(host, "cannot listen on 192.0.2.99")?;
        host.launch_successor(&["--resolv-conf=/missing"])?;
        ensure_ends_with(host, "cannot read --resolv-conf /missing")?;
        let _other_program = Server::start(&*host.ns()?, "other", 9100)?;
        host.launch_successor(&["--metrics-addr=127.0.0.1:9100"])?;
        ensure_ends_with(host, "cannot listen on 127.0.0.1:9100")?;
        flow.wait_echoes(20)?;
        let report = flow.finish()?;
        ensure!(report.lost == 0 && !host.log().contains("stands by"), "{report:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn connection_outlasts_handovers_and_a_killed_successor() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let host = &pair.hosts[0];
        let unencrypted = Capture::start(&*host.ns()?, UPLINK, "udp port 6784 or net 10.32.0.0/12")?;
        let stream = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let old = host.launch_successor(&[])?.context("no agent ran")?;
        wait_serving(host)?;
        host.kill_agent()?;
        pair.wait_reachable("the old agent returns")?;

        host.relaunch()?;
        let _new_pod = host.pod("new")?;
        wait_serving(host)?;
        ensure!(old.stop()?.success(), "the agent that stands by fails at SIGTERM");
        pair.ensure_reachable()?;
        let report = stream.finish()?;
        ensure!(report.lost == 0 && report.last_error.is_none(), "{report:?}");
        let leaked = unencrypted.finish()?;
        ensure!(leaked.is_empty(), "{leaked:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn successor_replaces_the_last_release() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        let host = &pair.hosts[0];
        host.stop_agent()?;
        host.install(Version::Released, Version::Today)?;
        host.relaunch()?;
        host.wait_ready()?;
        let pod = host.pod("new").context("the new plugin with the old agent")?;
        // This client keeps its port, and so its conntrack entry, as nginx does.
        let mut client = weave_netns::dns::Client::new(pod.ns(), [169, 254, 67, 83].into())?;
        let mut wait_for_name = |agent: &str| eventually(agent, || client.resolve("new.weave.local"));
        wait_for_name("the old agent answers")?;
        host.install(Version::Today, Version::Today)?;
        let _old = host.launch_successor(&["--handover"])?;
        wait_serving(host)?;
        ensure!(host.status(&[])?["version"] == env!("CARGO_PKG_VERSION"), "the old agent still answers");
        pair.wait_reachable("the successor carries packets")?;
        wait_for_name("the successor answers")?;

        host.stop_agent()?;
        host.install(Version::Released, Version::Today)?;
        host.relaunch()?;
        wait_for_name("the old agent answers after a rollback").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_successor_that_reaches_no_node_gives_the_node_back() {
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let host = &pair.hosts[0];
        let _old = host.launch_successor(&["--host=127.0.0.1"])?;
        let mut probes = Vec::new();
        eventually("the successor ends", || {
            probes.push(host.probe_startup().map_err(|error| error.to_string()));
            ensure!(!host.is_running()?, "it still runs");
            Ok(())
        })?;
        // Once the successor has ended, `nsenter` fails before it starts the probe.
        let has_run =
            probes.iter().any(|probe| probe.as_ref().is_err_and(|error| !error.contains("nsenter:")));
        ensure!(has_run && probes.iter().all(Result::is_err), "the probe should fail: {probes:?}");
        ensure_ends_with(host, "because it reaches no other node")?;
        pair.wait_reachable("the old agent returns")
    });
}
