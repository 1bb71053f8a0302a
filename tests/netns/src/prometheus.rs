//! A real Prometheus with the alerts of `deploy`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::command::{self, ChildGuard};
use crate::host::Host;
use crate::lab::Lab;
use crate::ns::Netns;

const ALERTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/prometheus-alerts.yaml");
const CONFIGURATION: &str = "global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [alerts.yaml]
scrape_configs: [{job_name: weave, file_sd_configs: [{files: [targets.json], refresh_interval: 1s}]}]
";

/// A Prometheus server in the namespace of the underlay.
#[derive(Debug)]
pub struct Prometheus<'a> {
    namespace: &'a Netns,
    folder: PathBuf,
    _server: ChildGuard,
}

impl<'a> Prometheus<'a> {
    /// Starts a server that reads the agents' metrics and evaluates the alerts every second. Alerts fire after `delay`.
    pub fn start(lab: &'a Lab, hosts: &[&Host], delay: Duration) -> Result<Self> {
        let folder = lab.scratch().join("prometheus");
        fs::create_dir_all(&folder)?;
        let shorten = |line: &str| match line.split_once("  for: ") {
            Some((indent, _)) => format!("{indent}  for: {}s\n", delay.as_secs()),
            None => format!("{line}\n"),
        };
        let alerts: String = fs::read_to_string(ALERTS)?.lines().map(shorten).collect();
        fs::write(folder.join("alerts.yaml"), alerts)?;
        fs::write(folder.join("prometheus.yml"), CONFIGURATION)?;
        let arguments = [
            format!("--config.file={}", folder.join("prometheus.yml").display()),
            format!("--storage.tsdb.path={}", folder.join("data").display()),
            "--web.listen-address=127.0.0.1:9090".to_owned(),
            "--log.level=error".to_owned(),
        ];
        let namespace = lab.underlay();
        let program = lab.settings().cache.join("weave-prometheus/prometheus");
        let server = namespace.start(command::words(program, arguments))?;
        let prometheus = Self { namespace, folder, _server: ChildGuard(server) };
        prometheus.set_targets(hosts)?;
        Ok(prometheus)
    }

    /// Replaces the agents whose metrics the server reads.
    pub fn set_targets(&self, hosts: &[&Host]) -> Result<()> {
        let target = |host: &&Host| {
            let address = format!("{}:6782", host.address());
            json!({"targets": [address], "labels": {"instance": host.name()}})
        };
        let targets: Value = hosts.iter().map(target).collect();
        Ok(fs::write(self.folder.join("targets.json"), targets.to_string())?)
    }

    /// Returns the result of an expression, one value per series.
    pub fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let query = format!("query={expression}");
        let url = "http://127.0.0.1:9090/api/v1/query";
        let answer =
            self.namespace.succeed(command::words("curl", ["-sSG", "--data-urlencode", &query, url]), "")?;
        let mut answer: Value = serde_json::from_str(&answer).with_context(|| answer.clone())?;
        ensure!(answer["status"] == "success", "{expression}: {answer}");
        serde_json::from_value(answer["data"]["result"].take()).context("the result is no list")
    }
}
