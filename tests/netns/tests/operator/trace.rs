//! `weave trace` follows real packets, and says where they are lost.

use std::net::SocketAddrV4;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::probe::{Flow, PORT, ping};
use weave_netns::rules::{Service, kube_proxy};
use weave_netns::wait::throughout;
use weave_netns::{Host, Pair, PathKind, eventually, run_in_lab};

/// Runs `weave trace`. Checks the exit status, and that a line of the output has all these words.
fn trace(host: &Host, from: &str, to: &str, code: i32, words: &[&str]) -> Result<String> {
    let finished = host.try_weave(&["trace", from, to])?;
    let output = finished.output();
    let has_all = |line: &str| words.iter().all(|word| line.contains(word));
    ensure!(finished.code == Some(code), "exit status {:?}:\n{output}", finished.code);
    ensure!(output.lines().any(has_all), "no line has {words:?}:\n{output}");
    Ok(output)
}

/// Returns another program's table with a rule for forwarded packets.
fn firewall(rule: &str) -> String {
    format!(
        "table inet other {{ chain passing {{ type filter hook forward priority 0; counter; {rule}; }}; }}"
    )
}

#[test]
#[ignore = "needs root: make test"]
fn trace_names_each_step_and_the_place_of_the_loss() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c"])?;
        let [a, b, c] = [&hosts[0], &hosts[1], &hosts[2]];
        a.wait_path_alive(b, "fastdp")?;
        let (web, near, far) = (a.pod("web")?, a.pod("near")?, b.pod("far")?);
        let _servers = [near.serve()?, far.serve()?];
        eventually("the pods connect", || ping(web.ns(), far.address()))?;
        let port = |address: &dyn std::fmt::Display| format!("{address}:{PORT}");

        // From every node, between nodes and on one node, by TCP, UDP and ping.
        let links = a.links()?;
        for asked in [a, b, c] {
            let output = trace(asked, "lab/web", &port(&"lab/far"), 0, &["ok", "answer", "TCP 7000"])?;
            for step in ["sender", "route", "path", "receiver"] {
                ensure!(output.lines().any(|line| line.starts_with("ok") && line.contains(step)), "{output}");
            }
            ensure!(output.contains("a -> b by fastdp (VXLAN), unencrypted"), "{output}");
        }
        trace(a, "lab/web", &port(&"lab/near"), 0, &["ok", "answer"])?;
        trace(a, "lab/web", &format!("{}:{PORT}/udp", far.address()), 0, &["ok", "answer"])?;
        trace(a, &far.container()[..12], "lab/web", 0, &["ok", "answer", "ping"])?;
        trace(a, "b", "c", 0, &["ok", "path", "b -> c"])?;
        trace(a, "a", &port(&"lab/far"), 0, &["ok", "answer", "TCP 7000"])?;
        eventually("no device is left", || {
            let left = a.links()?;
            ensure!(left == links, "{links:?}\n{left:?}");
            Ok(())
        })?;

        // A Service, and a port that nothing uses.
        let service = Service {
            cluster: "10.96.0.10:80".parse()?,
            node_port: 30_080,
            endpoint: SocketAddrV4::new(far.address(), PORT),
        };
        kube_proxy(&*a.ns()?, "10.32.0.0/12", &[service])?;
        let translated = format!("10.96.0.10:80 is translated to {}", far.address());
        trace(a, "lab/web", "10.96.0.10:80", 0, &["service", &translated])?;
        trace(b, "lab/far", "lab/web:81", 1, &["FAILED", "answer", "refused"])?;

        // The pod behind the Service is known even if the packet never leaves the node.
        a.ns()?.nft(&firewall("tcp dport 7000 drop"))?;
        let output = trace(a, "lab/web", "10.96.0.10:80", 1, &["FAILED", "firewall", "a drops the packet"])?;
        ensure!(output.contains(&translated), "{output}");
        a.ns()?.nft("delete table inet other")?;
        far.ns().ip("link set eth0 down")?;
        trace(c, "lab/web", "lab/far", 1, &["FAILED", "receiver", "no answer to a ping"])?;

        // Errors name what is wrong.
        let fails = |from: &str, to: &str, text: &str| -> Result<()> {
            let finished = a.try_weave(&["trace", from, to])?;
            ensure!(finished.code == Some(2) && finished.output().contains(text), "{}", finished.output());
            Ok(())
        };
        fails("lab/nothing", "lab/web", "no pod, container or node \"lab/nothing\"")?;
        fails("192.0.2.7", "lab/web", "no packet can start there")?;
        fails("lab/web", "lab/far:http", "the port \"http\" is invalid")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn trace_leaves_the_firewall_of_the_sending_pod_intact() {
    run_in_lab(|lab| {
        let node = lab.single_node()?;
        let _pods = [node.pod("web")?, node.pod("db")?];
        trace(&node, "lab/web", "lab/db", 0, &["ok", "answer"])?;
        // The agent would restore a missing element within a second, and blame another program.
        throughout(Duration::from_secs(2), "the agent repairs nothing", || {
            ensure!(node.status(&[])?["node"]["repairs"]["kernel state"] == 0, "{}", node.log());
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn trace_names_the_firewall_rule_that_drops_a_packet() {
    run_in_lab(|lab| {
        // The packet must be recognised after it has passed the agents' own tunnel.
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        let (a, b) = (&pair.hosts[0], &pair.hosts[1]);
        let (first, last) = (a.ns()?, b.ns()?);
        let (from, to) = (pair.one.address().to_string(), pair.other.service().to_string());
        let fails = |to: &str, host: &Host, text: &str| {
            trace(a, &from, to, 1, &["FAILED", "firewall", &format!("{} drops {text}", host.name())])
        };

        last.nft(&firewall("tcp dport 7000 reject with tcp reset"))?;
        let output = fails(&to, b, "the packet by the rule with handle 3 in chain inet other passing")?;
        let rules = last.run(output.split('`').nth(1).context("no command is named")?)?;
        ensure!(rules.contains("reject with tcp reset # handle 3"), "{rules}");
        last.nft("delete table inet other")?;

        first.run("iptables-nft -A FORWARD -p udp --sport 7000 -j DROP")?;
        fails(&format!("{to}/udp"), a, "the reply by the rule with handle")?;

        last.run("iptables-nft -A INPUT ! -p icmp -j ACCEPT")?;
        last.run("iptables-nft -P INPUT DROP")?;
        fails(b.name(), b, "the packet by the policy of chain ip filter INPUT")?;
        last.run("iptables-nft -P INPUT ACCEPT")?;

        last.run("iptables-legacy -A FORWARD -p tcp --dport 7000 -j DROP")?;
        fails(&to, b, "the packet, but not by a rule of nftables")?;
        last.run("iptables-legacy -F FORWARD")?;

        // Another program traces packets that are dropped. They are not the test's.
        first.nft(&firewall("udp dport 7000 meta nftrace set 1 drop"))?;
        let _traced = Flow::udp(pair.one.ns(), pair.other.service(), Duration::from_millis(100))?;
        pair.other.ns().run("iptables-nft -A INPUT -p tcp -j DROP")?;
        trace(a, &from, &to, 1, &["next", "no firewall of the nodes drops it"])?;
        for node in [first, last] {
            ensure!(!node.run("nft list tables")?.contains("weave_trace"), "the temporary table is left");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn trace_follows_ipv6_packets() {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, PathKind::Fastdp, 1500, &["--ipv6-prefix=fd00:6::/64"])?;
        let (a, b, to) = (&pair.hosts[0], &pair.hosts[1], pair.other.ipv6_service()?);
        let _server = pair.other.serve_ipv6()?;
        let unused = format!("[{}]:81/udp", to.ip());
        for from in ["lab/one", "a"] {
            for answered in [to.to_string(), format!("{to}/udp"), to.ip().to_string()] {
                let output = trace(a, from, &answered, 0, &["ok", "answer"])?;
                ensure!(!output.contains("unclear") && output.contains("a -> b by fastdp"), "{output}");
            }
            trace(a, from, &unused, 1, &["FAILED", "answer", "UDP 81 is refused"])?;
        }
        let output = b.weave(&["trace", "-6", "lab/one", "lab/other"])?;
        ensure!(output.contains(&format!("lab/other ({})", to.ip())), "{output}");
        trace(a, &to.ip().to_string(), "192.0.2.7", 2, &["192.0.2.7 has no IPv6 address"])?;

        let rule = format!("ip6 daddr fd00:96::1 tcp dport 80 dnat to {to}");
        a.ns()?.nft(&format!(
            "table ip6 proxy {{ chain services {{ type nat hook prerouting priority dstnat; {rule}; }}; }}"
        ))?;
        trace(a, "lab/one", "[fd00:96::1]:80", 0, &["service", &format!("is translated to {}", to.ip())])?;
        b.ns()?.nft(&firewall("meta nfproto ipv6 tcp dport 7000 drop"))?;
        trace(a, "lab/one", "[fd00:96::1]:80", 1, &["FAILED", "b drops the packet", "inet other passing"])?;
        a.ns()?.run("ip6tables-nft -A FORWARD -p udp --sport 7000 -j DROP")?;
        trace(a, "lab/one", &format!("{to}/udp"), 1, &["FAILED", "a drops the reply", "ip6 filter FORWARD"])
            .map(drop)
    });
}
