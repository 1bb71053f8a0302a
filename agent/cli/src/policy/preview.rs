//! Finds what new policies would change, before the nodes get them.
//!
//! An *opening* is a connection that the applied policies deny, and the new ones allow. A *trial* replays the
//! flow log against the new policies, to find the connections that they would break.

mod lints;

use std::collections::BTreeSet;

use weave_policy::{ClusterState, NodeNaming};
use weave_policy_advice::{Trial, openings, policies_for_future_pods};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::Status;
use weave_settings::values::Since;

use self::lints::{notes_for_new_policies, policies_without_containers, selector_warning};
use super::isolation::MemberReports;
use super::observed::{Observations, ensure_safe, trial_text};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult, Exit};
use crate::members::PolicyWithoutContainers;
use crate::terminal::Terminal;

/// How new policies differ from the applied ones.
pub(crate) struct Comparison {
    manifests: ClusterState,
    before: ClusterState,
    /// The same cluster, with the policies and namespaces of `manifests`.
    after: ClusterState,
}

impl Comparison {
    /// Asks the agent for the containers and nodes. `applied` has the policies of the member list, which the agent
    /// may not enforce yet. Without them, those that it enforces count.
    pub(crate) fn request(
        agent: &AgentClient,
        applied: Option<ClusterState>,
        manifests: ClusterState,
    ) -> CommandResult<Self> {
        let enforced = agent.policies(PodSelection::ALL_WORKLOADS)?.cluster;
        let with_policies = |ClusterState { policies, namespaces, .. }| {
            let mut cluster = ClusterState { policies, namespaces, ..enforced.clone() };
            cluster.label_nodes(NodeNaming::Bound);
            cluster
        };
        let after = with_policies(manifests.clone());
        let before = applied.map_or_else(|| enforced.clone(), with_policies);
        Ok(Self { manifests, before, after })
    }

    /// Returns a line for each policy that differs.
    pub(crate) fn changes(&self) -> Vec<String> {
        let Self { before, after, .. } = self;
        let mut lines = Vec::new();
        for name in BTreeSet::from_iter(before.policies.keys().chain(after.policies.keys())) {
            let (change, policy) = match (before.policies.get(name), after.policies.get(name)) {
                (None, Some(new)) => ("add", new),
                (Some(old), None) => ("remove", old),
                (Some(old), Some(new)) if old != new => ("change", new),
                _ => continue,
            };
            lines.push(format!("{change:<7}{policy}"));
        }
        if lines.is_empty() {
            lines.push("change the files of the policies, but none of their rules".to_owned());
        }
        lines
    }

    pub(crate) fn notes(&self) -> BTreeSet<String> {
        notes_for_new_policies(&self.after)
    }

    /// Returns one sentence for each opening.
    pub(crate) fn openings(&self) -> BTreeSet<String> {
        openings(&self.before, &self.after).iter().map(ToString::to_string).collect()
    }

    /// Returns one sentence for each opening that only containers which do not run now may notice: a removed policy, or
    /// a rule for them.
    pub(crate) fn future_openings(&self) -> impl Iterator<Item = String> {
        let removed = self.before.policies.iter().filter(|(name, _)| !self.after.policies.contains_key(name));
        let widened = policies_for_future_pods(&self.before, &self.after).into_iter();
        let widened = widened.map(|policy| format!("{policy} admits more containers, which do not run now"));
        removed.map(|(_, policy)| format!("{policy} no longer applies")).chain(widened)
    }

    /// Warns of the new policies that select nothing, and returns them. This must come after all notes, where it
    /// is not overlooked.
    pub(crate) fn warn_of_empty_selectors(
        &self,
        terminal: &mut Terminal<'_>,
    ) -> Vec<PolicyWithoutContainers> {
        let found = policies_without_containers(&self.before, &self.after);
        for unmatched in &found {
            terminal.print_message(&format!("\n{}", selector_warning(unmatched)));
        }
        found
    }

    /// Tries the policies on the running containers and on the flow log, and prints the result.
    pub(crate) fn try_out(
        &self,
        agent: &AgentClient,
        status: &Status,
        since: Option<Since>,
        terminal: &mut Terminal<'_>,
    ) -> CommandResult<Effects> {
        let mut effects = Effects { isolates_unlabelled: false, trial: None, unanswered: Vec::new() };
        if !self.manifests.policies.is_empty() {
            let reports = MemberReports::request(agent, status)?;
            terminal.print_notes(reports.notes());
            terminal.print_notes(reports.second_networks(&self.after));
            // If the mesh has policies, these containers are isolated already.
            effects.isolates_unlabelled =
                reports.has_isolated_containers() && self.before.policies.is_empty();
        }

        let Observations { mut report, whole_log, cluster } =
            match Observations::request(agent, None, since, terminal) {
                Err(error) if error.exit() == Exit::NotReady => {
                    terminal.print_notes([format!("the flow log cannot say what would break: {error}")]);
                    return Ok(effects);
                }
                result => result?,
            };
        // Replay every logged flow, however old. `--since` only sets the period that the log must cover.
        if let Some(flows) = whole_log {
            report.flows = flows;
        }
        let trial = Trial::of_replacement(&report, &cluster, &self.manifests);
        terminal.print_notes(&trial.notes);
        terminal.print_interim(&trial_text(&trial, &report, "These policies", terminal.screen()));
        Ok(Effects { trial: Some(trial), unanswered: report.unanswered(), ..effects })
    }
}

/// What new policies would do to running containers.
pub(crate) struct Effects {
    /// Whether the first policy would come while some container's labels are unknown. A node cannot tell which
    /// policies select such a container, so it isolates the container as soon as any policy exists.
    isolates_unlabelled: bool,
    /// `None` if no node has sent its flow log.
    trial: Option<Trial>,
    /// The nodes whose flows were not tried.
    pub unanswered: Vec<String>,
}

impl Effects {
    /// Returns the flows of the log that would be denied, in the form of `weave policy check`.
    pub(crate) fn denied_flows(&self) -> Vec<String> {
        let flows = self.trial.iter().flat_map(|trial| trial.replay.denied.keys());
        flows.map(|flow| format!("{} => {} : {}", flow.source, flow.destination, flow.port_text())).collect()
    }

    pub(crate) const fn lacks_flows(&self) -> bool {
        self.trial.is_none() || !self.unanswered.is_empty()
    }

    /// Returns whether a denied flow of the log would pass.
    pub(crate) fn opens_flows(&self) -> bool {
        self.trial.as_ref().is_some_and(|trial| !trial.replay.opened.is_empty())
    }

    /// Returns an error if the policies would break something, or if that is uncertain.
    pub(crate) fn judge(&self) -> CommandResult {
        if self.isolates_unlabelled {
            return Err(CommandError::failed("the first policy would isolate the containers named above"));
        }
        let trial =
            self.trial.as_ref().ok_or_else(|| CommandError::not_ready("no node has sent its flow log"))?;
        ensure_safe(trial, "the lines above")
    }
}
