//! Tests with the firewalls of other programs.

use std::time::{Duration, Instant};
use weave_lab::wait::ensure_at_most;
use weave_nftables::IpFamily;
use weave_proto::names::USUAL;

use crate::firewall::foreign::{self, ForeignChain};
use crate::net::lab::*;
use crate::net::{NodeNetwork, reset};
use crate::spec::{ForwardAccept, NodeSpec};

/// The forward chain of firewalld.
const FIREWALLD: &str = "table inet firewalld {
    chain filter_FORWARD {
        type filter hook forward priority filter + 10; policy accept;
        ct state { established, related } accept
        ct status dnat accept
        iifname \"lo\" accept
        ct state invalid drop
        reject with icmpx admin-prohibited
    }
}";

fn host_with_two_pods(prepare: impl FnOnce(&Host), desired: NodeSpec) -> (Host, NodeNetwork, Host, Host) {
    let host = Host::new();
    prepare(&host);
    let node = host.node();
    apply(&node, desired);
    let one = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    let two = pod(&host, &node, &port("vethwetwo", "10.33.0.3"));
    (host, node, one, two)
}

#[test]
#[ignore = "needs root: make test"]
fn without_other_firewalls_nothing_is_probed_or_touched() {
    let _lab = lab();
    let (host, node, one, _two) = host_with_two_pods(|_| {}, spec(1));
    assert!(one.ping("10.33.0.3"));
    assert_eq!(node.health().foreign_firewall.concat(), "");
    assert_eq!(
        host.run("nft list tables"),
        "table bridge weave_gates\ntable inet weave_gates\ntable inet weave\ntable bridge weave\n"
    );
}

#[test]
#[ignore = "needs root: make test"]
fn accept_rules_are_added_to_a_dropping_forward_chain_and_removed_by_reset() {
    let _lab = lab();
    for iptables in ["iptables-nft", "iptables-legacy"] {
        let (host, node, one, _two) =
            host_with_two_pods(|host| drop(host.run(&format!("{iptables} -P FORWARD DROP"))), spec(1));
        assert!(one.ping("10.33.0.3"), "{iptables}: {:?}", node.health());
        let rules = host.run(&format!("{iptables} -S FORWARD"));
        assert_eq!(rules.matches("weave-forward-accept").count(), 5, "{rules}");
        assert_eq!(node.health().foreign_firewall.concat(), "");
        // The probe has removed its objects.
        assert!(!host.run("ip link show").contains("probe"));
        assert!(!host.run("nft list ruleset").contains("probe"));
        assert!(!host.run("ip route show table all").contains("192.0.2."));
        // A second agent adds nothing to the rules.
        drop(node);
        let node = host.node();
        apply(&node, spec(1));
        assert_eq!(host.run(&format!("{iptables} -S FORWARD")), rules);
        drop(node);
        until("the thread has ended", threads, |seen| !seen.contains("weave-net"));
        let report = host.inside(|| reset::reset(&USUAL)).unwrap();
        assert!(report.errors.is_empty(), "{report:?}");
        assert_eq!(host.run(&format!("{iptables} -S FORWARD")).trim(), "-P FORWARD DROP");
    }
}

#[test]
#[ignore = "needs root: make test"]
fn timed_forward_chain_that_starts_to_drop_is_noticed_within_two_seconds() {
    let _lab = lab();
    for iptables in ["iptables-nft", "iptables-legacy"] {
        // The table exists before the policy changes.
        let prepare = |host: &Host| drop(host.run(&format!("{iptables} -S FORWARD")));
        let (host, node, one, _two) = host_with_two_pods(prepare, spec(1));
        assert!(one.ping("10.33.0.3"));
        let started = Instant::now();
        host.run(&format!("{iptables} -P FORWARD DROP"));
        until(
            "the rules are added",
            || host.run(&format!("{iptables} -S FORWARD")),
            |seen| seen.contains("vethwe+"),
        );
        ensure_at_most(Duration::from_secs(2), &format!("adding the rules to {iptables}"), started.elapsed())
            .unwrap();
        assert!(one.ping("10.33.0.3"), "{iptables}: {:?}", node.health());
    }
}

#[test]
#[ignore = "needs root: make test"]
fn accept_rules_work_next_to_rules_that_iptables_cannot_read() {
    let _lab = lab();
    let prepare = |host: &Host| {
        host.run("iptables-nft -P FORWARD DROP");
        host.run("nft add rule ip filter FORWARD ct state established accept");
    };
    let rules = |host: &Host| host.run("nft list chain ip filter FORWARD");
    let (host, node, one, _two) = host_with_two_pods(prepare, spec(1));
    assert!(!host.succeeds("iptables-nft -S FORWARD"));
    assert!(one.ping("10.33.0.3"), "{:?}", node.health());
    assert!(rules(&host).contains("vethwe"));
    drop(node);
    until("the thread has ended", threads, |seen| !seen.contains("weave-net"));
    host.inside(|| reset::reset(&USUAL)).unwrap();
    assert!(!rules(&host).contains("weave") && !rules(&host).contains("vethwe"), "{}", rules(&host));
}

#[test]
#[ignore = "needs root: make test"]
fn with_forward_accept_never_the_agent_only_warns() {
    let _lab = lab();
    let mut desired = spec(1);
    desired.options.forward_accept = ForwardAccept::Never;
    let (host, node, one, _two) =
        host_with_two_pods(|host| drop(host.run("iptables-nft -P FORWARD DROP")), desired);
    let warning = node.health().foreign_firewall.concat();
    assert!(warning.contains("ip filter FORWARD (policy drop)"), "{warning}");
    assert_eq!(one.try_ping("10.33.0.3"), Ping::Silence);
    assert_eq!(host.run("iptables-nft -S FORWARD").trim(), "-P FORWARD DROP");
    host.run("iptables-nft -P FORWARD ACCEPT");
    assert!(one.ping("10.33.0.3"));
}

#[test]
#[ignore = "needs root: make test"]
fn the_warning_about_firewalld_has_the_remedy() {
    let _lab = lab();
    let (host, node, one, _two) =
        host_with_two_pods(|host| drop(host.shell(&format!("nft -f - <<'end'\n{FIREWALLD}\nend"))), spec(1));
    let warning = node.health().foreign_firewall.concat();
    assert!(warning.contains("inet firewalld filter_FORWARD"), "{warning}");
    assert!(warning.contains("rule family=ipv4 source address=10.32.0.0/12 accept"), "{warning}");
    assert_eq!(one.try_ping("10.33.0.3"), Ping::Refused);
    // The remedy works, and the warning disappears.
    host.run("nft insert rule inet firewalld filter_FORWARD ip saddr 10.32.0.0/12 accept");
    apply(&node, NodeSpec { mtu: 1400, ..spec(1) });
    assert_eq!(node.health().foreign_firewall.concat(), "");
    assert!(one.ping("10.33.0.3"));
}

#[test]
#[ignore = "needs root: make test"]
fn deny_rules_hold_wherever_the_operator_adds_them() {
    let _lab = lab();
    for iptables in ["iptables-nft", "iptables-legacy"] {
        let prepare = |host: &Host| {
            for change in [
                // As an agent of 0.6.0 has left it.
                "-A FORWARD -i weave -m comment --comment weave-forward-accept -j ACCEPT",
                "-A FORWARD -d 10.33.0.3 -p icmp --icmp-type echo-request -j DROP",
                "-A FORWARD -j LOG",
                "-A FORWARD -m comment --comment default -j REJECT",
            ] {
                host.run(&format!("{iptables} {change}"));
            }
        };
        let (host, node, one, two) = host_with_two_pods(prepare, spec(1));
        let run = |change: &str| host.run(&format!("{iptables} -w {change}"));
        let wait_targets = |expected: &str| {
            let targets = || {
                let listed = run("-S FORWARD");
                let targets = listed.lines().filter_map(|line| line.split(" -j ").nth(1)?.split(' ').next());
                targets.collect::<Vec<_>>().join(" ").replace(&["ACCEPT"; 5].join(" "), "OURS")
            };
            until(&format!("{iptables} has {expected}"), targets, |seen| seen == expected);
        };
        wait_targets("DROP OURS LOG REJECT");
        assert_eq!(one.try_ping("10.33.0.3"), Ping::Silence);
        assert!(two.ping("10.33.0.2"));

        run("-P FORWARD DROP");
        run("-D FORWARD -m comment --comment default -j REJECT");
        run("-A FORWARD -d 10.33.0.2 -p icmp --icmp-type echo-request -j DROP");
        wait_targets("DROP LOG DROP OURS");
        assert_eq!(two.try_ping("10.33.0.2"), Ping::Silence);
        assert_eq!(node.health().foreign_firewall.concat(), "");

        run("-I FORWARD -j DROP");
        let warning = || node.health().foreign_firewall.concat();
        until("the rule is named", warning, |seen| seen.contains("\"-A FORWARD -j DROP\" denies"));
        wait_targets("DROP DROP LOG DROP OURS");
        host.shell(warning().split('`').nth(1).unwrap());
        assert!(one.ping("10.33.0.3"));
    }
}

#[test]
#[ignore = "needs root: make test"]
fn rule_that_replaces_one_of_equal_size_is_noticed() {
    let _lab = lab();
    for iptables in ["iptables-nft", "iptables-legacy"] {
        let prepare = |host: &Host| {
            for change in ["-P FORWARD DROP", "-N office", "-A FORWARD -j office", "-A office -j RETURN"] {
                host.run(&format!("{iptables} {change}"));
            }
        };
        let (host, node, _one, _two) = host_with_two_pods(prepare, spec(1));
        // The first change could meet a probe that is due anyway.
        for _ in 0..2 {
            host.run(&format!("{iptables} -R office 1 -s 10.0.0.0/8 -j DROP"));
            until(
                "the rule is named",
                || node.health().foreign_firewall.concat(),
                |seen| seen.contains("-A office -s 10.0.0.0/8 -j DROP"),
            );
            host.run(&format!("{iptables} -R office 1 -j RETURN"));
            until("the warning ends", || node.health().foreign_firewall, Vec::is_empty);
        }
    }
}

#[test]
#[ignore = "needs root: make test"]
fn set_element_that_blocks_pods_is_noticed() {
    let _lab = lab();
    let prepare = |host: &Host| {
        host.run("nft add table inet office");
        host.run("nft add set inet office banned { type ipv4_addr ; flags interval ; }");
        host.run("nft add chain inet office passing { type filter hook forward priority 0 ; }");
        host.run("nft add rule inet office passing ip saddr @banned drop");
    };
    let (host, node, _one, _two) = host_with_two_pods(prepare, spec(1));
    for _ in 0..2 {
        host.run("nft add element inet office banned { 10.0.0.0/8 }");
        until(
            "the chain is named",
            || node.health().foreign_firewall.concat(),
            |seen| seen.contains("office passing"),
        );
        host.run("nft flush set inet office banned");
        until("the warning ends", || node.health().foreign_firewall, Vec::is_empty);
    }
}

#[test]
#[ignore = "needs root: make test"]
fn packets_and_generated_chains_are_no_change_of_iptables_legacy() {
    let _lab = lab();
    for (family, loopback) in [(IpFamily::V4, "127.0.0.1"), (IpFamily::V6, "::1")] {
        let host = Host::new();
        let iptables = foreign::legacy_program(family);
        for change in ["-N DOCKER", "-N office", "-A INPUT -j office", "-A office -m limit --limit 9/s"] {
            host.run(&format!("{iptables} {change}"));
        }
        let before = host.inside(|| ForeignChain::find_legacy_forward(family));
        assert!(host.ping(loopback));
        // This rule moves the chain `office`, and so changes the offset of the jump.
        host.run(&format!("{iptables} -A DOCKER -j ACCEPT"));
        assert_eq!(host.inside(|| ForeignChain::find_legacy_forward(family)), before);
        host.run(&format!("{iptables} -R INPUT 1 -j DOCKER"));
        assert_ne!(host.inside(|| ForeignChain::find_legacy_forward(family)), before);
    }
}

/// Returns the blockages that `weave check` would report, as their texts.
fn probed_blockages(node: &NodeNetwork) -> Vec<String> {
    let blockages = || {
        let snapshot = block_on(node.probe_firewalls())?;
        Some(snapshot.blockages.iter().map(ToString::to_string).collect())
    };
    until("the probe has a result", blockages, Option::is_some).unwrap()
}

#[test]
#[ignore = "needs root: make test"]
fn strict_reverse_path_rule_is_named_and_a_loose_one_passes() {
    let _lab = lab();
    let (host, node, one, _two) = host_with_two_pods(|_| {}, spec(1));
    let rpfilter = |program: &str, loose: &str| {
        format!(
            "{program} -t mangle -F; {program} -t mangle -A PREROUTING -m rpfilter --validmark {loose} --invert -j DROP"
        )
    };
    let fib = |device: &str| {
        format!(
            "nft 'table inet host {{ chain rpfilter {{ type filter hook prerouting priority mangle + 10; policy drop; }}; }}; \
             flush table inet host; add rule inet host rpfilter fib saddr . mark {device} oif exists accept'"
        )
    };
    for (strict, loose, chain) in [
        (rpfilter("iptables-nft", ""), rpfilter("iptables-nft", "--loose"), "ip mangle PREROUTING"),
        (rpfilter("iptables-legacy", ""), rpfilter("iptables-legacy", "--loose"), "legacy mangle PREROUTING"),
        (fib(". iif"), fib(""), "inet host rpfilter"),
    ] {
        host.shell(&strict);
        let is_named = |seen: &String| seen.contains(chain) && seen.contains("strict reverse-path rule");
        until("the rule is named", || node.health().foreign_firewall.concat(), is_named);
        host.shell(&loose);
        assert_eq!(probed_blockages(&node), [""; 0]);
        assert!(one.ping("10.33.0.3"));
    }
}

#[test]
#[ignore = "needs root: make test"]
fn drop_in_any_hook_of_ip_is_named() {
    let _lab = lab();
    let (host, node, _one, _two) = host_with_two_pods(|_| {}, spec(1));
    for (program, shown) in [("iptables-nft", "ip"), ("iptables-legacy", "iptables-legacy")] {
        // Translating the source is no drop.
        host.run(&format!("{program} -t nat -A POSTROUTING -j SNAT --to 192.168.77.1"));
        for (table, chain) in [
            ("raw", "PREROUTING"),
            ("mangle", "PREROUTING"),
            ("mangle", "FORWARD"),
            ("mangle", "POSTROUTING"),
        ] {
            host.run(&format!("{program} -t {table} -A {chain} -d {UNIVERSE} -j DROP"));
            let found = probed_blockages(&node);
            let expected = format!("between pods, in the chain {shown} {table} {chain}: accept");
            assert!(found.len() == 1 && found[0].contains(&expected), "{found:?}");
            assert_eq!(node.health().foreign_firewall, found);
            host.run(&format!("{program} -t {table} -F"));
        }
        assert_eq!(probed_blockages(&node), [""; 0]);
    }
}

#[test]
#[ignore = "needs root: make test"]
fn drop_on_the_bridge_is_named_without_a_check() {
    let _lab = lab();
    let mut desired = spec(1);
    desired.options.ipv6 = Some(cidr("fd77::a20:0/108").try_into().unwrap());
    let (host, node, _one, _two) = host_with_two_pods(|_| {}, desired);
    let chain = |family: &str, hook: &str, packets: &str| {
        format!(
            "table {family} host {{ chain closed {{ type filter hook {hook} priority 0; ether type {packets} drop; }}; }}"
        )
    };
    // Only IPv6 passes the bridge on its way to a pod.
    host.shell(&format!("nft '{}'", chain("bridge", "output", "ip6")));
    host.shell(&format!("nft '{}'", chain("netdev", "ingress device weave", "ip")));
    let expected = [
        "forwarded packets of pods, in the chain bridge host closed or netdev host closed",
        "forwarded IPv6 packets between pods, in the chain bridge host closed or netdev host closed",
    ];
    let are_named = |seen: &String| expected.iter().all(|text| seen.contains(text));
    until("both drops are named", || node.health().foreign_firewall.concat(), are_named);
    host.run("nft delete table bridge host ; delete table netdev host");
    until("the warnings end", || node.health().foreign_firewall, Vec::is_empty);
}

#[test]
#[ignore = "needs root: make test"]
fn loss_outside_all_chains_is_reported_only_if_it_lasts() {
    let _lab = lab();
    let (host, node, _one, _two) = host_with_two_pods(|_| {}, spec(1));
    host.run("ip rule add iif weave blackhole");
    assert!(block_on(node.probe_firewalls()).is_none());
    assert_eq!(node.health().foreign_firewall, [""; 0]);
    until(
        "the loss is reported",
        || node.health().foreign_firewall.concat(),
        |seen| seen.contains("`ip rule`"),
    );
    assert_eq!(probed_blockages(&node), node.health().foreign_firewall);
    host.run("ip rule delete iif weave blackhole");
    assert_eq!(probed_blockages(&node), [""; 0]);
}

#[test]
#[ignore = "needs root: make test"]
fn reloads_of_a_harmless_firewall_cause_no_warning() {
    let _lab = lab();
    let (host, node, _one, _two) = host_with_two_pods(|_| {}, spec(1));
    let chains = ["prerouting", "input", "postrouting"]
        .map(|hook| format!("chain {hook} {{ type filter hook {hook} priority 0; tcp dport 23 drop; }};"))
        .join(" ");
    let reload =
        format!("nft 'flush ruleset; table inet host {{ {chains} }}; table bridge host {{ {chains} }}'");
    std::thread::scope(|scope| {
        let reloads =
            scope.spawn(|| host.shell(&format!("for _ in $(seq 12); do {reload}; sleep 0.3; done")));
        while !reloads.is_finished() {
            block_on(node.probe_firewalls());
            assert_eq!(node.health().foreign_firewall, [""; 0]);
        }
    });
    assert_eq!(probed_blockages(&node), [""; 0]);
}

fn threads() -> String {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok()).collect()
}
