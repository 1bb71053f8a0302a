//! Networks between the nodes that block, lose or reorder packets or translate addresses.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::host::UPLINK;
use weave_netns::lab::GATEWAY;
use weave_netns::pair::{BLOCK_SLEEVE, BLOCK_TUNNEL_PORTS, MAX_SWITCH_GAP, PASSWORD};
use weave_netns::probe::{self, Flow};
use weave_netns::reorder::{Reordering, ReorderingLink};
use weave_netns::wait::{ensure_at_most, throughout, within};
use weave_netns::{AgentOptions, Host, HostOptions, Lab, Pair, PathKind, eventually, run_in_lab};

/// Time between two packets of a flow.
const INTERVAL: Duration = Duration::from_millis(20);
/// The same for a flow that measures gaps.
const GAP_INTERVAL: Duration = Duration::from_millis(5);

#[test]
#[ignore = "needs root: make test"]
fn timed_one_way_block_of_fastdp_changes_both_directions() {
    run_in_lab(|lab| {
        let blocks = [("udp dport 6784 drop", "sleeve"), (BLOCK_TUNNEL_PORTS, "quic")];
        blocked_one_way(lab, &Pair::new(lab, PathKind::Fastdp)?, &blocks)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_one_way_block_of_sleeve_changes_both_directions() {
    run_in_lab(|lab| blocked_one_way(lab, &Pair::new(lab, PathKind::Sleeve)?, &[(BLOCK_SLEEVE, "quic")]));
}

/// Blocks one method after the other in one direction, then in the other. Both nodes must use the best method that works in
/// both directions. Each block comes with the method that replaces the blocked one.
fn blocked_one_way(lab: &Lab, pair: &Pair, blocks: &[(&str, &str)]) -> Result<()> {
    let before = pair.methods()?;
    let flows = [
        Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?,
        Flow::tcp(pair.other.ns(), pair.one.service(), INTERVAL)?,
    ];
    for (from, to) in [(0, 1), (1, 0)] {
        let (from, to) = (pair.hosts[from].address(), pair.hosts[to].address());
        for (block, fallback) in blocks {
            let gap = Flow::udp(pair.one.ns(), pair.other.service(), GAP_INTERVAL)?;
            lab.add_rules("block", &format!("ip saddr {from} ip daddr {to} {block}"))?;
            pair.wait_methods([fallback; 2])?;
            pair.wait_reachable("the pods connect despite the block")?;
            ensure_at_most(
                MAX_SWITCH_GAP,
                &format!("the outage after `{block}`"),
                gap.finish()?.longest_gap,
            )?;
        }
        lab.remove_rules("block")?;
        pair.wait_methods([&before[0], &before[1]])?;
        // Otherwise the next block could drop the next retransmission, and double TCP's timeout again.
        flows.iter().try_for_each(|flow| flow.wait_echoes(11))?;
    }
    for flow in flows {
        flow.finish_without_loss(21)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn one_way_block_of_the_link_keeps_fastdp() {
    run_in_lab(|lab| link_blocked_one_way(lab, &Pair::new(lab, PathKind::Fastdp)?));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_one_way_block_of_the_link_keeps_sleeve() {
    run_in_lab(|lab| link_blocked_one_way(lab, &Pair::new(lab, PathKind::Sleeve)?));
}

/// Blocks the nodes' link in one direction. The link must end, and the pods' path must stay.
fn link_blocked_one_way(lab: &Lab, pair: &Pair) -> Result<()> {
    let before = pair.methods()?;
    let [a, b] = [&pair.hosts[0], &pair.hosts[1]];
    let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
    lab.add_rules(
        "block",
        &format!("ip saddr {} ip daddr {} udp dport 6783 drop", a.address(), b.address()),
    )?;
    eventually("both nodes close the link", || {
        for host in [a, b] {
            let connections = host.status(&["connections"])?;
            ensure!(!connections.to_string().contains("established"), "{}: {connections}", host.name());
        }
        Ok(())
    })?;
    throughout(Duration::from_secs(5), "the pods connect without a link", || pair.ensure_reachable())?;
    lab.remove_rules("block")?;
    a.wait_connected(&[b])?;
    b.wait_connected(&[a])?;
    throughout(Duration::from_secs(1), "the pods connect over the new link", || pair.ensure_reachable())?;
    pair.ensure_methods([&before[0], &before[1]])?;
    flow.finish_without_loss(301)?;
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn packet_loss_does_not_change_the_path_with_fastdp() {
    run_in_lab(|lab| lossy(lab, PathKind::Fastdp));
}

#[test]
#[ignore = "needs root: make test"]
fn packet_loss_does_not_change_the_path_with_sleeve() {
    run_in_lab(|lab| lossy(lab, PathKind::Sleeve));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_packet_loss_does_not_change_the_path_with_quic() {
    run_in_lab(|lab| lossy(lab, PathKind::Quic));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_packet_loss_does_not_change_the_path_with_relay() {
    run_in_lab(|lab| lossy(lab, PathKind::Relay));
}

/// Drops 1 % of the packets, then 10 %. The nodes must keep their path and their link, and all TCP data must arrive.
fn lossy(lab: &Lab, path: PathKind) -> Result<()> {
    let pair = Pair::new(lab, path)?;
    let [near, next] = [&pair.hosts[0], pair.next_hop()];
    let changes = || pair.hosts.iter().map(|host| logged_path_changes(host)).collect::<Vec<_>>();
    let before = changes();
    let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
    for (percent, bytes) in [(1, 8 << 20), (10, 1 << 17)] {
        lab.lose(percent, &[near], &[next])?;
        std::thread::scope(|scope| {
            let transfer = scope.spawn(|| probe::transfer(pair.one.ns(), pair.other.service(), bytes));
            // Agents leave a path that is down for 3 s.
            throughout(Duration::from_secs(4), "the path stays", || pair.ensure_methods([path.method(); 2]))?;
            transfer.join().map_err(|_| anyhow::anyhow!("the transfer panicked"))?
        })?;
        lab.heal()?;
    }
    flow.finish_without_loss(21)?;
    near.wait_connected(&[next])?;
    pair.wait_reachable("the pods connect without loss")?;
    ensure!(changes() == before, "first {before:?}, then {:?}", changes());
    Ok(())
}

fn logged_path_changes(host: &Host) -> Vec<String> {
    host.log().lines().filter(|line| line.contains("[overlay]")).map(str::to_owned).collect()
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_reordered_packets_all_arrive_with_fastdp() {
    run_in_lab(|lab| reordered(lab, PathKind::Fastdp));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_reordered_packets_all_arrive_with_sleeve() {
    run_in_lab(|lab| reordered(lab, PathKind::Sleeve));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_reordered_packets_all_arrive_with_quic() {
    run_in_lab(|lab| reordered(lab, PathKind::Quic));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_reordered_packets_all_arrive_with_relay() {
    run_in_lab(|lab| reordered(lab, PathKind::Relay));
}

fn reordered(lab: &Lab, path: PathKind) -> Result<()> {
    let pair = Pair::new(lab, path)?;
    let reordering = Reordering { percent: 20, delay: Duration::from_millis(10) };
    let link = ReorderingLink::insert(lab, &pair.hosts[1], reordering)?;
    pair.wait_reachable("the pods connect over the new link")?;
    pair.wait_path_alive(path)?;
    let before = link.overtaken();
    let interval = Duration::from_millis(1);
    let flows = [
        Flow::udp(pair.one.ns(), pair.other.service(), interval)?,
        Flow::udp(pair.other.ns(), pair.one.service(), interval)?,
    ];
    throughout(Duration::from_secs(3), "the path stays", || pair.ensure_methods([path.method(); 2]))?;
    for flow in flows {
        flow.finish_without_loss(2001)?;
    }
    let overtaken = link.overtaken() - before;
    ensure!(overtaken > 500, "only {overtaken} packets were reordered");
    pair.transfer(4 << 20)
}

#[test]
#[ignore = "needs root: make test"]
fn flows_survive_a_new_node_address_with_fastdp() {
    run_in_lab(|lab| readdress(lab, PathKind::Fastdp));
}

#[test]
#[ignore = "needs root: make test"]
fn flows_survive_a_new_node_address_with_sleeve() {
    run_in_lab(|lab| readdress(lab, PathKind::Sleeve));
}

#[test]
#[ignore = "needs root: make test"]
fn flows_survive_a_new_node_address_with_quic() {
    run_in_lab(|lab| readdress(lab, PathKind::Quic));
}

#[test]
#[ignore = "needs root: make test"]
fn flows_survive_a_new_node_address_with_relay() {
    run_in_lab(|lab| readdress(lab, PathKind::Relay));
}

fn readdress(lab: &Lab, path: PathKind) -> Result<()> {
    const NEW: &str = "172.30.0.77";
    let pair = Pair::new(lab, path)?;
    let neighbour = pair.hosts.get(2).unwrap_or(&pair.hosts[0]);
    let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
    throughout(Duration::from_secs(1), "the flow runs", || probe::ping(pair.one.ns(), pair.other.address()))?;
    let node = pair.hosts[1].ns()?;
    // The kernel deletes the routes of a device together with its last address.
    node.ip_batch(&format!(
        "addr del {}/24 dev {UPLINK}\naddr add {NEW}/24 dev {UPLINK}\nroute add default via {GATEWAY}\n",
        pair.hosts[1].address()
    ))?;
    pair.wait_reachable("the pods connect again")?;
    eventually("the connection has the new address", || {
        let connection = neighbour.connection_to(&pair.hosts[1])?;
        ensure!(connection["state"] == "established", "{connection}");
        ensure!(connection["address"].as_str().unwrap_or_default().starts_with(NEW), "{connection}");
        Ok(())
    })?;
    flow.finish_without_loss(21)?;
    Ok(())
}

/// Two nodes with a router between them, which translates the addresses of the second.
struct NatPair {
    router: Arc<Host>,
    pair: Pair,
}

impl NatPair {
    fn new(lab: &Lab, flags: &[&str]) -> Result<Self> {
        let flagged = |options: AgentOptions| flags.iter().fold(options, |options, flag| options.flag(flag));
        let public = lab.host("a")?;
        let router = lab.host("router")?;
        let private = behind_nat(lab, &router, &["b"])?.remove(0);
        public.launch(&flagged(AgentOptions::founder(2, &[])))?;
        private.launch(&flagged(AgentOptions::founder(2, &[&public])))?;
        Ok(Self { router, pair: Pair::from_hosts(vec![public, private])? })
    }
}

/// Returns nodes in one LAN, whose addresses the router translates.
fn behind_nat(lab: &Lab, router: &Host, names: &[&str]) -> Result<Vec<Arc<Host>>> {
    let outside = router.ns()?;
    outside.ip_batch("link add lan type bridge\naddr add 192.168.50.1/24 dev lan\nlink set lan up\n")?;
    set_translation(router, "masquerade fully-random")?;
    let mut hosts = Vec::new();
    for (name, number) in names.iter().zip(2..) {
        let host = lab.host_with(HostOptions::new(name).without_uplink())?;
        let inside = host.ns()?;
        inside.ip(&format!("link add {UPLINK} type veth peer name in{number} netns {}", outside.name()))?;
        outside.ip(&format!("link set in{number} master lan up"))?;
        inside.ip_batch(&format!(
            "addr add 192.168.50.{number}/24 dev {UPLINK}\nlink set {UPLINK} up\nroute add default via 192.168.50.1\n"
        ))?;
        hosts.push(host);
    }
    outside.wait_for_links()?;
    Ok(hosts)
}

#[test]
#[ignore = "needs root: make test"]
fn nodes_of_one_lan_behind_nat_need_no_relay() {
    run_in_lab(|lab| {
        let (hub, router) = (lab.host("hub")?, lab.host("router")?);
        let private = behind_nat(lab, &router, &["a", "b"])?;
        hub.launch(&AgentOptions::founder(3, &[]))?;
        private.iter().try_for_each(|host| host.launch(&AgentOptions::founder(3, &[&hub])))?;
        let pair = Pair::from_hosts(private)?;
        pair.wait_path_alive(PathKind::Fastdp)?;
        let pod = hub.pod("public")?;
        for private in [&pair.one, &pair.other] {
            eventually("the hub's pod is reached", || probe::ping(private.ns(), pod.address()))?;
        }
        hub.power_off()?;
        throughout(Duration::from_secs(4), "the pods communicate without the hub", || pair.ensure_reachable())
    });
}

/// Replaces the router's translation, also for existing connections. `statement` is the nftables statement.
fn set_translation(router: &Host, statement: &str) -> Result<()> {
    let node = router.ns()?;
    node.nft(&format!(
        "table ip nat\ndelete table ip nat\ntable ip nat {{\n chain postrouting {{\n\
         type nat hook postrouting priority srcnat;\n ip saddr 192.168.50.0/24 oifname {UPLINK} {statement}\n }}\n}}\n"
    ))?;
    node.run("conntrack -F").map(drop)
}

#[test]
#[ignore = "needs root: make test"]
fn timed_flows_survive_new_translation_of_a_node_behind_nat() {
    run_in_lab(|lab| translation_changes(lab, &[], PathKind::Sleeve));
}

#[test]
#[ignore = "needs root: make test"]
fn timed_flows_survive_new_translation_with_a_password() {
    run_in_lab(|lab| translation_changes(lab, &[PASSWORD], PathKind::Sleeve));
}

#[test]
#[ignore = "needs root: make test"]
fn timed_flows_survive_new_translation_with_quic() {
    run_in_lab(|lab| {
        lab.add_rules("narrows", BLOCK_TUNNEL_PORTS)?;
        translation_changes(lab, &[PASSWORD], PathKind::Quic)
    });
}

fn translation_changes(lab: &Lab, flags: &[&str], path: PathKind) -> Result<()> {
    let NatPair { router, pair } = NatPair::new(lab, flags)?;
    // Sleeve follows the source address of each valid record. QUIC connections time out after 3 s, and are dialed again after
    // a random delay.
    let recovery_timeout = Duration::from_secs(if path == PathKind::Quic { 10 } else { 5 });
    pair.wait_path_alive(path)?;
    pair.transfer(1 << 20)?;
    let flows = [
        Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?,
        Flow::tcp(pair.other.ns(), pair.one.service(), INTERVAL)?,
    ];
    throughout(Duration::from_secs(1), "the pods connect", || {
        probe::ping(pair.one.ns(), pair.other.address())
    })?;
    // First the ports change, then the address.
    for statement in ["masquerade fully-random", "snat to 172.30.0.99 fully-random"] {
        router.ns()?.ip(&format!("addr replace 172.30.0.99/24 dev {UPLINK}"))?;
        set_translation(&router, statement)?;
        // The public node cannot send until it receives a packet from the private one.
        within(recovery_timeout, "the public node's pod reaches the private node's", || {
            probe::ping(pair.one.ns(), pair.other.address())
        })?;
    }
    pair.ensure_reachable()?;
    for flow in flows {
        flow.finish_without_loss(21)?;
    }
    Ok(())
}
