//! Tests that a cluster has only one mesh when its nodes are replaced: with a real API server but without kubelets.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_k8s::agents::{Agents, RECLAIM_AFTER, condition, peer_name};
use weave_k8s::cluster::manifest;
use weave_k8s::wait::eventually;
use weave_netns::wait::throughout;
use weave_netns::{Host, probe, run_in_lab};

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn new_pool_takes_over_at_once_and_a_later_blocked_node_waits() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["founder", "pool1", "pool2", "blocked"])?;
        let [founder, pool1, pool2, blocked] = [0, 1, 2, 3].map(|index| &*cluster.hosts[index]);
        let kubectl = cluster.plane.kubectl()?;
        cluster.create_node(0)?;
        cluster.launch(0)?;
        cluster.wait_ready(founder, 1)?;
        founder.power_off()?;
        kubectl.run(&["delete", "node", "founder"])?;

        // These agents have the default grace period, which is longer than the deadline of a wait.
        for index in [1, 2] {
            cluster.create_node(index)?;
            cluster.hosts[index].launch(&cluster.options_with_grace(index, "600")?)?;
        }
        cluster.wait_ready(pool1, 2)?;
        cluster.wait_ready(pool2, 2)?;
        let pod = pool1.pod("old")?;

        lab.cut(&[blocked], &[pool1, pool2])?;
        cluster.create_node(3)?;
        cluster.launch(3)?;
        eventually("the Node names the other Nodes and the port", || {
            let node = kubectl.get(&["node", "blocked"])?;
            let ready = condition(&node, "WeaveReady").context("no WeaveReady")?;
            ensure!(ready == ("False".to_owned(), "WeaveUnreachableNodes".to_owned()), "{ready:?}");
            let conditions = node["status"]["conditions"].to_string();
            ensure!(conditions.contains("pool1, pool2") && conditions.contains("UDP 6783"), "{conditions}");
            let shares = blocked.weave(&["status", "ipam"])?;
            ensure!(shares.contains("Node deleted"), "{shares}");
            Ok(())
        })?;
        throughout(
            Duration::from_secs(RECLAIM_AFTER.parse()?),
            "the blocked node gives out no address",
            || {
                ensure!(blocked.status(&[])?["ipam"]["ready"] == false, "it has taken the range");
                Ok(())
            },
        )?;
        lab.heal()?;
        cluster.wait_ready(blocked, 3)?;
        let new = blocked.pod("new")?;
        eventually("the pods reach each other", || probe::ping(new.ns(), pod.address()))
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn reset_node_joins_the_mesh_of_its_new_cluster_when_its_pods_are_gone() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["worker", "fresh"])?;
        let [worker, fresh] = [0, 1].map(|index| &*cluster.hosts[index]);
        cluster.create_node(0)?;
        cluster.launch(0)?;
        cluster.wait_ready(worker, 1)?;
        let (former, pod) = (peer_name(worker)?, worker.pod("left-behind")?);
        worker.stop_agent()?;

        // A new cluster has neither the Node nor the contents of the two objects.
        let kubectl = cluster.plane.kubectl()?;
        kubectl.run(&["delete", "node", "worker"])?;
        kubectl.run(&[
            "-n",
            "kube-system",
            "delete",
            "secret/weave-net-secret",
            "configmap/weave-net-universe",
        ])?;
        kubectl.apply(&manifest()?)?;
        cluster.create_node(1)?;
        cluster.launch(1)?;
        cluster.wait_ready(fresh, 1)?;

        cluster.create_node(0)?;
        cluster.launch(0)?;
        wait_for_refusal(worker)?;
        // The Node names the peer by now. That must not make it a member at its next start.
        eventually("the peer is registered", || {
            let peer = cluster.annotation("worker", "weave-net/peer")?;
            ensure!(peer.as_ref() == Some(&former), "{peer:?}");
            Ok(())
        })?;
        worker.stop_agent()?;
        worker.relaunch()?;
        wait_for_refusal(worker)?;
        ensure!(cluster.annotation("worker", "weave-net/universe")?.is_none(), "the Node names a universe");

        pod.detach(worker)?;
        cluster.wait_ready(worker, 2)?;
        ensure!(peer_name(worker)? != former, "it is still the former peer");
        ensure!(
            fresh.status(&[])?["ipam"]["universe"] == worker.status(&[])?["ipam"]["universe"],
            "two universes"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn reset_node_joins_a_cluster_with_another_range() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["worker"])?;
        let worker = &*cluster.hosts[0];
        cluster.launch_all()?;
        worker.stop_agent()?;
        let kubectl = cluster.plane.kubectl()?;
        kubectl.run(&["delete", "node", "worker"])?;
        kubectl.run(&["-n", "kube-system", "delete", "configmap", "weave-net-universe"])?;
        kubectl.apply(&manifest()?)?;

        cluster.create_node(0)?;
        worker.launch(&cluster.options(0)?.range("10.48.0.0/16"))?;
        cluster.wait_ready(worker, 1)?;
        ensure!(worker.status(&[])?["ipam"]["range"] == json!("10.48.0.0/16"), "it has the old range");
        Ok(())
    });
}

fn wait_for_refusal(host: &Host) -> Result<()> {
    eventually("the status names the other cluster", || {
        let reasons = host.status(&[])?["waiting_for"].to_string();
        ensure!(reasons.contains("come from another cluster"), "{reasons}");
        Ok(())
    })
}
