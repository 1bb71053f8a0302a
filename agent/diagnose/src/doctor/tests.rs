//! Each fault is created as files, found, repaired as the finding says, and no longer found.

use std::path::Path;
use std::{fs, io};

use serde_json::json;
use tempfile::TempDir;
use weave_proto::local::status::LossStatus;
use weave_status::samples::sample;

use super::*;
use crate::weave_net::WeaveNetPaths;

/// A node with these files under its root.
fn node(files: &[(&str, &str)]) -> (TempDir, Node) {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_owned();
    for (path, text) in
        [("etc/os-release", ""), ("proc/sys/kernel/osrelease", "6.1.0-13-amd64\n")].iter().chain(files)
    {
        write(&root, path, text);
    }
    let in_root = |path: &str| root.join(path);
    let paths =
        WeaveNetPaths { data_dir: in_root("data"), bin_dir: in_root("bin"), conf_dir: in_root("conf") };
    // As in Kubernetes, where /proc/sys is read-only.
    let proc_sys = in_root("host/proc/sys");
    (
        dir,
        Node {
            root,
            proc_sys,
            paths,
            range: "10.32.0.0/12".parse().unwrap(),
            agent: AgentState::Responding(Box::new(sample())),
            names: &weave_proto::names::USUAL,
            control_port: weave_proto::ports::DEFAULT_PORT,

            clocks: Vec::new(),
        },
    )
}

fn write(root: &Path, path: &str, text: &str) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// Expects one finding with this severity and this word. Applies its fix, and expects that nothing is found
/// then.
#[track_caller]
fn assert_fixed(node: &Node, check: fn(&Node) -> Vec<Finding>, severity: Severity, word: &str) {
    let found = check(node);
    let [finding] = found.as_slice() else { panic!("{found:?}") };
    assert_eq!(finding.severity, severity, "{finding:?}");
    assert!(finding.text.contains(word), "{finding:?}");
    finding.fix.as_ref().unwrap().apply().unwrap();
    let found = check(node);
    assert!(found.iter().all(|finding| finding.severity == Severity::Ok), "{found:?}");
}

#[test]
fn mtu_is_not_blamed_on_a_path_that_loses_small_packets_too() {
    let finding_with = |lost, sustained| {
        let mut status = sample();
        status.node.mtu = Some(1450);
        let method =
            status.router.peers[1].method.insert(status.router.connections[0].method.clone().unwrap());
        method.round_trip_us = Some(100);
        method.mtu = Some(1300);
        method.loss = Some(LossStatus { probes: 200, lost, sustained });
        let (_dir, node) = node(&[]);
        mtu::check(&Node { agent: AgentState::Responding(Box::new(status)), ..node }).remove(0)
    };
    assert!(finding_with(0, false).remedy.unwrap().starts_with("raise the MTU"));
    let lossy = finding_with(40, true);
    assert!(lossy.text.ends_with("node2 (20 %)") && lossy.remedy.is_none(), "{lossy:?}");
}

#[test]
fn fix_makes_network_manager_ignore_the_devices() {
    let (_dir, node) =
        node(&[("run/NetworkManager/pid", ""), ("etc/NetworkManager/NetworkManager.conf", "[main]\n")]);
    assert_fixed(&node, managers::network_managers, Severity::Warning, "NetworkManager");
}

#[test]
fn fix_makes_networkd_ignore_the_devices() {
    let files = [
        ("run/systemd/netif/state", ""),
        ("usr/lib/systemd/network/10-all.network", "[Match]\nName=*\n\n[Network]\nDHCP=yes\n"),
    ];
    let (_dir, node) = node(&files);
    assert_fixed(&node, managers::network_managers, Severity::Warning, "10-all.network");
}

#[test]
fn networkd_files_for_other_devices_are_no_fault() {
    let files = [
        ("run/systemd/netif/state", ""),
        ("etc/systemd/network/10-up.network", "[Match]\nName=eth* enp1s0\n"),
        ("etc/systemd/network/20-card.network", "[Match]\nName=*\nDriver=e1000\n"),
        ("etc/systemd/network/30-all.network", ""),
        ("usr/lib/systemd/network/30-all.network", "[Match]\nType=ether\n"),
    ];
    let (_dir, node) = node(&files);
    assert_eq!(managers::network_managers(&node)[0].severity, Severity::Ok);
}

#[test]
fn full_connection_table_is_doubled() {
    let count = "host/proc/sys/net/netfilter/nf_conntrack_count";
    let max = "host/proc/sys/net/netfilter/nf_conntrack_max";
    let (_dir, node) = node(&[(count, "950\n"), (max, "1000\n")]);
    assert_fixed(&node, connections::check, Severity::Problem, "950");
}

#[test]
fn agents_ports_are_reserved_in_addition_to_others() {
    let files = [
        ("host/proc/sys/net/ipv4/ip_local_port_range", "1024\t65000\n"),
        ("host/proc/sys/net/ipv4/ip_local_reserved_ports", "6783-6784,8080\n"),
    ];
    let (_dir, node) = node(&files);
    assert_fixed(
        &node,
        |node| settings::ports(node).unwrap().into_iter().collect(),
        Severity::Warning,
        "1024 to 65000",
    );
    let reserved = fs::read_to_string(node.root.join(files[1].0)).unwrap();
    assert_eq!(reserved, "6783-6784,8080,6783-6785");
    write(&node.root, files[0].0, "32768\t60999\n");
    write(&node.root, files[1].0, "\n");
    assert_eq!(settings::ports(&node).unwrap(), None);
}

#[test]
fn kernel_is_judged_by_the_requests_that_it_refuses() {
    let severities = |accepted_requests| {
        let requests = std::cell::Cell::new(0);
        let found = kernel::missing_recent_features(|_| {
            requests.set(requests.get() + 1);
            if requests.get() <= accepted_requests { Ok(()) } else { Err(io::Error::other("refused")) }
        });
        found.iter().map(|finding| finding.severity).collect::<Vec<_>>()
    };
    assert_eq!(severities(1), [Severity::Problem, Severity::Warning]);
    assert_eq!(severities(2), [Severity::Warning]);
    assert_eq!(severities(3), []);
}

#[test]
fn denied_probe_is_not_blamed_on_the_kernel() {
    let requests = std::cell::Cell::new(0);
    let found = kernel::missing_recent_features(|_| {
        requests.set(requests.get() + 1);
        if requests.get() == 2 { Err(rustix::io::Errno::PERM.into()) } else { Ok(()) }
    });
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(found[0].severity, Severity::Warning);
    assert!(found[0].text.starts_with("cannot test"), "{found:?}");
}

#[test]
fn settings_of_kube_proxy_that_hide_pods_are_problems() {
    let range = "10.32.0.0/12".parse().unwrap();
    let judge = |settings| kube_proxy::judge(&json!({ "kubeproxy.config.k8s.io": settings }), &[range]);
    let worst = |settings| judge(settings).iter().map(|finding| finding.severity).max().unwrap();
    assert_eq!(
        worst(json!({ "ClusterCIDR": "10.32.0.0/12", "IPTables": { "MasqueradeAll": false } })),
        Severity::Ok
    );
    assert_eq!(worst(json!({ "ClusterCIDR": "fd00::/48,10.32.0.0/12" })), Severity::Ok);
    let both = [range, "fd00::a20:0/108".parse().unwrap()];
    let remedy = kube_proxy::judge(&json!({ "ClusterCIDR": "10.32.0.0/12" }), &both).remove(0).remedy;
    assert_eq!(remedy.unwrap(), "set clusterCIDR to 10.32.0.0/12,fd00::a20:0/108");
    for (block, severity) in [("fd00::/64", Severity::Ok), ("fd00::a20:0/112", Severity::Warning)] {
        let settings = json!({ "ClusterCIDR": format!("10.32.0.0/12,{block}") });
        assert_eq!(kube_proxy::judge(&settings, &both)[0].severity, severity, "{block}");
    }
    assert_eq!(worst(json!({ "ClusterCIDR": "10.244.0.0/16" })), Severity::Warning);
    assert_eq!(
        worst(json!({ "ClusterCIDR": "10.32.0.0/12", "DetectLocalMode": "NodeCIDR" })),
        Severity::Problem
    );
    // Newer versions.
    assert_eq!(worst(json!({ "DetectLocal": { "ClusterCIDRs": ["10.32.0.0/12"] } })), Severity::Ok);
    assert_eq!(
        worst(json!({ "clusterCIDR": "10.32.0.0/12", "iptables": { "masqueradeAll": true } })),
        Severity::Problem
    );
    assert_eq!(worst(json!({ "detectLocalMode": "BridgeInterface" })), Severity::Ok);
    assert_eq!(worst(json!({ "ClusterCIDR": "10.32.0.0/12", "Mode": "ipvs" })), Severity::Ok);
    for proxy in ["IPTables", "NFTables"] {
        let mut settings = json!({ "ClusterCIDR": "10.32.0.0/12" });
        settings[proxy] = json!({ "MasqueradeAll": true });
        assert_eq!(worst(settings), Severity::Problem);
    }
}

#[test]
fn drop_in_of_a_link_file_counts_for_udev() {
    let default = "[Match]\n#Path=pci-*\nDriver=e1000\nDriver=veth\n[Link]\nNamePolicy=keep\nName=lan\n";
    let (_dir, node) = node(&[("usr/lib/systemd/network/99-default.link", default)]);
    assert_eq!(managers::udev(&node)[0].severity, Severity::Ok);
    write(
        &node.root,
        "etc/systemd/network/99-default.link.d/own.conf",
        "[Link]\nNamePolicy=\nMTUBytes=1300\n",
    );
    assert_fixed(&node, managers::udev, Severity::Warning, "Name=lan, MTUBytes=1300");
}

#[test]
fn no_fix_is_offered_that_systemd_would_ignore() {
    let (_dir, node) =
        node(&[("etc/systemd/network/00-all.link", "[Match]\nKind=vxlan\n[Link]\nName=lan\n")]);
    let found = managers::udev(&node);
    assert_eq!((found[0].severity, &found[0].fix), (Severity::Warning, &None));
}

#[test]
fn only_clocks_outside_of_the_round_trip_differ() {
    let (_dir, mut node) = node(&[]);
    let mut check = |times: [u64; 2]| {
        node.clocks = times.map(|time| PeerClock { nickname: "b".to_owned(), time, asked: 100..=110 }).into();
        clock::check(&node).remove(0)
    };
    assert_eq!(check([100 - clock::TOLERANCE, 110 + clock::TOLERANCE]).severity, Severity::Ok);
    assert!(check([40, 130]).text.contains("60 s ahead of b, 20 s behind b"));
    assert!(check([40, 40]).remedy.unwrap().contains("on this node"));
    assert!(check([105, u64::MAX]).remedy.unwrap().ends_with("on the named nodes"));
}

#[test]
fn missing_plugin_is_no_problem_before_the_unit_starts() {
    let (_dir, mut node) = node(&[("usr/lib/systemd/system/weave.service", "")]);
    assert_eq!(cni::check(&node)[0].severity, Severity::Problem);
    node.agent = AgentState::NotRunning;
    assert_eq!(cni::check(&node)[0].severity, Severity::Skipped);
}

#[test]
fn link_to_a_plugin_is_judged_only_on_the_host() {
    let (_dir, node) = node(&[("bin/weave-net", ""), ("conf/10-weave.conflist", "{}")]);
    std::os::unix::fs::symlink("gone", node.paths.bin_dir.join("portmap")).unwrap();
    let is_named = || cni::check(&node).iter().any(|it| it.text.contains("portmap is a broken"));
    assert!(is_named());
    fs::remove_file(node.root.join("etc/os-release")).unwrap();
    assert!(!is_named());
}

#[test]
fn node_with_only_docker_needs_no_standard_plugins() {
    let (_dir, node) = node(&[
        ("bin/weave-net", ""),
        ("conf/10-weave.conflist", "{}"),
        ("etc/docker/plugins/weave.spec", ""),
    ]);
    let warnings = || cni::check(&node).iter().filter(|it| it.severity == Severity::Warning).count();
    assert_eq!(warnings(), 0);
    write(&node.root, "usr/bin/podman", "");
    assert_eq!(warnings(), 2);
}
