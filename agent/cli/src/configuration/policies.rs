//! `weave policy apply`: replaces the policies of a locked mesh.

use std::path::Path;

use weave_proto::local::configuration::{Edit, PolicyEdit};
use weave_proto::local::members::MembersRequest;

use super::submit::{Mesh, Scope};
use crate::client::AgentClient;
use crate::error::CommandResult;
use crate::members::{admin_status, report};
use crate::policy::bindings::{self, UsedNames};
use crate::policy::{ApplyArgs, bundle};
use crate::terminal::Terminal;

/// Shows what the folder's policies would change and deny, asks, and gives them to all nodes.
pub(crate) fn replace_policies(
    agent: &AgentClient,
    args: &ApplyArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    report(args.change.output, terminal, |terminal| {
        let mesh = Mesh::read(agent, admin_status(agent, "use `kubectl apply -f FOLDER`", terminal)?)?;
        let applied = agent.policy_bundle(MembersRequest::ShowPolicies {})?;
        let (new, source) = match &args.folder {
            Some(folder) => {
                let mut new = bundle::pack(folder, terminal)?;
                bindings::add(&mut new, applied.as_ref(), &mesh.status, UsedNames::Rebind)?;
                if let Some(applied) = &applied {
                    let was_applied =
                        |file: &Path| applied.files.keys().any(|name| folder.join(name) == file);
                    bundle::refuse_empty_files(folder, was_applied)?;
                }
                (new, folder.display().to_string())
            }
            None => {
                let previous = agent.policy_bundle(MembersRequest::PreviousPolicies {})?;
                (previous.unwrap_or_default(), "the previous state of this node".to_owned())
            }
        };
        if !args.change.dry_run || applied.as_ref() != Some(&new) {
            bundle::check(&new, &source, args.review.allow_empty)?;
        }

        let edit = Edit { policies: Some(PolicyEdit::Replace(new)), ..mesh.edit() };
        mesh.submit(edit, &args.change, Scope::Policies(&args.review), terminal)?.finish(terminal)
    })
}
