//! The check of `weave doctor` that passes on what the running agent reports itself.

use weave_proto::local::status;

use super::{AgentState, Finding, Node, or_ok};

const CHECK: &str = "agent";

/// Returns the problems that the agent reports itself, or why it reports none.
pub(super) fn check(node: &Node) -> Vec<Finding> {
    let status = match &node.agent {
        AgentState::Responding(status) => status,
        AgentState::Unresponsive { error } => {
            return vec![Finding::problem(
                CHECK,
                error,
                "read its log, and restart it. Pods keep their network",
            )];
        }
        AgentState::Failed { error } => {
            return vec![Finding::problem(CHECK, error, "remove this cause, and start the agent again")];
        }
        AgentState::NotRunning => {
            let text = "the agent is not running, so nothing is known about other nodes";
            let remedy = format!("start it with `{}`", weave_settings::advice::start_command());
            return vec![Finding::warning(CHECK, text, remedy)];
        }
    };

    let mut found = Vec::new();
    for problem in &status.problems {
        let text = match &problem.detail {
            Some(detail) => format!("{}: {detail}", problem.summary),
            None => problem.summary.clone(),
        };
        let finding = match problem.severity {
            status::Severity::Error => Finding::bare_problem(CHECK, text),
            status::Severity::Warning => Finding::bare_warning(CHECK, text),
        };
        found.push(Finding { remedy: problem.remedy.clone(), ..finding });
    }
    or_ok(found, CHECK, format!("it is ready and reports no problem ({})", status.version))
}
