//! Sums up whether policies are safe to apply. The result becomes the exit status of the commands.
//!
//! A *note* only informs the operator. A *doubt* is a note that also rules out [`Outcome::Safe`].

use std::collections::BTreeSet;

use weave_flow_log::{Flow, FlowReport};
use weave_policy::{ClusterState, NodeNaming, Policy};

use crate::blind_spots;
use crate::cluster::{Cluster, has_rules};
use crate::host_network::host_network_notes;
use crate::replay::{FlowName, Replay, replay};
use crate::risks::{Transition, doubts_about_policy, examples};
use crate::suggest::{Mark, Suggestion};
use crate::unmatched::unmatched_policies;

/// What applying the policies would mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The flows of the log stay allowed, and no check expects a rollout, a new run, a moved pod or a new
    /// node to change that.
    Safe,
    /// A flow of the log would be denied.
    Denies,
    /// Suggested policies would allow more than the log has.
    Widened,
    /// The log has a gap, or a rule may not last.
    Uncertain,
}

/// The result of trying policies on the flow log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    /// What the policies would do to the flows of the log.
    pub replay: Replay,
    /// What the operator should know, one sentence each. The doubts in the text of a suggestion are not
    /// repeated.
    pub notes: Vec<String>,
    /// Whether the log has all flows that the policies could deny, with both ends.
    pub is_complete: bool,
    /// The most serious doubt about the policies.
    doubt: Option<Mark>,
}

impl Trial {
    /// Tries the operator's manifests.
    pub fn of_manifests(report: &FlowReport, cluster: &Cluster, manifests: &ClusterState) -> Self {
        let after = cluster.with_manifests(manifests);
        let mut trial = Self::of_change(report, Transition { before: cluster, after: &after }, manifests);
        // This is no doubt: such a policy denies nothing, and may be meant for a future workload.
        trial.notes.extend(blind_spots::policies_without_pods(&report.flows, &after, manifests));
        trial
    }

    /// Tries manifests whose policies and namespaces replace all present ones. Their other objects have no
    /// effect. The notes leave out the [`unmatched_policies`], of which the caller warns.
    pub fn of_replacement(report: &FlowReport, cluster: &Cluster, manifests: &ClusterState) -> Self {
        let mut after = cluster.clone();
        after.state.policies.clone_from(&manifests.policies);
        after.state.namespaces.clone_from(&manifests.namespaces);
        // One of the new namespaces binds host names to nodes, so the labels of nodes may change too.
        after.state.label_nodes(NodeNaming::Bound);
        let mut trial = Self::of_change(report, Transition { before: cluster, after: &after }, manifests);

        let mut others = manifests.clone();
        for unmatched in unmatched_policies(&cluster.state, &after.state) {
            others.policies.remove(&unmatched.policy.object_name());
        }
        trial.notes.extend(blind_spots::policies_without_pods(&report.flows, &after, &others));
        trial
    }

    /// Tries manifests that the operator has written. Unlike suggested ones, their rules may not last.
    fn of_change(report: &FlowReport, transition: Transition<'_>, manifests: &ClusterState) -> Self {
        let Transition { before, after } = transition;
        let mut trial = Self::new(report, transition, manifests);
        trial.add_doubts(blind_spots::replaced_policies(&report.flows, after, manifests));
        trial.add_doubts(transition.doubts_about_flows(&report.flows));
        for policy in manifests.policies.values() {
            trial.add_doubts(doubts_about_policy(policy, before));
        }

        trial.notes.extend(host_network_notes(manifests.policies.values(), &after.state));
        trial
    }

    /// Tries a suggestion. `parsed` has the policies as they were read from its text.
    pub fn of_suggestion(
        suggestion: &Suggestion,
        report: &FlowReport,
        cluster: &Cluster,
        parsed: &ClusterState,
    ) -> Self {
        let after = cluster.with_manifests(parsed);
        let mut trial = Self::new(report, Transition { before: cluster, after: &after }, parsed);
        for doubt in &suggestion.doubts {
            trial.raise_doubt(doubt.mark);
        }

        let remaining = cluster.policies().filter(|policy| {
            policy.namespace == suggestion.namespace && !parsed.policies.contains_key(&policy.object_name())
        });
        for policy in remaining.filter(|policy| has_rules(policy)) {
            trial.add_remaining_policy(policy);
        }
        trial.note_separated_flows(&report.flows, cluster);
        trial
    }

    /// Notes the flows that only their networks deny. A suggestion has no rules for denied flows.
    fn note_separated_flows(&mut self, flows: &[Flow], cluster: &Cluster) {
        let denied = flows.iter().filter(|flow| flow.key.denied_by.is_some());
        let separated = denied.filter(|flow| cluster.decide(flow).separations().next().is_some());
        let names: BTreeSet<FlowName> = separated.map(FlowName::from).collect();
        if !names.is_empty() {
            self.notes.push(format!(
                "these flows get no rule, because their ends share no network: {}. `weave policy why` says what allows them",
                examples(names.iter())
            ));
        }
    }

    /// Notes a policy with rules that stays in force next to a suggestion.
    fn add_remaining_policy(&mut self, policy: &Policy) {
        self.notes.push(format!("{policy} stays in force, and may allow more"));
        // The log records domain names only while an FQDN policy is in force. Every suggestion with names
        // thus has such a policy next to it. That one counts as widening only if it also has ingress rules.
        let collects_names = policy.domains().next().is_some() && policy.ingress.iter().all(Vec::is_empty);
        if !collects_names {
            self.raise_doubt(Mark::Widened);
        }
    }

    /// Adds a doubt if the manifests would deny flows of `whole_log` that are older than the period of the
    /// trial.
    pub fn try_older_flows(&mut self, whole_log: &[Flow], cluster: &Cluster, manifests: &ClusterState) {
        let mut denied = replay(whole_log, cluster, &cluster.with_manifests(manifests)).denied;
        denied.retain(|name, _| !self.replay.denied.contains_key(name));
        if !denied.is_empty() {
            let doubt =
                format!("--since hides older flows that would be denied: {}", examples(denied.keys()));
            self.add_doubts([doubt]);
        }
    }

    /// Makes the checks that written and suggested policies have in common.
    fn new(report: &FlowReport, transition: Transition<'_>, manifests: &ClusterState) -> Self {
        let Transition { before, after } = transition;
        let replay = replay(&report.flows, before, after);
        let is_complete = report.is_complete() && replay.uncertain.is_empty();
        let mut trial = Self { replay, notes: report.warnings(), is_complete, doubt: None };
        trial.add_doubts(blind_spots::silent_namespaces(&report.flows, manifests));
        trial.add_doubts(blind_spots::multicast(before, manifests));
        trial.add_doubts(transition.doubt_about_late_replies(&report.flows));
        trial
    }

    fn add_doubts(&mut self, doubts: impl IntoIterator<Item = String>) {
        for doubt in doubts {
            self.notes.push(doubt);
            self.raise_doubt(Mark::Unsure);
        }
    }

    /// Records a doubt, unless a more serious one is known.
    fn raise_doubt(&mut self, mark: Mark) {
        self.doubt = self.doubt.max(Some(mark));
    }

    /// Returns the most serious finding.
    pub fn outcome(&self) -> Outcome {
        if !self.replay.denied.is_empty() {
            return Outcome::Denies;
        }
        match self.doubt {
            Some(Mark::Widened) => Outcome::Widened,
            None if self.is_complete => Outcome::Safe,
            Some(Mark::Unsure) | None => Outcome::Uncertain,
        }
    }
}
