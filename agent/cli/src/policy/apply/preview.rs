//! Shows what new policies would change, before `weave policy apply` gives them to the nodes.
//!
//! An *opening* is a connection that the applied policies deny, and the new ones allow. A *trial* replays the
//! flow log against the new policies, to find the connections that they would break.
//!
//! [`run_common_checks`] guards both a real apply and a dry run. Only a dry run also fails if the policies
//! might break connections: see [`Effects::judge_dry_run`]. A real apply prints the findings, and leaves the
//! decision to the operator.

use std::collections::BTreeSet;

use weave_policy::{ClusterState, NodeNaming};
use weave_policy_advice::{Trial, openings};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::Status;

use super::lints::{notes_for_new_policies, policies_without_containers, selector_warning};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult, Exit};
use crate::members::PolicyWithoutContainers;
use crate::policy::args::ApplyArgs;
use crate::policy::isolation::MemberReports;
use crate::policy::observed::{Observations, ensure_safe, trial_text};
use crate::terminal::Terminal;

/// How new policies differ from the applied ones.
pub(super) struct Comparison<'a> {
    manifests: &'a ClusterState,
    before: ClusterState,
    /// The same cluster, with the policies and namespaces of `manifests`.
    after: ClusterState,
    /// One sentence for each opening.
    pub(super) opened: Vec<String>,
    pub(super) selects_nothing: Vec<PolicyWithoutContainers>,
}

impl<'a> Comparison<'a> {
    /// Asks the agent for the applied policies, and compares `manifests` with them.
    pub(super) fn request(agent: &AgentClient, manifests: &'a ClusterState) -> CommandResult<Self> {
        let before = agent.policies(PodSelection::ALL_WORKLOADS)?.cluster;
        let mut after = ClusterState {
            policies: manifests.policies.clone(),
            namespaces: manifests.namespaces.clone(),
            ..before.clone()
        };
        after.label_nodes(NodeNaming::Bound);

        let mut opened = Vec::from_iter(openings(&before, &after).iter().map(ToString::to_string));
        opened.sort();
        opened.dedup();
        let selects_nothing = policies_without_containers(&before, &after);
        Ok(Self { manifests, before, after, opened, selects_nothing })
    }

    /// Prints what the policies would change and open.
    pub(super) fn print(&self, terminal: &mut Terminal<'_>) {
        print_changes(&self.before, self.manifests, terminal);
        terminal.print_notes(notes_for_new_policies(&self.after));
        for opening in &self.opened {
            terminal.print_interim(&format!("open   {opening}"));
        }
    }

    /// Warns of the new policies that select nothing. This comes after all notes, where it is not overlooked.
    pub(super) fn print_warnings(&self, terminal: &mut Terminal<'_>) {
        for unmatched in &self.selects_nothing {
            terminal.print_message(&format!("\n{}", selector_warning(unmatched)));
        }
    }
}

/// What new policies would do to running containers.
pub(super) struct Effects {
    /// Whether there would be a policy while some container's labels are unknown. A node cannot tell which
    /// policies select such a container, so it isolates the container as soon as any policy exists.
    isolates_unlabelled: bool,
    /// `None` if no node has sent its flow log.
    trial: Option<Trial>,
}

impl Effects {
    /// Returns an error if the policies would break something, or if that is uncertain.
    pub(super) fn judge_dry_run(&self, comparison: &Comparison<'_>) -> CommandResult {
        let Some(trial) = &self.trial else {
            return Err(CommandError::not_ready("no node has sent its flow log"));
        };
        // If the mesh has policies, these containers are isolated already.
        if self.isolates_unlabelled && comparison.before.policies.is_empty() {
            return Err(CommandError::failed("the first policy would isolate the containers named above"));
        }
        ensure_safe(trial, "the lines above")
    }
}

/// Runs the checks that guard both a real apply and a dry run. Each step prints its findings before the next
/// can fail, because the errors refer to those lines.
///
/// Fails if `--fail-on-opening` is set and there is an opening.
pub(super) fn run_common_checks(
    agent: &AgentClient,
    args: &ApplyArgs,
    status: &Status,
    comparison: &Comparison<'_>,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Effects> {
    judge_openings(args, comparison.opened.len())?;

    let manifests = comparison.manifests;
    let isolates_unlabelled = if manifests.policies.is_empty() {
        false
    } else {
        let reports = MemberReports::request(agent, status)?;
        terminal.print_notes(reports.notes());
        terminal.print_notes(reports.second_networks(&comparison.after));
        reports.has_isolated_containers()
    };

    let Some(Observations { mut report, whole_log, cluster }) = request_flows(agent, args, terminal)? else {
        return Ok(Effects { isolates_unlabelled, trial: None });
    };
    // Replay every logged flow, however old. `--since` only sets the period that the log must cover.
    if let Some(flows) = whole_log {
        report.flows = flows;
    }
    let trial = Trial::of_replacement(&report, &cluster, manifests);

    terminal.print_notes(&trial.notes);
    let text = trial_text(&trial, &report, "These policies", terminal.screen());
    terminal.print_interim(&text);

    judge_openings(args, trial.replay.opened.len())?;
    Ok(Effects { isolates_unlabelled, trial: Some(trial) })
}

/// Enforces `--fail-on-opening`.
fn judge_openings(args: &ApplyArgs, opening_count: usize) -> CommandResult {
    if args.fail_on_opening && opening_count > 0 {
        return Err(CommandError::failed(
            "the policies would open what is named above, and --fail-on-opening forbids that",
        ));
    }
    Ok(())
}

/// Asks the nodes for their flow logs. If none is ready, a dry run fails, while a real apply prints a note
/// and gets `None`.
fn request_flows(
    agent: &AgentClient,
    args: &ApplyArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Option<Observations>> {
    match Observations::request(agent, None, args.since, terminal) {
        Ok(observations) => Ok(Some(observations)),
        Err(error) if !args.dry_run && error.exit() == Exit::NotReady => {
            terminal.print_notes([format!("the flow log cannot say what would break: {error}")]);
            Ok(None)
        }
        Err(error) => Err(error),
    }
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
