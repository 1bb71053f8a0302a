//! What idle nodes behind NAT, behind a firewall and on TCP send and receive, and how soon their pods connect afterwards.
//!
//! `NODES` sets the size of the mesh, up to 80.
#![expect(clippy::print_stdout, reason = "the test shows its figures")]
#![expect(clippy::disallowed_methods, reason = "the developer chooses the size")]

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::host::UPLINK;
use weave_netns::proxy::TCP_PORT;
use weave_netns::site::{Nat, Site};
use weave_netns::wait::{ensure_at_most, pause, within};
use weave_netns::{AgentOptions, Pod, eventually, probe, run_in_lab};

const DEFAULT_NODES: u64 = 5;
/// The site with this index has no UDP.
const ON_TCP: usize = 0;
/// The routers forget a silent flow after this many seconds.
const NAT_SECONDS: u32 = 30;
/// It has two keep-alives of each link.
const MEASUREMENT: Duration = Duration::from_secs(50);
const FIRST_CONNECTION: Duration = Duration::from_secs(1);
/// Less than the interval of keep-alives, so the recovery must not wait for one.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the bytes of all Ethernet frames that a site's node has sent and received.
fn line_bytes(site: &Site) -> Result<u64> {
    let links: Value =
        serde_json::from_str(&site.node.ns()?.ip(&format!("-json -stats link show {UPLINK}"))?)?;
    ["rx", "tx"].iter().map(|way| links[0]["stats64"][way]["bytes"].as_u64().context("no counter")).sum()
}

/// Checks that no site exceeds this number of megabytes per day.
fn ensure_quiet(sites: &[Site], limit: u64) -> Result<()> {
    let before: Vec<_> = sites.iter().map(line_bytes).collect::<Result<_>>()?;
    pause(MEASUREMENT);
    let mut daily = Vec::new();
    for (site, before) in sites.iter().zip(before) {
        daily.push(((line_bytes(site)? - before) * 86_400 / MEASUREMENT.as_secs()).div_ceil(1_000_000));
    }
    println!("MB a day, the site on TCP first: {daily:?}");
    ensure!(daily.iter().all(|&used| used <= limit), "{daily:?} MB a day, and {limit} are allowed");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn timed_idle_sites_use_few_bytes_and_connect_at_once() {
    run_in_lab(|lab| {
        let nodes = std::env::var("NODES").map_or(Ok(DEFAULT_NODES), |nodes| nodes.parse())?;
        ensure!(nodes >= DEFAULT_NODES, "NODES must be at least {DEFAULT_NODES}");
        let hub = lab.host("hub")?;
        hub.launch(&AgentOptions::secured().flag("--encrypt").flag(&format!("--tcp-port={TCP_PORT}")))?;
        hub.wait_ready()?;
        let router = |number: u64| if number == 2 { Nat::FirewallOnly } else { Nat::Dropping };
        let sites: Vec<_> = (1..nodes)
            .map(|number| Site::new(lab, &format!("s{number}"), router(number)))
            .collect::<Result<_>>()?;
        sites[ON_TCP].block_udp()?;
        let mut pods = Vec::new();
        for site in &sites {
            site.set_idle_timeout(NAT_SECONDS)?;
            site.node.launch(&AgentOptions::joining(&hub.token()?))?;
            site.node.wait_ready()?;
            pods.push(site.node.pod(site.node.name())?);
        }
        let _servers: Vec<_> = pods.iter().take(4).map(Pod::serve).collect::<Result<_>>()?;
        let connect = |from: usize, to: usize| probe::ask_tcp(pods[from].ns(), pods[to].service()).map(drop);

        let limit = if nodes <= 10 { 20 } else { 30 };
        eventually("the sites become quiet", || ensure_quiet(&sites, limit))?;
        for site in &sites {
            let problems = &site.node.status(&[])?["problems"];
            ensure!(*problems == json!([]), "{}: {problems}", site.node.name());
        }
        for (from, to) in [(1, 2), (ON_TCP, 1), (sites.len() - 1, ON_TCP)] {
            let start = Instant::now();
            connect(from, to)?;
            println!("site {from} connected to site {to} in {:.1?}", start.elapsed());
            ensure_at_most(
                FIRST_CONNECTION,
                &format!("the connection from {from} to {to}"),
                start.elapsed(),
            )?;
        }

        sites[3].change_address()?;
        within(RECOVERY_TIMEOUT, "a site with a new address connects", || connect(3, 2))?;
        hub.kill_agent()?;
        hub.relaunch()?;
        hub.wait_ready()?;
        within(RECOVERY_TIMEOUT, "the restarted hub relays", || connect(1, ON_TCP))
    });
}
