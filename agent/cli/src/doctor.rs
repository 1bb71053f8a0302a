//! `weave doctor`: prints what the checks of [`weave_diagnose::doctor`] have found.

use std::path::{Path, PathBuf};

use clap::Args;
use weave_diagnose::doctor::{AgentState, Finding, Fix, Node, PeerClock, Severity};
use weave_diagnose::weave_net::WeaveNetPaths;
use weave_os::time::unix_time;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::ports::DEFAULT_PORT;
use weave_proto::{Cidr, Names};
use weave_settings::{DEFAULT_DATA_DIR, DEFAULT_RANGE, parse_port};
use weave_status::render;

use super::backend::Backend;
use super::client::{AgentClient, ClientError};
use super::cni_files::{CniDirs, DEFAULT_BIN_DIR, DEFAULT_CONF_DIR};
use super::data_dir;
use super::error::{CommandError, CommandResult, Exit};
use super::screen::{Screen, Tone};
use super::settings;
use super::terminal::{JsonArgs, Terminal};

/// How many peers are asked for their time. With this node's, that makes five clocks, so three outvote two
/// wrong ones.
const CLOCK_PEERS: u32 = 4;
/// Seconds for the answer of a peer. It needs one round trip, and the operator waits.
const CLOCK_TIMEOUT: u32 = 3;
/// The width of the first column: the longest severity, and two spaces.
const LABEL_WIDTH: usize = 9;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct DoctorArgs {
    /// Repair what can be repaired while pods are connected
    #[arg(long)]
    pub fix: bool,

    /// The pod CIDR, if the agent is not running
    #[arg(long, value_name = "CIDR", env = "IPALLOC_RANGE", default_value = DEFAULT_RANGE,
          value_parser = weave_settings::values::parse_trimmed::<Cidr>)]
    pub ipalloc_range: Cidr,

    /// The port for connections between agents, if the agent is not running
    #[arg(long, value_name = "PORT", default_value_t = DEFAULT_PORT,
          value_parser = |text: &str| parse_port(text).map(u16::from))]
    pub port: u16,

    /// Where the agent keeps its state
    #[arg(long, value_name = "DIR", env = "WEAVE_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,

    /// Directory of the kernel's settings. In a container, /proc/sys is read-only
    #[arg(long, value_name = "DIR", env = "WEAVE_PROC_SYS", default_value = "/proc/sys")]
    pub proc_sys: PathBuf,

    #[command(flatten)]
    pub cni: CniDirs,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const LONG_ABOUT: &str = "\
Examine this node, and print each problem with its fix. The command also works before the installation, and when the \
agent does not start. It changes nothing without --fix.

The exit status is 1 if there is a problem. Warnings do not change it.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave doctor
  weave doctor --fix
  kubectl -n kube-system exec POD -c weave -- weave doctor";

pub(super) fn run(
    agent: &AgentClient,
    args: DoctorArgs,
    names: &'static Names,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let DoctorArgs { fix, ipalloc_range, port, data_dir, proc_sys, cni, output } = args;
    let state = agent_state(agent)?;
    let status = state.status();

    // A running agent knows its range, its port and its directories better than the options do.
    let ipam = status.and_then(|status| status.ipam.as_ref());
    let range = ipam.map_or(ipalloc_range, |ipam| ipam.range);
    let control_port = status.map_or_else(|| names.in_place_of(port), |status| status.router.port);
    let agents_dir = if status.is_some() { data_dir::differing_from(agent, &data_dir) } else { None };
    let data_dir = agents_dir.unwrap_or(data_dir);
    let CniDirs { bin_dir, conf_dir } = match status {
        Some(status) => agents_cni_dirs(agent, status, cni),
        None => cni,
    };
    let paths = WeaveNetPaths { data_dir, bin_dir, conf_dir };
    let clocks = status.map(|status| read_clocks(agent, status, terminal)).unwrap_or_default();
    let root = PathBuf::from("/");

    let node = Node { root, proc_sys, paths, range, names, control_port, agent: state, clocks };

    let mut findings = backend.examine(&node);
    if fix && findings.iter().any(|finding| finding.fix.is_some()) {
        repair(&findings, terminal);
        findings = backend.examine(&node);
    }

    if output.json {
        terminal.print_json(&findings)?;
    } else {
        let text = text(&findings, terminal.screen());
        terminal.out.write_all(text.as_bytes())?;
    }
    let is_problem = |finding: &Finding| finding.severity == Severity::Problem;
    if findings.iter().any(is_problem) { Err(CommandError::Printed(Exit::Failed)) } else { Ok(()) }
}

/// Replaces the directories that the operator has not chosen by those of the agent, if they exist here. An agent
/// in a container may see them at other paths.
fn agents_cni_dirs(agent: &AgentClient, status: &Status, given: CniDirs) -> CniDirs {
    // The agent may be broken or too old, which the check `agent` reports.
    let answer =
        settings::ask(agent, vec![status.name]).ok().and_then(|mut all| all.remove(&status.name)?.ok());
    let choose = |option: &str, given: PathBuf, default: &str| {
        let reported = answer.as_ref().and_then(|options| options.get(option));
        let reported = reported.map(|option| PathBuf::from(&option.decision.chosen.value));
        reported
            .filter(|dir| given == Path::new(default) && dir.is_absolute() && dir.is_dir())
            .unwrap_or(given)
    };
    CniDirs {
        bin_dir: choose("cni-bin-dir", given.bin_dir, DEFAULT_BIN_DIR),
        conf_dir: choose("cni-conf-dir", given.conf_dir, DEFAULT_CONF_DIR),
    }
}

/// Asks the agent for its status. Fails only if this user may not ask.
fn agent_state(agent: &AgentClient) -> CommandResult<AgentState> {
    match agent.status() {
        Ok(status) => Ok(AgentState::Responding(Box::new(status))),
        Err(ClientError::NotRunning { .. }) => Ok(match agent.last_failure() {
            Some(error) => AgentState::Failed { error },
            None => AgentState::NotRunning,
        }),
        Err(error @ ClientError::NotPermitted(_)) => Err(error.into()),
        Err(error) => Ok(AgentState::Unresponsive { error: error.to_string() }),
    }
}

/// Asks a few other peers for their time. Leaves out those that do not send it.
///
/// A failure of this node's agent only causes a note, because the other checks must still run.
fn read_clocks(agent: &AgentClient, status: &Status, terminal: &mut Terminal<'_>) -> Vec<PeerClock> {
    let others = || status.router.peers.iter().filter(|peer| peer.reachable && peer.name != status.name);
    let peers = others().take(CLOCK_PEERS as usize).map(|peer| peer.name).collect();
    let query = PeerQuery { peers, query: Query::Clock {}, timeout: CLOCK_TIMEOUT, parallel: CLOCK_PEERS };
    let start = unix_time();
    let mut clocks = Vec::new();
    let asked = agent.ask(query, |PeerAnswer { peer, result }| {
        if let Some(time) = result.ok().and_then(|time| time.as_u64())
            && let Some(peer) = others().find(|other| other.name == peer)
        {
            clocks.push(PeerClock { nickname: peer.nickname.to_string(), time, asked: start..=unix_time() });
        }
    });
    if let Err(error) = asked {
        terminal.print_notes([format!("cannot ask other nodes for their time: {error}")]);
    }
    clocks
}

/// Applies the fixes, and reports each on standard error.
fn repair(findings: &[Finding], terminal: &mut Terminal<'_>) {
    for fix in findings.iter().filter_map(|finding| finding.fix.as_ref()) {
        let path = fix.path().display();
        let message = match (fix.apply(), fix) {
            (Ok(()), Fix::KernelSetting { .. }) => format!("wrote {path}"),
            (Ok(()), Fix::NewFile(file)) => format!("wrote {path}: now run `{}`", file.reload),
            (Err(error), _) => format!("weave: cannot write {path}: {error}"),
        };
        terminal.print_message(&message);
    }
}

/// Returns problems first, then warnings, and last the checks without a fault.
fn text(findings: &[Finding], screen: Option<Screen>) -> String {
    let mut sorted: Vec<_> = findings.iter().collect();
    sorted.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let mut out = String::new();
    for finding in sorted {
        let label = match finding.severity {
            Severity::Skipped => "skipped",
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Problem => "problem",
        };
        let line = render::clean_lines(&finding.text);
        let padded = format!("{label:<LABEL_WIDTH$}");
        let painted =
            screen.map_or_else(|| padded.clone(), |screen| screen.paint(&padded, Tone::of_result(label)));
        out.push_str(&format!("{painted}{}: {line}\n", finding.check));
        if let Some(remedy) = &finding.remedy {
            out.push_str(&format!("{:LABEL_WIDTH$}next: {}\n", "", render::clean_lines(remedy)));
        }
    }

    let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    let fixes = findings.iter().filter(|finding| finding.fix.is_some()).count();
    let problems = count(Severity::Problem);
    let warnings = count(Severity::Warning);
    out.push_str(&format!("\nProblems: {problems}, warnings: {warnings}."));
    if fixes > 0 {
        out.push_str(&format!(" `weave doctor --fix` repairs {fixes} of them."));
    }
    out + "\n"
}
