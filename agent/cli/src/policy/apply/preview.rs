//! Shows what new policies would change, before `weave policy apply` gives them to the nodes.
//!
//! An *opening* is a connection that the applied policies deny, and the new ones allow. A *trial* replays the
//! flow log against the new policies, to find the connections that they would break.

use std::collections::BTreeSet;

use weave_policy::{ClusterState, NodeNaming};
use weave_policy_advice::{Trial, openings};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::Status;

use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult, Exit};
use crate::policy::args::ApplyArgs;
use crate::policy::isolation::MemberReports;
use crate::policy::observed::{Observations, ensure_safe, trial_text};
use crate::terminal::Terminal;

/// How new policies differ from the applied ones.
pub(super) struct Comparison<'a> {
    manifests: &'a ClusterState,
    had_policies: bool,
    /// One sentence for each opening.
    pub(super) opened: Vec<String>,
}

/// Prints what the policies would change and open.
pub(super) fn compare<'a>(
    agent: &AgentClient,
    manifests: &'a ClusterState,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Comparison<'a>> {
    let before = agent.policies(PodSelection::ALL_WORKLOADS)?.cluster;
    print_changes(&before, manifests, terminal);

    let mut after = ClusterState {
        policies: manifests.policies.clone(),
        namespaces: manifests.namespaces.clone(),
        ..before.clone()
    };
    after.label_nodes(NodeNaming::Bound);
    terminal.print_notes(crate::policy_references::notes_for_new_policies(&after));

    let mut opened = Vec::from_iter(openings(&before, &after).iter().map(ToString::to_string));
    opened.sort();
    opened.dedup();
    for opening in &opened {
        terminal.print_interim(&format!("open   {opening}"));
    }
    Ok(Comparison { manifests, had_policies: !before.policies.is_empty(), opened })
}

/// What new policies would do to running containers.
pub(super) struct Effects {
    /// Whether any policy isolates some containers, because their labels are unknown.
    isolates_unlabelled: bool,
    /// `None` if no node has sent its flow log.
    trial: Option<Trial>,
}

impl Effects {
    /// Returns an error if the policies would break something, or if that is uncertain.
    pub(super) fn ensure_harmless(&self, comparison: &Comparison<'_>) -> CommandResult {
        let Some(trial) = &self.trial else {
            return Err(CommandError::not_ready("no node has sent its flow log"));
        };
        if self.isolates_unlabelled && !comparison.had_policies {
            return Err(CommandError::failed("the first policy would isolate the containers named above"));
        }
        ensure_safe(trial, "the lines above")
    }
}

/// Prints how the policies would treat containers and observed flows. Fails if an older agent would read them
/// as allowing more, or with `--fail-on-opening` if they would open something.
pub(super) fn print_and_check_effects(
    agent: &AgentClient,
    args: &ApplyArgs,
    status: &Status,
    comparison: &Comparison<'_>,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Effects> {
    const OPENS: &str = "the policies would open what is named above, and --fail-on-opening forbids that";
    if args.fail_on_opening && !comparison.opened.is_empty() {
        return Err(CommandError::failed(OPENS));
    }
    let manifests = comparison.manifests;
    let isolates_unlabelled = if manifests.policies.is_empty() {
        false
    } else {
        let reports = MemberReports::request(agent, status)?;
        terminal.print_notes(reports.check_versions(manifests)?);
        terminal.print_notes(reports.notes());
        reports.has_isolated_containers()
    };

    let trial = replay_flows(agent, args, manifests, terminal)?;
    let opens_flows = trial.as_ref().is_some_and(|trial| !trial.replay.opened.is_empty());
    if args.fail_on_opening && opens_flows {
        return Err(CommandError::failed(OPENS));
    }
    Ok(Effects { isolates_unlabelled, trial })
}

/// Tries the policies on the flow log, and prints the result. `None` if no node has sent its log. That is an
/// error only in a dry run.
fn replay_flows(
    agent: &AgentClient,
    args: &ApplyArgs,
    manifests: &ClusterState,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Option<Trial>> {
    let Observations { mut report, whole_log, cluster } =
        match Observations::request(agent, None, args.since, terminal) {
            Ok(observations) => observations,
            Err(error) if args.dry_run || error.exit() != Exit::NotReady => return Err(error),
            Err(error) => {
                terminal.print_notes([format!("the flow log cannot say what would break: {error}")]);
                return Ok(None);
            }
        };
    // `--since` only excuses earlier periods that the log has missed. Flows of any age are replayed.
    if let Some(flows) = whole_log {
        report.flows = flows;
    }

    let trial = Trial::of_replacement(&report, &cluster, manifests);
    terminal.print_notes(&trial.notes);
    let text = trial_text(&trial, &report, "These policies", terminal.screen());
    terminal.print_interim(&text);
    Ok(Some(trial))
}

fn print_changes(before: &ClusterState, after: &ClusterState, terminal: &mut Terminal<'_>) {
    for name in BTreeSet::from_iter(before.policies.keys().chain(after.policies.keys())) {
        let (change, policy) = match (before.policies.get(name), after.policies.get(name)) {
            (None, Some(new)) => ("add", new),
            (Some(old), None) => ("remove", old),
            (Some(old), Some(new)) if old != new => ("change", new),
            _ => continue,
        };
        terminal.print_interim(&format!("{change:<7}{policy}"));
    }
}
