//! A control connection finds its peer at the address that a tunnel has learned.

use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::host::UPLINK;
use weave_netns::probe::Flow;
use weave_netns::{Host, Pair, PathKind, eventually, run_in_lab};

const INTERVAL: Duration = Duration::from_millis(20);

fn renumber(host: &Host, address: &str) -> Result<()> {
    let old = host.address();
    host.ns()?
        .ip_batch(&format!("address delete {old}/24 dev {UPLINK}\naddress add {address}/24 dev {UPLINK}\n"))
        .map(drop)
}

fn wait_for_link(host: &Host, is_expected: bool) -> Result<()> {
    eventually("the control connection changes", || {
        let connections = host.weave(&["status", "connections"])?;
        ensure!(connections.contains("established") == is_expected, "{connections}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn nodes_that_both_move_without_a_link_connect_again() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        // A tunnel learns an address from the packets of the node that has moved, so both must send.
        let _there = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let _back = Flow::udp(pair.other.ns(), pair.one.service(), INTERVAL)?;
        lab.add_rules("control", "udp dport 6783 drop")?;
        for (moving, address) in [(0, "172.30.0.201"), (1, "172.30.0.202")] {
            renumber(&pair.hosts[moving], address)?;
            pair.wait_reachable(&format!("the tunnel follows to {address}"))?;
        }
        for host in &pair.hosts {
            wait_for_link(host, false)?;
        }
        lab.remove_rules("control")?;
        wait_for_link(&pair.hosts[0], true)?;
        pair.wait_reachable("the pods connect at the new addresses")
    });
}
