//! `weave status`: shows the state of the node and the mesh, once or repeatedly.

use std::time::Duration;

use clap::{Args, ValueEnum};
use weave_os::time::unix_time;
use weave_proto::local::directory::{GroupStatus, MemberNode};
use weave_proto::local::status::Status;
use weave_settings::values::parse_seconds_in;
use weave_status::render::{self, Table, View};

use super::client::AgentClient;
use super::error::{CommandError, CommandResult, Exit};
use super::health::OtherNodes;
use super::screen::Screen;
use super::terminal::{JsonArgs, Terminal};
use super::{dns, overview, policy, watch};

/// The longest interval of `--watch`, in seconds: one day.
const MAX_WATCH_INTERVAL: u32 = 86_400;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct StatusArgs {
    /// Show this part in detail [default: a summary]
    #[arg(value_name = "PART")]
    pub part: Option<Part>,

    /// With `policy`: show who may connect to this container or pod, and to whom it may connect
    #[arg(value_name = "POD")]
    pub pod: Option<String>,

    /// Repeat until Ctrl-C, every 2 seconds or as given. If the output is not a terminal, only changes follow
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "2",
          value_parser = |text: &str| parse_seconds_in(text, 1..=MAX_WATCH_INTERVAL).map(u64::from))]
    pub watch: Option<u64>,

    /// Exit with status 6 if the agent is ready, but this node has problems
    #[arg(long, conflicts_with_all = ["part", "watch"])]
    pub strict: bool,

    /// On a terminal, show the agent's internals in the format that a pipe gets
    #[arg(long, short)]
    pub verbose: bool,

    #[command(flatten)]
    pub output: JsonArgs,
}

/// A part of the status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// Connections to peers, also failed ones
    Connections,
    /// All peers and their connections
    Peers,
    /// Who owns how many addresses
    Ipam,
    /// The addresses to which the agent connects
    Targets,
    /// Network policies: which apply to the pods of this node, and what they denied
    Policy,
    /// The DNS names of all nodes
    Dns,
    /// Multicast groups and their members
    Multicast,
}

pub(super) const LONG_ABOUT: &str = "\
Show the state of the node and the mesh, as this node's agent sees it. A terminal gets the verdict, the nodes with their \
paths, and each problem with its fix. NO_COLOR=1 turns the colours off. A pipe gets the problems and the agent's internals, \
in the format of Weave Net. The summary also names the other nodes that report problems.

The exit status is 3 if the agent is not running. Without PART, it is 4 if pods cannot be attached, and 0 if they can. With \
--strict, 0 means that this node has no problems at all, for monitoring.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave status
  weave status --verbose
  weave status --watch
  weave status --strict > /dev/null || echo 'weave needs attention'
  weave status connections
  weave status peers --json | jq '.[] | select(.reachable | not) | .nickname'";

pub(super) fn run(agent: &AgentClient, args: &StatusArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let screen = if args.verbose { None } else { terminal.screen() };
    let Some(seconds) = args.watch else { return show(agent, args, screen, terminal) };

    let agent = agent.clone();
    let args = args.clone();
    let changes = if args.output.json { watch::Changes::Whole } else { watch::Changes::Lines };
    let show = move |terminal: &mut Terminal<'_>| show(&agent, &args, screen, terminal);
    watch::repeat(show, Duration::from_secs(seconds), changes, terminal)
}

fn show(
    agent: &AgentClient,
    args: &StatusArgs,
    screen: Option<Screen>,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    if args.pod.is_some() && args.part != Some(Part::Policy) {
        return Err(CommandError::usage("only `weave status policy` can show a single pod"));
    }

    let view = match args.part {
        Some(Part::Policy) => return policy::status(agent, args.pod.as_deref(), args.output, terminal),
        Some(Part::Dns) => return dns::status(agent, args.output, terminal),
        Some(Part::Multicast) => return show_groups(agent, args.output, terminal),
        Some(Part::Connections) => View::Connections,
        Some(Part::Peers) => View::Peers,
        Some(Part::Ipam) => View::Ipam,
        Some(Part::Targets) => View::Targets,
        None => View::Summary,
    };

    let status = agent.status()?;
    let text = if args.output.json {
        render::json(&status, view)?
    } else if view == View::Summary {
        summary(agent, status.clone(), screen)
    } else {
        render::text(&status, view)
    };
    terminal.out.write_all(text.as_bytes())?;
    terminal.out.flush()?;

    if view == View::Summary && !status.is_ready() {
        return Err(CommandError::Printed(Exit::NotReady));
    }
    if args.strict && !status.problems.is_empty() {
        return Err(CommandError::Printed(Exit::Problems));
    }
    Ok(())
}

/// Returns the summary, with a warning if other nodes have problems.
fn summary(agent: &AgentClient, mut status: Status, screen: Option<Screen>) -> String {
    // Scripts poll the status of a starting agent, which must not cause queries to all nodes.
    let others = if status.is_ready() { OtherNodes::ask(agent, &status) } else { OtherNodes::default() };
    if let Some(screen) = screen {
        return overview::render(status, others, screen, unix_time());
    }
    status.problems.extend(others.warning(&status));
    render::summary(&status, others.gap.as_deref())
}

/// Prints one line per group and member: a pod of this node, or another node with members.
fn show_groups(agent: &AgentClient, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let groups = agent.groups()?;
    if output.json {
        return terminal.print_json(&groups);
    }
    let mut table = Table::default();
    for GroupStatus { group, pods, nodes } in groups {
        for pod in pods {
            table.row([group.to_string(), "pod".to_owned(), pod]);
        }
        for MemberNode { peer, nickname } in nodes {
            table.row([group.to_string(), "node".to_owned(), render::named(peer, nickname.as_ref())]);
        }
    }
    terminal.print_table(&table)
}
