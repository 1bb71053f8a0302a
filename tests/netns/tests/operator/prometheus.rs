//! A real Prometheus reads the metrics of agents, and checks the dashboard and the alerts in `deploy`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::command::{self, ChildGuard};
use weave_netns::ns::Netns;
use weave_netns::{Host, Lab, Pod, cni, eventually, probe, run_in_lab};

/// The agents read their counters every 10 seconds.
const TIMEOUT: Duration = Duration::from_secs(30);
const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");
/// Metrics that have no samples here, because the mesh has no network policies, outside machines or problems.
const WITHOUT_SAMPLES: [&str; 4] =
    ["weave_policy_", "weavenpc_", "weave_peer_outside", "weave_problem_causes"];

/// A Prometheus server in the namespace of the underlay.
struct Prometheus<'a> {
    namespace: &'a Netns,
    _server: ChildGuard,
}

impl<'a> Prometheus<'a> {
    /// Starts a server that reads the agents' metrics and evaluates the alerts every second. Alerts fire after one second.
    fn start(lab: &'a Lab, programs: &Path, hosts: &[&Host]) -> Result<Self> {
        let folder = lab.scratch().join("prometheus");
        fs::create_dir_all(&folder)?;
        let alerts = fs::read_to_string(Path::new(DEPLOY).join("prometheus-alerts.yaml"))?;
        let is_delay = |line: &&str| line.trim_start().starts_with("for: ");
        let delay = alerts.lines().find(is_delay).context("no alert has a delay")?;
        let delay = delay.replace(delay.trim(), "for: 1s");
        let alerts: Vec<&str> =
            alerts.lines().map(|line| if is_delay(&line) { delay.as_str() } else { line }).collect();
        fs::write(folder.join("alerts.yaml"), alerts.join("\n"))?;
        let target = |host: &&Host| {
            format!("{{targets: ['{}:6782'], labels: {{instance: {}}}}}", host.address(), host.name())
        };
        let targets: Vec<String> = hosts.iter().map(target).collect();
        let config = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\nrule_files: [alerts.yaml]\n\
             scrape_configs: [{{job_name: weave, static_configs: [{}]}}]\n",
            targets.join(", ")
        );
        fs::write(folder.join("prometheus.yml"), config)?;
        let arguments = [
            format!("--config.file={}", folder.join("prometheus.yml").display()),
            format!("--storage.tsdb.path={}", folder.join("data").display()),
            "--web.listen-address=127.0.0.1:9090".to_owned(),
            "--log.level=error".to_owned(),
        ];
        let namespace = lab.underlay();
        let server = namespace.start(command::words(programs.join("prometheus"), arguments))?;
        Ok(Self { namespace, _server: ChildGuard(server) })
    }

    /// Returns the result of an expression, one value per series.
    fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let query = format!("query={expression}");
        let url = "http://127.0.0.1:9090/api/v1/query";
        let answer =
            self.namespace.succeed(command::words("curl", ["-sSG", "--data-urlencode", &query, url]), "")?;
        let mut answer: Value = serde_json::from_str(&answer).with_context(|| answer.clone())?;
        ensure!(answer["status"] == "success", "{expression}: {answer}");
        serde_json::from_value(answer["data"]["result"].take()).context("the result is no list")
    }

    fn expect_series(&self, expression: &str) -> Result<()> {
        if WITHOUT_SAMPLES.iter().any(|start| expression.contains(start)) {
            return self.query(expression).map(drop);
        }
        ensure!(!self.query(expression)?.is_empty(), "no series: {expression}");
        Ok(())
    }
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

/// Sends one packet from a node with a source address that the receiver's node owns.
fn send_with_foreign_source(host: &Host, to: Ipv4Addr) -> Result<()> {
    let (node, source) = (host.ns()?, Ipv4Addr::from_bits(to.to_bits() + 100));
    node.ip(&format!("address replace {source}/32 dev lo"))?;
    node.enter(|| UdpSocket::bind((source, 0))?.send_to(b"forged", (to, 9)))??;
    Ok(())
}

#[test]
fn packets_and_drops_are_counted_for_their_peer() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b", "c"], |options| options.flag("--metrics-addr=0.0.0.0:6782"))?;
        let (a, b, c) = (&hosts[0], &hosts[1], &hosts[2]);
        lab.add_rules(
            "no_vxlan",
            &format!("ip saddr {0} udp dport 6784 drop\nip daddr {0} udp dport 6784 drop", c.address()),
        )?;
        let prometheus = Prometheus::start(lab, &lab.settings().cache.join("weave-prometheus"), &[a, b, c])?;
        let expect =
            |expression: &str| eventually(TIMEOUT, "the value", || prometheus.expect_series(expression));
        let (server, clients) = (a.pod("server")?, [b.pod("client")?, c.pod("client")?]);
        for (host, method) in [(b, "fastdp"), (c, "sleeve")] {
            host.wait_path_alive(a, method, TIMEOUT)?;
            a.wait_path_alive(host, method, TIMEOUT)?;
        }
        expect("weave_peer_reachable{instance='a', nickname='c', method='sleeve'}")?;
        let cases = [(b, 3, "vxlan", "forged_source"), (c, 5, "tunnel", "foreign source")];
        for ((host, packets, ..), client) in cases.into_iter().zip(&clients) {
            for _ in 0..packets {
                probe::ping(client.ns(), server.address())?;
            }
            send_with_foreign_source(host, server.address())?;
        }
        for (host, packets, transport, reason) in cases {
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
    fs::write(&obstacle, "")?;
    let start = |name: &str| Pod::attach_with(host, host.bare_pod(name)?, name, ";WEAVE_LABELS=app=web");
    let mut number = 0;
    eventually(TIMEOUT, "the alert fires", || {
        number += 1;
        ensure!(start(&format!("refused{number}")).is_err(), "a pod has started");
        prometheus.expect_series("ALERTS{alertstate='firing', alertname='WeaveNotReady', instance='a'}")
    })?;
    host.wait_not_ready("all recent pods have failed")?;
    let causes = prometheus.query("weave_problem_causes{instance='a', cause='FailingPods'}")?;
    ensure!(causes.len() == 1, "{causes:?}");
    let conf = cni::weave_conf("1.1.0", host);
    let status = cni::Call::new(host.shim_program(), "STATUS", running.ns(), &conf).succeed(&*host.ns()?);
    status.context("the runtime would try no further pod")?;
    fs::remove_file(obstacle)?;
    let _pod = start("accepted")?;
    host.wait_ready()
}

#[test]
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
        let prometheus = Prometheus::start(lab, &programs, &[&hosts[0], &hosts[1]])?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        eventually(TIMEOUT, "the pods connect", || probe::ping(one.ns(), other.address()))?;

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
        eventually(TIMEOUT, "all expressions return series", || {
            expressions.iter().try_for_each(|expression| prometheus.expect_series(expression))
        })?;
        // A single scrape that takes longer than its interval raises an alert until the next one.
        eventually(Duration::from_secs(5), "a healthy mesh has no alerts", || {
            let pending = prometheus.query("ALERTS")?;
            ensure!(pending.is_empty(), "{pending:?}");
            Ok(())
        })?;

        check_failing_pods(&hosts[0], &one, &prometheus)?;

        hosts[1].kill_agent()?;
        for alert in [
            "ALERTS{alertstate='firing', alertname='WeavePeerUnreachable', nickname='b'}",
            "ALERTS{alertstate='firing', alertname='WeaveAgentAbsent', instance='b'}",
        ] {
            eventually(TIMEOUT, "the alert fires", || prometheus.expect_series(alert))?;
        }
        Ok(())
    });
}
