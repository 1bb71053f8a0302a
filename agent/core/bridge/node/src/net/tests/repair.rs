use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use weave_kernel::Netlink;
use weave_lab::wait::ensure_at_most;

use crate::firewall;
use crate::net::desired;
use crate::net::kernel::Kernel;
use crate::net::lab::*;
use crate::net::observe::Scope;
use crate::net::plan::plan;
use crate::net::sysctl::{self, Sysctls};
use crate::spec::NodeSpec;

/// Changes of the agent's objects by another program.
const DAMAGE: [&str; 46] = [
    "ip route del unreachable 10.32.0.0/12 metric 4278198272",
    "ip route del 10.34.0.0/16",
    "ip route del 10.33.0.0/16",
    "ip route flush proto 87",
    "ip route replace 10.34.0.0/16 dev weave proto 87 metric 1",
    "ip neigh del 10.34.0.1 dev weave-vx",
    "ip neigh replace 10.34.0.1 lladdr 02:00:00:00:00:99 nud permanent dev weave-vx",
    "ip neigh del 10.33.0.2 dev weave",
    "ip neigh del 10.33.0.2 dev vethweone",
    "ip route del 10.33.0.2",
    "ip route replace 10.33.0.2 dev weave proto 87",
    "ip link set vethweone group 0",
    "bridge fdb del 7a:00:00:00:00:02 dev weave-vx",
    "bridge fdb replace 7a:00:00:00:00:02 dst 192.168.77.99 dev weave-vx",
    "bridge fdb del 5e:00:0a:21:00:02 dev vethweone master",
    "ip address del 10.33.0.1/32 dev weave",
    "ip address del 10.33.0.1/32 dev weave-vx",
    "ip address flush dev weave",
    "ip link set weave down",
    "ip link set weave-vx down",
    "ip link set weave mtu 1400",
    "ip link set weave address 02:00:00:00:00:01",
    "ip link set weave-vx address 02:00:00:00:00:01",
    "ip link set weave type bridge stp_state 1",
    "ip link set weave type bridge mcast_snooping 1",
    "ip link set vethweone nomaster",
    "ip link set vethweone down",
    "bridge link set dev vethweone hairpin off",
    "bridge link set dev vethweone learning on",
    "bridge link set dev vethweone flood on",
    "ip link del weave-vx",
    "ip link del weave",
    "nft flush ruleset",
    "nft delete table inet weave",
    "nft delete table bridge weave",
    "nft flush chain bridge weave pod",
    "nft flush set bridge weave pods",
    "nft flush set inet weave sources",
    "nft flush set inet weave peers4",
    "nft add rule inet weave postrouting drop",
    "nft insert rule bridge weave pod accept",
    "nft add element inet weave peers4 { 192.168.77.66 }",
    "nft add table inet weave { flags dormant ; }",
    "sysctl -qw net.ipv4.conf.weave.rp_filter=1",
    "sysctl -qw net.ipv4.conf.weave-vx.forwarding=0",
    "sysctl -qw net.ipv4.ip_forward=0",
];

#[test]
#[ignore = "needs root: make test"]
fn timed_deleted_tables_are_restored_because_of_the_kernels_notification() {
    let _lab = lab();
    let (host, _other) = two_hosts();
    let node = host.node();
    apply(&node, spec(1));
    let _pod = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    let mut times: Vec<_> = (0..5)
        .map(|_| {
            until("the state is applied", || node.health(), |health| health.is_applied);
            host.run("nft flush ruleset");
            let start = Instant::now();
            until("the guard is back", || host.run("nft list ruleset"), |seen| seen.contains("vethweone"));
            start.elapsed()
        })
        .collect();
    times.sort();
    // Without the notification it would take half a second on average.
    ensure_at_most(Duration::from_millis(300), &format!("the median of {times:?}"), times[2]).unwrap();
}

#[test]
#[ignore = "needs root: make test"]
fn deleted_tables_are_reported_although_an_own_change_restores_them() {
    let _lab = lab();
    let (host, _other) = two_hosts();
    let node = host.node();
    apply(&node, spec(1));
    assert_eq!(node.health().tables_lost_at, None);
    // The new MTU usually arrives before the pass that the kernel's notification schedules.
    for mtu in 1400..1405 {
        let start = Instant::now();
        host.run("nft flush ruleset");
        apply(&node, NodeSpec { mtu, ..spec(1) });
        until("the loss is reported", || node.health().tables_lost_at, |lost_at| *lost_at > Some(start));
    }
}

#[test]
#[ignore = "needs root: make test"]
fn tables_that_are_deleted_while_they_are_read_count_as_missing() {
    let _lab = lab();
    let host = Host::new();
    let netfilter = host.inside(Netlink::open_netfilter).unwrap();
    let count_objects = || firewall::observe::observe(&netfilter).unwrap().objects.len();
    for _ in 0..20 {
        for family in ["inet", "bridge"] {
            host.run(&format!("nft add table {family} weave; add chain {family} weave one"));
        }
        let all = count_objects();
        std::thread::scope(|scope| {
            let flush = scope.spawn(|| host.run("nft flush ruleset"));
            while !flush.is_finished() {
                let found = count_objects();
                assert!(found == all || found == 0, "{found} of {all} objects");
            }
        });
    }
}

#[test]
#[ignore = "needs root: make test"]
fn timed_deleted_or_changed_objects_are_restored() {
    let _lab = lab();
    let (host, other) = two_hosts();
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2)];
    apply(&node, desired);
    let other_node = other.node();
    let mut theirs = spec(2);
    theirs.peers = vec![route_to(1)];
    apply(&other_node, theirs);
    let inside = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    let there = pod(&other, &other_node, &port("vethweone", "10.34.0.2"));
    assert!(inside.ping("10.34.0.2"));

    for broken in DAMAGE {
        let before = without_numbers(&host.snapshot());
        host.run(broken);
        let observe = || (differences(&before, &without_numbers(&host.snapshot())), node.health());
        until_noticed(&format!("the repair after `{broken}`"), observe, |(differences, _)| {
            differences.is_none()
        });
        assert!(inside.ping("10.34.0.2"), "after {broken}");
    }
    assert!(node.health().repairs > 0);
    drop(there);
}

/// Removes numbers that change when an object is created again.
fn without_numbers(snapshot: &str) -> String {
    let mut kept: Vec<String> = snapshot
        .lines()
        .map(|line| {
            let line = line.split("# handle").next().unwrap_or_default();
            let line = match line.split_once(": ") {
                Some((number, rest)) if number.chars().all(|digit| digit.is_ascii_digit()) => rest,
                _ => line,
            };
            line.split_whitespace().filter(|word| !word.starts_with("seal_")).collect::<Vec<_>>().join(" ")
        })
        .collect();
    kept.sort();
    kept.join("\n")
}

#[test]
#[ignore = "needs root: make test"]
fn changes_of_other_programs_objects_cause_no_repair() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    apply(&node, spec(1));
    let monitor = Monitor::start(&host);
    for number in 0..5 {
        host.run(&format!("nft add table ip other{number}"));
    }
    host.run("ip link add up0 type veth peer name up1");
    host.run("ip link set up0 up");
    block_on(node.wait_applied()).unwrap();
    let events = monitor.stop(&host);
    assert!(!events.contains("weave"), "{events}");
    assert_eq!(node.health().repairs, 0);
}

#[test]
#[ignore = "needs root: make test"]
fn timed_port_is_configured_when_its_interface_appears() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.pods = vec![port("vethweone", "10.33.0.2")];
    apply(&node, desired);
    assert!(node.health().is_applied, "{:?}", node.health());
    host.run("ip link add vethweone type veth peer name eth0");
    let bindings = || host.run("bridge fdb show");
    until_noticed("the port is configured", bindings, |seen| {
        seen.contains("5e:00:0a:21:00:02 dev vethweone master weave permanent")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pods_deleted_while_observing_cause_no_steps() {
    const PODS: u8 = 100;
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.pods = (0..PODS).map(|pod| port(&format!("vethwe{pod}"), &format!("10.33.1.{pod}"))).collect();
    host.shell(&format!(
        "for n in $(seq 0 {}); do ip link add vethwe$n type veth peer name p$n; done",
        PODS - 1
    ));
    apply(&node, desired.clone());
    drop(node);
    let leaving = format!("for n in $(seq 0 {}); do ip link del vethwe$n; done", PODS - 1);
    let mut leaving =
        Command::new("ip").args(["netns", "exec", host.name(), "sh", "-ec", &leaving]).spawn().unwrap();
    let steps = host.inside(move || {
        let desired = desired::desired(&desired).unwrap();
        let mut kernel = Kernel::open(Sysctls::new(Path::new(sysctl::ROOT))).unwrap();
        let mut steps = Vec::new();
        while leaving.try_wait().unwrap().is_none() {
            let observed = kernel.observe(&desired, Scope::Complete).unwrap();
            steps.extend(plan(&desired, &observed).steps.iter().map(ToString::to_string));
        }
        steps
    });
    assert!(steps.is_empty(), "{steps:#?}");
}

#[test]
#[ignore = "needs root: make test"]
fn attaching_and_detaching_read_no_other_pods() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    apply(&node, spec(1));
    let _other = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    let inside = Host::new();
    let settle = || weave_lab::wait::pause(Duration::from_millis(600));
    // A round may meet the periodic pass, or be so slow that the port's change looks like that of another program.
    let passes_of_a_round = || {
        let before = node.health().passes;
        host.run(&format!("ip link add vethwetwo up type veth peer name eth0 netns {}", inside.name()));
        block_on(node.attach(port("vethwetwo", "10.33.0.3"))).unwrap();
        inside.run("ip link set eth0 up");
        settle();
        host.run("ip link del vethwetwo");
        block_on(node.detach("vethwetwo".to_owned())).unwrap();
        settle();
        node.health().passes - before
    };
    until("a round needs no pass", passes_of_a_round, |passes| *passes == 0);
}

#[test]
#[ignore = "needs root: make test"]
fn detaching_a_pod_removes_its_problems() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.pods = vec![port("vethwebad", "10.33.0.2")];
    // A bridge cannot be the port of a bridge.
    host.run("ip link add vethwebad type bridge");
    let error = try_apply(&node, desired).unwrap_err().to_string();
    assert!(error.contains("vethwebad"), "{error}");
    host.run("ip link del vethwebad");
    for _ in 0..2 {
        block_on(node.detach("vethwebad".to_owned())).unwrap();
    }
    until("the state is applied", || node.health(), |health| health.is_applied);
}

#[test]
#[ignore = "needs root: make test"]
fn timed_strict_reverse_path_check_for_all_links_is_overridden() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    host.run("sysctl -qw net.ipv4.conf.all.rp_filter=0");
    apply(&node, spec(1));
    let one = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    let _two = pod(&host, &node, &port("vethwetwo", "10.33.0.3"));
    let bridge = || host.run("cat /proc/sys/net/ipv4/conf/weave/rp_filter").trim().to_owned();
    assert_eq!(bridge(), "0");
    host.run("sysctl -qw net.ipv4.conf.all.rp_filter=1");
    until_noticed("the check is loose", bridge, |seen| *seen == "2");
    assert!(one.ping("10.33.0.3"));
    host.run("sysctl -qw net.ipv4.conf.all.rp_filter=0");
    until_noticed("the check is off", bridge, |seen| *seen == "0");
    assert!(one.ping("10.33.0.3"));
}
