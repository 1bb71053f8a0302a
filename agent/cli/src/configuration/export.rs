//! `weave export`: writes the configuration of a locked mesh as the directory that `weave apply` reads.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use weave_manifests::{Manifests, has_manifest_extension, is_hidden, manifest_files};
use weave_proto::PeerName;
use weave_proto::local::configuration::Configuration;
use weave_proto::local::status::MembershipStatus;
use weave_proto::text::abridged;
use weave_settings::table::{Setting, Sharing};

use super::document::{self, FILE, PER_NODE, POLICIES, takes_list};
use super::names::{admitted_name, listed_peers};
use super::submit::{IN_KUBERNETES, Mesh};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::members::locked_status;
use crate::policy::bindings;
use crate::terminal::Terminal;

pub(crate) const LONG_ABOUT: &str = "\
Write the configuration of a locked mesh into a directory: its settings and routes as mesh.yaml, and its policies into policies/. \
The files contain no secret, so you can keep them in git. `weave apply` reads them. Any member can export them.";

const HEADER: &str =
    "# The settings and routes of the mesh. `weave apply` resets or removes those that are missing here.\n";
/// The files contain no secret.
const FILE_MODE: u32 = 0o644;
/// The most files that an error names.
const MAX_NAMED: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ExportArgs {
    /// The directory, which is created if it is missing
    #[arg(value_name = "DIR")]
    dir: PathBuf,

    /// Overwrite files that differ, and delete those with policies that the mesh lacks
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(agent: &AgentClient, args: &ExportArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let mesh = Mesh::read(agent, locked_status(agent, IN_KUBERNETES)?)?;
    let bundle = bindings::without(&mesh.applied_policies()?);
    if !bundle.is_valid() {
        return Err(agent.malformed("a file of the policies has an invalid path").into());
    }
    let folder = args.dir.join(POLICIES);
    let policies = bundle.files.into_iter().map(|(name, text)| (folder.join(readable_name(name)), text));
    let members = mesh.status.membership.as_deref().cloned().unwrap_or_default();
    let files = Files {
        dir: &args.dir,
        document: render(&members, &mesh.configuration),
        policies: policies.collect(),
    };

    let failed = |error| CommandError::failed(format!("cannot write to {}: {error}", args.dir.display()));
    let obsolete = files.obsolete().map_err(failed)?;
    if !obsolete.is_empty() && !args.force {
        return Err(CommandError::failed(format!(
            "nothing was written, because these files differ from the mesh: {}. To replace or delete them, add --force",
            abridged(obsolete.iter().map(|path| path.display()), MAX_NAMED)
        )));
    }
    files.write(&obsolete).map_err(failed)?;
    terminal.print_line(&format!("Wrote the configuration of the mesh to {}.", args.dir.display()))
}

/// Returns a name with which a file counts in a folder. `weave policy apply` takes a single file with any name.
fn readable_name(name: String) -> String {
    let path = Path::new(&name);
    let is_kustomization = path.file_stem().is_some_and(|stem| stem.eq_ignore_ascii_case("kustomization"));
    if has_manifest_extension(path) && !is_hidden(path) && !is_kustomization {
        return name;
    }
    format!("policies-{}.yaml", name.replace('/', "-"))
}

/// The content of an exported directory.
struct Files<'a> {
    dir: &'a Path,
    document: String,
    policies: BTreeMap<PathBuf, String>,
}

impl Files<'_> {
    /// Returns the existing files that must be replaced or deleted.
    fn obsolete(&self) -> io::Result<Vec<PathBuf>> {
        let file = self.dir.join(FILE);
        let mut obsolete = Vec::new();
        for (path, text) in [(&file, &self.document)].into_iter().chain(&self.policies) {
            if path.exists() && !(path.is_file() && fs::read(path)? == text.as_bytes()) {
                obsolete.push(path.clone());
            }
        }
        for path in manifest_files(&self.dir.join(POLICIES))? {
            if path.is_file() && !self.policies.contains_key(&path) {
                let found = Manifests::read_objects(std::slice::from_ref(&path));
                if !found.policy_files.is_empty() || !found.namespace_files.is_empty() {
                    obsolete.push(path);
                }
            }
        }
        Ok(obsolete)
    }

    /// Writes the files. [`FILE`] is missing until the end, so `weave apply` refuses an interrupted export.
    fn write(&self, obsolete: &[PathBuf]) -> io::Result<()> {
        let file = self.dir.join(FILE);
        fs::create_dir_all(self.dir.join(POLICIES))?;
        for path in [&file].into_iter().chain(obsolete) {
            weave_files::remove(path)?;
        }
        for (path, text) in self.policies.iter().filter(|(path, _)| !path.exists()) {
            fs::create_dir_all(path.parent().unwrap_or(self.dir))?;
            weave_files::replace(path, text.as_bytes(), FILE_MODE)?;
        }
        weave_files::replace(&file, self.document.as_bytes(), FILE_MODE)
    }
}

/// Returns the text of [`FILE`].
fn render(mesh: &MembershipStatus, configuration: &Configuration) -> String {
    let mut text = HEADER.to_owned();
    for setting in document::settings() {
        let value = match configuration.settings.get(setting.name) {
            Some(stored) => written_value(mesh, setting, stored),
            None => setting.protection.map(|_| PER_NODE.to_owned()),
        };
        text.extend(value.map(|value| format!("{}: {value}\n", setting.name)));
    }

    text += if configuration.routes.is_empty() { "routes: []\n" } else { "routes:\n" };
    for route in &configuration.routes {
        let via = list(route.via.iter().map(|exit| &exit.node));
        text += &format!("  - to: {}\n    via: {via}\n", scalar(&route.to.to_string()));
        if !route.from.is_empty() {
            text += &format!("    from: {}\n", list(&route.from));
        }
        if !route.except.is_empty() {
            text += &format!("    except: {}\n", list(&route.except));
        }
    }
    text
}

/// Returns a value in YAML. `None` if it has only invitations, which are no configuration.
fn written_value(mesh: &MembershipStatus, setting: &Setting, stored: &str) -> Option<String> {
    let Sharing::Members(keywords) = setting.sharing else {
        let is_switch_or_number = stored.parse::<bool>().is_ok() || stored.parse::<u16>().is_ok();
        return Some(if is_switch_or_number {
            stored.to_owned()
        } else if takes_list(setting) && stored != setting.default {
            list(stored.split(','))
        } else {
            scalar(stored)
        });
    };
    if keywords.contains(&stored) {
        return Some(stored.to_owned());
    }

    let peers: Vec<PeerName> = stored.split(',').filter_map(|item| item.parse().ok()).collect();
    let names = peers.iter().map(|&peer| match admitted_name(mesh, peer) {
        Some(name) if name == name.trim() && listed_peers(mesh, &[name], &peers, false) == Ok(vec![peer]) => {
            name.to_owned()
        }
        Some(_) | None => peer.to_string(),
    });
    if peers.is_empty() { None } else { Some(list(names)) }
}

fn list(items: impl IntoIterator<Item: ToString>) -> String {
    format!("[{}]", Vec::from_iter(items.into_iter().map(|item| scalar(&item.to_string()))).join(", "))
}

/// Returns a text in YAML. It has quotes unless all versions of YAML read it as that text.
fn scalar(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["null", "true", "false", "on", "off", "yes", "no", "y", "n"];
    let is_plain = text.chars().all(|letter| letter.is_ascii_alphanumeric() || "./-".contains(letter))
        && (text.starts_with(|letter: char| letter.is_ascii_alphabetic()) || text.contains('/'))
        && !KEYWORDS.iter().any(|keyword| text.eq_ignore_ascii_case(keyword));
    if is_plain { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}
