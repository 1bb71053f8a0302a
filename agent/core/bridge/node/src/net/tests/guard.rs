use std::time::Instant;

use crate::firewall::DropReason::{self, *};
use crate::net::lab::*;
use crate::net::{NetError, NodeNetwork};

/// A host with two pods, 10.33.0.2 (the attacker) and 10.33.0.3.
struct TwoPods {
    host: Host,
    node: NodeNetwork,
    attacker: Host,
    victim: Host,
}

fn two_pods() -> TwoPods {
    let host = Host::new();
    let node = host.node();
    apply(&node, spec(1));
    let attacker = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    let victim = pod(&host, &node, &port("vethwetwo", "10.33.0.3"));
    TwoPods { host, node, attacker, victim }
}

fn dropped(node: &NodeNetwork, reason: DropReason) -> u64 {
    block_on(node.counters()).unwrap()[&reason].packets
}

/// Asserts that the guard drops and counts all packets of an attack, with and without `bridge-nf-call-iptables`.
fn assert_stopped(two: &TwoPods, reason: DropReason, attack: impl Fn() -> Ping) {
    for netfilter in [false, true] {
        bridge_netfilter(&two.host, netfilter);
        let before = dropped(&two.node, reason);
        let seen = Capture::incoming(&two.victim, "eth0");
        assert_ne!(attack(), Ping::Reply, "{reason:?} with bridge-nf-call-iptables {netfilter}");
        let seen = seen.stop(&two.host, "10.33.0.3");
        assert_eq!(seen, "", "{reason:?}");
        until(
            &format!("{reason:?} rises from {before}"),
            || dropped(&two.node, reason),
            |count| *count > before,
        );
    }
}

#[test]
#[ignore = "needs root: make test"]
fn a_forged_source_address_is_dropped() {
    let _lab = lab();
    let two = two_pods();
    two.attacker.run("ip address add 10.33.0.99/32 dev eth0");
    assert_stopped(&two, ForgedAddress, || two.attacker.try_ping("-I 10.33.0.99 10.33.0.3"));
    assert_stopped(&two, ForgedAddress, || two.attacker.try_ping("-I 10.33.0.99 10.33.0.1"));
    assert!(two.attacker.ping("10.33.0.3"));
    // Replacing the tables keeps the counters.
    let counted = dropped(&two.node, ForgedAddress);
    let mut desired = spec(1);
    desired.options.no_masquerade = vec!["0.0.0.0/0".parse().unwrap()];
    apply(&two.node, desired);
    assert_eq!(dropped(&two.node, ForgedAddress), counted);
}

#[test]
#[ignore = "needs root: make test"]
fn a_forged_mac_is_dropped() {
    let _lab = lab();
    let two = two_pods();
    two.attacker.run("ip link set eth0 address 5e:00:0a:21:00:03");
    two.attacker.run("ip neigh replace 10.33.0.1 lladdr 02:77:65:61:76:65 dev eth0 nud permanent");
    assert_stopped(&two, ForgedMac, || two.attacker.try_ping("10.33.0.3"));
    assert!(two.victim.ping("10.33.0.1"), "the victim's forwarding entry has not changed");
}

#[test]
#[ignore = "needs root: make test"]
fn forged_arp_is_dropped_and_valid_arp_is_answered() {
    let _lab = lab();
    let two = two_pods();
    two.attacker.run("ip neigh del 10.33.0.1 dev eth0");
    assert!(two.attacker.ping("10.33.0.3"), "the pod's own ARP for its gateway");
    two.attacker.run("ip address add 10.33.0.3/32 dev eth0");
    assert_stopped(&two, ForgedArp, || {
        let _there_or_not = two.attacker.succeeds("ip neigh del 10.33.0.1 dev eth0");
        two.attacker.try_ping("-I 10.33.0.3 10.33.0.1")
    });
    let neighbours = two.host.run("ip neigh show dev weave");
    assert!(neighbours.contains("10.33.0.3 lladdr 5e:00:0a:21:00:03 PERMANENT"), "{neighbours}");
}

#[test]
#[ignore = "needs root: make test"]
fn frames_to_a_neighbour_are_dropped() {
    let _lab = lab();
    let two = two_pods();
    two.attacker.run("ip route add 10.33.0.3 dev eth0");
    two.attacker.run("ip neigh replace 10.33.0.3 lladdr 5e:00:0a:21:00:03 dev eth0 nud permanent");
    assert_stopped(&two, ToNeighbour, || two.attacker.try_ping("10.33.0.3"));
}

#[test]
#[ignore = "needs root: make test"]
fn multicast_broadcast_and_ipv6_do_not_reach_neighbours() {
    let _lab = lab();
    let two = two_pods();
    two.attacker.run("ip route add multicast 224.0.0.0/4 dev eth0");
    assert_stopped(&two, Multicast, || two.attacker.try_ping("224.0.0.1"));
    two.attacker.run("ip route add 10.33.255.255 dev eth0");
    two.attacker.run("ip neigh replace 10.33.255.255 lladdr ff:ff:ff:ff:ff:ff dev eth0 nud permanent");
    assert_stopped(&two, Multicast, || two.attacker.try_ping("10.33.255.255"));
    two.victim.run("sysctl -qw net.ipv6.conf.eth0.disable_ipv6=1");
    assert_stopped(&two, PodIpv6, || two.attacker.try_ping("-6 fe80::1%eth0"));
}

#[test]
#[ignore = "needs root: make test"]
fn frames_from_an_unknown_port_are_dropped() {
    let _lab = lab();
    let two = two_pods();
    let stranger = Host::new();
    // Another program's device on the bridge, also with the name of a pod's port.
    for name in ["stray0", "vethwestray"] {
        let inside = stranger.name();
        let mac = "5e:00:0a:21:00:63";
        two.host.run(&format!("ip link add {name} type veth peer name eth0 address {mac} netns {inside}"));
        two.host.run(&format!("ip link set {name} addrgenmode none"));
        two.host.run(&format!("ip link set {name} master weave up"));
        stranger.run("ip link set eth0 up");
        two.host.wait_for_links();
        stranger.run("ip address add 10.33.0.99/32 dev eth0");
        stranger.run("ip route add 10.33.0.0/16 dev eth0");
        stranger.run("ip neigh replace 10.33.0.1 lladdr 02:77:65:61:76:65 dev eth0 nud permanent");
        stranger.run("ip neigh replace 10.33.0.3 lladdr 5e:00:0a:21:00:03 dev eth0 nud permanent");
        two.host.run("ip neigh replace 10.33.0.99 lladdr 5e:00:0a:21:00:63 dev weave nud permanent");
        assert_stopped(&two, UnknownPort, || stranger.try_ping("10.33.0.1"));
        // The bridge passes no unicast frame between its ports, so no rule need count this one.
        let seen = Capture::incoming(&two.victim, "eth0");
        assert_eq!(stranger.try_ping("10.33.0.3"), Ping::Silence);
        assert_eq!(seen.stop(&two.host, "10.33.0.3"), "");
        two.host.run(&format!("ip link del {name}"));
    }
}

#[test]
#[ignore = "needs root: make test"]
fn a_broadcast_from_a_foreign_port_does_not_reach_the_node() {
    let _lab = lab();
    let two = two_pods();
    let stranger = Host::new();
    two.host.run(&format!("ip link add stray0 type veth peer name eth0 netns {}", stranger.name()));
    two.host.run("ip link set stray0 master weave up");
    stranger.run("ip link set eth0 up");
    two.host.wait_for_links();
    stranger.run("ip address add 10.33.0.99/32 dev eth0");
    stranger.run("ip route add 10.33.0.0/16 dev eth0");
    stranger.run("ip neigh replace 10.33.0.1 lladdr ff:ff:ff:ff:ff:ff dev eth0 nud permanent");
    assert_eq!(stranger.try_ping("10.33.0.1"), Ping::Silence);
    assert!(dropped(&two.node, NotUnicast) > 0);
}

#[test]
#[ignore = "needs root: make test"]
fn group_reports_at_an_unbridged_port_are_not_forged() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    apply(&node, spec(1));
    let inside = Host::new();
    let mac = "5e:00:0a:21:00:63";
    let namespace = inside.name();
    host.run(&format!("ip link add vethwenew address {mac} up type veth peer name eth0 netns {namespace}"));
    inside.run("ip link set eth0 up");
    until("the kernel's reports are dropped", || dropped(&node, NotUnicast), |seen| *seen > 0);
    assert_eq!(dropped(&node, ForgedSource), 0);

    inside.run("ip address add 10.33.0.99/16 dev eth0");
    inside.run(&format!("ip neigh replace 10.33.0.1 lladdr {mac} dev eth0 nud permanent"));
    assert_eq!(inside.try_ping("10.33.0.1"), Ping::Silence);
    assert!(dropped(&node, ForgedSource) > 0, "unicast still counts as forged");
}

#[test]
#[ignore = "needs root: make test"]
fn a_detached_pod_is_removed_completely() {
    let _lab = lab();
    let two = two_pods();
    assert!(two.victim.ping("10.33.0.1"));
    block_on(two.node.detach("vethwetwo".to_owned())).unwrap();
    assert_eq!(two.victim.try_ping("10.33.0.1"), Ping::Silence);
    assert!(!two.host.run("nft list table bridge weave").contains("vethwetwo"));
    assert!(!two.host.run("ip neigh show dev weave").contains("10.33.0.3"));
    assert!(!two.host.run("bridge fdb show").contains("5e:00:0a:21:00:03"));
    block_on(two.node.detach("vethwetwo".to_owned())).unwrap();
    block_on(two.node.detach("vethwenever".to_owned())).unwrap();
    assert!(two.attacker.ping("10.33.0.1"));
}

#[test]
#[ignore = "needs root: make test"]
fn a_check_names_what_a_port_lacks() {
    let _lab = lab();
    let two = two_pods();
    let one = port("vethweone", "10.33.0.2");
    let check = || block_on(two.node.check(one.clone()));
    check().unwrap();
    for (damage, word) in [
        ("ip neigh del 10.33.0.2 dev weave", "set neighbour 10.33.0.2"),
        ("ip neigh del 10.33.0.2 dev vethweone", "on vethweone"),
        ("ip route del 10.33.0.2", "add route 10.33.0.2/32 dev vethweone"),
        ("bridge fdb del 5e:00:0a:21:00:02 dev vethweone master", "bind 5e:00:0a:21:00:02"),
        ("bridge link set dev vethweone hairpin off", "port flags"),
        ("ip link set vethweone nomaster", "a port of weave"),
        ("nft flush set bridge weave pods", "nftables set elements"),
        ("nft flush ruleset", "nftables tables"),
    ] {
        // On a busy machine the repair may come before the check. Then repeat the damage.
        let damage_and_check = || {
            two.host.run(damage);
            let checked = check();
            until("the damage is repaired", check, Result::is_ok).unwrap();
            checked
        };
        let error =
            until("a check names the damage", damage_and_check, Result::is_err).unwrap_err().to_string();
        assert!(error.contains("vethweone") && error.contains(word), "{error}");
    }
    let other = block_on(two.node.check(port("vethwenone", "10.33.0.9"))).unwrap_err().to_string();
    assert!(other.contains("does not exist"), "{other}");
}

#[test]
#[ignore = "needs root: make test"]
fn packets_to_a_pod_pass_the_bridge_only_without_its_route() {
    let _lab = lab();
    let TwoPods { host, node, attacker, victim: _victim } = two_pods();
    let passed = || host.link("weave")["stats64"]["tx"]["packets"].as_u64().unwrap();
    let before = passed();
    assert!(attacker.ping("10.33.0.3"));
    assert_eq!(passed(), before, "packets to a pod do not pass the bridge");
    drop(node);
    host.run("ip route del 10.33.0.3");
    assert!(attacker.ping("10.33.0.3"), "without the route");
    assert!(passed() > before);
}

#[test]
#[ignore = "needs root: make test"]
fn connections_of_a_removed_pod_are_deleted() {
    let _lab = lab();
    let two = two_pods();
    two.host
        .shell("nft add table ip track; nft add chain ip track f '{ type filter hook forward priority 0; }'");
    two.host.run("nft add rule ip track f ct state new accept");
    assert!(two.attacker.ping("10.33.0.3") && two.victim.ping("10.33.0.2") && two.attacker.ping("10.33.0.1"));
    let entries = |address: &str| {
        let table = two.host.run("cat /proc/thread-self/net/nf_conntrack");
        table.lines().filter(|line| line.contains(&format!("={address} "))).count()
    };
    assert!(entries("10.33.0.3") > 0);
    let others = entries("10.33.0.1");
    block_on(two.node.detach("vethwetwo".to_owned())).unwrap();
    until("they are deleted", || entries("10.33.0.3"), |seen| *seen == 0);
    assert_eq!(entries("10.33.0.1"), others);
}

#[test]
#[ignore = "needs root: make test"]
fn a_failed_attach_is_undone_and_names_the_reason() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let early = block_on(node.attach(port("vethweone", "10.33.0.2"))).unwrap_err();
    assert!(matches!(early, NetError::NotReady), "{early}");
    apply(&node, spec(1));
    let before = host.snapshot();
    for (bad, word) in [
        (port("vethweone", "10.33.0.2"), "vethweone"),
        (port("eth0", "10.33.0.2"), "vethwe"),
        (port("vethweone", "127.0.0.1"), "127.0.0.1"),
    ] {
        let error = block_on(node.attach(bad)).unwrap_err().to_string();
        assert!(error.contains(word), "{error}");
        assert_same(&before, &host.snapshot());
    }
    assert!(node.health().is_applied, "{:?}", node.health());
}

#[test]
#[ignore = "needs root: make test"]
fn a_pod_is_attached_although_tables_and_bridge_were_deleted() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    apply(&node, spec(1));
    host.run("nft flush ruleset");
    let inside = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    assert!(inside.ping("10.33.0.1"));
    host.run("ip link del weave");
    let second = pod(&host, &node, &port("vethwetwo", "10.33.0.3"));
    assert!(second.ping("10.33.0.2"));
}

#[test]
#[ignore = "needs root: make test"]
fn a_hundred_and_ten_pods_are_attached_at_once() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    apply(&node, spec(1));
    let pods: Vec<_> =
        (0..110).map(|number| port(&format!("vethwe{number:03}"), &format!("10.33.1.{number}"))).collect();
    let batch: String = pods
        .iter()
        .map(|pod| format!("link add {0} type veth peer name p{0}\n", pod.host_interface))
        .collect();
    host.shell(&format!("ip -batch - <<'end'\n{batch}end"));

    let started = Instant::now();
    block_on(async {
        let attaching: Vec<_> = pods.iter().cloned().map(|pod| node.attach(pod)).collect();
        for result in futures_util::future::join_all(attaching).await {
            result.unwrap();
        }
    });
    println!("110 pods: {:?}", started.elapsed());
    assert_eq!(host.run("bridge fdb show").matches(" master weave permanent").count(), 1 + 2 * 110);
    assert_eq!(host.run("ip neigh show dev weave nud permanent").lines().count(), 110);
    let one_by_one = Instant::now();
    for pod in &pods {
        block_on(node.detach(pod.host_interface.clone())).unwrap();
    }
    println!("110 detached one by one: {:?}", one_by_one.elapsed());
    assert!(node.health().is_applied);
    assert_eq!(node.health().repairs, 0);
}
