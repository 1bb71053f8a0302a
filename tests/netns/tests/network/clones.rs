//! An agent with a copy of a running agent's store is refused, and the original is not disturbed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::wait::throughout;
use weave_netns::{AgentOptions, Host, HostOptions, eventually, probe, run_in_lab};

const REMEDY: &str =
    "to make the clone a new peer, stop its agent, remove its data directory and start it again";

#[test]
#[ignore = "needs root: make test"]
fn clone_is_refused_until_it_becomes_a_new_peer() {
    run_in_lab(|lab| {
        let host = |name: &str| lab.host_with(HostOptions::new(name).machine_id("the-same-machine"));
        let (third, original, clone) = (lab.host("third")?, host("original")?, host("clone")?);
        third.launch(&AgentOptions::founder(2, &[&original]))?;
        original.launch(&AgentOptions::founder(2, &[&third]))?;
        original.wait_ready()?;
        original.stop_agent()?;
        clone.clone_disk(&original)?;
        original.relaunch()?;
        original.wait_connected(&[&third])?;
        let (near, far) = (third.pod("near")?, original.pod("far")?);
        let _server = far.serve()?;
        let reach = || probe::reach(near.ns(), far.service(), "far").map(drop);
        eventually("the pods connect", reach)?;
        let lost_links = || third.log().matches("is down").count();
        let before = lost_links();

        // The clone's UID is first equal to the original's, then larger.
        for (round, target) in [&third, &third, &original].into_iter().enumerate() {
            clone.launch(&AgentOptions::founder(2, &[target]))?;
            eventually("the clone shows the remedy", || ensure_refused(&clone, &original))?;
            let error =
                format!("{:#}", clone.pod(&format!("no{round}")).err().context("a pod has an address")?);
            ensure!(error.contains(REMEDY) && error.contains("\"code\":11"), "not code 11: {error}");
            throughout(Duration::from_secs(1), "the original's pod is reachable", reach)?;
            original.pod(&format!("pod{round}"))?;
            clone.stop_agent()?;
        }
        ensure!(lost_links() == before, "the original has lost its link: {}", third.log());

        clone.wipe()?;
        clone.launch(&AgentOptions::with_peers(&[&third]))?;
        clone.wait_connected(&[&third, &original])?;
        let own = clone.pod("own")?;
        eventually("the new peer's pod connects", || probe::reach(own.ns(), far.service(), "far")).map(drop)
    });
}

fn ensure_refused(clone: &Host, original: &Host) -> Result<()> {
    let expected = format!("{REMEDY} (the original is at {})", original.address());
    for text in [clone.try_weave(&["status"])?.stdout, clone.log()] {
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(words.contains(&expected), "{text}");
    }
    Ok(())
}
