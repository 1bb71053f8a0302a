//! `weave policy suggest`: prints NetworkPolicies that allow the flows of a namespace, and tries them on the flow log.

use weave_base::time::unix_time;
use weave_policy::ClusterState;
use weave_policy_advice::Cluster;

use super::args::SuggestArgs;
use super::observed::Observations;
use crate::cli::client::AgentClient;
use crate::cli::error::{CommandError, CommandResult};
use crate::cli::terminal::Terminal;
use crate::manifests::Manifests;

/// Prints the policies to standard output, and the result of their trial to standard error.
pub(in crate::cli) fn suggest(
    agent: &AgentClient,
    args: &SuggestArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let namespace = &args.namespace;
    let observations = Observations::request(agent, Some(namespace), terminal)?;
    let suggestion =
        weave_policy_advice::suggest(namespace, &observations.report.flows, &observations.cluster);
    if suggestion.policies.is_empty() {
        return Err(CommandError::usage(format!(
            "the namespace {namespace} has no pods, and the flow log names none"
        )));
    }
    // The trial reads the printed text, so it checks what the operator will apply.
    let text = suggestion.policies.join("---\n");
    let manifests = Manifests::parse("the suggestion", text.clone());
    if !manifests.errors.is_empty() {
        return Err(CommandError::failed(manifests.errors.join("\n")));
    }
    let trial = observations.try_manifests(&manifests.cluster);
    terminal.out.write_all(text.as_bytes())?;
    terminal.print_notes(&suggestion.notes);
    terminal.print_notes(remaining_policies(&observations.cluster, &manifests.cluster, namespace));
    terminal.print_notes(&trial.notes);
    let _ = writeln!(terminal.err, "{}", trial.to_text("These policies", unix_time()));
    if suggestion.is_widened {
        return Err(CommandError::failed(
            "the policies allow addresses that were not seen: review the lines marked WIDENED",
        ));
    }
    trial.result()
}

/// Returns a note for each policy of the namespace that the suggested ones do not replace.
fn remaining_policies(cluster: &Cluster, suggested: &ClusterState, namespace: &str) -> Vec<String> {
    let in_namespace = cluster.policies().filter(|policy| policy.namespace == namespace);
    let remaining = in_namespace.filter(|policy| !suggested.policies.contains_key(&policy.object_name()));
    remaining.map(|policy| format!("{policy} stays in force, and may allow more")).collect()
}
