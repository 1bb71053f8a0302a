//! The agent's process: its flags, start and end.

use std::fs::OpenOptions;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, ExitStatus, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};

use crate::command;
use crate::host::Host;
use crate::ns::Netns;
use crate::wait::eventually;

/// The `PATH` of daemons.
pub const SYSTEM_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// The agent's capabilities in the manifest. The kernel makes BPF programs slower if their loader has no more than these.
pub const SHIPPED_CAPABILITIES: [&str; 4] = ["net_admin", "net_raw", "dac_override", "bpf"];

/// The flags of `weave launch` that a test chooses.
#[derive(Debug, Clone, Default)]
pub struct AgentOptions {
    /// The addresses of the peers to dial.
    pub peers: Vec<String>,
    /// `--ipalloc-init`.
    pub init: Option<String>,
    /// `--ipalloc-range`.
    pub range: Option<String>,
    /// The content of `--secret-file`.
    pub secret: Option<String>,
    /// Whether the agent may use a secret of its own. Otherwise, an agent without a secret admits every peer.
    pub chooses_secret: bool,
    /// Other flags.
    pub flags: Vec<String>,
    /// A program with arguments that runs the agent, such as valgrind.
    pub wrapper: Vec<String>,
}

impl AgentOptions {
    /// Leaves the agent only these capabilities, in the words of `setpriv`.
    #[must_use]
    pub fn capabilities(self, names: &[&str]) -> Self {
        let kept = format!("--bounding-set=-all,+{}", names.join(",+"));
        Self { wrapper: vec!["setpriv".to_owned(), kept], ..self }
    }

    /// An agent that dials `peers` and takes part in the first split of the range among `founders` peers.
    pub fn founder(founders: usize, peers: &[&Host]) -> Self {
        Self { init: Some(format!("consensus={founders}")), ..Self::with_peers(peers) }
    }

    /// An agent that dials `peers`.
    pub fn with_peers(peers: &[&Host]) -> Self {
        Self { peers: peers.iter().map(|host| host.address().to_string()).collect(), ..Self::default() }
    }

    /// An agent that generates a secret at its first start.
    pub fn secured() -> Self {
        Self { chooses_secret: true, ..Self::default() }
    }

    /// An agent that joins a mesh with a token.
    pub fn joining(token: &str) -> Self {
        Self::secured().flag(&format!("--token={token}"))
    }

    /// Sets the address range.
    #[must_use]
    pub fn range(mut self, range: &str) -> Self {
        self.range = Some(range.to_owned());
        self
    }

    /// Sets the cluster secret.
    #[must_use]
    pub fn secret(mut self, secret: &str) -> Self {
        self.secret = Some(secret.to_owned());
        self
    }

    /// Adds a flag.
    #[must_use]
    pub fn flag(self, flag: &str) -> Self {
        self.flags(&[flag])
    }

    /// Adds flags.
    #[must_use]
    pub fn flags(mut self, flags: &[&str]) -> Self {
        self.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self
    }

    fn has_flag(&self, name: &str) -> bool {
        self.flags.iter().any(|flag| flag.starts_with(name))
    }

    /// Returns the arguments of `weave`. Writes the secret's file.
    fn arguments(&self, node: &AgentNode) -> Result<Vec<String>> {
        let mut arguments = vec![
            "launch".to_owned(),
            format!("--data-dir={}", node.data_dir.display()),
            format!("--run-dir={}", node.run_dir.display()),
        ];
        if !self.has_flag("--nickname") {
            arguments.push(format!("--nickname={}", node.nickname));
        }
        if !self.has_flag("--machine-id") {
            arguments.push(format!("--machine-id={}", node.machine_id));
        }
        arguments.extend(self.init.iter().map(|init| format!("--ipalloc-init={init}")));
        arguments.extend(self.range.iter().map(|range| format!("--ipalloc-range={range}")));
        if let Some(secret) = &self.secret {
            let file = node.data_dir.with_extension("secret");
            std::fs::write(&file, secret).with_context(|| format!("writing {}", file.display()))?;
            arguments.push(format!("--secret-file={}", file.display()));
        } else if !self.chooses_secret && !self.has_flag("--password") && !self.has_flag("--kubernetes") {
            arguments.push("--open-to-anyone".to_owned());
        }
        arguments.extend(self.flags.iter().cloned());
        arguments.extend(self.peers.iter().cloned());
        Ok(arguments)
    }
}

/// The node that an agent runs on.
#[derive(Debug)]
pub(crate) struct AgentNode {
    pub(crate) nickname: String,
    pub(crate) machine_id: String,
    pub(crate) namespace: Arc<Netns>,
    pub(crate) program: PathBuf,
    pub(crate) data_dir: PathBuf,
    pub(crate) run_dir: PathBuf,
    pub(crate) log_file: PathBuf,
    pub(crate) log_level: Option<String>,
    /// Whether the agent gets its own process group, so that it survives the end of the terminal.
    pub(crate) is_detached: bool,
}

/// A running agent. It is killed when dropped, unless it is kept.
#[derive(Debug)]
pub struct AgentProcess {
    child: Child,
    kept: bool,
}

impl AgentProcess {
    /// Starts an agent with `ip netns exec`, which mounts the namespace's own /sys and then becomes the agent.
    pub(crate) fn start(node: &AgentNode, options: &AgentOptions) -> Result<Self> {
        let log = OpenOptions::new().create(true).append(true).open(&node.log_file);
        let log = log.with_context(|| format!("opening {}", node.log_file.display()))?;
        let mut command = command::line(&format!("ip netns exec {}", node.namespace.name()));
        command
            .args(&options.wrapper)
            .arg(&node.program)
            .args(options.arguments(node)?)
            .args(node.log_level.iter().map(|level| format!("--log-level={level}")))
            // The agent also reads environment variables.
            .env_clear()
            .env("PATH", SYSTEM_PATH)
            // An agent of the lab must not ask the podman of this machine.
            .env("WEAVE_PODMAN_API", node.log_file.with_file_name("podman.sock"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().context("duplicating the log's file")?)
            .stderr(log);
        if node.is_detached {
            command.process_group(0);
        }
        let child = command.spawn().with_context(|| format!("starting {}", node.program.display()))?;
        Ok(Self { child, kept: false })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status. `None` while the agent runs.
    pub(crate) fn ended(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("reading the agent's exit status")
    }

    /// Sends SIGKILL and waits until the agent has ended.
    pub(crate) fn kill(mut self) -> Result<()> {
        self.child.kill().context("killing the agent")?;
        self.child.wait().context("waiting for the killed agent").map(drop)
    }

    /// Sends SIGTERM and waits until the agent has ended.
    pub fn stop(mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        eventually("the agent ends after SIGTERM", || self.ended()?.context("it still runs"))
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(Pid::from_child(&self.child), signal)
            .with_context(|| format!("sending {signal:?} to the agent"))
    }

    pub(crate) const fn keep(&mut self) {
        self.kept = true;
    }
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        if !self.kept {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}
