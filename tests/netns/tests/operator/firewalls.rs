//! weave works next to the real firewalld and ufw, after the commands that it prints, or those of docs/start/install.md.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::exits::{PARTNER, wait_source};
use weave_netns::lab::{GATEWAY, OUTSIDE};
use weave_netns::probe::{self, PORT, Probe, Server};
use weave_netns::system::System;
use weave_netns::wait::within;
use weave_netns::{AgentOptions, Host, Lab, Pod, dns, eventually, run_in_lab};

/// Shorter than the 30 s after which the agent probes without a reason.
const CURE_TIMEOUT: Duration = Duration::from_secs(15);
const IPV6: &str = "--ipv6-prefix=auto";
const MANUAL: &str = include_str!("../../../../docs/start/install.md");

/// Returns the parts of a text that are in backticks.
fn commands(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

fn follow(node: &System, advice: &str) -> Result<()> {
    ensure!(!commands(advice).is_empty(), "there is no command in: {advice}");
    commands(advice).iter().try_for_each(|command| node.run(command).map(drop))
}

/// Returns the severity and the remedy of the doctor's check `firewall`.
fn doctor(node: &System) -> Result<[String; 2]> {
    let found: Vec<Value> = serde_json::from_str(&node.try_run("weave doctor --json")?.stdout)?;
    let finding = found.iter().find(|it| it["check"] == "firewall").context("no check of the firewall")?;
    Ok(["severity", "remedy"].map(|field| finding[field].as_str().unwrap_or_default().to_owned()))
}

/// Waits until the status has one warning for each of the `words`, and no others. Returns the warnings.
fn wait_warnings(host: &Host, words: &[&str]) -> Result<String> {
    eventually(&format!("{} warns of {words:?}", host.name()), || ensure_warnings(host, words))
}

fn ensure_warnings(host: &Host, words: &[&str]) -> Result<String> {
    let warnings: Vec<String> = serde_json::from_value(host.status(&[])?["node"]["warnings"].take())?;
    let text = warnings.join("\n");
    ensure!(warnings.len() == words.len() && words.iter().all(|word| text.contains(word)), "{warnings:#?}");
    Ok(text)
}

/// Two nodes with a firewall. The operator of `a` follows the program, and that of `b` has followed the manual.
struct Mesh {
    pods: [Pod; 2],
    a: System,
    b: System,
}

impl Mesh {
    /// `program` is the firewall's command.
    fn new(lab: &Lab, program: &str, flags: &[&str], start: impl Fn(&System) -> Result<()>) -> Result<Self> {
        let (a, b) = (System::with_firewalls(lab.host("a")?)?, System::with_firewalls(lab.host("b")?)?);
        [&a, &b].into_iter().try_for_each(start)?;
        b.run(&MANUAL.lines().filter(|line| line.starts_with(program)).collect::<Vec<_>>().join("\n"))?;
        a.host.launch(&AgentOptions::default().flags(flags))?;
        a.host.wait_ready()?;
        b.host.launch(&AgentOptions::with_peers(&[&a.host]).flags(flags))?;
        eventually("the node with open ports points to the other", || {
            let [_, remedy] = doctor(&b)?;
            ensure!(commands(&remedy) == ["weave doctor"], "{remedy}");
            Ok(())
        })?;
        follow(&a, &doctor(&a)?[1])?;
        eventually("the second node joins", || b.host.wait_ready())?;
        eventually("the doctor is content", || {
            let found = [doctor(&a)?, doctor(&b)?];
            ensure!(found.iter().all(|[severity, _]| severity == "ok"), "{found:?}");
            Ok(())
        })?;
        Ok(Self { pods: [a.host.pod("one")?, b.host.pod("other")?], a, b })
    }

    /// Checks that a neighbour of `b` cannot route to its pod, but reaches a published port.
    fn ensure_only_published_ports_are_open(&self, lab: &Lab) -> Result<()> {
        let (host, pod) = (&self.b.host, &self.pods[1]);
        let (_server, service) = (pod.serve()?, pod.service());
        lab.underlay().ip(&format!("route add 10.32.0.0/12 via {}", host.address()))?;

        host.ns()?.nft(&format!(
            "table ip ports {{ chain published {{ type nat hook prerouting priority dstnat; tcp dport 30080 dnat to {service}; }}; }}"
        ))?;
        let published = Probe::tcp(lab.underlay(), (host.address(), 30080).into());
        eventually("the port answers", || published.reply())?;
        Probe::tcp(lab.underlay(), service).with_control(published).ensure_blocked()
    }

    /// Checks that nothing warns, that pods have all that they need, and that the nodes' other ports are closed to them.
    fn ensure_healthy(&self, lab: &Lab) -> Result<()> {
        let _outside = Server::start(lab.underlay(), "outside", PORT)?;
        let [one, other] = &self.pods;
        for (host, pod, far) in [(&self.a.host, one, other), (&self.b.host, other, one)] {
            wait_warnings(host, &[])?;
            let _servers = (far.serve()?, far.serve_ipv6()?, Server::start(&*host.ns()?, "node", PORT)?);
            for server in [far.service(), far.ipv6_service()?, SocketAddr::new(OUTSIDE.parse()?, PORT)] {
                eventually("the pod connects", || probe::ask_tcp(pod.ns(), server))?;
            }
            let node: IpAddr = serde_json::from_value(host.status(&[])?["node"]["address"].take())?;
            let name = format!("on-{}.weave.local", host.name());
            host.weave(&["dns-add", pod.container(), "-h", &name])?;
            eventually("the name resolves", || dns::Client::new(pod.ns(), node)?.resolve(&name))?;
            for server in [node, IpAddr::from([169, 254, 67, 83])] {
                ensure!(dns::resolve_by_tcp(pod.ns(), server, &name)? == pod.address());
            }
            let open_port = Probe::connect(pod.ns(), (node, 53).into());
            Probe::tcp(pod.ns(), (node, PORT).into()).with_control(open_port).ensure_blocked()?;
        }
        eventually("the check passes", || {
            let output = self.b.host.weave(&["check"])?;
            let mut warnings = output.lines().filter(|row| row.starts_with("warning"));
            let is_well = warnings.all(|row| row.contains("(--open-to-anyone)"));
            ensure!(is_well && !output.contains("could not test"), "{output}");
            Ok(())
        })
    }
}

/// Runs `weave check`, which must fail only for the firewall of `node`. Returns what helps.
fn failed_check(host: &Host, node: &str) -> Result<String> {
    let finished = host.try_weave(&["check"])?;
    let rows: Vec<_> = finished.stdout.lines().filter(|row| row.starts_with("FAILED")).collect();
    let names_node = |row: &&str| row.split_whitespace().skip(1).take(3).eq([node, "its", "firewall"]);
    ensure!(finished.code == Some(1) && rows.iter().all(names_node), "{}", finished.output());
    Ok(rows.concat())
}

#[test]
#[ignore = "needs firewalld and ufw: make test-system STAGE=long"]
fn long_firewalld_passes_what_pods_need_after_the_printed_commands() {
    run_in_lab(|lab| {
        let mesh = Mesh::new(lab, "firewall-cmd ", &[IPV6, weave_netns::pair::PASSWORD], |node| {
            // Only the uplink of `b` is in the default zone, which forwards between its members.
            let zone = if node.host.name() == "a" { "office" } else { "public" };
            node.run(&format!(
                "echo '<zone><interface name=\"eth0\"/><forward/></zone>' > /etc/firewalld/zones/{zone}.xml"
            ))?;
            node.spawn("nice -n -5 firewalld --nofork")?;
            eventually("firewalld runs", || node.run("firewall-cmd --state").map(drop))
        })?;
        let (a, b) = (&mesh.a, &mesh.b);
        ensure!(a.host.try_weave(&["check"])?.code == Some(1));
        follow(a, &wait_warnings(&a.host, &["forwarded packets", "forwarded IPv6 packets", "DNS"])?)?;
        wait_warnings(&a.host, &[])?;
        // The manual's commands are for IPv4.
        follow(b, &eventually("only b fails", || failed_check(&a.host, "b"))?)?;
        // The last command was a reload, after which firewalld has only its saved rules.
        mesh.ensure_healthy(lab)?;
        mesh.ensure_only_published_ports_are_open(lab)?;

        // With the bridge in the zone trusted, only packets from other nodes are rejected.
        b.run(
            "firewall-cmd --permanent --delete-policy=weave-ipv4
            firewall-cmd --permanent --remove-source=10.32.0.0/12
            firewall-cmd --permanent --zone=trusted --add-interface=weave
            firewall-cmd --reload",
        )?;
        let (_server, [one, other]) = (mesh.pods[1].serve()?, &mesh.pods);
        Probe::tcp(one.ns(), other.service()).ensure_blocked()?;
        follow(b, &eventually("only b fails", || failed_check(&a.host, "b"))?)?;
        eventually("the pod connects", || probe::ask_tcp(one.ns(), other.service()).map(drop))
    });
}

#[test]
#[ignore = "needs firewalld and ufw: make test-system STAGE=long"]
fn long_routes_pass_firewalld_and_ufw_at_both_ends() {
    run_in_lab(|lab| {
        let (a, b) = (System::with_firewalls(lab.host("a")?)?, System::with_firewalls(lab.host("b")?)?);
        a.run("echo '<zone><interface name=\"eth0\"/></zone>' > /etc/firewalld/zones/public.xml")?;
        a.spawn("nice -n -5 firewalld --nofork")?;
        eventually("firewalld runs", || a.run("firewall-cmd --state").map(drop))?;
        b.run("ufw --force enable")?;
        for (node, program) in [(&a, "firewall-cmd "), (&b, "ufw ")] {
            node.run(&Vec::from_iter(MANUAL.lines().filter(|line| line.starts_with(program))).join("\n"))?;
        }
        a.host.found_locked(&[])?;
        b.host.join(&a.host.invite(&[])?, &[])?;
        let _partner = Server::start_at(lab.underlay(), "partner", PARTNER)?;
        let ends = [(&a.host, a.host.pod_in("to-b")?, &b.host), (&b.host, b.host.pod_in("to-a")?, &a.host)];
        for reload in ["true", "firewall-cmd --reload"] {
            a.run(reload)?;
            b.run("ufw reload")?;
            for (host, pod, exit) in &ends {
                a.host.route(&format!("add default --via {0} --from to-{0}", exit.name()))?;
                wait_source(pod.ns(), PARTNER, exit.address())?;
                eventually("the exit node answers probes", || {
                    let routes = host.status(&[])?["node"]["routes"].take();
                    let is_ready = |route: &Value| route["exits"][0]["state"] == "ready";
                    ensure!(routes.as_array().is_some_and(|routes| routes.iter().all(is_ready)), "{routes}");
                    Ok(())
                })?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs firewalld and ufw: make test-system"]
fn ufw_keeps_the_printed_rules_and_its_denials_hold() {
    run_in_lab(|lab| {
        let mesh = Mesh::new(lab, "ufw ", &[IPV6], |node| node.run("ufw --force enable").map(drop))?;
        let (a, [one, other]) = (&mesh.a, &mesh.pods);
        follow(a, &wait_warnings(&a.host, &["DNS"])?)?;
        wait_warnings(&a.host, &[])?;
        // As at a boot, ufw starts with empty tables.
        a.run("/usr/lib/ufw/ufw-init flush-all; /usr/lib/ufw/ufw-init start")?;
        mesh.ensure_healthy(lab)?;

        let _servers = (Server::start(lab.underlay(), "outside", PORT)?, one.serve()?, one.serve_ipv6()?);
        let ask = |address: &str| probe::ask_tcp(one.ns(), SocketAddr::new(address.parse()?, PORT));
        a.run(&format!("ufw route deny from 10.32.0.0/12 to {OUTSIDE}"))?;
        let denied = Probe::tcp(one.ns(), SocketAddr::new(OUTSIDE.parse()?, PORT));
        for default in ["reject", "deny"] {
            a.run(&format!("ufw default {default} routed"))?;
            eventually("other destinations answer", || ask(GATEWAY))?;
            denied.ensure_dropped()?;
            wait_warnings(&a.host, &[])?;
        }
        a.run("ufw route deny from 10.32.0.0/12")?;
        wait_warnings(&a.host, &["-A ufw-user-forward -s 10.32.0.0/12 -j DROP"])?;
        a.run("ufw route delete deny from 10.32.0.0/12")?;

        a.host.stop_agent()?;
        a.host.launch(&AgentOptions::default().flag(IPV6).flag("--forward-accept=never"))?;
        a.host.wait_ready()?;
        follow(a, &wait_warnings(&a.host, &["forwarded packets", "forwarded IPv6 packets"])?)?;
        eventually("the check passes", || a.host.weave(&["check"]))?;
        wait_warnings(&a.host, &[])?;
        denied.ensure_dropped()?;
        ask(GATEWAY)?;
        for server in [one.service(), one.ipv6_service()?] {
            eventually("the pod connects", || probe::ask_tcp(other.ns(), server))?;
        }

        // This rule leaves out the packets from other nodes.
        a.run("ufw route delete allow from 10.32.0.0/12; ufw route allow in on weave")?;
        follow(a, &eventually("only a fails", || failed_check(&mesh.b.host, "a"))?)?;
        probe::ask_tcp(other.ns(), one.service()).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_agent_follows_changed_rules_before_its_periodic_probe() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let node = host.ns()?;
        let wait_accepted = || {
            within(CURE_TIMEOUT, "the agent accepts forwarded packets", || {
                let rules = node.run("iptables-nft -S FORWARD")?;
                ensure!(rules.contains("weave-forward-accept"), "{rules}");
                Ok(())
            })
        };
        node.run("iptables-nft -P FORWARD DROP")?;
        node.run("iptables-nft -P INPUT DROP")?;
        wait_accepted()?;
        within(CURE_TIMEOUT, "the agent warns", || ensure_warnings(&host, &["DNS"]))?;

        // The chains stay the same, and only their rules change.
        node.run("iptables-nft -F FORWARD")?;
        node.run("iptables-nft -A INPUT -i weave -j ACCEPT")?;
        wait_accepted()?;
        within(CURE_TIMEOUT, "the warning ends", || ensure_warnings(&host, &[])).map(drop)
    });
}
