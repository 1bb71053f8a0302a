//! Examines a node and says what helps, for `weave doctor`.
//!
//! The checks also work without a running agent: before the installation, and when the agent does not start.
//! Each check looks for one kind of fault that has stopped pod networks before:
//!
//! | check | finds |
//! |---|---|
//! | `agent` | what the running agent reports itself |
//! | `kernel`, `tun` | an old kernel, and missing modules |
//! | `ports`, `range` | another program's UDP port, and a route that overlaps the range of pods |
//! | `firewall` | firewalls that keep other nodes away from the agent's ports |
//! | `nat` | the NAT that the node is behind, and the peers that are relayed because of NAT or a network without UDP |
//! | `iptables` | rules in both variants of iptables |
//! | `mtu` | large packets that the network between the nodes loses |
//! | `kernel settings` | settings of the operator that stop packets of pods, or the agent's start |
//! | `clock` | a clock that differs from those of other nodes |
//! | `cni` | a missing plugin, and another network's file that the container runtime uses instead |
//! | `leftovers` | devices and rules of networks that ran here before |
//! | `kube-proxy` | settings that hide pods' addresses |
//! | `network managers`, `udev` | programs that may change the agent's devices |
//! | `connections`, `disk` | a full connection table, and a full disk |
//!
//! A check changes nothing. Some findings have a [`Fix`], which is safe while pods are connected.

mod clock;
mod files;
mod firewall;
mod kernel;
pub mod kube_proxy;
mod leftovers;
mod managers;
mod mtu;
mod network;
mod settings;
mod systemd;
#[cfg(test)]
mod tests;

use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde::Serialize;
use weave_proto::local::status::{self, Status};
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::{Cidr, Names};

pub use self::clock::PeerClock;
pub use self::files::has_only_docker;
use crate::weave_net::WeaveNetPaths;

/// The node to examine.
#[derive(Debug)]
pub struct Node {
    /// The directory with `etc`, `proc` and `run`: `/`, except in tests.
    pub root: PathBuf,
    /// The directory of the kernel's network settings, which can be written there.
    pub proc_sys: PathBuf,
    /// The directories of the agent's state, the CNI plugins and the CNI configurations.
    pub paths: WeaveNetPaths,
    /// The range of pods.
    pub range: Cidr,
    /// The names of the agent's devices and plugin.
    pub names: &'static Names,
    /// The UDP port for links between agents.
    pub control_port: u16,
    pub agent: AgentState,
    /// The clocks of the peers that have answered.
    pub clocks: Vec<PeerClock>,
}

/// What a request for the agent's status has shown.
#[derive(Debug)]
pub enum AgentState {
    Responding(Box<Status>),
    /// The agent runs, but has sent no status.
    Unresponsive {
        error: String,
    },
    /// The last agent has ended with an error.
    Failed {
        error: String,
    },
    NotRunning,
}

impl AgentState {
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Responding(status) => Some(status),
            Self::Unresponsive { .. } | Self::Failed { .. } | Self::NotRunning => None,
        }
    }

    const fn is_running(&self) -> bool {
        matches!(self, Self::Responding(_) | Self::Unresponsive { .. })
    }
}

impl Node {
    /// Returns whether this program runs in the agent's image, which sees only a few directories of the host.
    fn is_container(&self) -> bool {
        // Every distribution has this file, and the image does not.
        !self.root.join("etc/os-release").exists()
    }

    /// Returns the range of pods, and their IPv6 range if the running agent has one.
    ///
    /// Empty while the agent waits for its cluster, which may give it any pod CIDR.
    fn ranges(&self) -> Vec<Cidr> {
        if self.agent.status().is_some_and(|status| status.ipam.is_none()) {
            return Vec::new();
        }
        let mut ranges = vec![self.range];
        ranges.extend(self.agent.status().and_then(|status| status.node.ipv6_range));
        ranges
    }

    /// Returns the agent's UDP ports: control, VXLAN and encrypted packets.
    fn ports(&self) -> Vec<RangeInclusive<u16>> {
        // The ports of VXLAN and `sleeve` are consecutive. A control port directly before them joins their
        // range.
        let first = self.names.vxlan_port.min(SLEEVE_PORT);
        let last = self.names.vxlan_port.max(SLEEVE_PORT);
        match self.control_port {
            port if port == first - 1 => vec![port..=last],
            other => vec![other..=other, first..=last],
        }
    }

    /// Returns [`Self::ports`] in the kernel's notation, such as `7000,6784-6785`.
    fn port_list(&self) -> String {
        let mut texts = Vec::new();
        for ports in self.ports() {
            let (first, last) = ports.into_inner();
            texts.push(if first == last { first.to_string() } else { format!("{first}-{last}") });
        }
        texts.join(",")
    }
}

/// How bad a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The check cannot run here or now.
    Skipped,
    /// The check found no fault.
    Ok,
    /// It may disturb pods, or a feature is missing.
    Warning,
    /// Pods or nodes cannot communicate.
    Problem,
}

/// What a check has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check.
    pub check: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// What was found, and its effect.
    pub text: String,
    /// What the operator can do. Commands are in backticks.
    pub remedy: Option<String>,
    /// A change that repairs it.
    #[serde(skip)]
    pub fix: Option<Fix>,
}

/// A repair that is safe while pods are connected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fix {
    /// Changes a kernel setting, which takes effect at once.
    KernelSetting {
        path: PathBuf,
        value: String,
    },
    NewFile(ConfigFile),
}

/// A file that makes another program leave the agent's devices alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFile {
    pub path: PathBuf,
    pub content: String,
    /// The command by which the other program reads the file.
    pub reload: &'static str,
}

impl Fix {
    pub fn path(&self) -> &Path {
        match self {
            Self::KernelSetting { path, .. } | Self::NewFile(ConfigFile { path, .. }) => path,
        }
    }

    /// Writes the file.
    ///
    /// # Errors
    /// Returns an error if the file or its directory cannot be written. A configuration file that exists is
    /// not replaced.
    pub fn apply(&self) -> io::Result<()> {
        match self {
            Self::KernelSetting { path, value } => std::fs::write(path, value),
            Self::NewFile(ConfigFile { path, content, .. }) => {
                if let Some(directory) = path.parent() {
                    std::fs::create_dir_all(directory)?;
                }
                std::fs::File::create_new(path)?.write_all(content.as_bytes())
            }
        }
    }
}

impl Finding {
    fn ok(check: &'static str, text: impl Into<String>) -> Self {
        Self { check, severity: Severity::Ok, text: text.into(), remedy: None, fix: None }
    }

    fn skipped(check: &'static str, reason: impl Into<String>) -> Self {
        Self { severity: Severity::Skipped, ..Self::ok(check, reason) }
    }

    /// Creates a warning without a remedy, or one whose text includes it.
    fn bare_warning(check: &'static str, text: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::ok(check, text) }
    }

    /// Creates a problem without a remedy, or one whose text includes it.
    fn bare_problem(check: &'static str, text: impl Into<String>) -> Self {
        Self { severity: Severity::Problem, ..Self::ok(check, text) }
    }

    fn warning(check: &'static str, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..Self::bare_warning(check, text) }
    }

    fn problem(check: &'static str, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..Self::bare_problem(check, text) }
    }

    /// Creates the finding of a check that failed with an error.
    fn from_error(check: &'static str, error: String) -> Self {
        if rustix::process::geteuid().is_root() {
            Self::bare_warning(check, error)
        } else {
            Self::warning(check, error, "run this command as root")
        }
    }

    fn fixed_by(self, fix: Fix) -> Self {
        Self { fix: Some(fix), ..self }
    }
}

/// Returns the faults that a check has found, or else one finding that says `text`.
fn or_ok(faults: Vec<Finding>, check: &'static str, text: impl Into<String>) -> Vec<Finding> {
    if faults.is_empty() { vec![Finding::ok(check, text)] } else { faults }
}

/// Returns whether a name matches a pattern. A star at the pattern's end stands for any rest of the name.
fn matches_pattern(name: &str, pattern: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
}

/// Runs all checks. Omits a problem of the agent's status if a check reports the same text.
pub fn examine(node: &Node) -> Vec<Finding> {
    let checks = [
        kernel::features,
        files::tun,
        network::ports,
        network::range,
        firewall::check,
        network::nat,
        network::iptables,
        mtu::check,
        settings::check,
        clock::check,
        files::cni,
        leftovers::check,
        kube_proxy::check,
        managers::network_managers,
        managers::udev,
        files::connections,
        files::disk,
    ];
    let of_node: Vec<_> = checks.iter().flat_map(|check| check(node)).collect();
    // The agent warns of some faults, too, but without the command that repairs them.
    let mut of_agent = agent(node);
    of_agent.retain(|reported| of_node.iter().all(|found| found.text != reported.text));
    [of_agent, of_node].concat()
}

/// Returns the problems that the agent reports itself, or why it reports none.
fn agent(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "agent";
    let status = match &node.agent {
        AgentState::Responding(status) => status,
        AgentState::Unresponsive { error } => {
            return vec![Finding::problem(
                CHECK,
                error,
                "read its log, and restart it. Pods keep their network",
            )];
        }
        AgentState::Failed { error } => {
            return vec![Finding::problem(CHECK, error, "remove this cause, and start the agent again")];
        }
        AgentState::NotRunning => {
            let text = "the agent is not running, so nothing is known about other nodes";
            let remedy = format!("start it with `{}`", weave_settings::advice::start_command());
            return vec![Finding::warning(CHECK, text, remedy)];
        }
    };

    let mut found = Vec::new();
    for problem in &status.problems {
        let text = match &problem.detail {
            Some(detail) => format!("{}: {detail}", problem.summary),
            None => problem.summary.clone(),
        };
        let finding = match problem.severity {
            status::Severity::Error => Finding::bare_problem(CHECK, text),
            status::Severity::Warning => Finding::bare_warning(CHECK, text),
        };
        found.push(Finding { remedy: problem.remedy.clone(), ..finding });
    }
    or_ok(found, CHECK, format!("it is ready and reports no problem ({})", status.version))
}
