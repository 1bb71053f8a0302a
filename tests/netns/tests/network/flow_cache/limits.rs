//! Limits hold with the flow cache: those of the plugin `bandwidth`, and the cache's own.

use std::time::Instant;

use serde_json::json;
use weave_netns::cni::{self, Call};
use weave_netns::wait::deadline;

use super::*;

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn streams_stay_below_the_rates_of_the_plugin_bandwidth() {
    const BITS_PER_SECOND: usize = 16 << 20;
    const SECONDS: usize = 4;
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let a = &pair.hosts[0];
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        pair.hosts.iter().try_for_each(|host| wait_cached(host, &flow))?;
        drop(flow);
        for direction in ["ingress", "egress"] {
            let pod = a.pod(direction)?;
            let conf = json!({
                "cniVersion": "1.0.0", "name": cni::NETWORK, "type": "bandwidth", "prevResult": pod.result(),
                format!("{direction}Rate"): BITS_PER_SECOND, format!("{direction}Burst"): BITS_PER_SECOND / 8,
            });
            Call::new(&lab.settings().plugins.join("bandwidth"), "ADD", pod.ns(), &conf)
                .succeed(&*a.ns()?)?;
            let start = Instant::now();
            probe::transfer(pod.ns(), pair.other.service(), SECONDS * BITS_PER_SECOND / 8)?;
            // A busy machine only makes it longer.
            let seconds = start.elapsed().as_secs_f64();
            ensure!(
                seconds > 0.9 * SECONDS as f64,
                "with a limit of {direction}, the stream took {seconds} s"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_too_many_busy_flows_lose_no_packet_and_are_reported() {
    const FLOWS: usize = 400;
    run_in_lab(|lab| {
        let pair = pair(lab)?;
        let to = SocketAddr::new(pair.other.ip(), BACKEND_PORT);
        let receiver = pair.other.ns().enter(|| UdpSocket::bind(to))??;
        receiver.set_read_timeout(Some(deadline()))?;
        let open = || (0..FLOWS).map(|_| UdpSocket::bind("0.0.0.0:0")).collect::<Result<Vec<_>, _>>();
        // If a packet is lost, the receiver waits for the whole deadline, and no further attempt follows.
        eventually("the status names the limit", || {
            for sender in pair.one.ns().enter(open)??.iter().cycle().take(100 * FLOWS) {
                sender.send_to(&[0], to).and_then(|_| receiver.recv(&mut [0]))?;
            }
            let shown = pair.hosts[0].weave(&["status"])?;
            ensure!(shown.contains("too many busy flows"), "{shown}");
            Ok(())
        })
    });
}
