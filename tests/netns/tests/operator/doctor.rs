//! `weave doctor` finds faults of a node, and its advice repairs them.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::command::Finished;
use weave_netns::faulty_card::{FaultyCard, WrongChecksums};
use weave_netns::host::UPLINK;
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::{self, Probe};
use weave_netns::system::System;
use weave_netns::wait::{deadline, until};
use weave_netns::{AgentOptions, Host, Lab, Pair, PathKind, eventually, run_in_lab};

/// Starts the agent of a [`System`].
const LAUNCH: &str = "weave launch --open-to-anyone";

/// A place where `weave doctor --json` can run.
trait Node {
    fn examine(&self) -> Result<Finished>;
}

impl Node for Arc<Host> {
    fn examine(&self) -> Result<Finished> {
        let [data, bin, conf] = self.folder_flags();
        self.try_weave(&["doctor", "--json", &data, &bin, &conf])
    }
}

impl Node for System {
    fn examine(&self) -> Result<Finished> {
        self.try_run("weave doctor --json")
    }
}

/// Returns the findings of a check that are no `ok`.
fn faults(host: &impl Node, check: &str) -> Result<Vec<Value>> {
    let done = host.examine()?;
    let found: Vec<Value> = serde_json::from_str(&done.stdout).with_context(|| done.output())?;
    let of_check: Vec<_> = found.into_iter().filter(|finding| finding["check"] == check).collect();
    ensure!(!of_check.is_empty(), "there is no check {check}");
    let is_fault = |finding: &Value| finding["severity"] != "ok";
    Ok(of_check.into_iter().filter(is_fault).collect())
}

/// Expects one fault whose text contains `word`. Returns the commands of its remedy.
fn advice(host: &impl Node, check: &str, word: &str) -> Result<Vec<String>> {
    let mut found = faults(host, check)?;
    found.retain(|finding| finding["text"].to_string().contains(word));
    ensure!(found.len() == 1, "{check}: {:?}", faults(host, check)?);
    let remedy = found[0]["remedy"].as_str().unwrap_or_default();
    Ok(remedy.split('`').skip(1).step_by(2).map(str::to_owned).collect())
}

fn ensure_mended(host: &impl Node, check: &str) -> Result<()> {
    let found = faults(host, check)?;
    ensure!(found.is_empty(), "{check}: {found:?}");
    Ok(())
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn doctor_finds_what_prevents_a_start() {
    run_in_lab(|lab| {
        let host = lab.host("one")?;
        let node = host.ns()?;
        let commands = advice(&host, "cni", "missing")?;
        ensure!(commands == ["weave setup-cni"], "{commands:?}");
        host.setup_cni()?;
        for check in ["kernel", "ports", "range", "firewall", "iptables", "cni", "leftovers"] {
            ensure_mended(&host, check)?;
        }
        ensure!(node.run("nft list tables")?.is_empty(), "a check has left a table");
        for check in ["mtu", "clock", "kube-proxy"] {
            ensure!(
                faults(&host, check)?.iter().any(|it| it["severity"] == "skipped"),
                "{check} is not skipped"
            );
        }

        let taken = node.enter(|| UdpSocket::bind(("0.0.0.0", 6784)))??;
        advice(&host, "ports", "6784")?;
        drop(taken);
        ensure_mended(&host, "ports")?;
        let _taken = node.enter(|| UdpSocket::bind(("0.0.0.0", 6783)))??;
        advice(&host, "ports", "6783")?;
        let with_other_port = host.try_weave(&["doctor", "--port=7000"])?.stdout;
        ensure!(with_other_port.contains("UDP 7000,6784-6785 are free"), "{with_other_port}");
        ensure!(host.try_weave(&["doctor", "--port=6784"])?.code == Some(2), "the port of VXLAN is accepted");

        node.ip("route add 10.40.0.0/16 dev eth0")?;
        node.run(&advice(&host, "range", "10.40.0.0/16 on device eth0")?[0])?;
        ensure_mended(&host, "range")?;

        node.ip("link add flannel.1 type bridge")?;
        for command in advice(&host, "leftovers", "flannel")? {
            node.run(&command)?;
        }
        ensure_mended(&host, "leftovers")?;

        node.run("iptables-nft -A FORWARD -s 192.0.2.1 -j DROP")?;
        ensure_mended(&host, "iptables")?;
        // The agent adds such rules itself.
        node.run("iptables-legacy -A FORWARD -i weave -m comment --comment weave-forward-accept -j ACCEPT")?;
        ensure_mended(&host, "iptables")?;

        let other = host.cni_conf_dir().join("05-other.conflist");
        std::fs::write(&other, "{}")?;
        advice(&host, "cni", "05-other.conflist")?;
        std::fs::remove_file(other)?;
        std::fs::remove_file(host.cni_conf_dir().join("10-weave.conflist"))?;
        ensure!(advice(&host, "cni", "10-weave.conflist is missing")? == commands, "other advice");
        let link = host.cni_bin_dir().join("portmap");
        std::fs::remove_file(&link)?;
        std::os::unix::fs::symlink("gone", &link)?;
        advice(&host, "cni", "remove the link and run `weave setup-cni`")?;
        // The agent stands in for portmap.
        std::fs::remove_file(link)?;
        for plugin in ["loopback", "bandwidth"] {
            std::fs::remove_file(host.cni_bin_dir().join(plugin))?;
            advice(&host, "cni", plugin)?;
        }
        host.setup_cni()?;
        ensure_mended(&host, "cni")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_examines_a_node_whose_agent_sends_no_answer() {
    run_in_lab(|lab| {
        let host = lab.host("one")?;
        std::fs::create_dir_all(host.run_dir())?;
        let socket = UnixListener::bind(host.run_dir().join("weave.sock"))?;
        std::thread::spawn(move || socket.incoming().take(2).for_each(drop));
        advice(&host, "agent", "the agent at")?;
        ensure_mended(&host, "range")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_finds_the_firewall_that_blocks_the_fast_path() {
    run_in_lab(|lab| {
        let one = blocked_by(lab, "iptables", "ip filter INPUT (policy drop)")?;
        let node = one.ns()?;
        node.run("iptables -P INPUT ACCEPT")?;
        node.nft(
            "table inet other { chain in { type filter hook input priority 0; udp dport 6784 drop; }; }",
        )?;
        eventually("the chain with the rule is named", || advice(&one, "firewall", "inet other in").map(drop))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_finds_the_firewall_of_iptables_legacy() {
    run_in_lab(|lab| {
        blocked_by(lab, "iptables-legacy", "iptables-legacy filter INPUT (policy drop)").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn open_firewall_is_no_problem_if_a_node_is_off() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c"])?;
        let (host, node) = (&hosts[0], hosts[0].ns()?);
        let wait_severity = |expected: &str, severity: &str| {
            until(
                expected,
                || faults(host, "firewall"),
                |found| found.iter().any(|it| it["severity"] == severity),
            )
            .map(drop)
        };
        node.nft("table inet other { chain in { type filter hook input priority 0; policy drop; }; }")?;
        wait_severity("the closed firewall is a problem", "problem")?;
        node.run(&advice(host, "firewall", "inet other in")?[0])?;
        eventually("the advice opens it", || ensure_mended(host, "firewall"))?;
        hosts[2].power_off()?;
        wait_severity("the firewall is only a suspect", "warning")
    });
}

/// Blocks the fast path of a node by a program's INPUT chain, and applies the advice.
fn blocked_by(lab: &Lab, program: &str, chain: &str) -> Result<Arc<Host>> {
    let (one, other) = (lab.host("one")?, lab.host("other")?);
    let node = one.ns()?;
    node.run(&format!("{program} -P INPUT DROP"))?;
    node.run(&format!("{program} -A INPUT -i lo -j ACCEPT"))?;
    node.run(&format!("{program} -A INPUT -p udp --dport 6783 -j ACCEPT"))?;
    for (host, peer) in [(&one, &other), (&other, &one)] {
        host.launch(&AgentOptions::founder(2, &[peer]))?;
    }
    one.wait_connected(&[&other])?;
    let mut commands = Vec::new();
    eventually("the firewall is found", || {
        commands = advice(&one, "firewall", chain)?;
        Ok(())
    })?;
    ensure!(commands.len() == 1, "{commands:?}");
    node.run(&commands[0])?;
    eventually("the peers use the fast path", || ensure_mended(&one, "firewall"))?;
    Ok(one)
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_finds_kernel_settings_that_cut_pods_off_or_prevent_a_start() {
    const CHECK: &str = "kernel settings";
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (node, pod) = (host.ns()?, host.pod("pod")?);
        let outside: Ipv4Addr = OUTSIDE.parse()?;
        probe::ping(pod.ns(), outside)?;
        ensure_mended(&host, CHECK)?;
        node.sysctl(&format!("net.ipv4.conf.{UPLINK}.forwarding"), "0")?;
        Probe::ping(pod.ns(), outside).ensure_dropped()?;
        for command in advice(&host, CHECK, UPLINK)? {
            node.run(&command)?;
        }
        probe::ping(pod.ns(), outside)?;
        ensure_mended(&host, CHECK)?;

        host.stop_agent()?;
        node.sysctl("net.ipv4.ip_local_port_range", "6783 6785")?;
        let bind = || node.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)));
        // All ports of the range but that of the VXLAN device, which stays.
        let taken = [bind()??, bind()??];
        host.relaunch()?;
        let (status, log) = host.wait_ended()?;
        ensure!(!status.success() && log.contains("in use"), "{log}");
        drop(taken);
        for command in advice(&host, CHECK, "may get one of the agent's ports")? {
            node.run(&command)?;
        }
        ensure!(bind()?.is_err(), "programs still get the agent's ports");
        ensure_mended(&host, CHECK)?;
        host.relaunch()?;
        host.wait_ready()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_finds_a_network_that_loses_large_packets() {
    run_in_lab(|lab| {
        let hosts = vec![lab.host("a")?, lab.host("b")?];
        lab.add_rules("hole", "ip length > 1400 drop")?;
        for (host, peer) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
            // Otherwise the rule would see several packets as one.
            host.ns()?.run(&format!("ethtool -K {UPLINK} tx off tso off gso off tx-udp-segmentation off"))?;
            host.launch(&AgentOptions::founder(2, &[peer]))?;
        }
        let mut options = Vec::new();
        eventually("the lost packets are noticed", || {
            options = advice(&hosts[0], "mtu", "the network carries only")?;
            ensure!(!options.is_empty(), "the agent is still measuring");
            Ok(())
        })?;
        let options: Vec<_> = options.iter().flat_map(|option| option.split(' ')).collect();
        for host in &hosts {
            host.stop_agent()?;
            host.launch(&AgentOptions::default().flags(&options))?;
        }
        hosts[0].wait_connected(&[&hosts[1]])?;
        eventually("the network carries the packets", || ensure_mended(&hosts[0], "mtu"))?;
        Pair::from_hosts(hosts)?.transfer(1 << 20)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_advises_no_restart_on_a_path_that_is_too_small_for_quic() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let host = &pair.hosts[0];
        host.ns()?.run(&format!("ethtool -K {UPLINK} tx off tso off gso off tx-udp-segmentation off"))?;
        let _traffic = probe::Flow::udp(pair.one.ns(), pair.other.service(), Duration::from_millis(20))?;
        lab.add_rules("hole", &format!("ip saddr {} ip length > 1200 drop", host.address()))?;
        let commands = eventually("the lost packets are noticed", || {
            advice(host, "mtu", "the network carries only 11")
        })?;
        ensure!(commands.is_empty(), "{commands:?}");
        eventually("the status warns of a restart", || {
            let problems = host.status(&[])?["problems"].to_string();
            ensure!(problems.contains("may not connect again after a restart"), "{problems}");
            Ok(())
        })?;
        pair.transfer(1 << 20)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_doctor_finds_wrong_checksums_of_a_node_without_an_agent() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let [host, peer] = [&pair.hosts[0], &pair.hosts[1]];
        // A running agent would work around its card.
        host.stop_agent()?;
        // The card completes only checksums of the node.
        peer.ns()?.run(&format!("ethtool -K {UPLINK} tx off tso off gso off tx-udp-segmentation off"))?;
        let _card = FaultyCard::insert(lab, host, WrongChecksums::InnerAndOuter)?;
        eventually("pings pass the card", || probe::ping(pair.one.ns(), pair.other.address()))?;
        let connection = Probe::tcp(pair.one.ns(), pair.other.service());
        let mut commands = Vec::new();
        eventually("the wrong checksums are found", || {
            connection.ensure_dropped()?;
            commands = advice(peer, "agent", "checksums")?;
            Ok(())
        })?;
        for command in commands {
            host.ns()?.run(&command.replace("DEVICE", UPLINK))?;
        }
        connection.reply().map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn devices_have_fixed_mac_addresses_which_udev_keeps() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let pod = hosts[0].pod("pod")?;
        // NET_ADDR_SET in linux/netdevice.h: udev's MACAddressPolicy ignores such devices.
        const SET: &str = "3";
        let label = hosts[0].label();
        for (namespace, device) in [
            (label.as_str(), "weave"),
            (&label, pod.host_interface()?.as_str()),
            (&label, "weave-vx"),
            (pod.ns().name(), "eth0"),
        ] {
            let file = format!("/sys/class/net/{device}/addr_assign_type");
            let found = pod.ns().run(&format!("ip netns exec {namespace} cat {file}"))?;
            ensure!(found.trim() == SET, "{device}: {found}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_finds_a_route_that_diverts_packets_of_pods() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let (host, address) = (&pair.hosts[0], pair.other.address());
        host.ns()?.ip(&format!("route add {address} dev {UPLINK}"))?;
        Probe::ping(pair.one.ns(), address).ensure_dropped()?;
        until("the agent warns", || host.weave(&["report"]), |report| report.contains("takes packets"))?;
        let found = host.examine()?.stdout;
        ensure!(found.matches("takes packets").count() == 1, "the route is not listed once: {found}");
        host.ns()?.run(&advice(host, "range", "takes packets for pods")?[0])?;
        ensure_mended(host, "range")?;
        pair.wait_reachable("the route is gone")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_finds_forgotten_rules_of_iptables_legacy() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (node, pod) = (host.ns()?, host.pod("pod")?);
        node.run(&format!("iptables-nft -A FORWARD -d {OUTSIDE} -j ACCEPT"))?;
        node.run(&format!("iptables-legacy -A FORWARD -d {OUTSIDE} -j DROP"))?;
        Probe::ping(pod.ns(), OUTSIDE.parse::<Ipv4Addr>()?).ensure_dropped()?;
        // The first command selects the machine's iptables for later rules.
        for command in &advice(&host, "iptables", "both")?[1..] {
            node.run(command)?;
        }
        ensure_mended(&host, "iptables")?;
        probe::ping(pod.ns(), OUTSIDE.parse::<Ipv4Addr>()?)
    });
}

#[test]
#[ignore = "needs a copy of Debian 13: make test-system"]
fn doctor_finds_a_missing_tun_device() {
    run_in_lab(|lab| {
        let system = System::start(lab.host("one")?)?;
        system.run("rm -r /dev/net")?;
        // The first command loads the module, which the machine has.
        system.run(&advice(&system, "tun", "cannot open")?[1])?;
        ensure_mended(&system, "tun")
    });
}

#[test]
#[ignore = "needs a copy of Debian 13: make test-system"]
fn doctor_finds_a_read_only_and_a_full_disk() {
    run_in_lab(|lab| {
        let system = System::start(lab.host("one")?)?;
        let data = system.host.data_dir().display().to_string();
        let ensure_no_start = |reason: &str| {
            system.spawn(LAUNCH)?;
            until(reason, || Ok(system.host.log()), |log| log.contains(reason)).map(drop)
        };
        system.run(&format!("mount -t tmpfs -o ro,size=40m tmpfs {data}"))?;
        ensure_no_start("Read-only file system")?;
        system.run(&advice(&system, "disk", "read-only")?[1])?;
        ensure_mended(&system, "disk")?;

        system.run(&format!("fallocate -l 40m {data}/unneeded"))?;
        ensure_no_start("No space left")?;
        advice(&system, "disk", "only 0 MiB")?;
        system.run(&format!("rm {data}/unneeded"))?;
        ensure_mended(&system, "disk")?;
        system.spawn(LAUNCH)?;
        system.host.wait_ready()
    });
}

/// Runs `weave doctor --fix` and the other commands of the advice.
fn fix(system: &System, check: &str, word: &str) -> Result<()> {
    let commands = advice(system, check, word)?;
    ensure!(commands[0] == "weave doctor --fix", "{commands:?}");
    // The exit status also depends on the other checks.
    let done = system.try_run(&commands[0])?;
    ensure_mended(system, check).with_context(|| done.output())?;
    system.run(&commands[1..].join("\n")).map(drop)
}

/// Lets a network manager take a pod's port, and applies the advice. `show` prints the state of a device.
fn taken_by(lab: &Lab, daemon: &str, show: &str, managed: &str) -> Result<()> {
    let system = System::start(lab.single_node()?)?;
    let pod = system.host.pod("pod")?;
    system.run(r"printf '[Match]\nName=!eth0 lo\n' > /etc/systemd/network/10-all.network")?;
    // Without a writable /sys, neither program waits for udev.
    system.run("mount -o remount,bind,ro /sys; dbus-daemon --system")?;
    system.spawn(&format!("PATH=$PATH:/usr/lib/systemd {daemon}"))?;
    let wait_state = |state: &str| {
        eventually(state, || {
            let shown = system.run(&format!("{show} {}", pod.host_interface()?))?;
            ensure!(shown.contains(state), "{shown}");
            Ok(())
        })
    };
    wait_state(managed)?;
    fix(&system, "network managers", daemon)?;
    wait_state("unmanaged")?;
    eventually("the pod has its network", || {
        pod.call(&system.host, "CHECK")?;
        probe::ping(pod.ns(), OUTSIDE.parse::<Ipv4Addr>()?)
    })
}

#[test]
#[ignore = "needs a copy of Debian 13: make test-system"]
fn fix_takes_the_devices_away_from_networkd() {
    run_in_lab(|lab| taken_by(lab, "systemd-networkd", "networkctl list", "configur"));
}

#[test]
#[ignore = "needs a copy of Debian 13: make test-system"]
fn fix_takes_the_devices_away_from_network_manager() {
    run_in_lab(|lab| taken_by(lab, "NetworkManager", "nmcli -g GENERAL.STATE device show", "(connect"));
}

#[test]
#[ignore = "needs a copy of Debian 13: make test-system"]
fn fix_keeps_udev_from_changing_mac_addresses() {
    run_in_lab(|lab| {
        let system = System::start(lab.single_node()?)?;
        system.spawn("/usr/lib/systemd/systemd-udevd")?;
        let configure = |setting: &str| {
            let file = format!(r"[Match]\nOriginalName=*\n[Link]\nMACAddress=02:11:11:11:11:11\n{setting}\n");
            system.run(&format!("printf '{file}' > /etc/systemd/network/10-all.link"))?;
            eventually("udev runs", || system.run("udevadm control --reload"))
        };
        let check_new_pod = || {
            let pod = system.host.pod("pod")?;
            let device = pod.host_interface()?;
            system
                .run(&format!("udevadm wait --timeout={} /sys/class/net/{device}", deadline().as_secs()))?;
            pod.call(&system.host, "CHECK").map(drop)
        };
        for policy in ["persistent", "random"] {
            configure(&format!("MACAddressPolicy={policy}"))?;
            check_new_pod()?;
            ensure_mended(&system, "udev")?;
        }
        configure("MACAddressPolicy=none")?;
        let checked = format!("{:?}", check_new_pod());
        ensure!(checked.contains("02:11:11:11:11:11"), "{checked}");
        fix(&system, "udev", "10-all.link")?;
        check_new_pod()
    });
}

#[test]
#[ignore = "needs a copy of Debian 13: make test-system"]
fn doctor_finds_a_wrong_clock_from_both_sides() {
    run_in_lab(|lab| {
        let (right, wrong) = (lab.single_node()?, System::start(lab.host("wrong")?)?);
        wrong.run(
            "echo +1h > /etc/faketimerc; echo /usr/lib/*/faketime/libfaketimeMT.so.1 > /etc/ld.so.preload",
        )?;
        let settings = "FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_NO_CACHE=1";
        wrong.spawn(&format!("{settings} {LAUNCH} --nickname=wrong {}", right.address()))?;
        eventually("both nodes find the difference", || {
            advice(&right, "clock", "s behind wrong")?;
            advice(&wrong, "clock", &format!("s ahead of {}", right.name()))
        })?;
        // This replaces NTP, which would set the machine's clock.
        wrong.run("echo +0 > /etc/new; mv /etc/new /etc/faketimerc")?;
        eventually("the clocks agree", || {
            let shown = right.examine()?.stdout;
            ensure!(shown.contains("it agrees with wrong"), "{shown}");
            ensure_mended(&wrong, "clock")
        })
    });
}

/// Loads only the modules that the advice names. So the test also fails if the agent needs one that no check knows.
#[test]
#[ignore = "needs a virtual machine: make test-vm"]
#[cfg(target_arch = "x86_64")]
fn vm_advice_mends_missing_modules_and_a_full_connection_table() {
    use weave_netns::command;
    const RUN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/run-in-vm.sh");
    const SCRIPT: &str = "weave doctor | tee advice
        grep -o 'modprobe [^`]*' advice | sh
        echo ADVICE APPLIED
        weave doctor
        weave launch --open-to-anyone --machine-id=vm --nickname=vm &
        for second in $(seq 60); do weave status > /dev/null && break; sleep 1; done
        weave status
        nc -ll -p 80 -e cat &
        until netstat -ltn | grep -q ':80 '; do sleep 1; done
        for connection in $(seq 10); do sleep 240 | nc 127.0.0.1 80 & done
        until [ $(netstat -tn | grep -c ESTABLISHED) -ge 20 ]; do sleep 1; done
        sysctl -w net.netfilter.nf_conntrack_max=9
        ping -c 1 -W 1 127.0.0.1 || echo TABLE IS FULL
        weave doctor | grep -o 'sysctl -w net.netfilter[^`]*' | sh
        ping -c 1 -W 10 127.0.0.1 && echo TABLE HAS ROOM";
    run_in_lab(|lab| {
        let (cache, binaries) = (&lab.settings().cache, &lab.settings().binaries);
        let arguments = [cache.join("weave-kernel-trixie"), binaries.join("weave"), lab.scratch().join("vm")];
        let shown = command::succeed(command::words(RUN, arguments), SCRIPT)?;
        let (before, after) = shown.split_once("ADVICE APPLIED").with_context(|| shown.clone())?;
        for loss in ["no vxlan devices", "family bridge", "cannot be listed", "tunnels cannot"] {
            ensure!(before.contains(loss), "{loss}: {before}");
        }
        ensure!(!after.contains("modprobe") && after.contains("Ready: yes"), "{after}");
        ensure!(after.contains("TABLE IS FULL") && after.contains("TABLE HAS ROOM"), "{after}");
        Ok(())
    });
}

#[test]
#[ignore = "needs a copy of Debian 13: make test-system"]
fn fix_turns_forwarding_on() {
    run_in_lab(|lab| {
        let system = System::start(lab.single_node()?)?;
        let pod = system.host.pod("pod")?;
        let outside: Ipv4Addr = OUTSIDE.parse()?;
        system.host.ns()?.sysctl(&format!("net.ipv4.conf.{UPLINK}.forwarding"), "0")?;
        advice(&system, "kernel settings", UPLINK)?;
        Probe::ping(pod.ns(), outside).ensure_dropped()?;
        let shown = system.try_run("weave doctor --fix")?.output();
        ensure!(shown.contains("kernel settings: they suit"), "{shown}");
        probe::ping(pod.ns(), outside)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn doctor_blames_no_firewall_for_another_secret() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        one.launch(&AgentOptions::default().secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"))?;
        one.wait_ready()?;
        other.launch(&AgentOptions::with_peers(&[&one]).secret("u4aJg7cLh2fYm9bRt6zWd1kXs8eQp3nV"))?;
        eventually("only the secret is named", || {
            advice(&other, "agent", "connections fail")?;
            ensure_mended(&other, "firewall")
        })
    });
}
