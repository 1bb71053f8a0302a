//! The largest packet between pods follows the MTU of the network between the nodes.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::host::UPLINK;
use weave_netns::pair::AS_GATEWAY;
use weave_netns::probe::{self, Flow, Probe};
use weave_netns::wait::{ensure_at_most, pause, throughout};
use weave_netns::{
    AgentOptions, Family, Host, HostOptions, Lab, Pair, PathKind, Pod, eventually, in_both_families,
    run_in_lab,
};

/// Time between two packets of a flow.
const INTERVAL: Duration = Duration::from_millis(20);
/// Time for which a flow runs before and after a change.
const RUN: Duration = Duration::from_millis(500);
/// Smallest MTU of IPv6 (RFC 8200).
const SMALL: u32 = 1280;
const JUMBO: u32 = 9000;
/// Time between two of QUIC's searches for a larger MTU.
const QUIC_SEARCH_INTERVAL: Duration = Duration::from_secs(600);

/// Returns how many bytes a path adds to a pod's packet. With QUIC, the search for the largest packet is not exact, and
/// starts again at 1200 bytes if the path's MTU has shrunk.
const fn overhead(path: PathKind) -> RangeInclusive<u32> {
    match path {
        PathKind::Fastdp => 50..=50,
        PathKind::Sleeve => 60..=60,
        PathKind::Quic => 90..=150,
        PathKind::Relay => 80..=80,
    }
}

/// Waits until the largest packet between the pods is right for an underlay with this MTU, in both directions.
fn wait_largest_packet(pair: &Pair, path: PathKind, mtu: u32) -> Result<()> {
    let (min, max) = (mtu - overhead(path).end(), mtu - overhead(path).start());
    for (from, to) in [(&pair.one, &pair.other), (&pair.other, &pair.one)] {
        eventually(&format!("a packet of {min} bytes arrives"), || {
            probe::ping_sized(from.ns(), to.ip(), min)
        })?;
        eventually("a larger one is refused", || ensure_refused(from, to, max + 1))?;
    }
    Ok(())
}

/// Checks that a packet of this size is refused, and that its sender gets an error.
fn ensure_refused(from: &Pod, to: &Pod, size: u32) -> Result<()> {
    let error = Probe::ping_sized(from.ns(), to.ip(), size).ensure_refused()?;
    ensure!(["too long", "Frag needed", "Packet too big"].iter().any(|text| error.contains(text)), "{error}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn small_underlay_mtu_limits_packets_with_fastdp() {
    run_in_lab(|lab| fits(lab, PathKind::Fastdp, SMALL));
}

#[test]
#[ignore = "needs root: make test"]
fn small_underlay_mtu_limits_packets_with_sleeve() {
    run_in_lab(|lab| fits(lab, PathKind::Sleeve, SMALL));
}

#[test]
#[ignore = "needs root: make test"]
fn small_underlay_mtu_limits_packets_with_quic() {
    run_in_lab(|lab| fits(lab, PathKind::Quic, SMALL));
}

#[test]
#[ignore = "needs root: make test"]
fn small_underlay_mtu_limits_packets_with_relay() {
    run_in_lab(|lab| fits(lab, PathKind::Relay, SMALL));
}

in_both_families!(jumbo_frames_are_used_with_fastdp);
fn jumbo_frames_are_used_with_fastdp(family: Family) {
    family.run_in_lab(|lab| fits(lab, PathKind::Fastdp, JUMBO));
}

in_both_families!(jumbo_frames_are_used_with_sleeve);
fn jumbo_frames_are_used_with_sleeve(family: Family) {
    family.run_in_lab(|lab| fits(lab, PathKind::Sleeve, JUMBO));
}

in_both_families!(too_large_mss_is_lowered_for_hosts_without_icmp);
fn too_large_mss_is_lowered_for_hosts_without_icmp(family: Family) {
    family.run_in_lab(|lab| {
        let host = lab.mesh_with(&["node"], |options| options.flag(AS_GATEWAY))?.remove(0);
        let pod = host.pod("runner")?;
        let other = lab.host("outside")?;
        let outside = other.ns()?;
        let (gateway, address): (IpAddr, IpAddr) = match family {
            Family::Ipv4 => (host.address().into(), other.address().into()),
            Family::Ipv6 => {
                host.ns()?.ip(&format!("addr add 2001:db8::1/64 dev {UPLINK} nodad"))?;
                outside.ip(&format!("addr add 2001:db8::2/64 dev {UPLINK} nodad"))?;
                ("2001:db8::1".parse()?, "2001:db8::2".parse()?)
            }
        };
        outside.ip(&format!("route add {} via {gateway}", pod.ip()))?;
        outside.nft(
            "table inet balancer { chain input { type filter hook input priority 0; \
             icmp type destination-unreachable drop; icmpv6 type packet-too-big drop; }; }",
        )?;
        // A container of Docker inside the pod announces this MSS.
        let route = pod.ns().ip(&format!("route get {address}"))?;
        let mut words = route.split_whitespace().skip_while(|word| *word != "via");
        let router = words.nth(1).context("the pod has no router")?;
        pod.ns().ip(&format!("route add {address} via {router} dev eth0 onlink advmss 1460"))?;

        let download = (address, probe::PORT).into();
        let _servers = [probe::Server::start_at(&outside, "outside", download)?, pod.serve()?];
        probe::transfer(pod.ns(), download, 300_000)?;
        probe::transfer(&outside, pod.service(), 300_000)
    });
}

fn fits(lab: &Lab, path: PathKind, underlay: u32) -> Result<()> {
    let pair = Pair::with_mtu(lab, path, underlay)?;
    let (mtu, expected) = (pair.one.ns().mtu("eth0")?, underlay - overhead_of_pods(path));
    ensure!(mtu == expected, "a pod's MTU over an underlay of {underlay} bytes is {mtu}");
    wait_largest_packet(&pair, path, underlay)?;
    pair.transfer(2 << 20)
}

/// Returns the difference between the MTUs of uplink and pod. It depends on the node's best method, not on the path in use.
const fn overhead_of_pods(path: PathKind) -> u32 {
    match path {
        PathKind::Fastdp => 50,
        PathKind::Sleeve | PathKind::Quic | PathKind::Relay => 60,
    }
}

#[test]
#[ignore = "needs root: make test"]
fn underlay_mtu_change_is_followed_with_fastdp() {
    run_in_lab(|lab| changes(lab, PathKind::Fastdp));
}

#[test]
#[ignore = "needs root: make test"]
fn underlay_mtu_change_is_followed_with_sleeve() {
    run_in_lab(|lab| changes(lab, PathKind::Sleeve));
}

#[test]
#[ignore = "needs root: make test"]
fn underlay_mtu_drop_is_followed_with_quic() {
    run_in_lab(|lab| {
        let (pair, flow) = shrink_under_a_flow(lab, PathKind::Quic)?;
        flow.finish_without_loss(11)?;
        pair.ensure_methods([PathKind::Quic.method(); 2])
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_underlay_mtu_change_is_followed_with_quic() {
    run_in_lab(|lab| changes(lab, PathKind::Quic));
}

#[test]
#[ignore = "needs root: make test"]
fn underlay_mtu_change_is_followed_with_relay() {
    run_in_lab(|lab| changes(lab, PathKind::Relay));
}

#[test]
#[ignore = "needs root: make test"]
fn pod_mtu_follows_the_uplink_although_no_path_changes() {
    run_in_lab(|lab| {
        let host = lab.host("alone")?;
        host.launch(&AgentOptions::founder(1, &[]))?;
        host.wait_ready()?;
        for mtu in [SMALL, JUMBO] {
            host.ns()?.ip(&format!("link set {UPLINK} mtu {mtu}"))?;
            eventually(&format!("the node follows the MTU {mtu}"), || {
                let shown = &host.status(&[])?["node"]["mtu"];
                ensure!(*shown == mtu - overhead_of_pods(PathKind::Fastdp), "the MTU is {shown}");
                Ok(())
            })?;
        }
        Ok(())
    });
}

fn ensure_connected_for_a_while(pair: &Pair) -> Result<()> {
    throughout(RUN, "the pods connect", || probe::ping(pair.one.ns(), pair.other.address()))
}

/// Starts a flow, lowers the underlay's MTU, and waits until the pods have adapted.
fn shrink_under_a_flow(lab: &Lab, path: PathKind) -> Result<(Pair, Flow)> {
    let pair = Pair::new(lab, path)?;
    let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
    ensure_connected_for_a_while(&pair)?;
    set_underlay_mtu(lab, &pair, SMALL)?;
    // Running pods keep the MTU of their interfaces. Their node sends them ICMP errors.
    wait_largest_packet(&pair, path, SMALL)?;
    pair.transfer(1 << 20)?;
    Ok((pair, flow))
}

fn changes(lab: &Lab, path: PathKind) -> Result<()> {
    let (pair, flow) = shrink_under_a_flow(lab, path)?;
    set_underlay_mtu(lab, &pair, JUMBO)?;
    let expected = JUMBO - overhead_of_pods(path);
    // The devices get their new MTU one after the other. A search in that time may end too low, and is repeated after 30 s.
    let jumbo_pod = |host: &Host, name: &str| -> Result<Pod> {
        eventually(&format!("{} has jumbo frames", host.name()), || {
            let mtu = &host.status(&[])?["node"]["mtu"];
            ensure!(*mtu == expected, "the MTU is {mtu}");
            Ok(())
        })?;
        let pod = host.pod(name)?;
        let mtu = pod.ns().mtu("eth0")?;
        ensure!(mtu == expected, "the MTU of a new pod on {} is {mtu}", host.name());
        Ok(pod)
    };
    let (new, far) = (jumbo_pod(&pair.hosts[0], "new")?, jumbo_pod(&pair.hosts[1], "far")?);
    if path == PathKind::Quic {
        pause(QUIC_SEARCH_INTERVAL);
    }
    eventually("a jumbo frame arrives", || {
        probe::ping_sized(new.ns(), far.address(), JUMBO - overhead(path).end())
    })?;
    eventually("an old pod sends a packet that was too large", || {
        probe::ping_sized(pair.one.ns(), pair.other.address(), SMALL)
    })?;
    pair.transfer(1 << 20)?;
    ensure_connected_for_a_while(&pair)?;
    flow.finish_without_loss(11)?;
    pair.ensure_methods([path.method(); 2])
}

/// Sets the MTU of every uplink, at both ends.
fn set_underlay_mtu(lab: &Lab, pair: &Pair, mtu: u32) -> Result<()> {
    for host in &pair.hosts {
        let port = format!("p{}", host.address().octets()[3]);
        host.ns()?.ip(&format!("link set {UPLINK} mtu {mtu}"))?;
        lab.underlay().ip(&format!("link set {port} mtu {mtu}"))?;
    }
    Ok(())
}

/// MTU of the network behind the router.
const ROUTED: u32 = 1400;

#[test]
#[ignore = "needs root: make test"]
fn router_that_fragments_limits_packets_with_fastdp() {
    run_in_lab(|lab| routed(lab, PathKind::Fastdp, Router::Reports));
}

#[test]
#[ignore = "needs root: make test"]
fn router_with_icmp_errors_limits_packets_with_sleeve() {
    run_in_lab(|lab| routed(lab, PathKind::Sleeve, Router::Reports));
}

#[test]
#[ignore = "needs root: make test"]
fn router_without_icmp_errors_limits_packets_with_fastdp() {
    run_in_lab(|lab| routed(lab, PathKind::Fastdp, Router::Silent));
}

#[test]
#[ignore = "needs root: make test"]
fn router_without_icmp_errors_limits_packets_with_sleeve() {
    run_in_lab(|lab| routed(lab, PathKind::Sleeve, Router::Silent));
}

#[test]
#[ignore = "needs root: make test"]
fn timed_bulk_data_flow_within_ten_seconds_after_the_path_narrows() {
    for path in [PathKind::Fastdp, PathKind::Sleeve] {
        run_in_lab(|lab| {
            let pair = Pair::new(lab, path)?;
            for host in &pair.hosts {
                // Otherwise the rule would see several packets as one.
                host.ns()?
                    .run(&format!("ethtool -K {UPLINK} tx off tso off gso off tx-udp-segmentation off"))?;
            }
            pair.transfer(1 << 20)?;
            lab.add_rules("hole", &format!("ip length > {ROUTED} drop"))?;
            let began = std::time::Instant::now();
            pair.transfer(1 << 20)?;
            ensure_at_most(Duration::from_secs(10), &format!("the transfer by {path:?}"), began.elapsed())
        });
    }
}

/// What a router does with packets that are too large for the next network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Router {
    /// Fragments them, or sends an ICMP error if fragmentation is forbidden.
    Reports,
    /// Drops them without an ICMP error.
    Silent,
}

fn routed(lab: &Lab, path: PathKind, behavior: Router) -> Result<()> {
    let near = lab.host("a")?;
    let router = lab.host("router")?;
    let far = lab.host_with(HostOptions::new("b").without_uplink())?;
    let (gateway, node) = (router.ns()?, far.ns()?);
    node.ip(&format!("link add {UPLINK} type veth peer name in0 netns {}", gateway.name()))?;
    node.ip_batch(&format!(
        "addr add 192.168.60.2/24 dev {UPLINK}\nlink set {UPLINK} up\nroute add default via 192.168.60.1\n"
    ))?;
    gateway.ip_batch(&format!(
        "addr add 192.168.60.1/24 dev in0\nlink set in0 up\n\
         route add 192.168.60.2/32 dev in0 mtu lock {ROUTED}\nroute add {} dev {UPLINK} mtu lock {ROUTED}\n",
        near.address()
    ))?;
    node.wait_for_links()?;
    if behavior == Router::Silent {
        // These rules also prevent fragmentation.
        gateway.nft(&format!(
            "table ip hole {{\n chain forward {{\n type filter hook forward priority 0;\n ip length > {ROUTED} drop\n }}\n\
             chain output {{\n type filter hook output priority 0;\n icmp type destination-unreachable drop\n }}\n}}\n"
        ))?;
        for (namespace, link) in [(&node, UPLINK), (&near.ns()?, UPLINK)] {
            namespace.run(&format!("ethtool -K {link} tx off tso off gso off tx-udp-segmentation off"))?;
        }
    }
    near.ns()?.ip(&format!("route add 192.168.60.0/24 via {}", router.address()))?;
    let flagged =
        |options: AgentOptions| path.flags().iter().fold(options, |options, flag| options.flag(flag));
    near.launch(&flagged(AgentOptions::founder(2, &[])))?;
    far.launch(&flagged(AgentOptions::founder(2, &[&near])))?;
    let pair = Pair::from_hosts(vec![near, far])?;
    // The agents do not know the path's MTU yet. The transfer may pause, but must not stall.
    pair.transfer(1 << 20)?;
    let max = ROUTED - overhead(PathKind::Fastdp).start();
    eventually("larger packets are refused", || {
        ensure_refused(&pair.one, &pair.other, max + 1)?;
        ensure_refused(&pair.other, &pair.one, max + 1)
    })?;
    // The search for the largest packet stops a few bytes early.
    let min = ROUTED - overhead(PathKind::Sleeve).end() - 8;
    for (host, peer) in [(0, 1), (1, 0)] {
        let (host, peer) = (&pair.hosts[host], &pair.hosts[peer]);
        eventually("the path's MTU is found", || {
            let connection = host.connection_to(peer)?;
            let mtu = connection["method"]["mtu"].as_u64().unwrap_or_default();
            ensure!((u64::from(min)..=u64::from(max)).contains(&mtu), "{connection}");
            Ok(())
        })?;
    }
    // The kernel keeps a path's MTU for ten minutes, so the old pods may still use a smaller one.
    let [one, other] = [pair.hosts[0].pod("new")?, pair.hosts[1].pod("far")?];
    eventually("packets of this size arrive", || {
        probe::ping_sized(one.ns(), other.address(), min)?;
        probe::ping_sized(other.ns(), one.address(), min)
    })?;
    pair.transfer(1 << 20)
}
