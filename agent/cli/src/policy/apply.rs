//! `weave policy apply` and `weave policy show`: replace and print the policies of a locked mesh.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_manifests::Manifests;
use weave_policy::{ClusterState, NodeNaming};
use weave_policy_advice::{Trial, openings};
use weave_proto::local::control::PodSelection;
use weave_proto::local::members::{MembersAnswer, MembersRequest};
use weave_proto::local::status::Status;
use weave_proto::peer::members::PolicyBundle;

use super::args::ApplyArgs;
use super::bundle::{pack, refuse_emptied_files, without_errors};
use super::observed::{Observations, ensure_safe, trial_text};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult, Exit};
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
    let applied = request_bundle(agent, MembersRequest::ShowPolicies {})?;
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
    if is_new {
        let comparison = compare(agent, &manifests, terminal)?;
        try_out(agent, args, &status, &comparison, terminal)?;
        terminal.confirm("Replace the policies of all nodes?", args.yes)?;
    }
    roll_out(agent, &status, bundle, is_new, terminal)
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
    let comparison = compare(agent, &manifests, terminal)?;
    let verdict = try_out(agent, args, status, &comparison, terminal)
        .and_then(|effects| effects.ensure_harmless(&comparison));

    let details = Details::DryRun { openings: Some(comparison.opened), would_change: true };
    let mut outcome = Outcome::unchanged().with_details(details);
    outcome.error = verdict.err();
    Ok(outcome)
}

/// Ends a dry run for policies that the mesh has already.
fn empty_dry_run(terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    terminal.print_line("Nothing would change: the mesh has these policies.")?;
    Ok(Outcome::unchanged().with_details(Details::DryRun { openings: None, would_change: false }))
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
        return Ok(request_bundle(agent, MembersRequest::PreviousPolicies {})?.unwrap_or_default());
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

/// Gives the bundle to the agent, and waits until the nodes enforce it.
fn roll_out(
    agent: &AgentClient,
    status: &Status,
    bundle: PolicyBundle,
    is_new: bool,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    let old = status.membership.as_ref().and_then(|mesh| mesh.policies.clone());
    let new = agent.change_members(MembersRequest::Policies { bundle: Some(bundle) })?.policies;
    let changes = if is_new { vec![Change { key: "policies", old, new }] } else { Vec::new() };
    let rollout = wait_for_nodes(agent, status, Goal::Applied, ROLLOUT_TIMEOUT, terminal)?;
    Ok(Outcome::changed_if(is_new).with_rollout(rollout).with_details(Details::Changes { changes }))
}

/// Requests the present or the previous files. `None` if the agent sends none.
fn request_bundle(agent: &AgentClient, request: MembersRequest) -> CommandResult<Option<PolicyBundle>> {
    Ok(if let MembersAnswer::Policies(bundle) = agent.members(request)? { bundle } else { None })
}

/// How new policies differ from the applied ones.
struct Comparison<'a> {
    manifests: &'a ClusterState,
    had_policies: bool,
    /// One sentence for each opening.
    opened: Vec<String>,
}

/// Prints what the policies would change and open.
fn compare<'a>(
    agent: &AgentClient,
    manifests: &'a ClusterState,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Comparison<'a>> {
    let before = agent.policies(PodSelection::Workloads(Vec::new()))?.cluster;
    print_changes(&before, manifests, terminal);

    let mut after = ClusterState {
        policies: manifests.policies.clone(),
        namespaces: manifests.namespaces.clone(),
        ..before.clone()
    };
    after.label_nodes(NodeNaming::Bound);
    terminal.print_notes(crate::policy_references::notes_for_new_policies(&after));

    let opened = Vec::from_iter(openings(&before, &after).iter().map(ToString::to_string));
    for opening in &opened {
        print_preview(&format!("open   {opening}"), terminal);
    }
    Ok(Comparison { manifests, had_policies: !before.policies.is_empty(), opened })
}

/// What new policies would do to running containers.
struct Effects {
    /// Whether any policy isolates some containers, because their labels are unknown.
    isolates_unlabelled: bool,
    /// `None` if no node has sent its flow log.
    trial: Option<Trial>,
}

impl Effects {
    /// Returns an error if the policies would break something, or if that is uncertain.
    fn ensure_harmless(&self, comparison: &Comparison<'_>) -> CommandResult {
        let Some(trial) = &self.trial else { return Ok(()) };
        if self.isolates_unlabelled && !comparison.had_policies {
            return Err(CommandError::failed("the first policy would isolate the containers named above"));
        }
        ensure_safe(trial, "the lines above")
    }
}

/// Prints how the policies would treat containers and observed flows. With `--fail-on-opening`, fails if they
/// would open something.
fn try_out(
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
        super::isolation::report(agent, status, manifests, terminal)?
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
    // `--since` limits only the gaps. Older flows still count.
    if let Some(flows) = whole_log {
        report.flows = flows;
    }

    let trial = Trial::of_replacement(&report, &cluster, manifests);
    terminal.print_notes(&trial.notes);
    let text = trial_text(&trial, &report, "These policies", terminal.screen());
    print_preview(&text, terminal);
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
        print_preview(&format!("{change:<7}{policy}"), terminal);
    }
}

/// Prints a line before the change, and ignores errors. A closed pipe must not end the command with success
/// before it has applied anything.
fn print_preview(line: &str, terminal: &mut Terminal<'_>) {
    let _ = writeln!(terminal.out, "{line}");
}

/// Prints the applied files as one stream of YAML.
pub(crate) fn show(agent: &AgentClient, terminal: &mut Terminal<'_>) -> CommandResult {
    let Some(bundle) = request_bundle(agent, MembersRequest::ShowPolicies {})? else {
        return Err(CommandError::failed(
            "this node has no policies of `weave policy apply`: `weave status policy` shows those from other sources",
        ));
    };
    for (name, text) in &bundle.files {
        writeln!(terminal.out, "---\n# {name}\n{}", text.trim_end())?;
    }
    Ok(())
}
