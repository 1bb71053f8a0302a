//! `weave check` finds what is wrong between nodes, and leaves nothing behind.

use anyhow::{Result, ensure};
use weave_netns::host::UPLINK;
use weave_netns::pair::{BLOCK_TUNNEL_PORTS, PASSWORD};
use weave_netns::{Host, Pair, PathKind, eventually, run_in_lab};

/// Runs `weave check`, and returns its exit code and output.
fn check(host: &Host, arguments: &[&str]) -> Result<(Option<i32>, String)> {
    let finished = host.try_weave(&[&["check"][..], arguments].concat())?;
    Ok((finished.code, finished.output()))
}

/// Checks that one row of the table contains all these words.
fn ensure_row(output: &str, words: &[&str]) -> Result<()> {
    let has_all = |line: &str| {
        let unpadded = Vec::from_iter(line.split_whitespace()).join(" ");
        words.iter().all(|word| unpadded.contains(word))
    };
    ensure!(output.lines().any(has_all), "no row has {words:?}:\n{output}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn check_names_each_fault_between_nodes_and_what_helps() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b", "c"], |options| options.flag(PASSWORD))?;
        let [a, b, c] = [&hosts[0], &hosts[1], &hosts[2]];
        let sockets = || a.ns()?.run("ss -Hlntu");
        for (one, other) in [(a, b), (b, c), (c, a)] {
            one.wait_path_alive(other, "sleeve")?;
            other.wait_path_alive(one, "sleeve")?;
        }
        let before = sockets()?;
        let (code, output) = check(a, &[])?;
        ensure!(code == Some(0) && output.contains("All is well"), "{output}");
        ensure!(
            output.contains("6 paths must be encrypted, and no test packet on them was readable"),
            "{output}"
        );
        eventually("the test ports are closed", || {
            let after = sockets()?;
            ensure!(after == before, "{before}\n{after}");
            Ok(())
        })?;

        // This firewall rejects connections to the node, but not those of pods.
        b.ns()?.run("iptables -A INPUT -p tcp --syn -j REJECT")?;
        let (code, output) = check(a, &["b"])?;
        ensure!(code == Some(0), "{output}");
        ensure_row(
            &output,
            &["warning", "b <-> all others", "drops connections to itself", "nothing for pods"],
        )?;
        ensure!(output.contains("can reach each other"), "{output}");
        a.ns()?.run("iptables -A INPUT -p tcp --syn -j REJECT")?;
        let (_, output) = check(a, &[])?;
        ensure!(output.contains("TCP is untested") && !output.contains("can reach each other"), "{output}");
        a.ns()?.run("iptables -D INPUT -p tcp --syn -j REJECT")?;
        for host in [a, b] {
            // Otherwise the rule would see several packets as one.
            host.ns()?.run(&format!("ethtool -K {UPLINK} tx off tso off gso off tx-udp-segmentation off"))?;
        }
        // The network between a and b drops large packets without an ICMP error, and passes only QUIC for c.
        let (one, other, third) = (a.address(), b.address(), c.address());
        lab.add_rules(
            "faults",
            &format!(
                "ip saddr {{ {one}, {other} }} ip daddr {{ {one}, {other} }} ip length > 1400 drop\n\
                 ip daddr {third} {BLOCK_TUNNEL_PORTS}\nip saddr {third} {BLOCK_TUNNEL_PORTS}"
            ),
        )?;
        a.wait_method(c, "quic")?;
        b.wait_method(c, "quic")?;
        eventually("the check finds both faults", || {
            let (code, output) = check(b, &[])?;
            ensure!(code == Some(0), "{output}");
            ensure_row(&output, &["warning", "a <-> b", "only smaller packets", "MTU"])?;
            ensure_row(
                &output,
                &["warning", "c <-> all others", "slow", "sleeve (UDP 6785)", "open these UDP ports"],
            )
        })?;

        c.kill_agent()?;
        let (code, output) = check(a, &["c"])?;
        ensure!(code == Some(1) && !output.contains("a <-> b"), "{output}");
        ensure_row(&output, &["FAILED", "c", "no answer from"])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn check_names_the_node_that_forwards_in_one_direction_only() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &["--ipv6-prefix=auto"])?;
        let (a, b) = (&pair.hosts[0], pair.hosts[1].ns()?);
        for (program, packets) in [("iptables", "forwarded packets"), ("ip6tables", "IPv6 packets")] {
            for device in ["-i weave-vx", "-o weave-vx"] {
                b.run(&format!("{program} -A FORWARD {device} -j DROP"))?;
                let (code, output) = check(a, &[])?;
                ensure!(
                    code == Some(1) && output.matches("FAILED").count() == 1,
                    "{program} {device}: {output}"
                );
                ensure_row(&output, &["FAILED b ", "its firewall drops", packets, "filter FORWARD"])?;
                b.run(&format!("{program} -F FORWARD"))?;
            }
        }
        // Only the test packets of the other node reveal this rule.
        b.run("iptables -t raw -A PREROUTING -i weave-vx -m addrtype ! --dst-type LOCAL -j DROP")?;
        let (code, output) = check(a, &[])?;
        ensure!(code == Some(1), "{output}");
        ensure_row(&output, &["FAILED b ", "its firewall drops", "raw PREROUTING"])?;
        eventually("the status has the drop", || {
            let status = pair.hosts[1].status(&[])?.to_string();
            ensure!(status.contains("in the chain ip raw PREROUTING"), "{status}");
            Ok(())
        })?;
        b.run("iptables -t raw -R PREROUTING 1 -m rpfilter --validmark --invert -j DROP")?;
        let (code, output) = check(a, &[])?;
        ensure!(code == Some(1), "{output}");
        ensure_row(&output, &["FAILED b ", "raw PREROUTING", "strict reverse-path rule", "--loose"])?;

        let tables = b.run("nft list tables")?;
        ensure!(!tables.contains("weave_check"), "{tables}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn check_finds_paths_that_lose_only_ipv6() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &["--ipv6-prefix=auto"])?;
        let (a, b) = (&pair.hosts[0], pair.hosts[1].ns()?);
        let (code, output) = check(a, &[])?;
        ensure!(code == Some(0) && output.contains("2 paths were also tested with IPv6"), "{output}");
        for (length, reason) in [(1400, "packets of 1450 bytes are lost"), (0, "although IPv4 works")] {
            b.nft(&format!("table ip6 other {{ chain input {{ type filter hook input priority 0; ip6 length > {length} drop; }}; }}"))?;
            let (code, output) = check(a, &[])?;
            ensure!(code == Some(1), "{output}");
            ensure_row(&output, &["FAILED", "a <-> b", "IPv6 packets are lost", reason])?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn check_reports_packet_loss_and_blames_nothing_else() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Sleeve, 1500, &["--methods=sleeve"])?;
        let [a, b] = [&pair.hosts[0], &pair.hosts[1]];
        let (_, output) = check(a, &[])?;
        ensure!(!output.contains("packet loss"), "{output}");
        // `sleeve` can use either port. The control connection is spared, so that the agents always answer.
        lab.add_rules("loss", "udp dport { 6783, 6785 } @th,64,8 < 0x40 numgen random mod 100 < 10 drop")?;
        for host in [a, b] {
            let (_, output) = check(host, &[])?;
            // By chance, so many more large pings can be lost that the text gives a figure for each size.
            ensure_row(&output, &["warning", "a <-> b", "packet loss", "% of the pings", "are lost"])?;
            for wrong in
                ["All is well", "large packets", "smaller packets", "slow method", "drops connections"]
            {
                ensure!(!output.contains(wrong), "{output}");
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn check_reports_the_loss_of_some_large_packets_and_blames_no_mtu() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        lab.add_rules("loss", "udp dport 6784 meta length > 1000 numgen random mod 100 < 20 drop")?;
        let (_, output) = check(&pair.hosts[0], &[])?;
        ensure_row(
            &output,
            &["warning", "a <-> b", "packet loss", "bytes are lost (", "% of the small ones"],
        )?;
        for wrong in ["All is well", "MTU", "carry no data"] {
            ensure!(!output.contains(wrong), "{output}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn check_reports_the_loss_on_one_link_of_a_bond() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        // One of four links drops echo requests. Pings from one source port would all arrive, or all be lost.
        lab.add_rules("bond", "udp dport 6784 udp sport & 3 == 1 @th,312,8 1 @th,400,8 8 drop")?;
        let (_, output) = check(&pair.hosts[0], &[])?;
        ensure_row(&output, &["warning", "a <-> b", "packet loss", "% of the pings", "are lost"])?;
        ensure!(!output.contains("MTU"), "{output}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn check_blames_no_port_if_a_node_drops_the_test_packets_itself() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let [a, b] = [&pair.hosts[0], &pair.hosts[1]];
        b.ns()?.run("iptables-nft -A INPUT -i weave-vx -j DROP")?;
        let (_, output) = check(a, &[])?;
        ensure_row(&output, &["FAILED", "a <-> b", "no packet arrives", "`weave trace "])?;
        ensure!(!output.contains("open UDP"), "{output}");
        a.ensure_fails(&["trace", "a", "b"], "chain ip filter INPUT")
    });
}
