//! Runs `kubectl`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::command::{self, Finished};
use weave_netns::ns::Netns;

use crate::programs::in_repository;

/// `kubectl` with a kubeconfig, on a host of the lab.
#[derive(Debug, Clone)]
pub struct Kubectl {
    pub(crate) program: PathBuf,
    pub(crate) kubeconfig: PathBuf,
    pub(crate) netns: Arc<Netns>,
}

impl Kubectl {
    /// Returns the command with these arguments. It must run inside of [`Self::netns`].
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.with_environment(command::words(&self.program, arguments))
    }

    /// Returns a command that runs a script in a folder, as in the operator's shell. It must run inside of [`Self::netns`].
    pub fn script(&self, folder: &Path, script: &str) -> Command {
        let mut command = self.with_environment(command::words("bash", ["-c", script]));
        command.current_dir(folder);
        command
    }

    /// Gives a command the kubeconfig, and a PATH with `kubectl` and `kubectl weave`.
    fn with_environment(&self, mut command: Command) -> Command {
        // kubectl caches the API server's resources in its home directory. Another lab may have another server.
        let home = self.kubeconfig.parent().unwrap_or(&self.kubeconfig);
        let programs = self.program.parent().unwrap_or(&self.program);
        let path = format!("{}:{}:/usr/bin:/bin", programs.display(), in_repository("deploy").display());
        command.env_clear().env("PATH", path).env("KUBECONFIG", &self.kubeconfig).env("HOME", home);
        command
    }

    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Runs the command. Its failure is no error.
    pub fn finish(&self, arguments: &[&str]) -> Result<Finished> {
        self.netns.finish(self.command(arguments), "")
    }

    /// Runs the command, which must succeed. Returns its output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        self.netns.succeed(self.command(arguments), "")
    }

    /// Returns the output of `kubectl get … -o json`.
    pub fn get(&self, arguments: &[&str]) -> Result<Value> {
        let shown = self.run(&[&["get", "-o", "json"], arguments].concat())?;
        serde_json::from_str(&shown).with_context(|| format!("kubectl get printed no JSON: {shown}"))
    }

    /// Runs `kubectl get` for a list. Returns its objects.
    pub fn list(&self, arguments: &[&str]) -> Result<Vec<Value>> {
        let mut list = self.get(arguments)?;
        Ok(list["items"].as_array_mut().map(std::mem::take).unwrap_or_default())
    }

    /// Applies a document in YAML or JSON.
    pub fn apply(&self, document: &str) -> Result<String> {
        self.netns.succeed(self.command(&["apply", "-f", "-"]), document)
    }

    /// Deletes the objects of a document in YAML or JSON.
    pub fn delete(&self, document: &str) -> Result<String> {
        self.netns.succeed(self.command(&["delete", "-f", "-"]), document)
    }

    /// Sends a POST request to a path of the API.
    pub fn post(&self, path: &str, document: &Value) -> Result<Value> {
        self.raw("create", path, document)
    }

    /// Sends a PUT request to a path of the API.
    pub fn put(&self, path: &str, document: &Value) -> Result<Value> {
        self.raw("replace", path, document)
    }

    /// Checks that a pod's TCP connection to `HOST:PORT` gets no response. The test must also show that it works when it is allowed.
    pub fn ensure_dropped(&self, pod: &str, server: &str) -> Result<()> {
        let finished = self.finish(&["exec", pod, "--", "web", "connect", server])?;
        ensure!(
            finished.stderr.contains("Error: connection timed out"),
            "{pod} to {server} should be dropped: {finished:?}"
        );
        Ok(())
    }

    /// Returns the Nodes, the pods, the Events and the ends of the agents' logs.
    pub fn diagnosis(&self) -> String {
        let run = |line: &str| {
            let finished = self.finish(&Vec::from_iter(line.split(' ')));
            finished.map_or_else(|error| format!("{error:#}"), |it| it.stdout + &it.stderr)
        };
        let lines = [
            "get nodes,pods -A -o wide",
            "get events -A --sort-by=.lastTimestamp",
            "logs -n kube-system -l name=weave-net --all-containers --prefix --tail=30",
        ];
        lines.map(run).join("\n")
    }

    fn raw(&self, verb: &str, path: &str, document: &Value) -> Result<Value> {
        let command = self.command(&[verb, "--raw", path, "-f", "-"]);
        let response = self.netns.succeed(command, &document.to_string())?;
        serde_json::from_str(&response).with_context(|| format!("{verb} {path} returned no JSON: {response}"))
    }
}
