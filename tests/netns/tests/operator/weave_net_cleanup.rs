//! `weave reset --weave-net` removes what Weave Net left on a node. The tests create these objects as Weave Net's documentation
//! and users describe them, without Open vSwitch.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;

use anyhow::{Context as _, Result, ensure};
use weave_netns::agent::SHIPPED_CAPABILITIES;
use weave_netns::fingerprint::difference;
use weave_netns::wait::eventually;
use weave_netns::{AgentOptions, Host, command, run_in_lab};

/// Rules of other programs, which must stay. Some mention the bridge or resemble Weave Net's.
const OTHER_RULES: &str = "*filter\n:KUBE-FORWARD -\n:WEAVER -\n-A FORWARD -j KUBE-FORWARD\n-A INPUT -i weave -j WEAVER\n\
    -A FORWARD -s 192.0.2.0/24 -o weave -j DROP\nCOMMIT\n\
    *nat\n:KUBE-POSTROUTING -\n-A POSTROUTING -j KUBE-POSTROUTING\nCOMMIT\n";

/// Weave Net's rules on a node with network policies.
const RULES: &str = "*filter\n:WEAVE-NPC -\n:WEAVE-NPC-DEFAULT -\n:WEAVE-NPC-EGRESS -\n:WEAVE-CANARY -\n:WEAVE-EXPOSE -\n\
    -I FORWARD -o weave -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
    -I FORWARD -i weave ! -o weave -j ACCEPT\n\
    -I FORWARD -o weave -j DROP\n\
    -I FORWARD -o weave -m conntrack --ctstate NEW -j NFLOG --nflog-group 86\n\
    -I FORWARD -o weave -m comment --comment \"NOTE: this must go before '-j KUBE-FORWARD'\" -j WEAVE-NPC\n\
    -I FORWARD -i weave -m comment --comment \"NOTE: this must go before '-j KUBE-FORWARD'\" -j WEAVE-NPC-EGRESS\n\
    -A INPUT -d 127.0.0.1/32 -p tcp -m tcp --dport 6784 -m addrtype ! --src-type LOCAL -m conntrack ! --ctstate \
    RELATED,ESTABLISHED -m comment --comment \"Block non-local access to Weave Net control port\" -j DROP\n\
    -A INPUT -i weave -j WEAVE-NPC-EGRESS\n\
    -A INPUT -i docker0 -p tcp --dst 172.17.0.1 --dport 6783 -j DROP\n\
    -A INPUT -i docker0 -p udp --dst 172.17.0.1 --dport 6784 -j DROP\n\
    -A INPUT -i docker0 -p udp --dport 53 -j ACCEPT\n\
    -A WEAVE-NPC -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
    -A WEAVE-NPC -m conntrack --ctstate NEW -j WEAVE-NPC-DEFAULT\n\
    -A WEAVE-NPC-DEFAULT -m set --match-set weave-k?Z;25^M}|1s7P3|H9i;*;MhG dst -j ACCEPT\n\
    -A WEAVE-EXPOSE -d 10.32.0.0/12 -j ACCEPT\nCOMMIT\n\
    *nat\n:WEAVE -\n:WEAVE-CANARY -\n-A POSTROUTING -j WEAVE\n\
    -A WEAVE -m set --match-set weaver-no-masq-local dst -j RETURN\n\
    -A WEAVE -s 10.32.0.0/12 ! -d 10.32.0.0/12 -j MASQUERADE\nCOMMIT\n";

/// Weave Net's sets. One of them contains another.
const SETS: &str = "create weave-k?Z;25^M}|1s7P3|H9i;*;MhG hash:ip\n\
    create weave-all list:set size 8\nadd weave-all weave-k?Z;25^M}|1s7P3|H9i;*;MhG\n\
    create weaver-no-masq-local hash:net\nadd weaver-no-masq-local 10.40.0.0/13\n";

/// Creates what Weave Net leaves on a node.
fn create_leftovers(host: &Host) -> Result<()> {
    let node = host.ns()?;
    for line in [
        "link add weave type bridge",
        "addr add 10.40.0.0/12 dev weave",
        "link set weave up",
        "link add vethwe-bridge type veth peer name vethwe-datapath",
        "link set vethwe-bridge master weave up",
        "link set vethwe-datapath up",
        "link add vxlan-6784 type vxlan external dstport 6784",
        "link set vxlan-6784 up",
    ] {
        node.ip(line)?;
    }
    node.run("ethtool -K weave tx off")?;
    node.succeed(command::line("ipset restore"), SETS)?;
    for program in ["iptables-nft-restore", "iptables-legacy-restore"] {
        node.succeed(command::words(program, ["--noflush"]), RULES).context(program)?;
    }
    for folder in [host.data_dir(), host.cni_bin_dir(), host.cni_conf_dir()] {
        fs::create_dir_all(folder)?;
    }
    fs::write(host.data_dir().join("weave-netdata.db"), "bolt")?;
    fs::write(host.cni_bin_dir().join("weave-plugin-2.8.1"), "a program")?;
    for name in ["weave-net", "weave-ipam"] {
        symlink("weave-plugin-2.8.1", host.cni_bin_dir().join(name))?;
    }
    let network = r#"{"cniVersion":"0.3.0","name":"weave","plugins":[{"name":"weave","type":"weave-net","hairpinMode":true},
        {"type":"portmap","capabilities":{"portMappings":true},"snat":true}]}"#;
    fs::write(host.cni_conf_dir().join("10-weave.conflist"), network)?;
    Ok(())
}

/// Returns the host's fingerprint with its sets, legacy rules and files.
fn snapshot(host: &Host) -> Result<std::collections::BTreeSet<String>> {
    let mut lines = host.fingerprint()?;
    let node = host.ns()?;
    for command in ["ipset -n list", "iptables-legacy-save"] {
        let output = node.run(command)?;
        let kept = output.lines().filter(|line| !line.starts_with(['#', ':']));
        lines.extend(kept.map(|line| format!("{command}: {line}")));
    }
    for folder in [host.data_dir(), host.cni_bin_dir(), host.cni_conf_dir()] {
        let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
        lines.extend(entries.map(|entry| entry.path().display().to_string()));
    }
    Ok(lines)
}

fn create_other_rules(host: &Host) -> Result<()> {
    let node = host.ns()?;
    for program in ["iptables-nft-restore", "iptables-legacy-restore"] {
        node.succeed(command::words(program, ["--noflush"]), OTHER_RULES).context(program)?;
    }
    node.succeed(command::line("ipset restore"), "create others hash:ip\n").map(drop)
}

fn reset_weave_net(host: &Host, more: &[&str]) -> Result<String> {
    let data = format!("--data-dir={}", host.data_dir().display());
    let bin = format!("--bin-dir={}", host.cni_bin_dir().display());
    let conf = format!("--conf-dir={}", host.cni_conf_dir().display());
    host.weave(&[&["reset", "--weave-net", &data, &bin, &conf], more].concat())
}

#[test]
#[ignore = "needs root: make test"]
fn reset_shows_and_removes_only_leftovers_of_weave_net() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        create_other_rules(&host)?;
        let before = snapshot(&host)?;
        ensure!(
            reset_weave_net(&host, &[])?.contains("nothing to remove"),
            "it removes something from a clean node"
        );
        ensure!(snapshot(&host)? == before, "the command has changed something");

        create_leftovers(&host)?;
        let with_leftovers = snapshot(&host)?;
        let shown = reset_weave_net(&host, &["--dry-run"])?;
        for word in [
            "device weave\n",
            "device vethwe-bridge",
            "device vxlan-6784",
            "chain WEAVE-NPC-EGRESS",
            "iptables-legacy, table nat: chain WEAVE",
            "ipset weave-all",
            "ipset weaver-no-masq-local",
            "10-weave.conflist",
            "weave-plugin-2.8.1",
            "weave-netdata.db",
        ] {
            ensure!(shown.contains(word), "{word} is not in {shown}");
        }
        let after = snapshot(&host)?;
        ensure!(after == with_leftovers, "--dry-run has changed {}", difference(&with_leftovers, &after));

        let [data, bin, conf] = host.folder_flags();
        let doctor = || host.try_weave(&["doctor", &data, &bin, &conf]).map(|finished| finished.stdout);
        ensure!(doctor()?.contains("run `weave reset --weave-net`"), "doctor does not advise the reset");
        let removed = reset_weave_net(&host, &[])?;
        ensure!(doctor()?.contains("ok       leftovers:"), "doctor still finds leftovers");
        let after = snapshot(&host)?;
        ensure!(after == before, "{}\n{removed}", difference(&before, &after));
        ensure!(shown.lines().count() == removed.lines().count(), "{shown}{removed}");
        ensure!(reset_weave_net(&host, &[])?.contains("nothing to remove"), "a second call removes more");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_that_started_over_leftovers_works_after_their_removal() {
    run_in_lab(|lab| {
        let (one, two) = (lab.host("one")?, lab.host("two")?);
        create_leftovers(&one)?;
        one.launch(&AgentOptions::founder(2, &[&two]))?;
        two.launch(&AgentOptions::founder(2, &[&one]))?;
        two.wait_ready()?;
        let output = reset_weave_net(&one, &[])?;
        ensure!(
            output.contains("removed device vxlan-6784") && !output.contains("device weave\n"),
            "{output}"
        );
        one.wait_ready()?;
        let (left, right) = (one.pod("left")?, two.pod("right")?);
        eventually("pods connect through the tunnel", || {
            left.ns().run(&format!("ping -c1 -W1 {}", right.address()))?;
            let methods = one.status(&["connections"])?.to_string();
            ensure!(methods.contains("fastdp"), "{methods}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn nothing_changes_while_weave_net_runs() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        create_leftovers(&host)?;
        let (before, [data, bin, conf]) = (snapshot(&host)?, host.folder_flags());
        let ensure_refused = |reason: &str| {
            for command in [&["reset", "--weave-net"][..], &["setup-cni"]] {
                let error =
                    host.weave(&[command, &[&data, &bin, &conf]].concat()).err().context("it is accepted")?;
                ensure!(format!("{error:#}").contains(reason), "{command:?}: {error:#}");
            }
            host.launch(
                &AgentOptions::founder(1, &[]).flag("--port=7783").capabilities(&SHIPPED_CAPABILITIES),
            )?;
            eventually("the agent refuses to start", || {
                ensure!(!host.is_running()? && host.log().contains(reason), "{}", host.log());
                Ok(())
            })?;
            reset_weave_net(&host, &["--dry-run"])?;
            let after = snapshot(&host)?;
            ensure!(after == before, "{}", difference(&before, &after));
            Ok(())
        };
        let router = host.ns()?.enter(|| TcpListener::bind("[::]:6783"))??;
        ensure_refused("Weave Net is running on this node (TCP port 6783 is open)")?;
        drop(router);
        let program = host.folder().join("weaver");
        symlink("/bin/sleep", &program)?;
        let router = command::ChildGuard(host.ns()?.start(command::words(program, ["600"]))?);
        ensure_refused("its router is /proc/")?;
        drop(router);
        let database = fs::File::open(host.data_dir().join("weave-netdata.db"))?;
        database.lock()?;
        ensure_refused("weave-netdata.db is locked")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_replaces_the_bridge_and_names_the_pods_that_stayed() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        create_leftovers(&host)?;
        let (node, [data, bin, conf]) = (host.ns()?, host.folder_flags());
        node.ip("link add vethwepl1234567 master weave type veth peer name old-pod")?;
        let installed = host.weave(&["setup-cni", &data, &bin, &conf])?;
        ensure!(installed.contains("updated ") && !installed.contains("by hand"), "{installed}");
        let wait_warning = |is_expected: bool| {
            eventually("the status knows the old pods", || {
                let status = host.try_weave(&["status", "--json"])?.stdout;
                let is_shown = status.contains("Weave Net attached have no network (1 on this node)");
                ensure!(status.contains("warnings") && is_shown == is_expected, "{status}");
                Ok(())
            })
        };
        for _ in 0..2 {
            host.launch(&AgentOptions::founder(1, &[]).flag("--ipalloc-range=10.64.0.0/16"))?;
            wait_warning(true)?;
            host.weave(&["--local", "stop"])?;
            ensure!(!host.is_running()?, "the agent has not ended");
        }
        host.relaunch()?;
        reset_weave_net(&host, &[])?;
        host.wait_ready()?;
        ensure!(host.cni_conf_dir().join("10-weave.conflist").exists(), "no network is left");
        ensure!(!node.ip("route")?.contains("10.32.0.0/12"), "the old range is left");
        ensure!(node.run("ethtool -k weave")?.contains("tx-checksumming: on"));
        node.ip("link del old-pod")?;
        wait_warning(false)
    });
}
