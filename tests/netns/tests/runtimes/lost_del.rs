//! The agent frees the address of a pod whose DEL never arrives, and only of such a pod.

use anyhow::{Result, ensure};
use weave_netns::{Host, Pod, probe, run_in_lab};

/// Waits until exactly these pods have addresses.
fn wait_only(host: &Host, pods: &[&Pod]) -> Result<()> {
    let expected = pods.iter().map(|pod| (pod.container().to_owned(), pod.address().to_string()));
    host.wait_allocations(&expected.collect())
}

#[test]
#[ignore = "needs root: make test"]
fn address_is_freed_only_when_its_veth_is_gone() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let node = host.ns()?;
        let (running, relabelled, ended) =
            (host.pod("running")?, host.pod("relabelled")?, host.pod("ended")?);
        node.ip(&format!("link set {} alias other", relabelled.host_interface()?))?;
        wait_only(&host, &[&running, &relabelled, &ended])?;

        drop(ended);
        wait_only(&host, &[&running, &relabelled])?;
        for pod in [&running, &relabelled] {
            probe::ping(&node, pod.address())?;
        }
        Ok(())
    });
}

/// An ADD stores the address while it creates the veth pair. The search for ended containers runs every second
/// while the node has a container of `weave attach`.
#[test]
#[ignore = "needs root: make test"]
fn starting_pods_keep_their_addresses_during_the_cleanup() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (node, attached) = (host.ns()?, host.bare_pod("attached")?);
        host.weave(&["attach", &attached.path().to_string_lossy()])?;
        let mut running = Vec::new();
        for turn in 0..40 {
            running.push(host.pod(&format!("running{turn}"))?);
            drop(host.pod("ended")?);
        }

        drop(attached);
        wait_only(&host, &running.iter().collect::<Vec<_>>())?;
        running.iter().try_for_each(|pod| probe::ping(&node, pod.address()))?;
        let problems = host.status(&[])?["warnings"].to_string();
        ensure!(!problems.contains("cannot free"), "{problems}");
        Ok(())
    });
}
