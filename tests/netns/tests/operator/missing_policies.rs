//! A node attaches no container while it lacks the policies that it should have.

use std::fs;

use anyhow::{Result, ensure};
use weave_netns::probe::{self, Probe};
use weave_netns::wait::until;
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

const CLOSED: &str =
    "{kind: NetworkPolicy, metadata: {name: closed, namespace: lab}, spec: {podSelector: {}}}";

/// Writes the policy into the node's directory. Returns the option for that directory.
pub(crate) fn write_policy(host: &Host) -> Result<String> {
    let folder = host.folder().join("policies");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("closed.yaml"), CLOSED)?;
    Ok(format!("--policy-dir={}", folder.display()))
}

fn wait_held(host: &Host, reason: &str) -> Result<()> {
    host.wait_not_ready(reason)?;
    eventually("prime names the reason", || host.ensure_fails(&["prime", "--timeout=0"], reason))
}

#[test]
#[ignore = "needs root: make test"]
fn container_waits_for_the_directory_or_its_saved_copy() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let folder = host.folder().join("policies");
        host.launch(&AgentOptions::founder(1, &[]).flag(&format!("--policy-dir={}", folder.display())))?;
        wait_held(&host, "policies does not exist")?;

        let server = std::thread::scope(|scope| {
            let attaching = scope.spawn(|| host.pod("server"));
            fs::create_dir(&folder)?;
            fs::write(folder.join("closed.yaml"), CLOSED.replace("podSelector", "podSelecter"))?;
            wait_held(&host, "unknown field")?;
            ensure!(!attaching.is_finished(), "the container has not waited");
            write_policy(&host)?;
            attaching.join().expect("attaching does not panic")
        })?;
        let _server = server.serve()?;
        let node = host.ns()?;
        let ensure_closed = |client: &str| {
            host.wait_ready()?;
            let client = host.pod(client)?;
            let control = Probe::tcp(&node, server.service());
            Probe::tcp(client.ns(), server.service()).with_control(control).ensure_dropped()?;
            anyhow::Ok(client)
        };
        let client = ensure_closed("first")?;

        host.stop_agent()?;
        fs::remove_dir_all(&folder)?;
        host.relaunch()?;
        ensure_closed("second")?;

        // Without the copy, the running containers keep their rules.
        host.stop_agent()?;
        fs::write(host.data_dir().join("policy-dir.json"), "damaged")?;
        host.relaunch()?;
        wait_held(&host, "policies does not exist")?;
        eventually("the agent knows the containers", || {
            host.ensure_fails(&["policy", "why", "lab/first", "lab/server", "80"], "is denied")
        })?;
        let denied =
            Probe::tcp(client.ns(), server.service()).with_control(Probe::tcp(&node, server.service()));
        denied.ensure_dropped()?;

        // They also do if only the kernel has these rules, and an empty mount point replaces the directory.
        host.stop_agent()?;
        for copy in ["policy-dir.json", "network-policies.json"] {
            fs::remove_file(host.data_dir().join(copy))?;
        }
        fs::create_dir(&folder)?;
        host.relaunch()?;
        wait_held(&host, "has no policy")?;
        denied.ensure_dropped()?;
        write_policy(&host)?;
        ensure_closed("third").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_joining_node_attaches_nothing_until_policies_are_chosen() {
    run_in_lab(|lab| {
        let [first, new] = [lab.host("first")?, lab.host("new")?];
        first.launch(&AgentOptions::secured().flag(&write_policy(&first)?))?;
        first.wait_ready()?;

        // The request arrives before the node has heard of any peer.
        lab.cut(&[&first], &[&new])?;
        new.launch(&AgentOptions::joining(&first.token()?))?;
        eventually("the agent responds, ready or not", || new.status(&[]))?;
        let early = new.bare_pod("early")?;
        std::thread::scope(|scope| {
            let attaching = scope.spawn(|| new.pod("server").map(drop));
            lab.heal()?;
            new.wait_not_ready("lacks the network policies of first")?;
            new.ensure_fails(&["attach", early.name()], "--no-policies")?;
            ensure!(attaching.join().expect("attaching does not panic").is_err(), "a pod has no policies");
            anyhow::Ok(())
        })?;

        // The node remembers the policies of a peer that is off.
        first.stop_agent()?;
        new.stop_agent()?;
        new.launch(&AgentOptions::secured())?;
        wait_held(&new, "lacks the network policies of first")?;
        // It still waits after a run in which it has forgotten them.
        new.stop_agent()?;
        fs::remove_file(new.data_dir().join("peer-labels.json"))?;
        new.relaunch()?;
        new.wait_ready()?;
        first.relaunch()?;
        wait_held(&new, "lacks the network policies of first")?;
        new.stop_agent()?;
        new.launch(&AgentOptions::secured().flag("--no-policies"))?;
        new.wait_ready()?;
        new.pod("free").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn policies_are_switched_on_node_by_node() {
    run_in_lab(|lab| {
        let [a, b] = [lab.host("a")?, lab.host("b")?];
        a.launch(&AgentOptions::secured())?;
        a.wait_ready()?;
        b.launch(&AgentOptions::joining(&a.token()?))?;
        b.wait_ready()?;
        let (client, server) = (a.pod("client")?, b.pod("server")?);
        let _server = server.serve()?;

        a.stop_agent()?;
        a.launch(&AgentOptions::secured().flag(&write_policy(&a)?))?;
        // The other node was there first, so it only warns, also after a restart.
        for name in ["before-restart", "after-restart"] {
            until("b warns", || b.weave(&["status"]), |status| status.contains("run without restrictions"))?;
            b.pod(name)?;
            b.stop_agent()?;
            b.launch(&AgentOptions::secured())?;
            b.wait_ready()?;
        }
        eventually("running containers work", || probe::ask_tcp(client.ns(), server.service()))?;

        b.stop_agent()?;
        b.launch(
            &AgentOptions::secured().flag(&format!("--policy-dir={}", b.create_policy_dir()?.display())),
        )?;
        wait_held(&b, "copy them to")?;
        write_policy(&b)?;
        b.wait_ready()?;
        b.pod("new")?;
        eventually("the policy applies", || Probe::tcp(client.ns(), server.service()).ensure_dropped())
    });
}
