//! `weave migrate`: shows how far a cluster has moved from Weave Net or Flannel, and prints the commands of a
//! step if it is safe.
//!
//! The cluster moves Node by Node. A Node is *switched* by a label: its new pods then use weave. The Node is
//! finished when it has no pod of the old network left. The agents may neither label nor drain Nodes, so the
//! operator runs the commands.

use clap::{Args, Subcommand};
use weave_proto::local::migration::{LABEL_KEY, MIGRATED, MigratingNode, MigrationStatus, OldNetworkKind};
use weave_proto::text::abridged;
use weave_settings::SKIP_MIGRATION;
use weave_status::render::{Table, clean_lines};

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::terminal::Terminal;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct MigrateArgs {
    /// A step other than the next one.
    #[command(subcommand)]
    pub step: Option<Step>,

    /// Print the Nodes as JSON
    #[arg(long)]
    pub json: bool,
}

/// A step of the migration.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(super) enum Step {
    /// Print the commands that give a Node's new pods the network of weave
    Switch {
        /// The Node
        node: String,
    },
    /// Print the commands that return a Node to the old network
    Back {
        /// The Node
        node: String,
    },
    /// Print the commands that remove the old network
    Finish,
}

pub(super) const ABOUT: &str = "\
Show how far the migration from Weave Net or Flannel is, and the commands of the next step. The agents must run in Kubernetes with \
--migrate-from. The command changes nothing. For a step that would cut pods off, it prints the reason and ends with the status 1.";

/// The most Nodes that a reason names.
const MAX_NAMES: usize = 5;

/// Why a step is not safe. `nodes` is an abridged list of names.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("there is no Node {0:?}")]
    UnknownNode(String),
    /// The agent has found this obstacle.
    #[error("{0}")]
    Obstacle(String),
    #[error("these Nodes still need the old network: {nodes}")]
    Unfinished { nodes: String },
    #[error(
        "correct the range in migrateFrom, because these Nodes have pods in neither {old_network} nor weave: \
         {nodes}"
    )]
    ForeignPods { old_network: String, nodes: String },
    #[error(
        "pods of weave cannot be reached from Nodes without a ready agent: {nodes}. Give a Node that never \
         gets one the label {LABEL_KEY}={SKIP_MIGRATION}"
    )]
    AgentsNotReady { nodes: String },
}

pub(super) fn run(agent: &AgentClient, args: &MigrateArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let status = agent.migration()?;
    if let Some(warning) = &status.warning {
        writeln!(terminal.err, "warning: {}", clean_lines(warning).trim_end())?;
    }
    let text = match &args.step {
        Some(step) => commands(&status, step).map_err(|refusal| CommandError::failed(refusal.to_string()))?,
        None if args.json => serde_json::to_string_pretty(&status)?,
        None => overview(&status),
    };
    Ok(writeln!(terminal.out, "{}", clean_lines(&text).trim_end())?)
}

fn overview(status: &MigrationStatus) -> String {
    let mut table = Table::default();
    table.row(["NODE", "AGENT", "SWITCHED", "OLD PODS", "NEW PODS"].map(str::to_owned));
    for node in &status.nodes {
        let agent = if node.is_ready { "ready" } else { "not ready" };
        let switched = if node.is_labelled { "yes" } else { "no" };
        let old_pods = node.old_pods.to_string();
        let new_pods = node.new_pods.to_string();
        table.row([node.name.as_str(), agent, switched, &old_pods, &new_pods].map(str::to_owned));
    }

    // Finish a Node that is switched already before the next one is switched.
    let unfinished = || status.nodes.iter().filter(|node| is_unfinished(node));
    let next_node = unfinished().find(|node| node.is_labelled).or_else(|| unfinished().next());
    let step = next_node.map_or(Step::Finish, |node| Step::Switch { node: node.name.clone() });
    let next = commands(status, &step).unwrap_or_else(|reason| format!("Wait: {reason}"));
    format!("From {} to weave\n\n{table}\n{next}", status.from)
}

const fn is_unfinished(node: &MigratingNode) -> bool {
    !node.is_labelled || node.old_pods > 0
}

/// Returns the commands of a step, or why it is not safe.
fn commands(status: &MigrationStatus, step: &Step) -> Result<String, Refusal> {
    match step {
        Step::Switch { node } => switch_commands(status, find_node(status, node)?),
        Step::Back { node } => {
            find_node(status, node)?;
            // For kubectl, a final hyphen removes the label.
            let commands = relabel_commands(node, &format!("{LABEL_KEY}-"));
            Ok(format!(
                "To return {node} to {}, run these commands, and then delete its pods of DaemonSets:\n{commands}",
                status.from
            ))
        }
        Step::Finish => {
            if let Some(nodes) = nodes_where(status, is_unfinished) {
                return Err(Refusal::Unfinished { nodes });
            }
            ensure_safe(status)?;
            Ok(finish_commands(status.from.kind).to_owned())
        }
    }
}

fn find_node<'a>(status: &'a MigrationStatus, name: &str) -> Result<&'a MigratingNode, Refusal> {
    status.nodes.iter().find(|node| node.name == name).ok_or_else(|| Refusal::UnknownNode(name.to_owned()))
}

/// Returns the next commands for a Node that is to use weave.
fn switch_commands(status: &MigrationStatus, node: &MigratingNode) -> Result<String, Refusal> {
    // An obstacle only keeps further Nodes from switching. One that has switched goes on, because the obstacle
    // ends with the last pod of the old network.
    if let Some(obstacle) = &status.obstacle
        && !node.is_labelled
    {
        return Err(Refusal::Obstacle(obstacle.clone()));
    }
    ensure_safe(status)?;

    let name = &node.name;
    if !is_unfinished(node) {
        Ok(format!("{name} has switched."))
    } else if node.is_labelled {
        Ok(format!(
            "Next, delete the pods of {name} that have an address of {}:\n  \
             kubectl get pods -A -o wide --field-selector spec.nodeName={name}",
            status.from
        ))
    } else {
        let commands = relabel_commands(name, &format!("{LABEL_KEY}={MIGRATED}"));
        Ok(format!("Next, switch {name}:\n{commands}"))
    }
}

/// Returns the reason if a step forward would cut pods off.
fn ensure_safe(status: &MigrationStatus) -> Result<(), Refusal> {
    if let Some(nodes) = nodes_where(status, |node| node.other_pods > 0) {
        return Err(Refusal::ForeignPods { old_network: status.from.to_string(), nodes });
    }
    if let Some(nodes) = nodes_where(status, |node| !node.is_ready) {
        return Err(Refusal::AgentsNotReady { nodes });
    }
    Ok(())
}

/// Lists the first Nodes that meet a condition. `None` if no Node does.
fn nodes_where(status: &MigrationStatus, condition: fn(&MigratingNode) -> bool) -> Option<String> {
    let names: Vec<_> =
        status.nodes.iter().filter(|node| condition(node)).map(|node| node.name.as_str()).collect();
    if names.is_empty() { None } else { Some(abridged(names, MAX_NAMES)) }
}

fn relabel_commands(node: &str, label: &str) -> String {
    format!(
        "  kubectl drain {node} --ignore-daemonsets --delete-emptydir-data\n  \
         kubectl label --overwrite node {node} {label}\n  \
         kubectl uncordon {node}"
    )
}

const fn finish_commands(kind: OldNetworkKind) -> &'static str {
    match kind {
        OldNetworkKind::WeaveNet => {
            "Next, remove Weave Net. After that, no Node can go back:
  1. kubectl -n kube-system delete daemonset weave-net
  2. In each pod of weave-net2, run `weave reset --weave-net`.
  3. In the chart's values, replace migrateFrom by `secondNames: true`."
        }
        OldNetworkKind::Flannel => {
            "Next, remove Flannel. After that, no Node can go back:
  1. Delete Flannel's DaemonSet.
  2. On each node, remove its file from /etc/cni/net.d, and its devices cni0 and flannel.1.
  3. In the chart's values, remove migrateFrom."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unswitched(old_pods: usize) -> MigratingNode {
        MigratingNode { is_ready: true, old_pods, ..MigratingNode::default() }
    }

    fn switched(old_pods: usize) -> MigratingNode {
        MigratingNode { is_labelled: true, ..unswitched(old_pods) }
    }

    fn not_ready(node: MigratingNode) -> MigratingNode {
        MigratingNode { is_ready: false, ..node }
    }

    /// Returns a cluster with these Nodes, and names them n0, n1 and so on.
    fn cluster(nodes: impl IntoIterator<Item = MigratingNode>) -> MigrationStatus {
        let named = |(number, node)| MigratingNode { name: format!("n{number}"), ..node };
        MigrationStatus {
            from: "weave-net".parse().unwrap(),
            nodes: nodes.into_iter().enumerate().map(named).collect(),
            obstacle: None,
            warning: None,
        }
    }

    #[test]
    fn next_step_follows_from_the_nodes() {
        for (nodes, next) in [
            (
                [unswitched(3), not_ready(unswitched(0))],
                "Wait: pods of weave cannot be reached from Nodes without a ready agent: n1",
            ),
            ([switched(0), unswitched(3)], "label --overwrite node n1 weave-net/migrated=true"),
            ([unswitched(3), switched(1)], "delete the pods of n1"),
            ([not_ready(unswitched(3)), switched(1)], "without a ready agent: n0"),
            ([switched(0), switched(0)], "remove Weave Net"),
        ] {
            let text = overview(&cluster(nodes));
            assert!(text.contains(next), "{text}");
        }
    }

    #[test]
    fn pods_outside_both_ranges_stop_the_migration() {
        for node in [unswitched(0), switched(0)] {
            let mut status = cluster(vec![node; 2]);
            status.nodes[1].other_pods = 1;
            let text = overview(&status);
            assert!(
                text.contains("Wait: correct the range in migrateFrom") && text.ends_with(": n1"),
                "{text}"
            );
        }
    }

    #[test]
    fn unsafe_steps_are_refused_and_going_back_is_not() {
        let status = cluster(vec![not_ready(switched(1)); 7]);
        let refusal = commands(&status, &Step::Finish).unwrap_err().to_string();
        assert_eq!(refusal, "these Nodes still need the old network: n0, n1, n2, n3, n4, 2 more");
        assert!(commands(&status, &Step::Switch { node: "other".to_owned() }).is_err());
        assert!(
            commands(&status, &Step::Back { node: "n1".to_owned() }).unwrap().contains("weave-net/migrated-")
        );
    }
}
