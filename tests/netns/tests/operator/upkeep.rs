//! Agents stop and start quickly, and work on nodes with common faults: a full or read-only disk, or a conflicting route.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::api_server::ApiServer;
use weave_netns::disk::Disk;
use weave_netns::probe::Probe;
use weave_netns::wait::ensure_at_most;
use weave_netns::{AgentOptions, Host, eventually, probe, run_in_lab};

use crate::missing_policies::write_policy;

/// An unused address of the underlay. Connections to it time out.
const UNUSED: &str = "172.30.0.250";

const SECRET: &str = "Jm0yq6wq1i2N8bS4rT7cXk3vZ5pL9dQf";

#[test]
#[ignore = "needs root: make test"]
fn timed_agent_stops_within_a_second_and_closes_its_store() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        other.launch(&AgentOptions::founder(2, &[&one]))?;
        let mut options = AgentOptions::founder(2, &[&other]);
        options.peers.push(UNUSED.to_owned());
        one.launch(&options)?;
        let starting =
            |one: &Host| eventually("the agent responds", || one.weave(&["status", "peers"]).map(drop));
        let states: [(&str, &dyn Fn() -> Result<()>); 3] = [
            ("connected", &|| one.wait_connected(&[&other])),
            ("starting", &|| starting(&one)),
            ("ready", &|| one.wait_ready()),
        ];
        for (state, wait) in states {
            wait()?;
            let start = Instant::now();
            one.stop_agent()?;
            ensure_at_most(Duration::from_secs(1), &format!("the stop of a {state} agent"), start.elapsed())?;
            one.relaunch()?;
        }
        one.wait_ready()?;
        ensure!(!one.log().contains("not closed properly"), "the store was not closed:\n{}", one.log());
        Ok(())
    });
}

/// Waits until `weave status` shows this text.
fn wait_status(host: &Host, text: &str) -> Result<()> {
    eventually(text, || {
        let status = host.weave(&["status"])?;
        ensure!(status.contains(text), "{status}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn node_works_before_its_metrics_and_status_can_listen() {
    run_in_lab(|lab| {
        let host = lab.host("one")?;
        let other_program = probe::Server::start(&*host.ns()?, "other", 9100)?;
        // As after a reboot, the node gets this address only from its agent.
        let flags = ["--metrics-addr=10.32.0.1:6782", "--http-addr=127.0.0.1:9100"];
        host.launch(&AgentOptions::founder(1, &[]).flags(&flags))?;
        host.wait_ready()?;
        host.pod("pod")?;
        let get = |url: &str| host.ns()?.run(&format!("curl -fsS --noproxy * {url}"));
        eventually("the metrics are served", || get("http://10.32.0.1:6782/metrics"))?;

        wait_status(&host, "cannot listen on 127.0.0.1:9100")?;
        drop(other_program);
        eventually("the status is served", || get("http://127.0.0.1:9100/status"))?;
        eventually("the warning ends", || {
            let status = host.weave(&["status"])?;
            ensure!(!status.contains("cannot listen"), "{status}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn node_without_its_http_addresses_restarts_for_new_settings() {
    run_in_lab(|lab| {
        let (admin, site) = (lab.host("admin")?, lab.host("site")?);
        let missing = ["--metrics-addr=192.0.2.77:6782", "--http-addr=192.0.2.77:6784"];
        admin.found_locked(&["--encrypt=false"])?;
        site.join(&admin.invite(&[])?, &missing)?;
        site.wait_path_alive(&admin, "fastdp")?;

        admin.weave(&["set", "encrypt=true"])?;
        eventually("the site has the new setting", || {
            let settings: Value = serde_json::from_str(&site.weave(&["settings", "--json"])?)?;
            ensure!(settings["encrypt"]["value"] == "true", "{}", settings["encrypt"]);
            Ok(())
        })?;
        site.wait_path_alive(&admin, "sleeve")?;
        wait_status(&site, "cannot listen on 192.0.2.77:6782")?;

        let new = lab.host("new")?;
        let data_dir = format!("--data-dir={}", new.data_dir().display());
        let check = new.try_weave(&[&["launch", "--check", "--locked", &data_dir][..], &missing].concat())?;
        ensure!(check.code == Some(6) && check.output().contains("will serve its metrics once"), "{check:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn kubernetes_node_works_before_its_metrics_can_listen() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("one")?);
        let options = AgentOptions { flags: api.add_node(&host)?, ..AgentOptions::default() }.secret(SECRET);
        host.launch(&options.flags(&["--metrics-addr=192.0.2.77:6782", "--handover"]))?;
        host.wait_ready()?;
        api.start_pod(&host, "pod")?;
        wait_status(&host, "cannot listen on 192.0.2.77:6782")?;

        // The missing address does not hold up an upgrade.
        let old = host.launch_successor(&[])?.context("no agent ran")?;
        eventually("the successor serves the node", || host.probe_startup())?;
        old.stop()?;

        host.ns()?.ip("address add 192.0.2.77/32 dev lo")?;
        let scrape = || host.ns()?.run("curl -fsS --noproxy * http://192.0.2.77:6782/metrics");
        eventually("the metrics are served", scrape).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn container_scrapes_a_mesh_address_only_after_expose() {
    run_in_lab(|lab| {
        let (site, hub) = (lab.host("site")?, lab.host("hub")?);
        let metrics: SocketAddr = "10.32.0.1:6782".parse()?;
        site.found_locked(&[&format!("--metrics-addr={metrics}")])?;
        hub.join(&site.invite(&[])?, &[])?;
        let prometheus = hub.pod("prometheus")?;
        let scrape = format!("curl -fsS -m 5 --noproxy * http://{metrics}/metrics");
        eventually("a node scrapes the site", || hub.ns()?.run(&scrape))?;

        let ping = Probe::ping(prometheus.ns(), metrics.ip());
        eventually("the container reaches the site", || ping.reply())?;
        ensure!(prometheus.ns().run(&scrape.replace("-m 5", "-m 1")).is_err(), "the metrics are open");
        wait_status(&site, "Refused")?;
        site.weave(&["expose"])?;
        eventually("the container scrapes the site", || prometheus.ns().run(&scrape)).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn full_disk_prevents_only_new_pods() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        let disk = Disk::mount(one.data_dir())?;
        for (host, peer) in [(&one, &other), (&other, &one)] {
            // The agent itself forwards encrypted packets.
            host.launch(&AgentOptions::founder(2, &[peer]).secret(SECRET).flag("--encrypt"))?;
        }
        one.wait_ready()?;
        other.wait_ready()?;
        let (pod, there) = (one.pod("pod")?, other.pod("there")?);
        let check = || eventually("the pods connect", || probe::ping(pod.ns(), there.address()));
        check()?;
        disk.fill();
        let error = (0..20).find_map(|number| one.pod(&format!("refused{number}")).err());
        let error = format!("{:#}", error.context("20 pods started on a full disk")?);
        ensure!(error.contains("No space left"), "{error}");
        one.wait_not_ready("No space left")?;
        check()?;
        one.stop_agent()?;
        one.relaunch()?;
        one.wait_connected(&[&other]).context("after a restart on the full disk")?;
        check()?;
        disk.free()?;
        one.wait_ready()?;
        eventually("a new pod starts", || one.pod("new").map(drop))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_starts_on_a_read_only_disk_with_its_state() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        let disk = Disk::mount(one.data_dir())?;
        for (host, peer) in [(&one, &other), (&other, &one)] {
            host.launch(&AgentOptions::founder(2, &[peer]).secret(SECRET).flag("--encrypt"))?;
        }
        one.wait_ready()?;
        other.wait_ready()?;
        let (pod, there) = (one.pod("pod")?, other.pod("there")?);
        let check = || eventually("the pods connect", || probe::ping(pod.ns(), there.address()));
        check()?;
        one.stop_agent()?;
        disk.fail()?;
        one.relaunch()?;
        one.wait_not_ready("Read-only file system").context("after a restart on the read-only disk")?;
        check()?;
        let error = one.pod("refused").err().context("a pod has an address that is not on the disk")?;
        ensure!(format!("{error:#}").contains("Read-only file system"), "{error:#}");
        disk.remount("rw")?;
        one.wait_ready()?;
        eventually("a new pod starts", || one.pod("new").map(drop))?;
        one.stop_agent()?;
        one.relaunch()?;
        one.wait_ready()?;
        check()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn status_names_damaged_files_and_reset_removes_all_files() {
    const FILES: [&str; 6] = [
        "dns-names.json",
        "expected-options.json",
        "ipv6-ranges",
        "network-policies.json",
        "peer-labels.json",
        "policy-dir.json",
    ];
    run_in_lab(|lab| {
        let host = lab.host("one")?;
        let policy_dir = write_policy(&host)?;
        std::fs::create_dir_all(host.data_dir())?;
        for name in FILES {
            std::fs::write(host.data_dir().join(name), "damaged")?;
        }
        host.launch(&AgentOptions::founder(1, &[]).flag(&policy_dir))?;
        host.wait_ready()?;
        FILES.iter().try_for_each(|name| wait_status(&host, name))?;
        eventually("the damaged files are replaced", || {
            for name in FILES {
                ensure!(
                    std::fs::read(host.data_dir().join(name)).unwrap_or_default() != b"damaged",
                    "{name}"
                );
            }
            Ok(())
        })?;
        let output = host.reset()?;
        ensure!(!host.data_dir().exists(), "{output}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn reset_of_a_stopped_node_says_how_to_free_its_addresses() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["stays", "leaves"])?;
        hosts[1].stop_agent()?;
        let output = hosts[1].reset()?;
        let advice =
            output.split('`').find_map(|part| part.strip_prefix("weave ")).context(output.clone())?;
        let confirmed = Vec::from_iter(advice.split(' ').chain(["--yes"]));
        eventually("the advice works", || hosts[0].weave(&confirmed))?;
        eventually("one peer owns all addresses", || {
            let owners = hosts[0].weave(&["status", "ipam"])?;
            ensure!(owners.contains("100.0%"), "{owners}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn route_that_overlaps_the_range_is_reported_while_it_exists() {
    run_in_lab(|lab| {
        let one = lab.host("one")?;
        one.launch(&AgentOptions::default())?;
        one.wait_ready()?;
        let node = one.ns()?;
        node.ip("link add vpn0 type veth peer name vpn1")?;
        node.ip("link set vpn1 up")?;
        node.ip("link set vpn0 up")?;
        node.ip("route add 10.0.0.0/8 dev vpn0")?;
        wait_status(&one, "10.0.0.0/8 on device vpn0 overlaps the range")?;
        one.stop_agent()?;
        one.relaunch()?;
        one.wait_ready().context("after a restart with the route")?;
        wait_status(&one, "10.0.0.0/8 on device vpn0 overlaps the range")?;
        node.ip("route add 10.40.0.0/16 dev vpn0")?;
        wait_status(&one, "10.40.0.0/16 on device vpn0 takes packets for pods")?;
        // As Docker creates it for a network whose subnet is inside the pod CIDR.
        node.ip("link add br-0123456789ab up type bridge")?;
        node.ip("address add 10.42.42.1/24 dev br-0123456789ab")?;
        wait_status(&one, "are cut off: create Docker's network 0123456789ab again")?;
        node.ip("link del vpn0")?;
        eventually("the routes are gone from the status", || {
            let status = one.weave(&["status"])?;
            ensure!(!status.contains("vpn0"), "{status}");
            Ok(())
        })
    });
}
