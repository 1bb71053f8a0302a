//! `weave policy apply` and `weave policy show`: replace and print the policies of a locked mesh.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use weave_manifests::{Gap, Manifests};
use weave_os::text::{self, MAX_SETTINGS_MIB};
use weave_policy::{ClusterState, NodeNaming};
use weave_policy_advice::{Trial, openings};
use weave_proto::local::control::PodSelection;
use weave_proto::local::members::{MembersAnswer, MembersRequest};
use weave_proto::local::status::Status;
use weave_proto::peer::members::{MAX_POLICY_BYTES, MAX_POLICY_FILES, PolicyBundle};

use super::args::ApplyArgs;
use super::observed::{Observations, to_result, to_text};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult, Exit};
use crate::members::{Goal, Outcome, admin_status, report, wait_for_nodes};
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
    let (source, bundle) = match &args.folder {
        Some(folder) => {
            let mut bundle = pack(folder, terminal)?;
            super::bindings::add(&mut bundle, applied.as_ref(), &status)?;
            (folder.display().to_string(), bundle)
        }
        None => {
            let previous = request_bundle(agent, MembersRequest::PreviousPolicies {})?;
            ("the previous state of this node".to_owned(), previous.unwrap_or_default())
        }
    };
    if let Some((folder, applied)) = args.folder.as_ref().zip(applied.as_ref()) {
        refuse_emptied_files(folder, applied)?;
    }
    let is_new = applied.as_ref() != Some(&bundle);
    if args.dry_run && !is_new {
        terminal.print_line("Nothing would change: the mesh has these policies.")?;
        return Ok(Outcome::new(false, None).with("would_change", false));
    }
    // A file may have changed meanwhile, so the trial reads what the nodes will read.
    let manifests = without_errors(Manifests::parse_all(&bundle.files))?.cluster;
    if manifests.policies.is_empty() && !args.allow_empty {
        return Err(CommandError::usage(format!(
            "{source} has no policy: to remove all policies, add --allow-empty"
        )));
    }
    if args.dry_run {
        let mut outcome = Outcome::new(false, None).with("would_change", true);
        let comparison = compare(agent, &manifests, terminal)?;
        outcome.error = try_out(agent, args, &status, &comparison, terminal).err();
        return Ok(outcome.with("openings", comparison.opened));
    } else if is_new {
        let comparison = compare(agent, &manifests, terminal)?;
        try_out(agent, args, &status, &comparison, terminal)?;
        terminal.confirm("Replace the policies of all nodes?", args.yes)?;
    }
    let old = status.membership.as_ref().and_then(|mesh| mesh.policies.clone());
    let new = agent.change_members(MembersRequest::Policies { bundle: Some(bundle) })?.policies;
    let changes = Vec::from_iter(is_new.then(|| json!({ "key": "policies", "old": old, "new": new })));
    let rollout = wait_for_nodes(agent, &status, Goal::Applied, ROLLOUT_TIMEOUT, terminal)?;
    Ok(Outcome::new(is_new, Some(rollout)).with("changes", changes))
}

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
        let _ = writeln!(terminal.out, "open   {opening}");
    }
    Ok(Comparison { manifests, had_policies: !before.policies.is_empty(), opened })
}

/// Prints how the policies would treat observed flows. In a dry run, fails if they would break something.
fn try_out(
    agent: &AgentClient,
    args: &ApplyArgs,
    status: &Status,
    comparison: &Comparison<'_>,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let manifests = comparison.manifests;
    let refusal = || {
        CommandError::failed(
            "the policies would open what is named above, and --fail-on-opening forbids that",
        )
    };
    if args.fail_on_opening && !comparison.opened.is_empty() {
        return Err(refusal());
    }
    let isolates =
        !manifests.policies.is_empty() && super::isolation::report(agent, status, manifests, terminal)?;
    match Observations::request(agent, None, args.since, terminal) {
        Ok(Observations { mut report, whole_log, cluster }) => {
            if args.since.is_some() {
                report.flows = whole_log;
            }
            let trial = Trial::of_replacement(&report, &cluster, manifests);
            terminal.print_notes(&trial.notes);
            let text = to_text(&trial, &report, "These policies", terminal.screen());
            let _ = writeln!(terminal.out, "{text}");
            if args.fail_on_opening && !trial.replay.opened.is_empty() {
                return Err(refusal());
            } else if args.dry_run && isolates && !comparison.had_policies {
                return Err(CommandError::failed(
                    "the first policy would isolate the containers named above",
                ));
            } else if args.dry_run {
                return to_result(&trial, "the lines above");
            }
        }
        Err(error) if args.dry_run || error.exit() != Exit::NotReady => return Err(error),
        Err(error) => terminal.print_notes([format!("the flow log cannot say what would break: {error}")]),
    }
    Ok(())
}

fn without_errors(manifests: Manifests) -> CommandResult<Manifests> {
    if manifests.errors.is_empty() {
        Ok(manifests)
    } else {
        Err(CommandError::usage(manifests.errors.join("\n")))
    }
}

/// Checks the folder, and returns its files with policies or namespaces.
fn pack(folder: &Path, terminal: &mut Terminal<'_>) -> CommandResult<PolicyBundle> {
    let refuse = |path: &Path, reason: &str| CommandError::usage(format!("{}: {reason}", path.display()));
    if folder.exists() && !folder.is_dir() && !folder.is_file() {
        return Err(refuse(folder, "it is neither a file nor a folder"));
    }
    let manifests = Manifests::read_objects(&[folder.to_owned()]);
    terminal.print_notes(manifests.notes.iter().chain(&manifests.namespace_notes()));
    let manifests = without_errors(manifests)?;
    let base = if folder.is_dir() { folder } else { folder.parent().unwrap_or(folder) };
    let mut bundle = PolicyBundle::default();
    for file in BTreeSet::from_iter(manifests.policy_files.values().chain(manifests.namespace_files.values()))
    {
        if manifests.secret_files.contains(file) {
            return Err(refuse(file, "all nodes would get this file, so move its Secret into another one"));
        }
        let text =
            text::read_file(file, MAX_SETTINGS_MIB).map_err(|error| refuse(file, &error.to_string()))?;
        bundle.files.insert(file.strip_prefix(base).unwrap_or(file).display().to_string(), text);
    }
    if !bundle.is_valid() {
        let kib = MAX_POLICY_BYTES / 1024;
        let limits =
            format!("policies can have at most {kib} KiB in {MAX_POLICY_FILES} files with printable names");
        return Err(refuse(folder, &limits));
    }
    Ok(bundle)
}

/// Refuses an applied file that has lost its content, as after a failed download.
fn refuse_emptied_files(folder: &Path, applied: &PolicyBundle) -> CommandResult {
    let (_, gaps) = Manifests::read_with_gaps(folder, &BTreeSet::new());
    match applied
        .files
        .keys()
        .map(|name| folder.join(name))
        .find(|file| gaps.get(file) == Some(&Gap::NoManifest))
    {
        Some(file) => Err(CommandError::usage(format!(
            "{}: it has no manifest any more: write it again, or delete it to remove its policies",
            file.display()
        ))),
        None => Ok(()),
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
        // A closed pipe must not end the command with success before it has applied anything.
        let _ = writeln!(terminal.out, "{change:<7}{policy}");
    }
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
