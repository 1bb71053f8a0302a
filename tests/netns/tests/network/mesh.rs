//! Agents form a mesh and share the range. They refuse peers with other settings, and name the reason.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::lab::others;
use weave_netns::probe::{self, Probe, Server};
use weave_netns::wait::{deadline, pause, throughout, within};
use weave_netns::{AgentOptions, Host, HostOptions, Lab, Pod, eventually, run_in_lab};

#[test]
#[ignore = "needs root: make test"]
fn founders_wait_for_each_other_and_report_it() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?, lab.host("b")?, lab.host("c")?];
        let options = |others: &[&Host]| AgentOptions::founder(3, others);
        hosts[0].launch(&options(&[&hosts[1], &hosts[2]]))?;
        eventually("the first founder waits", || ensure_waiting(&hosts[0]))?;
        let error = hosts[0].pod("early").err().context("a pod has an address before the first split")?;
        let error = format!("{error:#}");
        ensure!(error.contains('3'), "the error does not name the number of founders: {error}");
        hosts[1].launch(&options(&[&hosts[0], &hosts[2]]))?;
        hosts[1].wait_linked(&[&hosts[0]])?;
        throughout(Duration::from_secs(2), "two of three founders wait", || ensure_waiting(&hosts[1]))?;
        hosts[2].launch(&options(&[&hosts[0], &hosts[1]]))?;
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        one_universe(&[&hosts[0], &hosts[1], &hosts[2]])?;
        equal_shares(&hosts[0], 3)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn seeds_split_the_range_without_contact_and_observers_get_shares() {
    run_in_lab(|lab| {
        let (one, other, late) = (lab.host("one")?, lab.host("other")?, lab.host("late")?);
        let options = |init: &str, peer: &Host| AgentOptions {
            init: Some(init.to_owned()),
            ..AgentOptions::with_peers(&[peer])
        };
        // The list of seeds needs the peers' names, which exist after the first start.
        let mut names = Vec::new();
        for (host, peer) in [(&one, &other), (&other, &one)] {
            host.launch(&options("observer", peer))?;
            eventually("an observer waits", || ensure_waiting(host))?;
            throughout(Duration::from_secs(2), "an observer does not split the range", || {
                ensure_waiting(host)
            })?;
            names.push(host.status(&[])?["name"].as_str().context("no name")?.to_owned());
            host.stop_agent()?;
        }
        let seeds = format!("seed={}", names.join(","));
        // The first seed has addresses before the second starts.
        one.launch(&options(&seeds, &other))?;
        one.wait_ready()?;
        other.launch(&options(&seeds, &one))?;
        other.wait_ready()?;
        equal_shares(&one, 2)?;
        late.launch(&options("observer", &one))?;
        late.wait_ready()?;
        one_universe(&[&one, &other, &late])?;
        let (pod, far) = (late.pod("pod")?, other.pod("far")?);
        let _server = far.serve()?;
        eventually("the observer's pod is part of the network", || {
            probe::reach(pod.ns(), far.service(), "far")
        })?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_eight_nodes_that_join_in_sequence_get_similar_shares() {
    run_in_lab(|lab| {
        let first = lab.host("n1")?;
        first.launch(&AgentOptions::default())?;
        first.wait_ready()?;
        let mut hosts = vec![first];
        for number in 2..=8 {
            let joiner = lab.host(&format!("n{number}"))?;
            joiner.launch(&AgentOptions::with_peers(&[&hosts[0]]))?;
            joiner.wait_ready()?;
            hosts.push(joiner);
        }
        let pods: Vec<Pod> = hosts.iter().map(|host| host.pod("pod")).collect::<Result<_>>()?;
        let _servers: Vec<Server> = pods.iter().map(Pod::serve).collect::<Result<_>>()?;
        for (from, to) in pods.iter().flat_map(|from| pods.iter().map(move |to| (from, to))) {
            eventually("every pod reaches every pod", || {
                probe::reach(from.ns(), to.service(), to.name()).with_context(|| {
                    format!(
                        "{} ({}) to {} ({})",
                        from.container(),
                        from.address(),
                        to.container(),
                        to.address()
                    )
                })
            })?;
        }
        one_universe(&hosts.iter().map(AsRef::as_ref).collect::<Vec<_>>())?;
        eventually("no share is more than twice another", || {
            let shares = shares(&hosts[0])?;
            let (min, max) = (shares.iter().min().context("none")?, shares.iter().max().context("none")?);
            ensure!(shares.len() == 8 && *max <= 2 * min, "the shares are {shares:?}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_peers_with_different_secrets_refuse_each_other() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        one.launch(&AgentOptions::founder(2, &[&other]).secret("correct horse battery staple 1"))?;
        other.launch(&AgentOptions::founder(2, &[&one]).secret("another secret altogether 2"))?;
        for (host, peer) in [(&one, &other), (&other, &one)] {
            wait_refused(host, peer, "secret")?;
        }
        let capture = Capture::start(&*one.ns()?, UPLINK, "udp port 6783")?;
        throughout(Duration::from_secs(5), "no connection is established", || ensure_not_connected(&one))?;
        let packets = capture.finish()?.len();
        ensure!(packets < 500, "{packets} packets in 5 s between peers that refuse each other");
        other.stop_agent()?;
        other.launch(&AgentOptions::founder(2, &[&one]).secret("correct horse battery staple 1"))?;
        one.wait_ready()?;
        other.wait_ready()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn peers_with_different_ranges_refuse_each_other() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        one.launch(&AgentOptions::founder(2, &[&other]).range("10.32.0.0/16"))?;
        other.launch(&AgentOptions::founder(2, &[&one]).range("10.48.0.0/16"))?;
        wait_refused(&one, &other, "10.48.0.0/16")?;
        wait_refused(&other, &one, "10.32.0.0/16")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn peers_with_different_founder_counts_refuse_each_other() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        one.launch(&AgentOptions::founder(2, &[&other]))?;
        other.launch(&AgentOptions::founder(3, &[&one]))?;
        wait_refused(&one, &other, "3")?;
        wait_refused(&other, &one, "2")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn meshes_with_separate_first_splits_refuse_each_other() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        for host in [&one, &other] {
            host.launch(&AgentOptions::default())?;
            host.wait_ready()?;
        }
        one.weave(&["connect", &other.address().to_string()])?;
        wait_refused(&one, &other, "split twice")?;
        wait_refused(&other, &one, "split twice")?;
        throughout(Duration::from_secs(2), "the meshes stay apart", || ensure_not_connected(&one))?;
        // Both meshes give out the same addresses.
        let (pod, mut foreign) = (one.pod("pod")?, [other.pod("first")?, other.pod("second")?]);
        foreign.sort_by_key(|foreign| foreign.address() == pod.address());
        let control = Probe::ping(foreign[1].ns(), foreign[0].address());
        Probe::ping(pod.ns(), foreign[0].address()).with_control(control).ensure_blocked()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_with_itself_as_a_peer_works() {
    run_in_lab(|lab| {
        let host = lab.host("one")?;
        host.launch(&AgentOptions::founder(1, &[&host]))?;
        host.wait_ready()?;
        let pod = host.pod("pod")?;
        probe::ping(pod.ns(), pod.address())?;
        throughout(Duration::from_secs(2), "the agent is not connected to itself", || {
            ensure_not_connected(&host)
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn cloned_disk_on_another_machine_becomes_a_new_peer() {
    run_in_lab(|lab| {
        let hosts = [lab.host("original")?, lab.host("clone")?];
        hosts[0].launch(&AgentOptions::default())?;
        hosts[0].wait_ready()?;
        let name = hosts[0].status(&[])?["name"].clone();
        hosts[0].stop_agent()?;
        hosts[1].clone_disk(&hosts[0])?;
        hosts[0].relaunch()?;
        hosts[0].wait_ready()?;
        ensure!(hosts[0].status(&[])?["name"] == name, "a restart has changed the peer's name");
        hosts[1].launch(&AgentOptions::with_peers(&[&hosts[0]]))?;
        hosts[1].wait_ready()?;
        ensure!(hosts[1].status(&[])?["name"] != name, "the clone is {name} as well");
        hosts[1].wait_connected(&[&hosts[0]])?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        let _server = other.serve()?;
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn peers_with_the_same_identity_refuse_and_name_each_other() {
    run_in_lab(|lab| {
        let hosts = hosts_with_one_machine_id(lab)?;
        hosts[0].launch(&AgentOptions::default())?;
        hosts[0].wait_ready()?;
        hosts[0].stop_agent()?;
        hosts[1].clone_disk(&hosts[0])?;
        hosts[0].relaunch()?;
        hosts[0].wait_ready()?;
        hosts[1].launch(&AgentOptions::with_peers(&[&hosts[0]]))?;
        for (host, clone) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
            eventually(&format!("{} names the other", host.name()), || {
                let status = format!("{}{}", host.status(&[])?, host.status(&["connections"])?);
                ensure!(
                    status.contains(&clone.address().to_string()) && status.contains("identity"),
                    "{status}"
                );
                Ok(())
            })?;
        }
        throughout(Duration::from_secs(2), "the clones are not connected", || ensure_not_connected(&hosts[0]))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn rmpeer_refuses_to_remove_a_live_peer() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c"])?;
        let name = hosts[2].status(&[])?["name"].as_str().unwrap_or_default().to_owned();
        let result = hosts[0].try_weave(&["rmpeer", "--yes", &name])?;
        ensure!(!result.success(), "a live peer was removed: {}", result.stdout);
        ensure!(result.stderr.contains("weave reset"), "no remedy: {}", result.stderr);
        hosts[2].pod("pod").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn removed_peer_returns_as_new_and_disconnects_its_old_pods() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c"])?;
        let (near, returned) = (hosts[0].pod("near")?, &hosts[2]);
        let lost = returned.pod("lost")?;
        let attached = returned.bare_pod("attached")?;
        returned.weave(&["attach", attached.name()])?;
        let _server = near.serve()?;
        eventually("the pods connect", || probe::reach(lost.ns(), near.service(), "near"))?;
        let before = returned.status(&[])?;
        returned.kill_agent()?;
        let name = before["name"].as_str().unwrap_or_default().to_owned();
        let remove = ["rmpeer", "--yes", &name];
        eventually("the working node stays", || hosts[0].ensure_fails(&remove, "still replies"))?;
        // A firewall hides the node itself, but not its containers.
        returned.ns()?.nft(
            "table ip quiet { chain in { type filter hook input priority 0; ip protocol icmp drop; }; }",
        )?;
        hosts[0].ensure_fails(&remove, "still replies")?;
        returned.ns()?.nft("delete table ip quiet")?;
        eventually("the stopped peer is removed", || hosts[0].weave(&["rmpeer", "--yes", "--force", &name]))?;
        returned.relaunch()?;
        eventually("the node has a new name and address", || {
            let status = returned.status(&[])?;
            ensure!(status["name"] != before["name"], "it is still {name}");
            ensure!(status["node"]["address"].is_string(), "no address yet");
            ensure!(status["node"]["address"] != before["node"]["address"], "it has the old address");
            Ok(())
        })?;
        returned.wait_ready()?;
        Probe::ping(lost.ns(), near.address()).ensure_blocked().context("the old pod is still connected")?;
        let containers = returned.weave(&["ps"])?;
        ensure!(
            containers.contains(&lost.address().to_string()) && containers.contains("lost"),
            "{containers}"
        );
        let status = returned.weave(&["status"])?;
        ensure!(
            status.contains("no connectivity") && status.contains(&lost.address().to_string()),
            "{status}"
        );
        eventually("the lost address has no name", || {
            let names = returned.weave(&["status", "dns"])?;
            ensure!(names.contains("near ") && !names.contains("lost "), "{names}");
            Ok(())
        })?;
        let new = returned.pod("new")?;
        eventually("a new pod has a network", || probe::reach(new.ns(), near.service(), "near"))?;
        returned.weave(&["attach", attached.name()])?;
        eventually("a container is attached again", || probe::reach(&attached, near.service(), "near"))?;
        lost.detach(returned)?;
        eventually("a deleted pod is not listed", || {
            let containers = returned.weave(&["ps"])?;
            ensure!(!containers.contains("lost"), "{containers}");
            Ok(())
        })?;
        returned.stop_agent()?;
        returned.relaunch()?;
        returned.wait_ready()?;
        ensure!(returned.status(&[])?["name"] != before["name"], "it is {name} again");
        one_universe(&[&hosts[0], &hosts[1], returned])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pods_keep_addresses_after_their_agents_state_is_deleted() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (one, two, far) = (hosts[0].pod("one")?, hosts[0].pod("two")?, hosts[1].pod("far")?);
        let _servers = [one.serve()?, far.serve()?];
        let check = || -> Result<()> {
            probe::reach(one.ns(), far.service(), "far")?;
            probe::reach(far.ns(), one.service(), "one")?;
            probe::reach(two.ns(), one.service(), "one").map(drop)
        };
        eventually("the pods connect", check)?;
        let former = hosts[0].status(&[])?["name"].clone();
        hosts[0].stop_agent()?;
        hosts[0].wipe()?;
        hosts[0].relaunch()?;
        hosts[0].wait_ready()?;
        ensure!(hosts[0].status(&[])?["name"] != former, "it has the old name");
        eventually("the pods connect again", check)?;
        let new = hosts[0].pod("new")?;
        for pod in [&one, &two] {
            ensure!(new.address() != pod.address(), "two pods have {}", pod.address());
            pod.call(&hosts[0], "CHECK")?;
        }
        one.call(&hosts[0], "DEL")?;
        let left = hosts[0].allocations()?;
        ensure!(left.len() == 2 && !left.contains_key(one.container()), "{left:?}");
        one_universe(&[&hosts[0], &hosts[1]])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn range_that_overlaps_a_route_of_the_host_is_refused() {
    run_in_lab(|lab| {
        let host = lab.host("one")?;
        host.ns()?.ip("route add 10.40.0.0/16 via 172.30.0.254")?;
        host.launch(&AgentOptions::default())?;
        let (status, log) = host.wait_ended()?;
        ensure!(!status.success(), "the exit status is 0");
        ensure!(
            log.contains("10.40.0.0/16") && log.contains("10.32.0.0/12"),
            "the route is not named: {log}"
        );
        ensure!(!host.ns()?.has_link("weave")?, "the agent has created the bridge");
        host.launch(&AgentOptions::default().range("10.48.0.0/16"))?;
        host.wait_ready()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn wiped_founder_joins_as_a_new_peer_without_duplicate_addresses() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c"])?;
        let pods: Vec<Pod> = hosts.iter().map(|host| host.pod("pod")).collect::<Result<_>>()?;
        let lost = &hosts[2];
        let before = lost.status(&[])?["name"].clone();
        lost.power_off()?;
        lost.wipe()?;
        lost.power_on()?;
        lost.relaunch()?;
        lost.wait_ready()?;
        ensure!(lost.status(&[])?["name"] != before, "the wiped founder is {before} again");
        let new_pods: Vec<Pod> =
            (0..20).map(|number| lost.pod(&format!("new{number}"))).collect::<Result<_>>()?;
        for new in &new_pods {
            ensure!(pods.iter().all(|old| old.address() != new.address()), "two pods have {}", new.address());
        }
        one_universe(&[&hosts[0], &hosts[1], lost])?;
        let _server = pods[0].serve()?;
        eventually("a new pod has a network", || probe::reach(new_pods[0].ns(), pods[0].service(), "pod"))?;
        remove_peer(&hosts[0], before.as_str().unwrap_or_default())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn founder_that_is_wiped_before_the_first_split_counts_once() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?, lab.host("b")?, lab.host("c")?];
        hosts[0].launch(&AgentOptions::founder(3, &[&hosts[1], &hosts[2]]))?;
        hosts[1].launch(&AgentOptions::founder(3, &[&hosts[0], &hosts[2]]))?;
        hosts[0].wait_linked(&[&hosts[1]])?;
        hosts[1].kill_agent()?;
        hosts[1].wipe()?;
        hosts[1].relaunch()?;
        hosts[1].wait_linked(&[&hosts[0]])?;
        hosts[2].launch(&AgentOptions::founder(3, &[&hosts[0], &hosts[1]]))?;
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        one_universe(&[&hosts[0], &hosts[1], &hosts[2]])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_renumbered_nodes_reconnect_within_seconds_after_dns_is_updated() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?, lab.host("b")?, lab.host("c")?];
        let names = HostsFiles::new(&hosts)?;
        names.write(Host::address)?;
        for host in &hosts {
            let peers = others(&hosts, host).into_iter().map(dns_name).collect();
            host.launch(&AgentOptions { peers, ..AgentOptions::founder(3, &[]) })?;
        }
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        let pods = hosts.iter().map(|host| host.pod("pod")).collect::<Result<Vec<_>>>()?;
        let check = || {
            let pairs = pods.iter().zip(pods.iter().cycle().skip(1));
            pairs.into_iter().try_for_each(|(one, next)| probe::ping(one.ns(), next.address()))
        };
        eventually("the pods connect", check)?;
        let new = |host: &Host| Ipv4Addr::from(u32::from(host.address()) + 100);
        // All old addresses end first. An agent that still had its own would follow a peer's packets to the new one.
        for host in &hosts {
            host.ns()?.ip(&format!("addr del {}/24 dev {UPLINK}", host.address()))?;
        }
        for host in &hosts {
            host.ns()?.ip(&format!("addr add {}/24 dev {UPLINK}", new(host)))?;
        }
        // The agents resolve the names again, and still get the old addresses.
        pause(Duration::from_secs(15));
        Probe::ping(pods[0].ns(), pods[1].address())
            .ensure_blocked()
            .context("before the names are updated")?;
        names.write(new)?;
        within(Duration::from_secs(10), "the pods connect again", check)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn silent_name_server_does_not_delay_pods() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?];
        let (host, files) = (&hosts[0], HostsFiles::new(&hosts)?);
        std::fs::write(files.folders[0].join("resolv.conf"), "nameserver 127.0.0.1\noptions timeout:30\n")?;
        let server = host.ns()?.enter(|| UdpSocket::bind("127.0.0.1:53"))??;
        server.set_read_timeout(Some(deadline()))?;
        host.launch(&AgentOptions::founder(1, &[]))?;
        host.wait_ready()?;
        let names: Vec<_> = (0..100).map(|number| format!("node-{number}.example")).collect();
        host.weave(&["connect"].into_iter().chain(names.iter().map(String::as_str)).collect::<Vec<_>>())?;
        server.recv(&mut [0]).context("the agent looks up no name")?;
        // The plugin gives up long before these lookups end.
        host.pod("pod")?.detach(host)?;
        eventually("the status names the cause", || {
            let shown = host.weave(&["status", "connections"])?;
            ensure!(shown.contains("the name server is too slow"), "{shown}");
            Ok(())
        })
    });
}

/// The agents' /etc/hosts files. `ip netns exec` mounts them from /etc/netns.
struct HostsFiles<'a> {
    hosts: &'a [Arc<Host>],
    folders: Vec<PathBuf>,
}

impl<'a> HostsFiles<'a> {
    fn new(hosts: &'a [Arc<Host>]) -> Result<Self> {
        let mut files = Self { hosts, folders: Vec::new() };
        for host in hosts {
            let folder = Path::new("/etc/netns").join(host.ns()?.name());
            std::fs::create_dir_all(&folder)?;
            files.folders.push(folder);
        }
        Ok(files)
    }

    /// Writes the names of all nodes with these addresses.
    fn write(&self, address: impl Fn(&Host) -> Ipv4Addr) -> Result<()> {
        let lines: String =
            self.hosts.iter().map(|host| format!("{} {}\n", address(host), dns_name(host))).collect();
        self.folders.iter().try_for_each(|folder| Ok(std::fs::write(folder.join("hosts"), &lines)?))
    }
}

impl Drop for HostsFiles<'_> {
    fn drop(&mut self) {
        for folder in &self.folders {
            let _ = std::fs::remove_dir_all(folder);
        }
    }
}

fn dns_name(host: &Host) -> String {
    format!("node-{}.example", host.name())
}

fn hosts_with_one_machine_id(lab: &Lab) -> Result<[Arc<Host>; 2]> {
    let host = |name: &str| lab.host_with(HostOptions::new(name).machine_id("the-same-machine"));
    Ok([host("original")?, host("clone")?])
}

/// Removes a peer that is down, and waits until it owns no addresses.
fn remove_peer(host: &Host, peer: &str) -> Result<()> {
    // The command fails until the agents have noticed that the peer is down.
    eventually("the wiped peer is removed", || host.weave(&["rmpeer", "--yes", peer]))?;
    eventually("the removed peer owns nothing", || {
        let ipam = host.status(&["ipam"])?;
        let owns = ipam["shares"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|share| share["peer"].as_str() == Some(peer) && share["addresses"].as_u64() != Some(0));
        ensure!(!owns, "{ipam}");
        Ok(())
    })
}

/// Checks that the agent has no addresses yet and reports a reason.
fn ensure_waiting(host: &Host) -> Result<()> {
    let ipam = host.status(&["ipam"])?;
    ensure!(ipam["ready"] == Value::Bool(false), "{} is ready: {ipam}", host.name());
    ensure!(!ipam["state"].as_str().unwrap_or_default().is_empty(), "no reason in {ipam}");
    Ok(())
}

fn ensure_not_connected(host: &Host) -> Result<()> {
    let connections = host.status(&["connections"])?;
    let up = connections.as_array().into_iter().flatten().any(|one| one["state"] == "established");
    ensure!(!up, "{} has a connection: {connections}", host.name());
    Ok(())
}

/// Waits until `host` reports a failed connection to `peer` with `word` in the reason.
fn wait_refused(host: &Host, peer: &Host, word: &str) -> Result<()> {
    let address = format!("{}:", peer.address());
    eventually(&format!("{} reports why it refuses {}", host.name(), peer.name()), || {
        let connections = host.status(&["connections"])?;
        let found = connections.as_array().into_iter().flatten().any(|connection| {
            let info = connection["info"].as_str().unwrap_or_default();
            connection["address"].as_str().is_some_and(|shown| shown.starts_with(&address))
                && connection["state"] != "established"
                && info.contains(word)
        });
        ensure!(found, "the connections are {connections}");
        Ok(())
    })
}

fn one_universe(hosts: &[&Host]) -> Result<()> {
    let mut ids = Vec::new();
    for host in hosts {
        ids.push(host.status(&["ipam"])?["universe"].clone());
    }
    ensure!(ids.iter().all(|id| *id == ids[0] && !id.is_null()), "the universes are {ids:?}");
    Ok(())
}

fn shares(host: &Host) -> Result<Vec<u64>> {
    let ipam = host.status(&["ipam"])?;
    let shares = ipam["shares"].as_array().with_context(|| format!("no shares in {ipam}"))?;
    Ok(shares.iter().filter_map(|share| share["addresses"].as_u64()).collect())
}

fn equal_shares(host: &Host, founders: usize) -> Result<()> {
    let shares = shares(host)?;
    ensure!(shares.len() == founders, "the shares are {shares:?}");
    let (min, max) = (shares.iter().min().context("none")?, shares.iter().max().context("none")?);
    // Shares consist of blocks, which are at most 1/16 of a founder's share.
    ensure!((max - min) * 16 <= shares.iter().sum::<u64>() / founders as u64, "unequal shares: {shares:?}");
    Ok(())
}
