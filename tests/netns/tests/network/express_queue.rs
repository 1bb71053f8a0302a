//! In encrypted tunnels, flows with small packets have a queue of their own.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::wait::pause;
use weave_netns::{Family, Pair, PathKind, eventually, in_both_families, probe};

/// The payload of small datagrams.
const SMALL: usize = 700;
const LARGE: usize = 1200;

/// Returns whether records of small datagrams use the express queue, the others, or both, while `send` runs.
fn express_use(pair: &Pair, send: impl Fn() -> Result<()>) -> Result<BTreeSet<bool>> {
    // The queue is the third byte of a record.
    let filter =
        |test| format!("udp dst port 6785 and len > {SMALL} and len < {} and udp[10] {test} 0", SMALL + 200);
    let node = pair.hosts[1].ns()?;
    let captures = [
        (true, Capture::inbound(&node, UPLINK, &filter("="))?),
        (false, Capture::inbound(&node, UPLINK, &filter("!="))?),
    ];
    eventually("a record arrives", || {
        send()?;
        captures.iter().any(|(_, capture)| !capture.lines().is_empty()).then_some(()).context("none")
    })?;
    let mut used = BTreeSet::new();
    for (is_express, capture) in captures {
        used.extend(capture.finish()?.first().map(|_| is_express));
    }
    Ok(used)
}

in_both_families!(flow_leaves_the_express_queue_with_a_large_packet_until_it_pauses);
fn flow_leaves_the_express_queue_with_a_large_packet_until_it_pauses(family: Family) {
    family.run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        let socket = pair.one.ns().enter(|| UdpSocket::bind((pair.one.ip(), 0)))??;
        let _receiver = pair.other.ns().enter(|| UdpSocket::bind((pair.other.ip(), 4000)))??;
        socket.connect((pair.other.ip(), 4000))?;
        let send = |len| socket.send(&vec![0; len]).map(drop).context("sending");
        let wait_use = |is_express: bool, send: &dyn Fn() -> Result<()>| {
            eventually(&format!("the express queue is used: {is_express}"), || {
                let used = express_use(&pair, send)?;
                ensure!(used == [is_express].into(), "{used:?}");
                Ok(())
            })
        };
        // A new device gets the program, whether that is loaded before or after it.
        let replace_device = || {
            pair.hosts[0].ns()?.ip("link del weave-tun")?;
            pair.wait_reachable("the new device carries packets")
        };
        replace_device()?;
        // The agents load their programs when a pod has traffic.
        (0..100).try_for_each(|_| send(1))?;
        wait_use(true, &|| send(SMALL))?;
        replace_device()?;
        wait_use(false, &|| {
            send(LARGE)?;
            // The two packets must not form one batch.
            pause(Duration::from_millis(5));
            send(SMALL)
        })?;
        wait_use(true, &|| {
            probe::send_udp(pair.one.ns(), (pair.other.ip(), 4000), &[0; LARGE])?;
            pause(Duration::from_millis(5));
            send(SMALL)
        })
    });
}
