//! `weave policy apply` and `weave policy show`: replace and print the policies of a locked mesh.

mod lints;
mod preview;

use std::time::Duration;

use weave_manifests::Manifests;
use weave_policy::ClusterState;
use weave_proto::local::members::MembersRequest;
use weave_proto::local::status::Status;
use weave_proto::peer::members::PolicyBundle;

use self::preview::{Comparison, run_common_checks};
use super::args::ApplyArgs;
use super::bundle::{pack, refuse_emptied_files, without_errors};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::members::{Change, Details, Goal, Outcome, admin_status, report, wait_for_nodes};
use crate::terminal::Terminal;

/// How long the command waits for the nodes. They normally need less than a second.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(30);

/// Shows what the folder's policies would change and deny, asks, and gives them to all nodes.
pub(crate) fn apply(agent: &AgentClient, args: &ApplyArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    report(args.output, terminal, |terminal| replace(agent, args, terminal))
}

fn replace(agent: &AgentClient, args: &ApplyArgs, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    let status = admin_status(agent, "use `kubectl apply -f FOLDER`", terminal)?;
    let applied = agent.policy_bundle(MembersRequest::ShowPolicies {})?;
    let bundle = choose_bundle(agent, args, applied.as_ref(), &status, terminal)?;
    let is_new = applied.as_ref() != Some(&bundle);
    if args.dry_run {
        return if is_new {
            dry_run(agent, args, &status, &bundle, terminal)
        } else {
            empty_dry_run(terminal)
        };
    }

    let manifests = parse_bundle(&bundle, args)?;
    let mut selects_nothing = Vec::new();
    if is_new {
        let comparison = Comparison::request(agent, &manifests)?;
        comparison.print(terminal);
        let checked = run_common_checks(agent, args, &status, &comparison, terminal);
        comparison.print_warnings(terminal);
        checked?;
        terminal.confirm("Replace the policies of all nodes?", args.yes)?;
        selects_nothing = comparison.selects_nothing;
    }

    // An unchanged bundle is sent, too, and the outcome says which nodes enforce it.
    let change = send_bundle(agent, &status, bundle)?;
    let changes = if is_new { vec![change] } else { Vec::new() };
    let rollout = wait_for_nodes(agent, &status, Goal::Applied, ROLLOUT_TIMEOUT, terminal)?;
    Ok(Outcome::changed_if(is_new)
        .with_rollout(rollout)
        .with_details(Details::Policies { changes, selects_nothing }))
}

/// Prints what new policies would change. The outcome has an error if they would break something.
fn dry_run(
    agent: &AgentClient,
    args: &ApplyArgs,
    status: &Status,
    bundle: &PolicyBundle,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let manifests = parse_bundle(bundle, args)?;
    let comparison = Comparison::request(agent, &manifests)?;
    comparison.print(terminal);
    let verdict = run_common_checks(agent, args, status, &comparison, terminal)
        .and_then(|effects| effects.judge_dry_run(&comparison));
    comparison.print_warnings(terminal);

    let Comparison { opened, selects_nothing, .. } = comparison;
    let details = Details::DryRun { openings: Some(opened), selects_nothing, would_change: true };
    let mut outcome = Outcome::unchanged().with_details(details);
    outcome.error = verdict.err();
    Ok(outcome)
}

/// Ends a dry run for policies that the mesh has already.
fn empty_dry_run(terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    terminal.print_line("Nothing would change: the mesh has these policies.")?;
    let details = Details::DryRun { openings: None, selects_nothing: Vec::new(), would_change: false };
    Ok(Outcome::unchanged().with_details(details))
}

/// Returns the files of the folder, or with `--previous` those from before the last change.
fn choose_bundle(
    agent: &AgentClient,
    args: &ApplyArgs,
    applied: Option<&PolicyBundle>,
    status: &Status,
    terminal: &mut Terminal<'_>,
) -> CommandResult<PolicyBundle> {
    let Some(folder) = &args.folder else {
        // Without previous files, the bundle is empty. `parse_bundle` accepts that only with --allow-empty.
        return Ok(agent.policy_bundle(MembersRequest::PreviousPolicies {})?.unwrap_or_default());
    };
    let mut bundle = pack(folder, terminal)?;
    super::bindings::add(&mut bundle, applied, status)?;
    if let Some(applied) = applied {
        refuse_emptied_files(folder, applied)?;
    }
    Ok(bundle)
}

/// Returns the objects as the nodes will read them. The folder may have changed since it was packed.
fn parse_bundle(bundle: &PolicyBundle, args: &ApplyArgs) -> CommandResult<ClusterState> {
    let manifests = without_errors(Manifests::parse_all(&bundle.files))?.cluster;
    if !manifests.policies.is_empty() || args.allow_empty {
        return Ok(manifests);
    }
    let source = match &args.folder {
        Some(folder) => folder.display().to_string(),
        None => "the previous state of this node".to_owned(),
    };
    Err(CommandError::usage(format!("{source} has no policy: to remove all policies, add --allow-empty")))
}

/// Gives the bundle to the agent, which passes it on to all nodes. `status` is from before the change.
fn send_bundle(agent: &AgentClient, status: &Status, bundle: PolicyBundle) -> CommandResult<Change> {
    let old = status.membership.as_ref().and_then(|mesh| mesh.policies.clone());
    let new = agent.change_members(MembersRequest::Policies { bundle: Some(bundle) })?.policies;
    Ok(Change { key: "policies", old, new })
}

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
