//! Calls CNI plugins as a container runtime does.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::agent::SYSTEM_PATH;
use crate::command::Finished;
use crate::host::Host;
use crate::ns::Netns;

/// The network's name in every configuration.
pub const NETWORK: &str = "weave";
/// The interface's name inside a pod.
pub const INTERFACE: &str = "eth0";

/// One call of a plugin.
#[derive(Debug, Clone)]
pub struct Call<'a> {
    /// The plugin's program.
    pub plugin: PathBuf,
    /// CNI_COMMAND.
    pub verb: &'a str,
    /// CNI_CONTAINERID.
    pub container: &'a str,
    /// CNI_NETNS. Unset if `None`.
    pub netns: Option<PathBuf>,
    /// CNI_IFNAME.
    pub interface: &'a str,
    /// CNI_ARGS. Unset if `None`.
    pub args: Option<String>,
    /// CNI_PATH.
    pub path: &'a Path,
    /// The network configuration on standard input.
    pub conf: &'a Value,
}

impl<'a> Call<'a> {
    /// Returns a call for [`INTERFACE`] of a pod. The namespace's name is the container id.
    pub fn new(plugin: &Path, verb: &'a str, pod: &'a Netns, conf: &'a Value) -> Self {
        Self {
            plugin: plugin.to_owned(),
            verb,
            container: pod.name(),
            netns: Some(pod.path()),
            interface: INTERFACE,
            args: None,
            path: Path::new("/nonexistent"),
            conf,
        }
    }

    /// Calls the plugin inside a node. Succeeds whatever the exit code.
    pub fn finish(&self, node: &Netns) -> Result<Finished> {
        let mut command = std::process::Command::new(&self.plugin);
        command
            .env_clear()
            .env("PATH", SYSTEM_PATH)
            .env("CNI_COMMAND", self.verb)
            .env("CNI_CONTAINERID", self.container)
            .env("CNI_IFNAME", self.interface)
            .env("CNI_PATH", self.path)
            .envs(self.netns.iter().map(|netns| ("CNI_NETNS", netns)))
            .envs(self.args.iter().map(|args| ("CNI_ARGS", args)));
        node.finish(command, &self.conf.to_string())
    }

    /// Calls the plugin, and returns the JSON that it prints: `null` if it prints nothing.
    ///
    /// # Errors
    /// Returns an error if the plugin fails.
    pub fn succeed(&self, node: &Netns) -> Result<Value> {
        let finished = self.finish(node)?;
        let (plugin, output) = (self.plugin.display(), finished.output());
        ensure!(finished.success(), "{plugin} {} for {}: {output}", self.verb, self.container);
        if finished.stdout.trim().is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_str(&finished.stdout).with_context(|| format!("{plugin} printed no JSON: {output}"))
    }

    /// Calls the plugin, and returns its CNI error.
    ///
    /// # Errors
    /// Returns an error if the plugin succeeds, or if it fails without a valid CNI error.
    pub fn fail(&self, node: &Netns) -> Result<Value> {
        let finished = self.finish(node)?;
        let plugin = self.plugin.display();
        ensure!(!finished.success(), "{plugin} {} succeeded: {}", self.verb, finished.stdout);
        let error: Value = serde_json::from_str(&finished.stdout)
            .with_context(|| format!("{plugin} failed without a CNI error: {finished:?}"))?;
        ensure!(error["code"].is_u64() && error["msg"].is_string(), "not a CNI error: {error}");
        Ok(error)
    }
}

/// Returns the shim's configuration for a node. Without its folders, the shim would use the machine's.
pub fn weave_conf(version: &str, host: &Host) -> Value {
    let (run_dir, data_dir) = (host.run_dir(), host.data_dir());
    json!({ "cniVersion": version, "name": NETWORK, "type": "weave-net", "runDir": run_dir, "dataDir": data_dir })
}

/// Returns the first address of a CNI result of any version.
pub fn first_address(result: &Value) -> Result<Ipv4Addr> {
    let text = result["ips"][0]["address"].as_str().or_else(|| result["ip4"]["ip"].as_str());
    let text = text.with_context(|| format!("no address in {result}"))?;
    let (address, _length) = text.split_once('/').with_context(|| format!("{text} has no prefix length"))?;
    address.parse().with_context(|| format!("{address} is not an IPv4 address"))
}
