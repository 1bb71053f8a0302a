//! A namespace for one unit test.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;

use crate::command::{self, Finished};
use crate::ns::Netns;

/// A [`Netns`] with a unique name. Its methods panic where those of `Netns` return an error. It is deleted when dropped.
pub struct TempNetns(Netns);

impl TempNetns {
    /// Creates a namespace. Fails without root.
    #[expect(clippy::new_without_default, reason = "it changes the machine")]
    pub fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        crate::require_root("sudo make test").unwrap();
        let name = format!("lab-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        Self(Netns::create(&name).unwrap())
    }

    /// Returns the name that `ip netns` shows.
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// Returns the path that a container runtime passes to a CNI plugin.
    pub fn path(&self) -> String {
        self.0.path().display().to_string()
    }

    /// Runs `work` on a thread inside the namespace. Sockets, devices and threads that it creates stay there.
    #[track_caller]
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.0.enter(work).unwrap()
    }

    /// Moves the calling thread into the namespace for good.
    pub fn move_thread_in(&self) {
        self.0.move_thread_in().unwrap();
    }

    /// See [`Netns::wait_for_links`].
    #[track_caller]
    pub fn wait_for_links(&self) {
        self.0.wait_for_links().unwrap();
    }

    /// Runs a command line (split at spaces), and returns whether it has succeeded.
    #[track_caller]
    pub fn succeeds(&self, line: &str) -> bool {
        self.finish(line).success()
    }

    /// Runs a command line that may fail, and returns its exit code and output.
    #[track_caller]
    pub fn finish(&self, line: &str) -> Finished {
        self.0.finish(command::line(line), "").unwrap()
    }

    /// Runs a command line that must succeed, and returns its output.
    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        self.0.run(line).unwrap()
    }

    /// Runs a shell script that must succeed, and returns its output.
    #[track_caller]
    pub fn shell(&self, script: &str) -> String {
        self.0.succeed(command::words("sh", ["-ec", script]), "").unwrap()
    }

    /// Runs a command line that prints JSON. No output is an empty list.
    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        let text = self.run(line);
        serde_json::from_str(if text.trim().is_empty() { "[]" } else { &text }).unwrap()
    }

    /// Runs `ip` with a line of arguments.
    #[track_caller]
    pub fn ip(&self, arguments: &str) -> String {
        self.0.ip(arguments).unwrap()
    }

    /// Runs `ip -d -j` with a line of arguments.
    #[track_caller]
    pub fn ip_json(&self, arguments: &str) -> Value {
        self.json(&format!("ip -d -j {arguments}"))
    }

    /// Returns the names of all devices.
    pub fn links(&self) -> BTreeSet<String> {
        let links = self.ip_json("link show");
        links.as_array().unwrap().iter().map(|link| link["ifname"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns a device with its counters, as `ip` shows it.
    #[track_caller]
    pub fn link(&self, name: &str) -> Value {
        self.ip_json(&format!("-s link show {name}"))[0].clone()
    }
}
