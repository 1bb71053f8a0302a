//! Packets reach the right pod with the right source address, also while agents are down.

use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::host::UPLINK;
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::{self, Flow, Probe, Server};
use weave_netns::wait::{throughout, within};
use weave_netns::{AgentOptions, Family, HostOptions, eventually, in_both_families, run_in_lab};

/// Time between two packets of a flow.
const INTERVAL: Duration = Duration::from_millis(5);

in_both_families!(pods_reach_each_other_with_their_own_addresses);
fn pods_reach_each_other_with_their_own_addresses(family: Family) {
    family.run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let pods = [hosts[0].pod("a1")?, hosts[0].pod("a2")?, hosts[1].pod("b1")?, hosts[1].pod("b2")?];
        let _servers: Vec<Server> = pods.iter().map(|pod| pod.serve()).collect::<Result<_>>()?;
        for from in &pods {
            for to in &pods {
                let seen =
                    eventually("a pod reaches a pod", || probe::reach(from.ns(), to.service(), to.name()))?;
                ensure!(
                    seen.client.ip() == from.ip(),
                    "{} sees {} instead of {} ({})",
                    to.name(),
                    seen.client.ip(),
                    from.name(),
                    from.ip()
                );
            }
        }
        Ok(())
    });
}

in_both_families!(large_transfers_between_pods_and_nodes_arrive_unchanged);
fn large_transfers_between_pods_and_nodes_arrive_unchanged(family: Family) {
    family.run_in_lab(|lab| {
        const SIZE: usize = 8 << 20;
        let hosts = lab.mesh(&["a", "b"])?;
        let (one, neighbour, far) = (hosts[0].pod("one")?, hosts[0].pod("neighbour")?, hosts[1].pod("far")?);
        let _servers = [neighbour.serve()?, far.serve()?];
        let node = hosts[0].ns()?;
        eventually("the pods connect", || probe::reach(one.ns(), far.service(), "far"))?;
        for to in [&neighbour, &far] {
            probe::transfer(one.ns(), to.service(), SIZE)?;
            probe::transfer(&node, to.service(), SIZE)?;
        }
        // Without offloads, the kernel must segment the packets before the tunnel.
        node.run("ethtool -K eth0 tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off tx off")?;
        probe::transfer(one.ns(), far.service(), SIZE)?;
        probe::transfer(&node, far.service(), SIZE)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn nodes_and_pods_reach_each_other() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (near, far) = (hosts[0].pod("near")?, hosts[1].pod("far")?);
        let _servers = [near.serve()?, far.serve()?];
        let node = hosts[0].ns()?;
        let _node_server = Server::start(&node, "node", probe::PORT)?;
        let own = hosts[0].weave(&["expose"])?.trim().to_owned();
        for pod in [&near, &far] {
            let seen =
                eventually("the node reaches a pod", || probe::reach(&node, pod.service(), pod.name()))?;
            ensure!(seen.client.ip().to_string() == own, "{} sees the node as {}", pod.name(), seen.client);
            let response = probe::ask_tcp(pod.ns(), format!("{own}:{}", probe::PORT).parse()?)?;
            ensure!(response.server == "node", "{own} is {}", response.server);
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pods_reach_external_hosts_with_their_nodes_address() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let pod = hosts[0].pod("pod")?;
        let address = format!("{OUTSIDE}:{}", probe::PORT).parse()?;
        let _server = Server::start_at(lab.underlay(), "external", address)?;
        let seen =
            eventually("a pod reaches the external host", || probe::reach(pod.ns(), address, "external"))?;
        ensure!(seen.client.ip() == hosts[0].address(), "the external host sees {}", seen.client);
        Ok(())
    });
}

in_both_families!(packets_up_to_the_mtu_arrive_and_larger_ones_fail);
fn packets_up_to_the_mtu_arrive_and_larger_ones_fail(family: Family) {
    family.run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (pod, other) = (hosts[0].pod("pod")?, hosts[1].pod("other")?);
        let mtu = pod.ns().mtu("eth0")?;
        ensure!((1280..=1450).contains(&mtu), "a pod's MTU over an uplink of 1500 bytes is {mtu}");
        eventually("a small packet arrives", || probe::ping(pod.ns(), other.ip()))?;
        eventually("the largest packet arrives", || probe::ping_sized(pod.ns(), other.ip(), mtu))?;
        Probe::ping_sized(pod.ns(), other.ip(), mtu + 1).ensure_refused().map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn uplink_with_a_small_mtu_lowers_the_pods_mtu() {
    run_in_lab(|lab| {
        let hosts = [
            lab.host_with(HostOptions::new("a").mtu(1400))?,
            lab.host_with(HostOptions::new("b").mtu(1400))?,
        ];
        hosts[0].launch(&AgentOptions::founder(2, &[&hosts[1]]))?;
        hosts[1].launch(&AgentOptions::founder(2, &[&hosts[0]]))?;
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        let (pod, other) = (hosts[0].pod("pod")?, hosts[1].pod("other")?);
        let mtu = pod.ns().mtu("eth0")?;
        ensure!(mtu <= 1350, "a pod's MTU over an uplink of 1400 bytes is {mtu}");
        eventually("the largest packet arrives", || probe::ping_sized(pod.ns(), other.address(), mtu))
    });
}

in_both_families!(agent_restart_loses_no_packet);
fn agent_restart_loses_no_packet(family: Family) {
    family.run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (one, neighbour, other) =
            (hosts[0].pod("one")?, hosts[0].pod("neighbour")?, hosts[1].pod("other")?);
        let _servers = [one.serve()?, neighbour.serve()?, other.serve()?];
        for to in [&neighbour, &other] {
            eventually("the pods connect", || probe::reach(one.ns(), to.service(), to.name()))?;
        }
        // Only fastdp works without an agent.
        hosts[0].wait_path_alive(&hosts[1], "fastdp")?;
        hosts[1].wait_path_alive(&hosts[0], "fastdp")?;
        let flows = [
            Flow::udp(one.ns(), other.service(), INTERVAL)?,
            Flow::udp(other.ns(), one.service(), INTERVAL)?,
            Flow::udp(one.ns(), neighbour.service(), INTERVAL)?,
            Flow::tcp(one.ns(), other.service(), INTERVAL)?,
            Flow::tcp(neighbour.ns(), one.service(), INTERVAL)?,
        ];
        for host in &hosts {
            host.stop_agent()?;
            host.relaunch()?;
            host.wait_ready()?;
            host.kill_agent()?;
            host.relaunch()?;
            host.wait_ready()?;
        }
        hosts[0].wait_connected(&[&hosts[1]])?;
        // The agents may still change kernel objects when they learn about their peers.
        throughout(Duration::from_secs(2), "the flows run", || probe::ping(one.ns(), other.ip()))?;
        for flow in flows {
            flow.finish_without_loss(101)?;
        }
        Ok(())
    });
}

in_both_families!(pods_communicate_while_every_agent_is_down);
fn pods_communicate_while_every_agent_is_down(family: Family) {
    family.run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        hosts[0].wait_path_alive(&hosts[1], "fastdp")?;
        hosts[1].wait_path_alive(&hosts[0], "fastdp")?;
        hosts[0].kill_agent()?;
        hosts[1].stop_agent()?;
        // Each call opens a new connection.
        throughout(Duration::from_secs(6), "the pods connect without agents", || {
            probe::reach(one.ns(), other.service(), "other").map(drop)
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_link_failure_is_noticed_within_seconds_and_pods_reconnect_later() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        let _flow = Flow::udp(one.ns(), other.service(), INTERVAL)?;
        lab.cut(&[&hosts[0]], &[&hosts[1]])?;
        // The agent needs up to 3 s, and the rest is for the query.
        within(Duration::from_millis(3500), "no link is established", || {
            let connections = hosts[0].status(&["connections"])?;
            ensure!(
                connections.as_array().is_some_and(|all| all.iter().all(|one| one["state"] != "established")),
                "{connections}"
            );
            Ok(())
        })?;
        lab.heal()?;
        eventually("the pods connect again", || probe::reach(one.ns(), other.service(), "other"))?;
        hosts[0].wait_connected(&[&hosts[1]])?;
        ensure!(hosts[0].ns()?.has_link(UPLINK)?, "the uplink is gone");
        Ok(())
    });
}
