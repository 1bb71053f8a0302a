//! `kubectl weave change-secret`, with a Node that is down and an outside machine.

use std::fs;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use weave_k8s::Cluster;
use weave_k8s::agents::join_from_outside;
use weave_netns::wait::deadline;
use weave_netns::{Host, Lab};

pub(crate) fn join_machine(lab: &Lab, cluster: &Cluster) -> Result<Arc<Host>> {
    let machine = lab.host("machine")?;
    join_from_outside(&machine, &cluster.weave("node1", &["token"])?)?;
    machine.wait_ready()?;
    Ok(machine)
}

/// Runs the plugin, which must end with this exit status. Returns all that it prints.
fn plugin(cluster: &Cluster, arguments: &str, status: i32) -> Result<String> {
    let words: Vec<_> = ["weave", "--on=node1"].into_iter().chain(arguments.split(' ')).collect();
    let finished = cluster.kubectl().finish(&words)?;
    ensure!(finished.code == Some(status), "{arguments}: {finished:?}");
    Ok(finished.output())
}

pub(crate) fn change_while_node2_is_down(cluster: &Cluster, machine: &Host) -> Result<()> {
    let kubectl = cluster.kubectl();
    let stored = || {
        kubectl.run(&[
            "get",
            "-n",
            "kube-system",
            "secret",
            "weave-net-secret",
            "-o=go-template={{base64decode .data.secrets}}",
        ])
    };
    let old = stored()?;
    let mut printed = plugin(cluster, "change-secret --timeout=1", 4)?;
    ensure!(printed.contains("node2: no answer") && stored()? == old, "{printed}");

    let mut lists = Vec::new();
    for _ in 1..=3 {
        plugin(
            cluster,
            &format!("change-secret --without=node2 --wait-only --timeout={}", deadline().as_secs()),
            0,
        )?;
        let stopped = plugin(cluster, "change-secret --without=node2 --timeout=1", 4)?;
        lists.push(stored()?);
        printed += &stopped;
        // Follow the printed advice, without ssh.
        let (read_list, _) = printed.lines().find_map(|line| line.split_once("| ssh")).context(stopped)?;
        let copy = kubectl.script(&machine.data_dir(), &format!("{read_list} > cluster-secret"));
        kubectl.netns().succeed(copy, "")?;
    }
    printed +=
        &plugin(cluster, &format!("change-secret --without=node2 --timeout={}", deadline().as_secs()), 0)?;
    ensure!(printed.contains("3 of 4 agents refuse the old secret"), "{printed}");
    let new = fs::read_to_string(machine.data_dir().join("cluster-secret"))?;
    ensure!(new != old && stored()? == new, "the secret is not the new one");
    ensure!(lists[..2] == [format!("{old}{new}"), format!("{new}{old}")], "{lists:?}");
    ensure!(!printed.contains(old.trim()) && !printed.contains(new.trim()), "a secret is shown: {printed}");
    Ok(())
}

/// Also checks that the commands of a locked mesh name their counterparts in Kubernetes.
pub(crate) fn check_all_agents_have_it(cluster: &Cluster, machine: &Host) -> Result<()> {
    let printed =
        plugin(cluster, &format!("change-secret --wait-only --timeout={}", deadline().as_secs()), 0)?;
    ensure!(printed.contains("4 of 4 agents"), "{printed}");
    for (command, advice) in [
        ("invite", "kubectl weave token"),
        ("revoke node3", "kubectl weave change-secret"),
        ("lock", "Kubernetes"),
        ("set multicast=true", "DaemonSet"),
        ("policy apply policies", "kubectl apply"),
    ] {
        let printed = plugin(cluster, command, 1)?;
        ensure!(printed.contains(advice), "{command}: {printed}");
    }
    machine.reset().map(drop)
}
