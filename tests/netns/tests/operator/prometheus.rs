//! A real Prometheus reads the metrics of agents, and checks the dashboard and the alerts in `deploy`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::prometheus::Prometheus;
use weave_netns::wait::until;
use weave_netns::{Host, Pod, cni, command, eventually, probe, run_in_lab};

const ALERT_DELAY: Duration = Duration::from_secs(1);
const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");
/// Metrics that have no samples here, because the mesh has no network policies, outside machines, routes, problems or
/// lasting traffic.
const WITHOUT_SAMPLES: [&str; 6] = [
    "weave_route_",
    "weave_policy_",
    "weavenpc_",
    "weave_peer_outside",
    "weave_problem_causes",
    "weave_peer_packet_loss_ratio",
];

fn expect_series(prometheus: &Prometheus<'_>, expression: &str) -> Result<()> {
    let may_be_empty = WITHOUT_SAMPLES.iter().any(|start| expression.contains(start));
    ensure!(!prometheus.query(expression)?.is_empty() || may_be_empty, "no series: {expression}");
    Ok(())
}

/// Returns the expressions of a dashboard, with values for its variables.
fn expressions(dashboard: &Value) -> Vec<String> {
    let children: Vec<&Value> = match dashboard {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.values().collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    };
    let own = dashboard.get("expr").and_then(Value::as_str).map(|text| {
        let text = text.replace("$job", "weave").replace("$__rate_interval", "10s");
        text.replace("$instance", ".*").replace("$peer", ".*")
    });
    own.into_iter().chain(children.into_iter().flat_map(expressions)).collect()
}

/// Returns the metrics in the alerts' expressions.
fn metrics_of_alerts(alerts: &str) -> BTreeSet<&str> {
    let is_name = |letter: char| letter.is_ascii_lowercase() || letter == '_';
    let words = alerts.split(|letter| !is_name(letter));
    words.filter(|word| word.starts_with("weave_") || word.starts_with("weavenpc_")).collect()
}

/// Returns the number of a pod's echo requests. A probe sends more than one if its reply is slow.
fn sent_pings(pod: &Pod) -> Result<u64> {
    let counters = pod.ns().run("nstat -asz IcmpOutEchos")?;
    let count = counters.split_whitespace().skip_while(|word| *word != "IcmpOutEchos").nth(1);
    Ok(count.with_context(|| counters.clone())?.parse()?)
}

/// Sends one packet from a node with a source address that the receiver's node owns.
fn send_with_foreign_source(host: &Host, to: Ipv4Addr) -> Result<()> {
    let (node, source) = (host.ns()?, Ipv4Addr::from_bits(to.to_bits() + 100));
    node.ip(&format!("address replace {source}/32 dev lo"))?;
    node.enter(|| UdpSocket::bind((source, 0))?.send_to(b"forged", (to, 9)))??;
    Ok(())
}

#[test]
#[ignore = "needs Prometheus: make test-system"]
fn packets_and_drops_are_counted_for_their_peer() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b", "c"], |options| options.flag("--metrics-addr=0.0.0.0:6782"))?;
        let (a, b, c) = (&hosts[0], &hosts[1], &hosts[2]);
        lab.add_rules(
            "no_vxlan",
            &format!("ip saddr {0} udp dport 6784 drop\nip daddr {0} udp dport 6784 drop", c.address()),
        )?;
        let prometheus = Prometheus::start(lab, &[a, b, c], ALERT_DELAY)?;
        let expect = |expression: &str| eventually("the value", || expect_series(&prometheus, expression));
        let (server, clients) = (a.pod("server")?, [b.pod("client")?, c.pod("client")?]);
        for (host, method) in [(b, "fastdp"), (c, "sleeve")] {
            host.wait_path_alive(a, method)?;
            a.wait_path_alive(host, method)?;
        }
        expect("weave_peer_reachable{instance='a', nickname='c', method='sleeve'}")?;
        let cases = [(b, 3, "vxlan", "forged_source"), (c, 5, "tunnel", "foreign source")];
        for ((host, packets, ..), client) in cases.into_iter().zip(&clients) {
            for _ in 0..packets {
                probe::ping(client.ns(), server.address())?;
            }
            send_with_foreign_source(host, server.address())?;
        }
        for ((host, _, transport, reason), client) in cases.into_iter().zip(&clients) {
            let packets = sent_pings(client)?;
            let labels = format!("instance='a', nickname='{}', transport='{transport}'", host.name());
            expect(&format!("weave_peer_received_packets_total{{{labels}}} == {packets}"))?;
            expect(&format!("weave_peer_dropped_packets_total{{{labels}, reason='{reason}'}} == 1"))?;
        }
        expect("sum(weave_tunnel_drops_total{reason='no session'}) == 0")
            .context("a healthy start drops packets")?;
        // The totals contain the drops of the peers.
        expect("weave_dropped_packets_total{instance='a', reason='forged_source'} == 1")?;
        expect("weave_tunnel_drops_total{instance='a', reason='foreign source'} == 1")
    });
}

/// Lets all new pods fail for a reason that the agent does not look for: a file is in the place of the folder for their labels.
fn check_failing_pods(host: &Host, running: &Pod, prometheus: &Prometheus<'_>) -> Result<()> {
    let obstacle = host.data_dir().join("cni/records");
    let aside = host.data_dir().join("records-aside");
    fs::rename(&obstacle, &aside)?;
    fs::write(&obstacle, "")?;
    let start = |name: &str| Pod::attach_with(host, host.bare_pod(name)?, name, ";WEAVE_LABELS=app=web");
    let mut number = 0;
    eventually("the alert fires", || {
        number += 1;
        ensure!(start(&format!("refused{number}")).is_err(), "a pod has started");
        expect_series(prometheus, "ALERTS{alertstate='firing', alertname='WeaveNotReady', instance='a'}")
    })?;
    host.wait_not_ready("all recent pods have failed")?;
    let causes = prometheus.query("weave_problem_causes{instance='a', cause='FailingPods'}")?;
    ensure!(causes.len() == 1, "{causes:?}");
    let conf = cni::weave_conf("1.1.0", host);
    let status = cni::Call::new(host.shim_program(), "STATUS", running.ns(), &conf).succeed(&*host.ns()?);
    status.context("the runtime would try no further pod")?;
    fs::remove_file(&obstacle)?;
    fs::rename(aside, obstacle)?;
    let _pod = start("accepted")?;
    host.wait_ready()
}

#[test]
#[ignore = "needs Prometheus: make test-system"]
fn dashboard_and_alerts_work_with_a_real_prometheus() {
    run_in_lab(|lab| {
        let programs = lab.settings().cache.join("weave-prometheus");
        ensure!(
            programs.join("promtool").is_file(),
            "{} is missing: run tests/netns/fetch-prometheus.sh",
            programs.display()
        );
        let tests = Path::new(DEPLOY).join("prometheus-alerts-test.yaml");
        command::succeed(
            command::words(programs.join("promtool"), [Path::new("test"), Path::new("rules"), &tests]),
            "",
        )?;

        let hosts = lab.mesh_with(&["a", "b"], |options| options.flag("--metrics-addr=0.0.0.0:6782"))?;
        let prometheus = Prometheus::start(lab, &[&hosts[0], &hosts[1]], ALERT_DELAY)?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        eventually("the pods connect", || probe::ping(one.ns(), other.address()))?;

        // The graph of drops by peer needs a dropped packet.
        send_with_foreign_source(&hosts[1], one.address())?;

        let dashboard = fs::read(Path::new(DEPLOY).join("grafana-dashboard.json"))?;
        let mut expressions = expressions(&serde_json::from_slice(&dashboard)?);
        ensure!(expressions.len() > 20, "the dashboard has only these expressions: {expressions:?}");
        let alerts = fs::read_to_string(Path::new(DEPLOY).join("prometheus-alerts.yaml"))?;
        let page = fs::read_to_string(Path::new(DEPLOY).join("../docs/reference/metrics.md"))?.to_lowercase();
        for section in
            alerts.lines().filter_map(|line| line.split_once("runbook: docs/reference/metrics.md#"))
        {
            ensure!(page.contains(&format!("\n### {}\n", section.1)), "no section {}", section.1);
        }
        let metrics = metrics_of_alerts(&alerts);
        ensure!(metrics.len() > 5, "the alerts use only these metrics: {metrics:?}");
        expressions.extend(metrics.into_iter().map(str::to_owned));
        eventually("all expressions return series", || {
            expressions.iter().try_for_each(|expression| expect_series(&prometheus, expression))
        })?;
        // A single scrape that takes longer than its interval raises an alert until the next one.
        until("a healthy mesh has no alerts", || prometheus.query("ALERTS"), Vec::is_empty)?;

        check_failing_pods(&hosts[0], &one, &prometheus)?;

        hosts[1].kill_agent()?;
        for alert in [
            "ALERTS{alertstate='firing', alertname='WeavePeerUnreachable', nickname='b'}",
            "ALERTS{alertstate='firing', alertname='WeaveAgentAbsent', instance='b'}",
        ] {
            eventually("the alert fires", || expect_series(&prometheus, alert))?;
        }
        Ok(())
    });
}
