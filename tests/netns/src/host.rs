//! A node: a network namespace with an uplink, a disk and an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;
use serde_json::Value;

use crate::agent::{AgentNode, AgentOptions, AgentProcess, SYSTEM_PATH};
use crate::command::{self, Finished};
use crate::family::{Family, IPV6_PREFIX};
use crate::lab::{BRIDGE, GATEWAY, Lab};
use crate::ns::{self, Netns};
use crate::pod::Pod;
use crate::program::{Program, Version};
use crate::wait::eventually;

/// The uplink's name in every node.
pub const UPLINK: &str = "eth0";
/// The exit code of `weave status` if the agent replies but cannot attach pods yet.
const NOT_READY: i32 = 4;
/// The number of log lines in a [`Host::diagnosis`].
const LOG_LINES: usize = 40;

/// The properties of a node.
#[derive(Debug, Clone)]
pub struct HostOptions {
    name: String,
    uplink: bool,
    address: Option<Ipv4Addr>,
    mtu: u32,
    machine_id: Option<String>,
}

impl HostOptions {
    /// A node whose uplink has an MTU of 1500.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), uplink: true, address: None, mtu: 1500, machine_id: None }
    }

    /// Omits the uplink. See [`wire`].
    #[must_use]
    pub const fn without_uplink(mut self) -> Self {
        self.uplink = false;
        self
    }

    /// Omits the uplink. The caller connects the node to a router, and gives it this address.
    #[must_use]
    pub const fn behind_router(mut self, address: Ipv4Addr) -> Self {
        self.address = Some(address);
        self.without_uplink()
    }

    /// Sets the machine id. By default it is unique.
    #[must_use]
    pub fn machine_id(mut self, id: &str) -> Self {
        self.machine_id = Some(id.to_owned());
        self
    }

    /// Sets the uplink's MTU.
    #[must_use]
    pub const fn mtu(mut self, mtu: u32) -> Self {
        self.mtu = mtu;
        self
    }
}

/// A node. Its namespace disappears when the node is powered off. Its disk remains.
#[derive(Debug)]
pub struct Host {
    tag: String,
    index: u8,
    options: HostOptions,
    folder: PathBuf,
    underlay: String,
    agent_program: Program,
    shim_program: Program,
    plugins: PathBuf,
    log_level: Option<String>,
    is_kept: bool,
    pub(crate) family: Family,
    namespace: Mutex<Option<Arc<Netns>>>,
    agent: Mutex<Option<AgentProcess>>,
    launched: Mutex<AgentOptions>,
    pids: Mutex<Vec<u32>>,
    pods: AtomicU32,
}

impl Host {
    pub(crate) fn new(lab: &Lab, index: u8, options: HostOptions) -> Result<Self> {
        let folder = lab.scratch().join(&options.name);
        std::fs::create_dir_all(folder.join("data")).context("creating a node's folders")?;
        let settings = lab.settings();
        let host = Self {
            tag: lab.tag().to_owned(),
            index,
            folder,
            underlay: lab.underlay().name().to_owned(),
            agent_program: Program::new("weave", settings),
            shim_program: Program::new("weave-net", settings),
            plugins: settings.plugins.clone(),
            log_level: settings.log_level.clone(),
            is_kept: settings.keep,
            family: settings.family,
            options,
            namespace: Mutex::default(),
            agent: Mutex::default(),
            launched: Mutex::default(),
            pids: Mutex::default(),
            pods: AtomicU32::new(0),
        };
        host.power_on()?;
        Ok(host)
    }

    /// Returns the node's name.
    pub fn name(&self) -> &str {
        &self.options.name
    }

    /// Returns the node's address in the underlay, or behind its router.
    pub const fn address(&self) -> Ipv4Addr {
        match self.options.address {
            Some(address) => address,
            None => Ipv4Addr::new(172, 30, 0, self.index),
        }
    }

    /// Returns the node's namespace.
    ///
    /// # Errors
    /// Returns an error if the node is powered off.
    pub fn ns(&self) -> Result<Arc<Netns>> {
        lock(&self.namespace).clone().with_context(|| format!("{} is powered off", self.name()))
    }

    /// Returns the folder of all files of the node.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Creates an empty directory for `--policy-dir`.
    pub fn create_policy_dir(&self) -> Result<PathBuf> {
        let path = self.folder().join("policies");
        std::fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// Returns the folder of CNI plugins.
    pub fn cni_bin_dir(&self) -> PathBuf {
        self.folder.join("cni-bin")
    }

    /// Returns the folder of CNI network configurations.
    pub fn cni_conf_dir(&self) -> PathBuf {
        self.folder.join("cni-conf")
    }

    /// Returns the name of the node's namespace and control groups. The names of its pods start with it.
    pub fn label(&self) -> String {
        format!("{}-{}", self.tag, self.name())
    }

    /// Returns the folder of the agent's store.
    pub fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// Returns the folder of the agent's sockets.
    pub fn run_dir(&self) -> PathBuf {
        self.folder.join("run")
    }

    /// Returns the agent's output so far.
    pub fn log(&self) -> String {
        std::fs::read(self.log_file())
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    /// Returns the file of the agent's output.
    pub fn log_file(&self) -> PathBuf {
        self.folder.join("agent.log")
    }

    /// Returns the device at the other end of the uplink, in the underlay's namespace.
    pub fn underlay_port(&self) -> String {
        format!("p{}", self.index)
    }

    /// Creates the namespace and the uplink, and empties the run folder.
    pub fn power_on(&self) -> Result<()> {
        let mut namespace = lock(&self.namespace);
        ensure!(namespace.is_none(), "{} is powered on already", self.name());
        let _ = std::fs::remove_dir_all(self.run_dir());
        std::fs::create_dir_all(self.run_dir()).context("creating the run folder")?;
        let node = Netns::create(&self.label())?;
        node.sysctl("net.ipv4.ip_forward", "1")?;
        if self.options.uplink {
            self.add_uplink(&node)?;
        }
        *namespace = Some(Arc::new(node));
        Ok(())
    }

    /// Kills the agent, and deletes the namespace with all devices, routes and rules.
    pub fn power_off(&self) -> Result<()> {
        self.kill_if_running()?;
        let node = lock(&self.namespace).take();
        let node = node.with_context(|| format!("{} is powered off already", self.name()))?;
        // A TCP connection that is still closing keeps the namespace alive. The node may have no uplink.
        let _ = node.ip(&format!("link del {UPLINK}"));
        ns::delete(node.name())
    }

    /// Deletes the agent's store: its identity, ring and allocations. The agent must not run.
    pub fn wipe(&self) -> Result<()> {
        ensure!(!self.is_running()?, "the disk of {} is in use", self.name());
        std::fs::remove_dir_all(self.data_dir()).context("deleting the store")?;
        std::fs::create_dir_all(self.data_dir()).context("creating the store's folder")
    }

    /// Replaces the agent's store by a copy of another node's, as if its virtual machine were cloned. Neither agent may run.
    pub fn clone_disk(&self, from: &Self) -> Result<()> {
        ensure!(!from.is_running()?, "the disk of {} is in use", from.name());
        self.wipe()?;
        let copy = format!("cp -a {}/. {}", from.data_dir().display(), self.data_dir().display());
        command::succeed(command::line(&copy), "").map(drop)
    }

    /// Starts the agent. Returns before it is ready.
    pub fn launch(&self, options: &AgentOptions) -> Result<()> {
        ensure!(!self.is_running()?, "the agent of {} runs already", self.name());
        *lock(&self.launched) = options.clone();
        let node = AgentNode {
            nickname: self.name().to_owned(),
            machine_id: self.options.machine_id.clone().unwrap_or_else(|| self.label()),
            namespace: self.ns()?,
            program: self.agent_program().to_owned(),
            data_dir: self.data_dir(),
            run_dir: self.run_dir(),
            log_file: self.log_file(),
            log_level: self.log_level.clone(),
            is_detached: self.is_kept,
        };
        let prefix = (self.family == Family::Ipv6).then_some(IPV6_PREFIX);
        let process = AgentProcess::start(&node, &options.clone().flags(prefix.as_slice()))?;
        lock(&self.pids).push(process.pid());
        *lock(&self.agent) = Some(process);
        Ok(())
    }

    /// Starts a second agent with the flags of the last start, and these. Returns the first one, which this node forgets.
    pub fn launch_successor(&self, flags: &[&str]) -> Result<Option<AgentProcess>> {
        let predecessor = lock(&self.agent).take();
        let options = lock(&self.launched).clone();
        self.launch(&options.clone().flags(flags))?;
        *lock(&self.launched) = options;
        Ok(predecessor)
    }

    /// Runs the DaemonSet's startup probe in the mount namespace of the agent that was started last.
    pub fn probe_startup(&self) -> Result<()> {
        let mut probe = command::line(&format!("nsenter --mount --target {}", self.pid()?));
        probe
            .arg(self.agent_program())
            .args(["prime", "--handover", "--timeout=1", "--run-dir"])
            .arg(self.run_dir());
        command::succeed(probe, "").map(drop)
    }

    /// Starts the agent with the flags of its last start.
    pub fn relaunch(&self) -> Result<()> {
        let options = lock(&self.launched).clone();
        self.launch(&options)
    }

    /// Waits until `weave status` reports by its exit code that pods can be attached.
    pub fn wait_ready(&self) -> Result<()> {
        eventually(&format!("{} is ready", self.name()), || {
            if let Some(status) = self.ended()? {
                let log = last_lines(&self.log(), 3);
                return Ok(Err(anyhow!(
                    "the agent of {} ended ({status}); its log ends with: {log}",
                    self.name()
                )));
            }
            self.weave(&["status"]).map(|_| Ok(()))
        })?
    }

    /// Waits until `weave status` reports that no pod can be attached, for a reason that contains this text.
    pub fn wait_not_ready(&self, reason: &str) -> Result<()> {
        eventually(&format!("{} is not ready", self.name()), || {
            let status = self.try_weave(&["status"])?;
            let is_named =
                status.stdout.lines().any(|line| line.contains("Ready: no") && line.contains(reason));
            ensure!(is_named && !status.success(), "{}", status.output());
            Ok(())
        })
    }

    /// Waits until this agent has an established connection to each of `peers`. Then their pods can communicate.
    pub fn wait_connected(&self, peers: &[&Self]) -> Result<()> {
        peers.iter().try_for_each(|peer| self.wait_state(peer, &["established"]))
    }

    /// Waits until this agent has a link to each of `peers`. They may still have no addresses for pods.
    pub fn wait_linked(&self, peers: &[&Self]) -> Result<()> {
        peers.iter().try_for_each(|peer| self.wait_state(peer, &["pending", "established"]))
    }

    fn wait_state(&self, peer: &Self, states: &[&str]) -> Result<()> {
        let address = format!("{}:", peer.address());
        eventually(&format!("{} is connected to {}", self.name(), peer.name()), || {
            let connections = self.status(&["connections"])?;
            let is_up = connections.as_array().into_iter().flatten().any(|connection| {
                connection["state"].as_str().is_some_and(|state| states.contains(&state))
                    && connection["address"].as_str().is_some_and(|shown| shown.starts_with(&address))
            });
            ensure!(is_up, "connections are {connections}");
            Ok(())
        })
    }

    /// Waits until the agent has ended by itself. Returns its exit status and its log.
    pub fn wait_ended(&self) -> Result<(ExitStatus, String)> {
        let status = eventually(&format!("the agent of {} ends", self.name()), || {
            self.ended()?
                .with_context(|| format!("it still runs; its log ends with: {}", last_lines(&self.log(), 3)))
        })?;
        Ok((status, self.log()))
    }

    /// Returns the pods' addresses that this agent has allocated, by container id.
    pub fn allocations(&self) -> Result<BTreeMap<String, String>> {
        let ipam = self.status(&["ipam"])?;
        let list = ipam["allocations"].as_array().with_context(|| format!("no allocations in {ipam}"))?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Ok(list
            .iter()
            .map(|entry| (text(&entry["container"]), text(&entry["address"])))
            .filter(|(container, _)| !container.starts_with("weave:"))
            .collect())
    }

    /// Waits until the agent has allocated exactly these addresses to pods, by container id.
    pub fn wait_allocations(&self, expected: &BTreeMap<String, String>) -> Result<()> {
        eventually(&format!("{} has the expected allocations", self.name()), || {
            let allocations = self.allocations()?;
            ensure!(allocations == *expected, "allocations are {allocations:?}, expected {expected:?}");
            Ok(())
        })
    }

    /// Returns whether the agent runs.
    pub fn is_running(&self) -> Result<bool> {
        lock(&self.agent).as_mut().map_or(Ok(false), |agent| Ok(agent.ended()?.is_none()))
    }

    /// Returns the exit status if the agent has ended by itself.
    fn ended(&self) -> Result<Option<ExitStatus>> {
        lock(&self.agent).as_mut().map_or(Ok(None), AgentProcess::ended)
    }

    /// Returns the agent's process id.
    pub fn pid(&self) -> Result<u32> {
        let agent = lock(&self.agent);
        Ok(agent.as_ref().with_context(|| self.no_agent())?.pid())
    }

    /// Returns the resident memory of the agent in KiB.
    pub fn memory_kib(&self) -> Result<u64> {
        self.status_kib("VmRSS:")
    }

    /// Returns the resident memory that the agent has allocated. It excludes the binary, whose size depends on the build.
    pub fn allocated_kib(&self) -> Result<u64> {
        self.status_kib("RssAnon:")
    }

    fn status_kib(&self, field: &str) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()?))?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(field))
            .with_context(|| format!("no {field}"))?;
        line.trim().trim_end_matches(" kB").parse().with_context(|| format!("reading {field}"))
    }

    /// Returns the processor time of all threads of the agent so far.
    pub fn processor_time(&self) -> Result<Duration> {
        let mut total = 0_u64;
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.pid()?))? {
            // The first number is the thread's time in nanoseconds.
            let text = std::fs::read_to_string(thread?.path().join("schedstat")).unwrap_or_default();
            total += text.split_whitespace().next().and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
        }
        Ok(Duration::from_nanos(total))
    }

    /// Sends the agent a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        lock(&self.agent).as_ref().with_context(|| self.no_agent())?.signal(signal)
    }

    /// Kills the agent with SIGKILL.
    pub fn kill_agent(&self) -> Result<()> {
        lock(&self.agent).take().with_context(|| self.no_agent())?.kill()
    }

    /// Stops the agent with SIGTERM.
    pub fn stop_agent(&self) -> Result<ExitStatus> {
        lock(&self.agent).take().with_context(|| self.no_agent())?.stop()
    }

    fn no_agent(&self) -> String {
        format!("{} has no agent", self.name())
    }

    /// Runs `weave` with arguments inside the node. Succeeds whatever the exit code.
    pub fn try_weave(&self, arguments: &[&str]) -> Result<Finished> {
        let mut command =
            command::words(self.agent_program(), [format!("--run-dir={}", self.run_dir().display())]);
        command.args(arguments).env_clear().env("PATH", SYSTEM_PATH);
        command.env("WEAVE_DOCKER_PLUGIN_DIR", self.docker_plugin_dir());
        self.ns()?.finish(command, "")
    }

    /// Runs `weave` with arguments inside the node, and returns its output.
    ///
    /// # Errors
    /// Returns an error if the exit code is not zero.
    pub fn weave(&self, arguments: &[&str]) -> Result<String> {
        let finished = self.try_weave(arguments)?;
        let (line, output) = (arguments.join(" "), finished.output());
        ensure!(finished.success(), "weave {line} on {}: {output}", self.name());
        Ok(finished.stdout)
    }

    /// Runs `weave reset --force` with the node's own CNI folders instead of the machine's.
    pub fn reset(&self) -> Result<String> {
        let [data, bin, conf] = self.folder_flags();
        self.weave(&["reset", "--force", &data, &bin, &conf, &self.netavark_flag()])
    }

    /// Runs `weave setup-cni` with the node's own CNI folders, which also get the standard plugins.
    pub fn setup_cni(&self) -> Result<String> {
        let bin_dir = self.cni_bin_dir();
        std::fs::create_dir_all(&bin_dir).context("creating the folder of plugins")?;
        for plugin in ["loopback", "portmap", "bandwidth"] {
            let (target, link) = (self.plugins.join(plugin), bin_dir.join(plugin));
            ensure!(target.is_file(), "{} is missing: run `make tools`", target.display());
            std::os::unix::fs::symlink(&target, &link).with_context(|| format!("linking {plugin}"))?;
        }
        let [data, bin, conf] = self.folder_flags();
        self.weave(&["setup-cni", &data, &bin, &conf, &self.netavark_flag()])
    }

    /// Returns the folder of Docker's plugins.
    pub fn docker_plugin_dir(&self) -> PathBuf {
        self.folder.join("docker-plugins")
    }

    /// Returns the folder of podman's network drivers.
    pub fn netavark_dir(&self) -> PathBuf {
        self.folder.join("netavark")
    }

    /// Returns the option that keeps `weave reset` away from the netavark plugins of the machine.
    pub fn netavark_flag(&self) -> String {
        format!("--netavark-dir={}", self.netavark_dir().display())
    }

    /// Returns the flags that name this node's own folders.
    pub fn folder_flags(&self) -> [String; 3] {
        [
            format!("--data-dir={}", self.data_dir().display()),
            format!("--bin-dir={}", self.cni_bin_dir().display()),
            format!("--conf-dir={}", self.cni_conf_dir().display()),
        ]
    }

    /// Returns the join token that `weave token` prints.
    pub fn token(&self) -> Result<String> {
        let printed = self.weave(&["token"])?;
        let token = printed.trim().split_once(" --token ").map(|(_, token)| token);
        token.map(str::to_owned).with_context(|| format!("no token in {printed}"))
    }

    /// Returns the names of the node's links.
    pub fn links(&self) -> Result<BTreeSet<String>> {
        let shown = self.ns()?.ip("-br link show")?;
        let name = |line: &str| Some(line.split_whitespace().next()?.split('@').next()?.to_owned());
        Ok(shown.lines().filter_map(name).collect())
    }

    /// Returns the JSON of `weave status` for a topic, for example `["connections"]`.
    ///
    /// It leaves out the warning about a busy node, because the other tests on this machine can cause it.
    pub fn status(&self, topic: &[&str]) -> Result<Value> {
        let arguments = [&["status"][..], topic, &["--json"]].concat();
        let finished = self.try_weave(&arguments)?;
        let has_status = finished.success() || finished.code == Some(NOT_READY);
        let (line, output) = (arguments.join(" "), finished.output());
        ensure!(has_status, "weave {line} on {}: {output}", self.name());
        let mut status: Value = serde_json::from_str(&finished.stdout)
            .with_context(|| format!("weave {line} printed no JSON: {output}"))?;
        for field in ["problems", "warnings"] {
            if let Some(Value::Array(entries)) = status.get_mut(field) {
                entries.retain(|entry| !entry.to_string().contains("other programs keep this node busy"));
            }
        }
        Ok(status)
    }

    /// Creates a pod and attaches it through the shim.
    pub fn pod(&self, name: &str) -> Result<Pod> {
        Pod::attach(self, self.bare_pod(name)?, name)
    }

    /// Creates the namespace of a pod without attaching it.
    pub fn bare_pod(&self, name: &str) -> Result<Netns> {
        let number = self.pods.fetch_add(1, Ordering::Relaxed);
        Netns::create(&format!("{}-{name}.{number}", self.label()))
    }

    /// Returns the path of the program `weave`.
    pub fn agent_program(&self) -> &Path {
        self.agent_program.path()
    }

    /// Returns the path of the shim `weave-net`.
    pub fn shim_program(&self) -> &Path {
        self.shim_program.path()
    }

    /// Chooses the versions of `weave` and of the shim. A running agent keeps its version until it is started again.
    pub fn install(&self, agent: Version, shim: Version) -> Result<()> {
        self.agent_program.choose(agent)?;
        self.shim_program.choose(shim)
    }

    /// Returns the ends of the logs, and the kernel's network state.
    pub fn diagnosis(&self) -> String {
        let mut text = format!("==== {} ({})\n", self.name(), self.address());
        text.push_str(&last_lines(&self.log(), LOG_LINES));
        if let Ok(log) = std::fs::read_to_string(self.folder.join(crate::containerd::LOG)) {
            text.push_str(&format!("\n---- {} containerd\n{}", self.name(), last_lines(&log, LOG_LINES)));
        }
        let Ok(node) = self.ns() else { return text + "\n(powered off)\n" };
        for line in [
            "ip -br addr",
            "ip route show table all type unicast",
            "ip neigh",
            "bridge fdb show dev weave-vx",
            "ip -s -s link show weave-vx",
            "nstat -as",
            "nft list ruleset",
        ] {
            let shown = node.run(line).unwrap_or_else(|error| format!("{error:#}"));
            text.push_str(&format!("\n---- {} # {line}\n{shown}", self.name()));
        }
        text
    }

    /// Returns the process ids of all agents that were started on this node.
    pub(crate) fn pids(&self) -> Vec<u32> {
        lock(&self.pids).clone()
    }

    pub(crate) fn tear_down(&self) {
        let _ = self.kill_if_running();
        if let Some(node) = lock(&self.namespace).take() {
            let _ = ns::delete(node.name());
        }
    }

    pub(crate) fn keep(&self) {
        if let Some(agent) = lock(&self.agent).as_mut() {
            agent.keep();
        }
        // The namespace is shared. A leaked reference prevents that it is dropped and deleted.
        std::mem::forget(lock(&self.namespace).clone());
    }

    fn kill_if_running(&self) -> Result<()> {
        lock(&self.agent).take().map_or(Ok(()), AgentProcess::kill)
    }

    /// Connects the node to the underlay's bridge. The kernel may still hold the port's name for a deleted namespace.
    fn add_uplink(&self, node: &Netns) -> Result<()> {
        let (port, underlay, mtu) = (self.underlay_port(), &self.underlay, self.options.mtu);
        eventually("the underlay's port is free", || {
            node.ip(&format!(
                "link add {UPLINK} mtu {mtu} type veth peer name {port} mtu {mtu} netns {underlay}"
            ))
        })?;
        command::succeed(command::line(&format!("ip -n {underlay} link set {port} master {BRIDGE} up")), "")?;
        node.ip_batch(&format!(
            "addr add {}/24 dev {UPLINK}\nlink set {UPLINK} up\nroute add default via {GATEWAY}\n",
            self.address()
        ))?;
        Netns::at(&Path::new(ns::NAMES).join(underlay), underlay)?.wait_for_links()
    }
}

/// Connects two nodes without uplinks by a veth pair. They keep their addresses.
pub fn wire(one: &Host, other: &Host) -> Result<()> {
    let (left, right) = (one.ns()?, other.ns()?);
    left.ip(&format!("link add {UPLINK} type veth peer name {UPLINK} netns {}", right.name()))?;
    for (node, host) in [(&left, one), (&right, other)] {
        node.ip_batch(&format!("addr add {}/24 dev {UPLINK}\nlink set {UPLINK} up\n", host.address()))?;
    }
    left.wait_for_links()
}

fn last_lines(log: &str, count: usize) -> String {
    let lines: Vec<_> = log.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Locks a mutex, also after a panic: every critical section is one assignment.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
