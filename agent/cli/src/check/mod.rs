//! `weave check`: has all nodes test the paths between them, and says what is wrong.
//!
//! The agent of this node asks all others (`Query::Check`). Each tests the paths from its node, at the same
//! time. [`plan`] divides the nodes into *groups*, whose members test the paths between them. [`summary`]
//! joins the reports.

mod groups;
mod plan;
mod summary;

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::local::status::Status;
use weave_proto::routes::ExitNode;
use weave_proto::text::abridged;
use weave_proto::{Names, PeerName};
use weave_status::absence::excused;
use weave_status::peers::{
    host_names, is_revoked, locked_membership, resolve_running, split_lists, unique_labels,
};

use self::groups::ask_groups;
use self::plan::{CheckPlan, Coverage};
use self::summary::{MAX_NAMES, Summary};
use super::client::AgentClient;
use super::error::{CommandError, CommandResult, Exit};
use super::terminal::{JsonArgs, Terminal};
use super::{health, route_lookup};

pub(super) const LONG_ABOUT: &str = "\
Test the paths between all nodes. Each agent sends packets from its node to all others, on the way that packets of pods take: \
a series of small ones that measures packet loss, packets of the largest size, and a TCP connection with data. Where packets must be encrypted, it also looks for \
readable ones on the node's network devices. If pods have IPv6, it sends the packets in both families. Each node \
also tests whether its firewall forwards packets from and to pods. Each route is tested as far as its exit node.

The table names each problem with the nodes, the reason and what helps. It includes the problems in each node's status. \
The exit status is 1 if a path does not work, if packets are readable, or if an agent has an error or did not answer. Warnings, \
such as that of packet loss, do not change it. A node starts at most 20 tests per second.

Above 200 nodes, the default is a sample: each node tests its paths to about 15 others, and named nodes test those to each other and \
to 200 others.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave check
  weave check node3                     only the paths from and to node3
  weave check --all node3               the same without a sample
  kubectl -n kube-system exec ds/weave-net -- weave check";

#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(super) struct CheckArgs {
    /// Test only paths from or to these nodes, by host name or peer name [default: all]
    #[arg(value_name = "NODE")]
    pub nodes: Vec<String>,

    /// Test no sample above 200 nodes, but all paths. That takes 50 s per 1,000 nodes. Above 1,000, name
    /// nodes
    #[arg(long)]
    pub all: bool,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) fn check(
    agent: &AgentClient,
    args: &CheckArgs,
    ports: &'static Names,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let status = agent.status()?;
    ensure_admitted(&status)?;
    let chosen = chosen_nodes(&status, &args.nodes)?;
    let labels = nodes_to_test(&status, &chosen, terminal);
    let nodes: Vec<PeerName> = labels.keys().copied().collect();
    let coverage = if args.all { Coverage::AllPaths } else { Coverage::SampleIfLarge };
    let plan =
        CheckPlan::new(&nodes, chosen, coverage).map_err(|error| CommandError::usage(error.to_string()))?;

    let answers = ask_groups(agent, &plan, terminal);
    terminal.clear_progress();
    let answers = answers?;

    // The summary also shows the problems in the status of each node that has answered.
    let answered = answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(peer, _)| *peer);
    let asked = Vec::from_iter(answered.clone().filter(|&peer| plan.is_about(peer)));
    let mut routes = route_lookup::ask(agent, &status, answered.collect())?;
    for (&peer, states) in &mut routes {
        let is_exit_chosen = |exit: &ExitNode| exit.peer.is_some_and(|exit| plan.is_about(exit));
        states.retain(|state| plan.is_about(peer) || state.route.via.iter().any(is_exit_chosen));
    }
    routes.retain(|_, states| !states.is_empty());
    let summary = Summary {
        health: health::ask(agent, asked, terminal)?,
        routes,
        labels,
        answers,
        plan,
        is_locked: locked_membership(&status).is_some(),
        plaintext: status.router.plaintext_peers,
        ports,
        screen: terminal.screen(),
    };

    if args.output.json {
        terminal.print_json(&summary.to_json()?)?;
    } else {
        write!(terminal.out, "{summary}")?;
    }
    if summary.is_ok() { Ok(()) } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Refuses a check from a node that a locked mesh keeps waiting, such as a revoked one. Each test would fail,
/// and blame the other node.
fn ensure_admitted(status: &Status) -> CommandResult {
    let is_alone = !status.router.peers.iter().any(|peer| peer.reachable && peer.name != status.name);
    if is_alone && locked_membership(status).is_some() && !status.waiting_for.is_empty() {
        return Err(CommandError::failed(format!("cannot test any path: {}", status.waiting_for.join("; "))));
    }
    Ok(())
}

/// Resolves the names on the command line. Refuses a revoked node.
fn chosen_nodes(status: &Status, words: &[String]) -> CommandResult<BTreeSet<PeerName>> {
    let mut chosen = BTreeSet::new();
    for node in split_lists(status, words) {
        chosen.insert(resolve_running(status, &node)?);
    }
    if locked_membership(status).is_some()
        && let Some(peer) = chosen.iter().find(|peer| is_revoked(status, **peer))
    {
        return Err(CommandError::failed(format!("the node {peer} is revoked, so no path leads to it")));
    }
    Ok(chosen)
}

/// Returns the nodes with their labels. Leaves out those whose absence is normal, unless they are chosen, and
/// prints a note that names them.
fn nodes_to_test(
    status: &Status,
    chosen: &BTreeSet<PeerName>,
    terminal: &mut Terminal<'_>,
) -> BTreeMap<PeerName, String> {
    let mut names = host_names(status);
    let mut absent = Vec::new();
    for (peer, reason) in excused(status).into_iter().filter(|(peer, _)| !chosen.contains(peer)) {
        if let Some(name) = names.remove(&peer) {
            absent.push(format!("{name} ({reason})"));
        }
    }
    if !absent.is_empty() {
        terminal.print_notes([format!("absent, and not tested: {}", abridged(absent, MAX_NAMES))]);
    }
    unique_labels(names)
}
