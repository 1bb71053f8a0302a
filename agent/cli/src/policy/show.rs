//! `weave policy show`: prints the policies of a locked mesh.

use weave_proto::local::members::MembersRequest;

use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

/// Prints the applied files as one stream of YAML.
pub(crate) fn show(agent: &AgentClient, terminal: &mut Terminal<'_>) -> CommandResult {
    let Some(bundle) = agent.policy_bundle(MembersRequest::ShowPolicies {})? else {
        return Err(CommandError::failed(
            "this node has no policies of `weave policy apply`: `weave status policy` shows those from other sources",
        ));
    };
    for (name, text) in &bundle.files {
        writeln!(terminal.out, "---\n# {name}\n{}", text.trim_end())?;
    }
    Ok(())
}
