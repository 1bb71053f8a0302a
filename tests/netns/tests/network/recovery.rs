//! The steps of docs/tasks/recover.md work as written.

use anyhow::{Result, ensure};
use weave_netns::{AgentOptions, Host, eventually, probe, run_in_lab};

fn owners(host: &Host) -> Result<usize> {
    Ok(host.status(&["ipam"])?["shares"].as_array().map_or(0, Vec::len))
}

fn wait_alone(host: &Host) -> Result<()> {
    eventually("the others are out of reach", || {
        let shares = &host.status(&["ipam"])?["shares"];
        let reachable = shares.as_array().into_iter().flatten().filter(|share| share["reachable"] == true);
        ensure!(reachable.count() == 1, "{shares}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn one_survivor_removes_the_rest_and_they_return_as_new_peers() {
    run_in_lab(|lab| {
        let hosts =
            lab.mesh_with(&["a", "b", "c", "d"], |options| options.flag("--ipalloc-range=10.42.0.0/28"))?;
        let (survivor, others) = (&hosts[0], &hosts[1..]);
        let names: Vec<_> =
            others.iter().map(|host| Ok(host.status(&[])?["name"].clone())).collect::<Result<_>>()?;
        others.iter().try_for_each(|host| host.stop_agent().map(drop))?;
        wait_alone(survivor)?;

        survivor.weave(&["rmpeer", "--yes", "--force", "b", "c", "d"])?;

        ensure!(owners(survivor)? == 1);
        // More than its first share holds.
        let pods: Vec<_> =
            (0..8).map(|number| survivor.pod(&format!("pod{number}"))).collect::<Result<_>>()?;
        let allocations = survivor.allocations()?;
        others.iter().try_for_each(|host| host.relaunch())?;
        for (host, old) in others.iter().zip(names) {
            eventually("the node is a new peer", || {
                let status = host.status(&[])?;
                ensure!(status["name"] != old && status["ipam"]["allocations"][0].is_object(), "{status}");
                Ok(())
            })?;
        }
        ensure!(survivor.allocations()? == allocations, "{}", survivor.weave(&["ps"])?);
        let (new, _server) = (others[0].pod("new")?, pods[7].serve()?);
        eventually("the pods connect", || probe::reach(new.ns(), pods[7].service(), "pod7")).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn reset_hands_the_addresses_over() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let _pod = hosts[1].pod("pod")?;

        let output = hosts[1].reset()?;

        ensure!(output.contains("524288 IPs handed over") && !output.contains("rmpeer"), "{output}");
        ensure!(owners(&hosts[0])? == 1);
        eventually("the peer has left", || {
            let peers = hosts[0].weave(&["status", "peers"])?;
            ensure!(peers.contains("(b) - has left"), "{peers}");
            Ok(())
        })?;
        let problems = hosts[0].status(&[])?["problems"].to_string();
        ensure!(
            !problems.contains("unreachable_peers") && !problems.contains("failed_connections"),
            "{problems}"
        );
        hosts[0].weave(&["check"]).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn restored_disk_gives_out_nothing_that_it_gave_away() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flag("--ipalloc-range=10.42.0.0/28"))?;
        let (restored, other, backup) = (&hosts[0], &hosts[1], lab.host("backup")?);
        restored.stop_agent()?;
        backup.clone_disk(restored)?;
        restored.relaunch()?;
        restored.wait_connected(&[other])?;
        // The range has 14 addresses, and each node uses one itself.
        let _pods: Vec<_> =
            (0..10).map(|number| other.pod(&format!("pod{number}"))).collect::<Result<_>>()?;
        restored.stop_agent()?;
        restored.wipe()?;
        restored.clone_disk(&backup)?;

        restored.launch(&AgentOptions::founder(2, &[other]).flag("--ipalloc-range=10.42.0.0/28"))?;
        restored.wait_ready()?;
        let last = [restored.pod("one")?, restored.pod("two")?].map(|pod| pod.address().to_string());

        let taken = other.allocations()?;
        ensure!(taken.len() == 10 && !taken.values().any(|it| last.contains(it)), "{taken:?}");
        Ok(())
    });
}
