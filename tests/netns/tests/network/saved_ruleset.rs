//! Operators save their firewall with `nft list ruleset`, which includes the agent's tables. nft loads a file whole or not at
//! all, so one rule that it refuses leaves the host without a firewall. And the file brings back what the agent has removed.

use std::net::UdpSocket;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_netns::cni::{self, Call};
use weave_netns::exits::{LAN, Lan};
use weave_netns::ns::Netns;
use weave_netns::wait::until;
use weave_netns::{AgentOptions, Host, command, eventually, run_in_lab};

use crate::nft_versions::{SUITES, program};

const HOST_FIREWALL: &str =
    "table inet host { chain input { type filter hook input priority 0; tcp dport 5432 drop; }; }";
/// Has each kind of peer and of port.
const POLICY: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: all, namespace: shop, annotations: {weave-net/egress-domains: 'example.com:443'}}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{podSelector: {}}, {ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.7/32]}}, {ipBlock: {cidr: '2001:db8::/32'}}]
    ports: [{port: 80}, {port: 8000, endPort: 8100}, {protocol: UDP}, {protocol: SCTP, port: 9}, {port: http}]
  egress:
  - to: [{ipBlock: {cidr: 169.254.67.83/32}}]
  - ports: [{protocol: UDP, port: 53}, {protocol: TCP, port: 53}]
";
const OTHER_POLICY: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: all, namespace: shop}
spec: {podSelector: {}, ingress: [{ports: [{port: 81}]}]}
";
/// What the listing of a node with every feature has.
const FEATURES: [&str; 13] = [
    "table bridge weave_policy",
    "table inet weave_ports",
    "table inet weave_transit",
    "table inet weave_gates",
    "ip daddr != 192.168.1.0/24",
    "ip6 saddr",
    "chain dns_answers",
    "8000-8100",
    "2001:db8::/32",
    "sctp dport",
    "comment \"weave-forward-accept\"",
    // Elements that packets have added.
    "expires",
    "tcp dport 5432 drop",
];

fn apply_policy(host: &Host, policy: &str) -> Result<()> {
    let file = host.folder().join("policy.yaml");
    std::fs::write(&file, policy)?;
    host.weave(&["policy", "apply", "--yes", &file.display().to_string()]).map(drop)
}

/// Calls the plugin for a pod in the namespace `shop`, with host ports.
fn call_with_host_ports(host: &Host, verb: &str, pod: &Netns) -> Result<()> {
    let mut conf = cni::weave_conf("1.0.0", host);
    conf["runtimeConfig"] = json!({ "portMappings": [
        { "hostPort": 8080, "containerPort": 80, "protocol": "tcp" },
        { "hostPort": 8080, "containerPort": 80, "protocol": "sctp" },
        { "hostPort": 8080, "containerPort": 80, "protocol": "udp", "hostIP": host.address() },
    ] });
    let args = Some("IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web".to_owned());
    Call { args, ..Call::new(host.shim_program(), verb, pod, &conf) }.succeed(&*host.ns()?).map(drop)
}

/// Returns the sorted lines of the ruleset, without the elements of sets.
fn skeleton(node: &Netns) -> Result<Vec<String>> {
    let listed = node.run("nft --stateless --terse list ruleset")?;
    let mut lines: Vec<_> = listed.lines().map(str::to_owned).collect();
    lines.sort();
    Ok(lines)
}

/// Loads the ruleset of `node` into `booting`, which has none of its devices, with each version of nft.
fn ensure_all_versions_load(node: &Netns, booting: &Netns) -> Result<()> {
    for suite in SUITES {
        // The listing depends on whether the extensions of iptables are installed.
        for has_iptables in [true, false] {
            let nft = program(suite)?;
            let mut list = command::words(&nft, ["list", "ruleset"]);
            if !has_iptables {
                list.env("XTABLES_LIBDIR", "/nonexistent");
            }
            let saved = node.succeed(list, "")?;
            booting
                .succeed(command::words(&nft, ["-f", "-"]), &format!("flush ruleset\n{saved}"))
                .with_context(|| {
                    format!("nft of {suite} cannot load its output (iptables: {has_iptables})")
                })?;
            let loaded = booting.succeed(command::words(&nft, ["list", "ruleset"]), "")?;
            for text in FEATURES {
                ensure!(loaded.contains(text), "nft of {suite} has not loaded `{text}`:\n{saved}");
            }
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs other versions of nft: make test-system"]
fn ruleset_with_every_feature_loads_and_revives_nothing() {
    run_in_lab(|lab| {
        let (a, hub) = (lab.host("a")?, lab.host("hub")?);
        let node = a.ns()?;
        node.nft(HOST_FIREWALL)?;
        node.sysctl("net.ipv4.ip_forward", "0")?;
        node.run("iptables-nft -P FORWARD DROP")?;
        a.found_locked(&["--ipv6-prefix=auto", "--multicast"])?;
        hub.join(&a.invite(&[])?, &[])?;
        a.wait_connected(&[&hub])?;
        let (web, _db) = (a.bare_pod("web")?, a.pod_in("shop")?);
        call_with_host_ports(&a, "ADD", &web)?;
        apply_policy(&a, POLICY)?;
        a.route("add default --via hub,a --from shop --except 192.168.1.0/24")?;
        a.route("add 2001:db8:7::/48 --via hub")?;
        // An exit node has further rules for a LAN, and for the source address of its routes.
        let _lan = Lan::behind(&a)?;
        a.route(&format!("add {LAN} --via a"))?;
        a.wait_route(LAN, Some("a"), &["ready"])?;
        a.wait_route("default", Some("hub"), &["ready", "ready"])?;

        let socket = web.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
        let saved = eventually("the node has every feature", || {
            // Allowed and denied packets fill the sets that count and limit them.
            for destination in ["169.254.67.83:53", "192.168.1.1:53", "192.168.1.1:9", "239.1.1.1:9"] {
                socket.send_to(b"?", destination)?;
            }
            let listed = node.run("nft list ruleset")?;
            for text in FEATURES.into_iter().chain(["192.168.1.1 . udp . 9 "]) {
                ensure!(listed.contains(text), "`{text}` is missing:\n{listed}");
            }
            Ok(format!("flush ruleset\n{listed}"))
        })?;
        ensure_all_versions_load(&node, &hub.bare_pod("booting")?)?;

        let ports = |listed: String| listed.matches("vethwe").count();
        call_with_host_ports(&a, "DEL", &web)?;
        apply_policy(&a, OTHER_POLICY)?;
        for route in ["default --from shop", "2001:db8:7::/48", LAN] {
            a.route(&format!("remove {route}"))?;
        }
        let gone = ["weave_ports", "weave_routes", "weave_probe", "dns_answers", "sctp dport"];
        let is_current =
            |lines: &Vec<String>| !lines.iter().any(|line| gone.iter().any(|it| line.contains(it)));
        let wanted = until("the features are gone", || skeleton(&node), is_current)?;
        let wanted_ports = ports(node.run("nft list table bridge weave")?);
        let ensure_current = || {
            eventually("the agent has replaced the saved tables", || {
                let found = skeleton(&node)?;
                let surplus: Vec<_> = found.iter().filter(|line| !wanted.contains(line)).collect();
                ensure!(found == wanted, "{} lines instead of {}: {surplus:#?}", found.len(), wanted.len());
                let guard = node.run("nft list table bridge weave")?;
                ensure!(ports(guard.clone()) == wanted_ports, "the deleted pod is back:\n{guard}");
                Ok(())
            })
        };
        node.nft(&saved)?;
        ensure_current().context("after a reload")?;

        a.stop_agent()?;
        node.nft(&saved)?;
        a.resume()?;
        ensure_current().context("after a start")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_removes_each_table_of_a_feature_that_is_off() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let node = host.ns()?;
        // A router needs no table for transit.
        node.sysctl("net.ipv4.ip_forward", "1")?;
        let names = ["policy", "ports", "routes", "transit", "hold", "probe", "check", "doctor"];
        let tables = names.map(|name| format!("inet weave_{name}"));
        let tables =
            tables.iter().map(String::as_str).chain(["bridge weave_policy", "inet weave_of_the_operator"]);
        let saved: String =
            tables.map(|table| format!("table {table} {{ chain old {{ drop; }}; }}\n")).collect();
        let wait_removed = || {
            until(
                "only the wanted tables are left",
                || node.run("nft list tables"),
                |listed| {
                    let mut left: Vec<_> = listed.lines().collect();
                    left.sort_unstable();
                    left == [
                        "table bridge weave",
                        "table bridge weave_gates",
                        "table inet weave",
                        "table inet weave_gates",
                        "table inet weave_of_the_operator",
                    ]
                },
            )
        };

        node.nft(&saved)?;
        host.launch(&AgentOptions::founder(1, &[]))?;
        host.wait_ready()?;
        wait_removed()?;
        node.nft(&saved)?;
        wait_removed().map(drop)
    });
}
