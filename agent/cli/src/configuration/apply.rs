//! `weave apply`: gives a locked mesh the configuration in a directory.

use std::path::{Path, PathBuf};

use clap::Args;
use weave_manifests::has_manifest_extension;
use weave_os::text::{self, BOM, MAX_SETTINGS_MIB};
use weave_proto::local::configuration::{Edit, PolicyEdit, RouteEdit};
use weave_proto::peer::members::PolicyBundle;

use super::desired;
use super::document::{self, Document, DocumentError, FILE, POLICIES};
use super::submit::{IN_KUBERNETES, Mesh, Scope};
use crate::change_args::{ChangeArgs, ReviewArgs};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::members::{admin_status, report};
use crate::policy::bindings::{self, UsedNames};
use crate::policy::bundle;
use crate::terminal::Terminal;

pub(crate) const LONG_ABOUT: &str = "\
Give a locked mesh the configuration in a directory: the settings and routes in mesh.yaml, and the policies in policies/. \
`weave export` writes such a directory. Routes and policies that are not in it are removed, and omitted settings return to their \
safe defaults. Only the admin node can do that.

The command shows the difference, what it opens, which flows of the flow log it would deny or send another way, and which agents \
would restart. Then it asks. The change is made as a whole, and only if no other command has changed the mesh since the preview.

The exit status is 1 if a node cannot apply the change, and 4 if a connected node is late. That of a dry run is 0 if nothing would \
change, 1 if the policies would deny a flow of the log, 4 if a node has not sent its log for that test, and otherwise 7.";

pub(crate) const EXAMPLES: &str = "\
Examples:
  weave apply mesh/ --dry-run
  weave apply mesh/ --yes --fail-on-opening --message \"$(git log -1 --oneline)\"";

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ApplyArgs {
    /// The directory with mesh.yaml and policies/
    #[arg(value_name = "DIR")]
    dir: PathBuf,

    #[command(flatten)]
    review: ReviewArgs,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(crate) fn run(agent: &AgentClient, args: &ApplyArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    report(args.change.output, terminal, |terminal| {
        let mesh = Mesh::read(agent, admin_status(agent, IN_KUBERNETES, terminal)?)?;
        let edit = read_edit(&mesh, args, terminal)?;
        mesh.submit(edit, &args.change, Scope::Everything(&args.review), terminal)?.finish(terminal)
    })
}

/// Returns the edit that gives the mesh the directory's configuration. It names every part.
fn read_edit(mesh: &Mesh<'_>, args: &ApplyArgs, terminal: &mut Terminal<'_>) -> CommandResult<Edit> {
    let file = args.dir.join(FILE);
    let in_file = |error: DocumentError| CommandError::usage(format!("{}: {error}", file.display()));
    let document: Document = document::parse(&read_text(&args.dir)?).map_err(in_file)?;
    let members = mesh.status.membership.as_deref().cloned().unwrap_or_default();
    let settings = desired::settings(&document, &members, &mesh.configuration).map_err(in_file)?;
    let routes = desired::routes(&document, &members, &mesh.configuration).map_err(in_file)?;

    for route in &routes {
        terminal.print_notes(route.via.iter().filter(|exit| exit.peer.is_none()).map(|exit| {
            format!(
                "the exit node {} of the route to {route} is no longer a member: to use a new node with its name, write \
                 that node's peer name",
                exit.node
            )
        }));
    }
    terminal.print_notes(misplaced_files(&args.dir));
    let policies = read_policies(mesh, args, terminal)?;
    Ok(Edit { settings, routes: Some(RouteEdit::Replace(routes)), policies: Some(policies), ..mesh.edit() })
}

fn read_text(dir: &Path) -> CommandResult<String> {
    let file = dir.join(FILE);
    // Reading a named pipe could block.
    if !file.is_file() {
        return Err(CommandError::usage(format!(
            "{} is no directory with the file {FILE}: `weave export` writes one",
            dir.display()
        )));
    }
    text::read_file(&file, MAX_SETTINGS_MIB)
        .map_err(|error| CommandError::usage(format!("{}: {error}", file.display())))
}

/// Returns a note for each entry of the directory that looks like a part of the configuration, but is not read.
fn misplaced_files(dir: &Path) -> Vec<String> {
    let mut notes = Vec::new();
    for path in dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_similar = has_manifest_extension(&path) || name.to_lowercase().starts_with("polic");
        if is_similar && !name.starts_with('.') && ![FILE, POLICIES].contains(&&*name) {
            notes.push(format!("{}: skipped, because only {FILE} and {POLICIES}/ count", path.display()));
        }
    }
    notes.sort();
    notes
}

fn read_policies(
    mesh: &Mesh<'_>,
    args: &ApplyArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult<PolicyEdit> {
    let folder = args.dir.join(POLICIES);
    let mut new = PolicyBundle::default();
    // git keeps no empty folder. A link without a target is an error.
    if folder.symlink_metadata().is_ok() {
        new = bundle::pack(&folder, terminal)?;
        bundle::refuse_empty_files(&folder, has_manifest_extension)?;
    }

    let applied = mesh.applied_policies()?;
    if [&applied, &bindings::without(&applied)].into_iter().any(|old| texts(old) == texts(&new)) {
        return Ok(PolicyEdit::Keep);
    }
    bindings::add(&mut new, Some(&applied), &mesh.status, UsedNames::Keep)?;
    bundle::check(&new, &folder.display().to_string(), args.review.allow_empty)?;
    Ok(PolicyEdit::Replace(new))
}

/// Returns the content of the files. Their names and line ends, which a checkout can change, make no difference.
fn texts(bundle: &PolicyBundle) -> Vec<String> {
    let mut texts =
        Vec::from_iter(bundle.files.values().map(|text| text.trim_start_matches(BOM).replace("\r\n", "\n")));
    texts.sort();
    texts
}
