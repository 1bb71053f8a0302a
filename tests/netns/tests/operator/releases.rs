//! Today's programs work next to those of the last release, replace them, and can be replaced by them again.

use std::net::UdpSocket;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::capture::Capture;
use weave_netns::cni::{self, Call};
use weave_netns::exits::{PARTNER, Witness, wait_source};
use weave_netns::host::UPLINK;
use weave_netns::lab::others;
use weave_netns::pair::PASSWORD;
use weave_netns::probe::{self, Flow, Server};
use weave_netns::program::Version::{self, Released, Today};
use weave_netns::site::{public_lan, public_node};
use weave_netns::wait::{pause, until};
use weave_netns::{AgentOptions, Host, HostOptions, Lab, Pair, PathKind, Pod, eventually, run_in_lab};

/// The interval of flows.
const INTERVAL: Duration = Duration::from_millis(20);

/// Nodes with one pod each.
struct Mesh {
    hosts: Vec<Arc<Host>>,
    pods: Vec<(Pod, Server)>,
    /// The flags of all agents.
    flags: &'static [&'static str],
}

impl Mesh {
    /// Founds a mesh with one node per version.
    fn found(lab: &Lab, versions: &[Version], flags: &'static [&'static str]) -> Result<Self> {
        let names = (0..versions.len()).map(|number| format!("node{number}"));
        let hosts: Vec<_> = names.map(|name| lab.host(&name)).collect::<Result<_>>()?;
        for (host, &version) in hosts.iter().zip(versions) {
            host.install(version, version)?;
            host.launch(&AgentOptions::founder(hosts.len(), &others(&hosts, host)).flags(flags))?;
        }
        let pods = hosts.iter().map(|host| serving_pod(host)).collect::<Result<_>>()?;
        Ok(Self { hosts, pods, flags })
    }

    /// Adds a node that first connects to the node `through`, and gets its addresses by a donation.
    fn join(&mut self, lab: &Lab, version: Version, through: usize) -> Result<()> {
        let host = lab.host(&format!("node{}", self.hosts.len()))?;
        host.install(version, version)?;
        let options = AgentOptions::with_peers(&[&self.hosts[through]]).flag("--ipalloc-init=observer");
        host.launch(&options.flags(self.flags))?;
        self.pods.push(serving_pod(&host)?);
        self.hosts.push(host);
        Ok(())
    }

    /// Waits until all agents have the same ring, and all pods reach each other by `method`.
    fn wait_working(&self, method: &str) -> Result<()> {
        for (host, (from, _)) in self.hosts.iter().zip(&self.pods) {
            for other in others(&self.hosts, host) {
                host.wait_path_alive(other, method)?;
            }
            for (to, _) in &self.pods {
                eventually("the pods connect", || probe::reach(from.ns(), to.service(), to.name()))?;
            }
            eventually("the rings are equal", || {
                let [own, first] = [host.status(&["ipam"])?, self.hosts[0].status(&["ipam"])?];
                ensure!(own["entries"] == first["entries"], "{own}\n{first}");
                Ok(())
            })?;
            let mut refused = host.status(&[])?["router"]["refused"].take();
            // A message can be on its way while its link is closed, as when two peers dial each other at once.
            refused.as_object_mut().context("no counters")?.remove("message on a closed link");
            ensure!(refused == json!({}), "{} has refused messages: {refused}", host.name());
        }
        Ok(())
    }

    /// Replaces the programs node by node.
    fn replace(&self, version: Version, method: &str) -> Result<()> {
        self.hosts.iter().try_for_each(|host| self.replace_node(host, version, method))
    }

    /// Replaces the programs of a node, which must keep its name, its ring and its pods.
    fn replace_node(&self, host: &Host, version: Version, method: &str) -> Result<()> {
        let before = stored_state(host)?;
        ensure!(host.stop_agent()?.success(), "the agent of {} did not end cleanly", host.name());
        host.install(version, version)?;
        host.relaunch()?;
        host.wait_ready()?;
        let after = stored_state(host)?;
        ensure!(after == before, "before: {before}\nafter: {after}");
        self.wait_working(method)
    }
}

fn serving_pod(host: &Host) -> Result<(Pod, Server)> {
    host.wait_ready()?;
    let pod = host.pod(host.name())?;
    let server = pod.serve()?;
    Ok((pod, server))
}

/// Waits until no peer owns more than twice as much as another. Until then, a new peer asks for more, which changes the ring.
fn wait_balanced(host: &Host) -> Result<()> {
    eventually("the shares are balanced", || {
        let ipam = host.status(&["ipam"])?;
        let shares =
            || ipam["shares"].as_array().into_iter().flatten().filter_map(|it| it["addresses"].as_u64());
        ensure!(shares().max() <= shares().min().map(|min| 2 * min), "{ipam}");
        Ok(())
    })
}

/// Checks that a flow still gets echoes, and has lost no message.
fn finish_resumed(flow: Flow) -> Result<()> {
    let echoes = flow.echoes();
    flow.finish_without_loss(echoes + 1)
}

/// Returns what an update must not change.
fn stored_state(host: &Host) -> Result<Value> {
    let status = host.status(&[])?;
    Ok(json!([status["name"], status["ipam"]["universe"], status["ipam"]["entries"], host.allocations()?]))
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn mixed_mesh_splits_donates_checks_and_removes() {
    run_in_lab(|lab| {
        let mut mesh = Mesh::found(lab, &[Released, Today], &[])?;
        mesh.join(lab, Released, 1)?;
        mesh.join(lab, Today, 0)?;
        mesh.wait_working("fastdp")?;
        // Each version sends its queries to the other.
        for host in &mesh.hosts[..2] {
            eventually("the check passes", || host.weave(&["check"]))?;
            eventually("all nodes send their flow logs", || {
                let flows = host.try_weave(&["flows"])?;
                let has_all = mesh.pods.iter().all(|(pod, _)| flows.stdout.contains(pod.name()));
                ensure!(has_all && flows.stderr.is_empty(), "{flows:?}");
                Ok(())
            })?;
        }
        eventually("the list of nodes has the versions of both", || {
            let nodes: Vec<Value> = serde_json::from_str(&mesh.hosts[1].weave(&["nodes", "--json"])?)?;
            for host in &mesh.hosts {
                let version = host.status(&[])?["version"].take();
                ensure!(
                    nodes.iter().any(|it| it["name"] == host.name() && it["version"] == version),
                    "{nodes:?}"
                );
            }
            Ok(())
        })?;
        // Each version requests a removal, which needs the votes of both.
        for (lost, requester) in [(3, 1), (2, 0)] {
            mesh.pods.pop();
            let host = mesh.hosts.remove(lost);
            host.power_off()?;
            eventually("the peer is removed", || {
                mesh.hosts[requester].weave(&["rmpeer", "--yes", host.name()])
            })?;
            mesh.wait_working("fastdp")?;
        }
        eventually("the flow log names the removed nodes", || {
            let flows = mesh.hosts[1].try_weave(&["flows"])?;
            ensure!(flows.stderr.contains("lost the flows of"), "{flows:?}");
            Ok(())
        })?;
        // The release must also read a store with a checkpoint that today's agent has written.
        ensure!(mesh.hosts[1].status(&["ipam"])?["epoch"] == 2, "each removal makes a checkpoint");
        mesh.replace(Released, "fastdp")
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn update_and_going_back_lose_no_packet() {
    run_in_lab(|lab| {
        let mut mesh = Mesh::found(lab, &[Released, Released], &[])?;
        mesh.wait_working("fastdp")?;
        let (one, other) = (&mesh.pods[0].0, &mesh.pods[1].0);
        let flows = [
            Flow::udp(one.ns(), other.service(), INTERVAL)?,
            Flow::udp(other.ns(), one.service(), INTERVAL)?,
            Flow::tcp(one.ns(), other.service(), INTERVAL)?,
        ];
        mesh.replace(Today, "fastdp")?;
        // The release must also read what only today's agents have stored: a donation, a peer and a pod.
        mesh.join(lab, Today, 0)?;
        wait_balanced(&mesh.hosts[2])?;
        mesh.wait_working("fastdp")?;
        mesh.replace(Released, "fastdp")?;
        flows.into_iter().try_for_each(finish_resumed)
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn path_across_the_internet_stays_encrypted_between_versions() {
    run_in_lab(|lab| upgrade_across_the_internet(lab, &[]));
}

#[test]
#[ignore = "needs the last release: make test-system STAGE=long"]
fn long_path_without_a_link_stays_encrypted_between_versions() {
    run_in_lab(|lab| upgrade_across_the_internet(lab, &["--no-discovery"]));
}

/// Upgrades two nodes with public addresses under traffic, and rolls them back. Both dial only a third node.
fn upgrade_across_the_internet(lab: &Lab, flags: &[&str]) -> Result<()> {
    let hub = lab.host("hub")?;
    hub.install(Released, Released)?;
    hub.launch(&AgentOptions::founder(1, &[]).flags(flags))?;
    let hosts = vec![public_node(lab, "one")?, public_node(lab, "other")?];
    for host in &hosts {
        host.install(Released, Released)?;
        host.launch(&AgentOptions::with_peers(&[&hub]).flag("--ipalloc-init=observer").flags(flags))?;
    }
    let pair = Pair::from_hosts(hosts)?;
    pair.wait_path_alive(PathKind::Sleeve)?;
    // Matches the VXLAN packets whose inner source is in 10.0.0.0/8.
    let of_pods = "udp port 6784 and udp[28:2] = 0x0800 and udp[42] = 10";
    let unencrypted = Capture::start(&*pair.hosts[0].ns()?, UPLINK, of_pods)?;
    let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;

    for version in [Today, Released] {
        for host in &pair.hosts {
            host.stop_agent()?;
            host.install(version, version)?;
            host.relaunch()?;
            host.wait_ready()?;
            pair.wait_path_alive(PathKind::Sleeve)?;
            pair.wait_reachable("the pods reach each other")?;
            pair.transfer(1 << 20)?;
            wait_large_datagrams(&pair.one, &pair.other)?;
            wait_large_datagrams(&pair.other, &pair.one)?;
        }
    }
    let seen = unencrypted.finish()?;
    ensure!(seen.is_empty(), "unencrypted packets: {seen:?}");
    finish_resumed(flow)
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn public_subnet_is_encrypted_only_while_both_nodes_are_upgraded() {
    run_in_lab(|lab| {
        let hosts = public_lan(lab)?;
        for host in &hosts {
            host.install(Released, Released)?;
        }
        // The second node cannot encrypt, so a peer that required it would cut their path.
        let options = |host: &Arc<Host>| AgentOptions::founder(2, &others(&hosts, host));
        hosts[0].launch(&options(&hosts[0]))?;
        hosts[1].launch(&options(&hosts[1]).flag("--methods=fastdp"))?;
        let pair = Pair::from_hosts(hosts.clone())?;
        let replace = |host: &Arc<Host>, version, kind| {
            host.stop_agent()?;
            host.install(version, version)?;
            host.launch(&options(host))?;
            host.wait_ready()?;
            pair.wait_path_alive(kind)?;
            pair.wait_reachable("the pods reach each other")?;
            pair.transfer(1 << 20)
        };
        let stream = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let datagrams = [
            Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?,
            Flow::udp(pair.other.ns(), pair.one.service(), INTERVAL)?,
        ];

        replace(&hosts[0], Today, PathKind::Fastdp)?;
        datagrams.into_iter().try_for_each(finish_resumed)?;
        replace(&hosts[1], Today, PathKind::Sleeve)?;
        replace(&hosts[0], Released, PathKind::Fastdp)?;
        replace(&hosts[1], Released, PathKind::Fastdp)?;
        finish_resumed(stream)
    });
}

/// Waits until a datagram that fills the MTU of VXLAN arrives, and one of several fragments. The first of them
/// may be refused with an ICMP error.
fn wait_large_datagrams(from: &Pod, to: &Pod) -> Result<()> {
    let receiver = to.ns().enter(|| UdpSocket::bind("0.0.0.0:9999"))??;
    receiver.set_read_timeout(Some(10 * INTERVAL))?;
    for len in [1422, 8000] {
        eventually("a large datagram arrives", || {
            probe::send_udp(from.ns(), (to.address(), 9999), &vec![0; len])?;
            ensure!(receiver.recv(&mut [0; 8000])? == len);
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the last release: make test-system STAGE=long"]
fn long_timed_large_mesh_updates_its_last_nodes_and_replaces_its_secret() {
    const NODES: usize = 35;
    const SECRETS: [&str; 2] = ["Zk8vQw3nRb6yTc1xLm5pHd9sJf2gVa7e", "Hq5wTz2vNc8xKe1rBy7pMd4sGf9jLa3o"];
    run_in_lab(|lab| {
        let hosts: Vec<_> =
            (0..NODES).map(|number| lab.host(&format!("n{number}"))).collect::<Result<_>>()?;
        for (number, host) in hosts.iter().enumerate() {
            let version = if number < 2 { Released } else { Today };
            host.install(version, version)?;
            let options = match number {
                0 => AgentOptions::founder(1, &[]),
                _ => AgentOptions::with_peers(&[&hosts[number / 2]]).flag("--ipalloc-init=observer"),
            };
            host.launch(&options.secret(SECRETS[0]).flag("--encrypt"))?;
            host.wait_ready()?;
        }
        let pods: Vec<_> = hosts.iter().step_by(4).map(|host| serving_pod(host)).collect::<Result<_>>()?;
        let connect = |step: usize| {
            pods.iter().zip(pods.iter().cycle().skip(step)).try_for_each(|((from, _), (to, _))| {
                eventually("the pods connect", || probe::reach(from.ns(), to.service(), to.name())).map(drop)
            })
        };
        connect(1)?;
        let flow = Flow::tcp(pods[0].0.ns(), pods[8].0.service(), INTERVAL)?;
        for host in &hosts[..2] {
            host.stop_agent()?;
            host.install(Today, Today)?;
            host.relaunch()?;
            host.wait_ready()?;
            connect(2)?;
        }
        for (earlier_changes, secrets) in [&[0, 1][..], &[1, 0], &[1]].into_iter().enumerate() {
            let text: String = secrets.iter().flat_map(|&it| [SECRETS[it], "\n"]).collect();
            for host in &hosts {
                std::fs::write(host.data_dir().with_extension("secret"), &text)?;
                // Each secret takes processor time, which the agents share.
                pause(Duration::from_millis(150));
            }
            for host in &hosts {
                let changes = || Ok(host.log().matches("mesh secret changed").count());
                let expected =
                    format!("{} has logged change {} of its secrets", host.name(), earlier_changes + 1);
                until(&expected, changes, |changes| *changes > earlier_changes)?;
            }
        }
        // Most of these pairs have no link, and agree on keys only now.
        connect(3)?;
        finish_resumed(flow)
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn encrypted_connection_survives_update_and_going_back() {
    run_in_lab(|lab| {
        let mesh = Mesh::found(lab, &[Released, Released], &[PASSWORD])?;
        mesh.wait_working("sleeve")?;
        let flow = Flow::tcp(mesh.pods[0].0.ns(), mesh.pods[1].0.service(), INTERVAL)?;
        // The mesh is mixed after the first node of each round.
        mesh.replace(Today, "sleeve")?;
        mesh.replace(Released, "sleeve")?;
        finish_resumed(flow)
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn locked_mesh_with_routes_upgrades_and_rolls_back_under_traffic() {
    run_in_lab(|lab| {
        let hosts = [lab.host("admin")?, lab.host("exit")?, lab.host("site")?];
        let [admin, exit, site] = &hosts;
        hosts.iter().try_for_each(|host| host.install(Released, Released))?;
        admin.found_locked(&[])?;
        for member in [exit, site] {
            member.join(&admin.invite(&[])?, &[])?;
            wait_balanced(member)?;
        }
        let pods = hosts.iter().map(|host| serving_pod(host)).collect::<Result<_>>()?;
        let mesh = Mesh { hosts: hosts.to_vec(), pods, flags: &[] };
        mesh.wait_working("sleeve")?;
        let _partner = Server::start_at(lab.underlay(), "partner", PARTNER)?;
        admin.route("add default --via exit --from billing")?;
        let clients = [admin.pod_in("billing")?, site.pod_in("billing")?];
        let wait_routed = || clients.iter().try_for_each(|it| wait_source(it.ns(), PARTNER, exit.address()));
        wait_routed()?;

        let witness = Witness::start(lab, "tcp")?;
        let mut flows = Vec::new();
        for ((from, _), (to, _)) in mesh.pods.iter().zip(mesh.pods.iter().cycle().skip(1)) {
            flows.push(Flow::tcp(from.ns(), to.service(), INTERVAL)?);
        }
        for client in &clients {
            flows.push(Flow::tcp(client.ns(), PARTNER, INTERVAL)?);
        }

        let steps =
            [Today, Released].into_iter().flat_map(|version| hosts.iter().map(move |it| (it, version)));
        for (number, (host, version)) in steps.enumerate() {
            mesh.replace_node(host, version, "sleeve")?;
            ensure!(host.status(&[])?["version"] == version.number(), "{} has another version", host.name());
            wait_routed()?;
            flows.iter().try_for_each(|flow| flow.wait_echoes(2))?;
            // Each version signs changes that the other applies. The command waits for all members.
            admin.route(&format!("add 198.51.100.{number}/32 --via exit"))?;
        }

        for host in &hosts {
            let status = host.status(&[])?;
            let routes = status["node"]["routes"].as_array().map(Vec::len);
            ensure!(status["membership"]["locked"] == true && routes == Some(7), "{status}");
        }
        flows.into_iter().try_for_each(finish_resumed)?;
        witness.ensure_only(&[exit])
    });
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn plugin_and_agent_of_different_versions_attach_pods() {
    run_in_lab(|lab| {
        let mesh = Mesh::found(lab, &[Released], &[])?;
        let (host, first) = (&mesh.hosts[0], &mesh.pods[0].0);
        let before = host.allocations()?;
        for (agent, plugin) in [(Today, Released), (Released, Today)] {
            let earlier = host.pod("earlier")?;
            host.stop_agent()?;
            host.install(agent, plugin)?;
            // Without an agent, the plugin leaves the DEL in a file.
            let conf = cni::weave_conf("1.0.0", host);
            Call::new(host.shim_program(), "DEL", earlier.ns(), &conf).succeed(&*host.ns()?)?;
            host.relaunch()?;
            host.wait_ready()?;
            let pod = host.pod("new")?;
            probe::reach(pod.ns(), first.service(), first.name())?;
            pod.call(host, "CHECK")?;
            first.call(host, "CHECK")?;
            pod.detach(host)?;
            host.wait_allocations(&before)?;
        }
        Ok(())
    });
}

/// Gives a node the data directory that a release wrote for a node of its name. Returns the last report of that agent.
fn unpack_store(host: &Host, release: &str) -> Result<Value> {
    let archive = format!("{}/../releases/{release}/{}.tar.gz", env!("CARGO_MANIFEST_DIR"), host.name());
    ensure!(Command::new("tar").args(["-xzf", &archive]).current_dir(host.data_dir()).status()?.success());
    Ok(serde_json::from_slice(&std::fs::read(host.data_dir().join("report.json"))?)?)
}

#[test]
#[ignore = "needs root: make test"]
fn nodes_that_were_off_since_0_2_form_their_mesh_again() {
    run_in_lab(|lab| {
        let host = |name: &str| lab.host_with(HostOptions::new(name).machine_id("golden"));
        let hosts = [host("founder")?, host("joiner")?];
        let reports = [unpack_store(&hosts[0], "0.2.0")?, unpack_store(&hosts[1], "0.2.0")?];
        // The founder had the same secret in a file outside of its data directory.
        let secret = std::fs::read_to_string(hosts[1].data_dir().join("cluster-secret"))?;
        let options = AgentOptions::default().secret(&secret).flags(&["--resume", "--no-policies"]);

        for (host, report) in hosts.iter().zip(&reports) {
            host.launch(&options)?;
            host.wait_ready()?;
            let status = host.status(&[])?;
            for field in ["/name", "/ipam/universe", "/ipam/entries"] {
                ensure!(status.pointer(field) == report.pointer(field), "{field}: {report}\n{status}");
            }
        }

        // That release saved no options, but its paths show that it has encrypted.
        let pods = hosts.iter().map(|host| serving_pod(host)).collect::<Result<_>>()?;
        let mesh = Mesh { hosts: hosts.into(), pods, flags: &[] };
        mesh.wait_working("sleeve")?;

        // The third owner of that mesh has no store here.
        eventually("the peer is removed", || mesh.hosts[1].weave(&["rmpeer", "--yes", "b"]))?;
        mesh.wait_working("sleeve")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn nodes_with_the_unsigned_ring_form_their_mesh_again() {
    run_in_lab(|lab| {
        let host = |name: &str| lab.host_with(HostOptions::new(name).machine_id("golden"));
        let hosts = [host("founder")?, host("joiner")?];
        for host in &hosts {
            let report = unpack_store(host, "43ffc2c")?;
            host.launch(
                &AgentOptions::with_peers(&others(&hosts, host)).flag("--ipalloc-range=10.32.0.0/16"),
            )?;
            host.wait_ready()?;
            ensure!(host.status(&[])?["name"] == report["name"]);
        }
        hosts[0].weave(&["connect", &hosts[1].address().to_string()])?;
        let pods = hosts.iter().map(|host| serving_pod(host)).collect::<Result<_>>()?;
        let mesh = Mesh { hosts: hosts.into(), pods, flags: &[] };
        mesh.wait_working("fastdp")?;

        // The third owner of that mesh has no store here.
        eventually("the peer is removed", || mesh.hosts[1].weave(&["rmpeer", "--yes", "b"]))?;
        mesh.wait_working("fastdp")
    });
}
