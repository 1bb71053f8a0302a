//! Policies and a closed node stay in force while `nft flush ruleset` has deleted the agent's tables, and the gates
//! that ensure this get along with other programs.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::exits::{Lan, PRINTER, ensure_source, wait_source};
use weave_netns::host::UPLINK;
use weave_netns::ns::format_mac;
use weave_netns::packet::{self, EtherType};
use weave_netns::probe::{self, Flow, PORT, Probe, Server};
use weave_netns::program::Version;
use weave_netns::raw_link::RawLink;
use weave_netns::wait::{ensure_at_most, until};
use weave_netns::{AgentOptions, Family, Host, Lab, Pod, eventually, in_both_families, run_in_lab};

use crate::gateway::{lan_address, publish};

/// The interval of a flow that is busy enough for the flow cache.
const INTERVAL: Duration = Duration::from_millis(2);
/// Only packets that must not arrive go to this port.
const DENIED_PORT: u16 = 9;
/// `db` accepts only the namespace `app`, and may connect only to that namespace.
const POLICY: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: db}
spec:
  podSelector: {}
  ingress: [{from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: app}}}]}]
  egress: [{to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: app}}}]}]
";
/// A firewall that gives all packets a mark and a priority in every hook, as late as the usual positions allow.
fn overwriting_firewall(mark: &str) -> String {
    let chains = ["prerouting", "input", "forward", "output", "postrouting"].map(|hook| {
        format!(
            "chain at_{hook} {{ type filter hook {hook} priority 300; meta mark set {mark} meta priority set 1:a \n}}\n"
        )
    });
    let tables = ["inet", "bridge"].map(|family| {
        format!(
            "table {family} other; delete table {family} other\ntable {family} other {{\n{}}}\n",
            chains.concat()
        )
    });
    tables.concat()
}

/// A locked mesh, whose nodes are closed. All pods but `remote` are on the node `a`, and the policy selects only `db`.
struct Shop {
    a: Arc<Host>,
    /// The admin node.
    b: Arc<Host>,
    neighbour: Arc<Host>,
    /// The addresses of `a` and of the neighbour in their network.
    gateway: IpAddr,
    outside: IpAddr,
    db: Pod,
    app: Pod,
    other: Pod,
    remote: Pod,
    _servers: Vec<Server>,
}

impl Shop {
    fn new(lab: &Lab, family: Family) -> Result<Self> {
        Self::with_flags(lab, family, &[])
    }

    fn with_flags(lab: &Lab, family: Family, flags: &[&str]) -> Result<Self> {
        let [b, a] = lab.locked_mesh(["b", "a"], flags)?;
        let neighbour = lab.host("neighbour")?;
        let (gateway, outside) = (lan_address(&a, family)?, lan_address(&neighbour, family)?);
        let (db, app, other) = (a.pod_in("db")?, a.pod_in("app")?, a.pod_in("other")?);
        let remote = b.pod_in("remote")?;
        let mut servers = vec![Server::start_at(&*neighbour.ns()?, "neighbour", (outside, PORT).into())?];
        for pod in [&db, &app, &other, &remote] {
            servers.push(pod.serve()?);
            neighbour.ns()?.ip(&format!("route add {} via {gateway}", pod.ip()))?;
        }
        let shop = Self { a, b, neighbour, gateway, outside, db, app, other, remote, _servers: servers };

        eventually("the pods of both nodes reach db", || {
            Probe::tcp(shop.remote.ns(), shop.db.service()).reply()
        })?;
        Probe::tcp(shop.other.ns(), shop.db.service()).reply()?;
        shop.apply(POLICY)?;
        eventually("the policy is in force", || {
            Probe::tcp(shop.other.ns(), shop.db.service()).ensure_dropped()
        })?;
        Ok(shop)
    }

    fn apply(&self, policy: &str) -> Result<()> {
        let file = self.b.folder().join("policy.yaml");
        std::fs::write(&file, policy)?;
        self.b.weave(&["policy", "apply", "--yes", &file.display().to_string()]).map(drop)
    }

    /// Checks each way that the policy and the closed node allow.
    fn ensure_healthy(&self) -> Result<()> {
        let (node, neighbour) = (self.a.ns()?, self.neighbour.ns()?);
        probe::reach(self.app.ns(), self.db.service(), "db")?;
        probe::reach(&node, self.db.service(), "db")?;
        probe::reach(self.remote.ns(), self.other.service(), "other")?;
        probe::reach(self.other.ns(), (self.outside, PORT).into(), "neighbour")?;
        let published = publish(&node, (self.gateway, 30080).into(), self.other.service())?;
        probe::reach(&neighbour, published, "other").map(drop)
    }

    /// Starts to send what the policy or the closed node denies.
    fn send_denied(&self) -> Result<Denied> {
        let neighbour = self.neighbour.ns()?;
        let filter = format!("udp dst port {DENIED_PORT}");
        let mut captures = vec![Capture::inbound(&neighbour, UPLINK, &filter)?];
        for pod in [&self.db, &self.other, &self.remote] {
            captures.push(Capture::inbound(pod.ns(), INTERFACE, &filter)?);
        }
        let at_node = self.a.ns()?.enter(|| UdpSocket::bind((self.gateway, DENIED_PORT)))??;
        at_node.set_nonblocking(true)?;

        let (db, other, remote) = (&self.db, &self.other, &self.remote);
        let ways = [
            (other.ns(), db.ip()),
            (remote.ns(), db.ip()),
            (db.ns(), other.ip()),
            (db.ns(), remote.ip()),
            (db.ns(), self.gateway),
            (db.ns(), self.outside),
            (&*neighbour, db.ip()),
            (&*neighbour, other.ip()),
        ];
        let flows = ways.into_iter().map(|(from, to)| Flow::udp(from, (to, DENIED_PORT).into(), INTERVAL));
        Ok(Denied { flows: flows.collect::<Result<_>>()?, captures, at_node })
    }

    /// Sends frames that only the checks of source addresses would drop: from `db` to the MAC address of `other`, and with the
    /// address of `other` from `db` to the neighbour, and from the neighbour to `remote`.
    fn send_forged(&self) -> Result<()> {
        let (node, neighbour) = (self.a.ns()?, self.neighbour.ns()?);
        for name in ["all", UPLINK] {
            node.sysctl(&format!("net.ipv4.conf.{name}.rp_filter"), "0")?;
        }
        for (sender, link, mac, from, to) in [
            (self.db.ns(), INTERFACE, self.other.mac()?, self.db.ip(), self.other.ip()),
            (self.db.ns(), INTERFACE, node.mac("weave")?, self.other.ip(), self.outside),
            (&*neighbour, UPLINK, node.mac(UPLINK)?, self.other.ip(), self.remote.ip()),
        ] {
            let (from, to) = (SocketAddr::new(from, DENIED_PORT), SocketAddr::new(to, DENIED_PORT));
            let kind = if to.is_ipv4() { EtherType::IPV4 } else { EtherType::IPV6 };
            let frame = packet::ethernet(mac, sender.mac(link)?, kind, &packet::udp(from, to, b"forged"));
            RawLink::open(sender, link)?.send(&frame)?;
        }
        Ok(())
    }

    /// Flushes the ruleset under a stopped agent, loads the host's `firewall`, and checks who still reaches whom.
    fn flush_without_agent(&self, firewall: &str) -> Result<()> {
        self.a.stop_agent()?;
        let node = self.a.ns()?;
        node.nft(&format!("flush ruleset\n{firewall}"))?;
        self.send_forged()?;
        let to_node = Server::start_at(&node, "node", (self.gateway, PORT).into())?;
        probe::ensure_all_dropped(&[
            Probe::tcp(self.app.ns(), self.db.service()),
            Probe::tcp(self.db.ns(), (self.gateway, PORT).into())
                .with_control(Probe::tcp(&node, (self.gateway, PORT).into())),
        ])?;
        drop(to_node);
        // The pod must find its gateway again.
        self.db.ns().ip(&format!("neigh flush dev {INTERFACE}"))?;
        Probe::tcp(&node, self.db.service()).reply().map(drop)
    }

    /// Checks that `a` has no routing rule of weave.
    fn ensure_no_rules(&self) -> Result<()> {
        let listed = self.a.ns()?.ip("-4 rule")? + &self.a.ns()?.ip("-6 rule")?;
        ensure!(!listed.contains("proto 87"), "{listed}");
        Ok(())
    }
}

/// Packets that must not arrive, and what waits for them at their destinations.
struct Denied {
    flows: Vec<Flow>,
    captures: Vec<Capture>,
    at_node: UdpSocket,
}

impl Denied {
    fn ensure_none_arrived(self) -> Result<()> {
        for flow in self.flows {
            let report = flow.finish()?;
            ensure!(report.sent > report.refused, "nothing was sent: {report:?}");
        }
        ensure!(self.at_node.recv(&mut [0]).is_err(), "a denied packet has reached the node");
        self.captures.into_iter().try_for_each(ensure_empty)
    }
}

fn ensure_empty(capture: Capture) -> Result<()> {
    let arrived = capture.finish()?;
    ensure!(arrived.is_empty(), "{} denied packets have arrived: {:?}", arrived.len(), arrived.first());
    Ok(())
}

in_both_families!(flush_lets_no_denied_packet_pass);
fn flush_lets_no_denied_packet_pass(family: Family) {
    family.run_in_lab(|lab| {
        let shop = Shop::new(lab, family)?;
        shop.ensure_healthy()?;
        shop.ensure_no_rules()?;
        let denied = shop.send_denied()?;
        let of_kubelet = Flow::tcp(&*shop.a.ns()?, shop.db.service(), INTERVAL)?;
        let allowed = Flow::tcp(shop.app.ns(), shop.db.service(), INTERVAL)?;
        let cached = || Ok(shop.a.status(&[])?["node"]["flow_cache"]["flows"].as_u64());
        until("the flow cache has the allowed connection", cached, |flows| *flows > Some(0))?;
        for _ in 0..3 {
            shop.a.ns()?.nft("flush ruleset")?;
            allowed.wait_echoes(200)?;
        }
        allowed.finish()?;

        shop.flush_without_agent("")?;
        of_kubelet.wait_echoes(10)?;
        of_kubelet.finish()?;
        shop.a.resume()?;
        eventually("the allowed ways work again", || shop.ensure_healthy())?;
        denied.ensure_none_arrived()?;

        // The control: without the gates, the same packets arrive.
        let denied = shop.send_denied()?;
        shop.a.stop_agent()?;
        let node = shop.a.ns()?;
        node.run("tc qdisc del dev weave clsact")?;
        for pod in [&shop.db, &shop.other] {
            node.ip(&format!("route replace {} dev weave", pod.ip()))?;
        }
        node.nft("flush ruleset")?;
        denied.captures[..3].iter().try_for_each(Capture::wait)?;
        eventually("a packet reaches the node", || Ok(denied.at_node.recv(&mut [0])?)).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_flush_pauses_allowed_packets_for_less_than_a_second() {
    run_in_lab(|lab| {
        let shop = Shop::new(lab, Family::Ipv4)?;
        // This flow is too slow for the flow cache, which would bridge a part of the pause.
        let allowed = Flow::udp(shop.app.ns(), shop.db.service(), Duration::from_millis(50))?;
        for _ in 0..3 {
            shop.a.ns()?.nft("flush ruleset")?;
            allowed.wait_echoes(10)?;
        }
        ensure_at_most(Duration::from_secs(1), "the longest pause", allowed.finish()?.longest_gap)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_flood_finds_no_gap_while_the_tables_vanish() {
    run_in_lab(|lab| {
        let shop = Shop::new(lab, Family::Ipv4)?;
        let capture = Capture::inbound(shop.db.ns(), INTERFACE, &format!("udp dst port {DENIED_PORT}"))?;
        let socket = shop.other.ns().enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        let node = shop.a.ns()?;
        std::thread::scope(|scope| {
            let flushes = scope.spawn(|| {
                (0..200).try_for_each(|_| {
                    node.nft("flush ruleset")?;
                    eventually("the gates are open", || node.run("nft list table bridge weave_gates"))
                        .map(drop)
                })
            });
            while !flushes.is_finished() {
                socket.send_to(b"denied", (shop.db.ip(), DENIED_PORT))?;
            }
            flushes.join().map_err(|_| anyhow!("the flushes have panicked"))?
        })?;
        ensure_empty(capture)
    });
}

in_both_families!(overwritten_marks_and_priorities_neither_close_nor_open_a_gate);
fn overwritten_marks_and_priorities_neither_close_nor_open_a_gate(family: Family) {
    family.run_in_lab(|lab| {
        let shop = Shop::with_flags(lab, family, &["--encrypt"])?;
        let node = shop.a.ns()?;
        node.sysctl("net.ipv4.conf.all.rp_filter", "1")?;
        until(
            "the check is loose on the bridge",
            || node.read_sysctl("net.ipv4.conf.weave.rp_filter"),
            |it| it == "2",
        )?;
        shop.ensure_healthy()?;
        for (mark, bridge_netfilter) in [("0", "0"), ("0xffffffff", "0"), ("0x17", "1")] {
            node.sysctl("net.bridge.bridge-nf-call-iptables", bridge_netfilter)?;
            node.sysctl("net.bridge.bridge-nf-call-ip6tables", bridge_netfilter)?;
            node.nft(&overwriting_firewall(mark))?;
            shop.ensure_healthy()?;
        }

        let denied = shop.send_denied()?;
        shop.flush_without_agent(&overwriting_firewall("0xffffffff"))?;
        node.sysctl("net.ipv4.ip_forward", "0")?;
        Probe::udp(shop.db.ns(), (shop.gateway, DENIED_PORT).into()).send()?;
        denied.ensure_none_arrived()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn rule_without_a_mask_keeps_a_restricted_pod_in_its_vpn() {
    run_in_lab(|lab| {
        let shop = Shop::new(lab, Family::Ipv4)?;
        let node = shop.a.ns()?;
        shop.apply(&POLICY.replace("egress: [", "egress: [{to: [{ipBlock: {cidr: 192.168.7.0/24}}]}, "))?;
        let vpn = Lan::behind(&shop.a)?;
        // Only marked packets find the printer's network, also in the strict check of the replies' reverse path.
        node.ip_batch(
            "route del 192.168.7.0/24\nroute add 192.168.7.0/24 dev office table 100\nrule add fwmark 1 lookup 100\n",
        )?;
        node.sysctl("net.ipv4.conf.office.rp_filter", "1")?;
        node.sysctl("net.ipv4.conf.office.src_valid_mark", "1")?;
        node.ip(&format!(
            "neigh add {} lladdr {} dev office",
            PRINTER.ip(),
            format_mac(vpn.printer.mac("eth0")?)
        ))?;
        vpn.printer.ip(&format!(
            "neigh add {} lladdr {} dev eth0",
            Lan::NODE,
            format_mac(node.mac("office")?)
        ))?;
        node.nft(&format!(
            "table ip vpn {{
                chain marks {{ type filter hook prerouting priority mangle
                    ip saddr {db} ct state new ct mark set 1; ct mark 1 meta mark set 1
                }}
                chain only_marked {{ type filter hook forward priority mangle
                    ct mark 1 meta mark != 1 drop; ct mark 0 meta mark != 0 drop
                }}
            }}",
            db = shop.db.ip()
        ))?;
        wait_source(shop.db.ns(), PRINTER, Lan::NODE)?;

        eventually("the agent's rules precede the VPN's", || {
            let listed = node.ip("rule")?;
            let (_, later) = listed.split_once("lookup 100").unwrap_or_default();
            ensure!(!later.is_empty() && !later.contains("proto 87"), "{listed}");
            Ok(())
        })?;
        ensure_source(shop.db.ns(), PRINTER, Lan::NODE)?;
        shop.ensure_healthy()?;
        let denied = shop.send_denied()?;
        shop.flush_without_agent("")?;
        denied.ensure_none_arrived()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn deleted_gates_and_a_saved_ruleset_cut_nothing_off() {
    run_in_lab(|lab| {
        let shop = Shop::new(lab, Family::Ipv4)?;
        let node = shop.a.ns()?;
        let saved = node.run("nft list ruleset")?;
        node.run("tc qdisc del dev weave clsact")?;
        node.ip(&format!("route replace {} dev {} proto 87", shop.db.ip(), shop.db.host_interface()?))?;
        shop.ensure_healthy()?;
        for listing in ["tc filter show dev weave ingress", &format!("ip route show {}", shop.db.ip())] {
            until("the gate is back", || node.run(listing), |listed| listed.contains("weave_gate"))?;
        }

        let denied = shop.send_denied()?;
        shop.flush_without_agent("")?;
        node.nft(&format!("flush ruleset\n{saved}"))?;
        probe::reach(shop.app.ns(), shop.db.service(), "db")?;
        denied.ensure_none_arrived()?;

        shop.a.power_off()?;
        shop.a.power_on()?;
        shop.a.ns()?.nft(&saved)?;
        shop.a.resume()?;
        let (db, app) = (shop.a.pod_in("db")?, shop.a.pod_in("app")?);
        let _server = db.serve()?;
        probe::reach(app.ns(), db.service(), "db").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn removed_policy_loses_no_packet_and_reset_leaves_no_route() {
    run_in_lab(|lab| {
        let shop = Shop::new(lab, Family::Ipv4)?;
        let allowed = Flow::udp(shop.app.ns(), shop.db.service(), Duration::from_micros(200))?;
        shop.apply(&POLICY.replace("namespace: db", "namespace: gone"))?;
        eventually("the policy is gone", || Probe::tcp(shop.other.ns(), shop.db.service()).reply())?;
        allowed.finish_without_loss(100)?;

        shop.a.stop_agent()?;
        shop.a.reset()?;
        let routes = shop.a.ns()?.ip("route show table all proto 87")?;
        ensure!(routes.is_empty(), "{routes}");
        Ok(())
    });
}

in_both_families!(node_works_without_the_capability_for_gates_and_says_so);
fn node_works_without_the_capability_for_gates_and_says_so(family: Family) {
    family.run_in_lab(|lab| {
        let shop = Shop::new(lab, family)?;
        let warnings = || Ok(shop.a.status(&[])?["warnings"].to_string());
        ensure!(!warnings()?.contains("BPF"), "{}", warnings()?);
        shop.a.stop_agent()?;
        shop.a.launch(&AgentOptions::secured().capabilities(&["net_admin", "net_raw", "dac_override"]))?;
        shop.a.wait_ready()?;
        until("the status names what is missing", warnings, |it| it.contains("give it the capability BPF"))?;
        shop.ensure_healthy()?;
        shop.a.ns()?.nft("flush ruleset")?;
        eventually("the allowed ways work again", || shop.ensure_healthy())
    });
}

in_both_families!(
    last_release_takes_over_from_a_crashed_successor,
    ignore = "needs the last release: make test-system"
);
fn last_release_takes_over_from_a_crashed_successor(family: Family) {
    family.run_in_lab(|lab| {
        let shop = Shop::new(lab, family)?;
        // The routing rules of a VPN cover the pod CIDR.
        shop.a.ns()?.ip_batch(
            "route add blackhole default table 100\nrule add pref 100 to 10.0.0.0/8 lookup 100\n",
        )?;
        let ensure_served_by = |version: Version| {
            let found = || Ok(shop.a.status(&[])?["version"].take());
            until("the expected agent responds", found, |found| found == version.number())?;
            eventually("the allowed ways work", || shop.ensure_healthy())?;
            Probe::tcp(shop.other.ns(), shop.db.service()).ensure_dropped()
        };
        shop.a.stop_agent()?;
        shop.a.install(Version::Released, Version::Released)?;
        shop.a.launch(&AgentOptions::secured().flag("--handover"))?;
        shop.a.wait_ready()?;
        ensure_served_by(Version::Released)?;
        let node = shop.a.ns()?;
        let saved = || Ok(format!("flush ruleset\n{}", node.run("nft list ruleset")?));
        let saved_by_release: Result<String> = saved();

        shop.a.install(Version::Today, Version::Today)?;
        let _standby = shop.a.launch_successor(&[])?;
        eventually("the successor serves the node", || shop.a.probe_startup())?;
        ensure_served_by(Version::Today)?;
        let rules = node.ip("-4 rule")? + &node.ip("-6 rule")? + &node.ip("route show table all")?;
        ensure!(!rules.contains("fwmark") && !rules.contains("table 883"), "{rules}");
        let saved_today = saved()?;
        node.nft(&saved_by_release?)?;
        ensure_served_by(Version::Today)?;

        shop.a.kill_agent()?;
        ensure_served_by(Version::Released)?;
        node.nft(&saved_today)?;
        ensure_served_by(Version::Released)?;
        let routes = node.ip("route show table all")?;
        ensure!(!routes.contains("weave_gate"), "{routes}");
        Ok(())
    });
}
