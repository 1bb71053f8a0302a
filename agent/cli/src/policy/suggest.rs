//! `weave policy suggest`: prints NetworkPolicies that allow the flows of a namespace, and tries them on the
//! flow log.

use std::collections::BTreeSet;

use weave_manifests::Manifests;
use weave_policy_advice::{Suggestion, Trial};
use weave_proto::local::control::PodSelection;
use weave_proto::text::{abridged, abridged_with};
use weave_settings::values::did_you_mean;

use super::args::SuggestArgs;
use super::observed::{Observations, ensure_safe, trial_text};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

/// The most policies that the last line names.
const MAX_NAMED_POLICIES: usize = 5;

/// Prints the policies to standard output, and the result of their trial to standard error.
pub(crate) fn suggest(agent: &AgentClient, args: &SuggestArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let namespace = &args.namespace;
    let Observations { report, whole_log, cluster } =
        Observations::request(agent, Some(namespace), args.since, terminal)?;
    let suggestion = weave_policy_advice::suggest(namespace, &report.flows, &cluster);
    if suggestion.policies.is_empty() {
        terminal.print_notes(report.warnings());
        let pods = agent.policies(PodSelection::ALL_WORKLOADS)?.cluster.pods;
        let offer = did_you_mean(namespace, pods.values().map(|pod| pod.namespace.as_str()));
        return Err(CommandError::usage(format!(
            "the namespace {namespace} has no pods, and the flow log names none{offer}"
        )));
    }

    // The trial reads the printed text, so it checks what the operator will apply.
    let text = suggestion.text(&report);
    let manifests = Manifests::parse("the suggestion", text.clone());
    if !manifests.errors.is_empty() {
        return Err(CommandError::failed(manifests.errors.join("\n")));
    }
    let mut trial = Trial::of_suggestion(&suggestion, &report, &cluster, &manifests.cluster);
    trial.try_older_flows(&whole_log.unwrap_or_default(), &cluster, &manifests.cluster);

    terminal.out.write_all(text.as_bytes())?;
    terminal.print_notes(&trial.notes);
    let summary = trial_text(&trial, &report, "These policies", terminal.error_screen());
    terminal.write_err(&format!("{summary}\n"));
    ensure_safe(&trial, &place_of_doubts(&suggestion, &trial))
}

/// Returns where the operator finds the reasons for the exit status.
fn place_of_doubts(suggestion: &Suggestion, trial: &Trial) -> String {
    if suggestion.doubts.is_empty() {
        return "the lines above".to_owned();
    }
    let marks: BTreeSet<_> = suggestion.doubts.iter().map(|doubt| doubt.mark).collect();
    let policies: BTreeSet<_> = suggestion.doubts.iter().map(|doubt| &doubt.policy).collect();
    let above = if trial.is_complete && trial.notes.is_empty() { "" } else { "the lines above, and " };
    let marks = abridged_with(" or ", &marks, marks.len());
    format!("{above}the rules marked {marks} in {}", abridged(policies, MAX_NAMED_POLICIES))
}
