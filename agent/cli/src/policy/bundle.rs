//! Packs a directory of manifests into the bundle that `weave policy apply` gives to all nodes.

use std::collections::BTreeSet;
use std::path::Path;

use weave_manifests::{Gap, Manifests, manifest_files};
use weave_os::text::{self, MAX_SETTINGS_MIB};
use weave_proto::peer::members::{MAX_POLICY_BYTES, MAX_POLICY_FILES, PolicyBundle};
use weave_proto::text::abridged_with;

use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

/// The most MiB of manifests that are parsed for a bundle, which takes about a second. It exceeds
/// [`MAX_POLICY_BYTES`], because files without policies or namespaces stay out of the bundle.
const MAX_INPUT_MIB: u64 = 4;
/// The most errors or notes that a command prints. A faulty generator can repeat one for each of its objects.
const MAX_MESSAGES: usize = 50;

/// Returns the manifests unchanged if they are valid. Otherwise fails with their first errors.
pub(super) fn without_errors(manifests: Manifests) -> CommandResult<Manifests> {
    if manifests.errors.is_empty() {
        Ok(manifests)
    } else {
        Err(CommandError::usage(abridged_with("\n", &manifests.errors, MAX_MESSAGES)))
    }
}

/// Checks the manifests, and returns the files with policies or namespaces. `folder` may also be one file.
pub(crate) fn pack(folder: &Path, terminal: &mut Terminal<'_>) -> CommandResult<PolicyBundle> {
    // Each file is read twice, which a pipe does not allow. `read_objects` reports a missing path.
    if folder.exists() && !folder.is_dir() && !folder.is_file() {
        return Err(refuse(folder, "it is neither a file nor a folder"));
    }

    refuse_oversized_input(folder)?;

    let manifests = Manifests::read_objects(&[folder.to_owned()]);
    print_first_notes(&[manifests.notes.clone(), manifests.namespace_notes()].concat(), terminal);
    let manifests = without_errors(manifests)?;

    // The bundle has names relative to the folder. A single file keeps only its own name.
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

/// Reads a bundle as the nodes will, because its folder may have changed while it was packed. Refuses one without
/// policies, unless `allow_empty` is set. `source` names the bundle.
pub(crate) fn check(bundle: &PolicyBundle, source: &str, allow_empty: bool) -> CommandResult {
    let manifests = without_errors(Manifests::parse_all(&bundle.files))?;
    if allow_empty || !manifests.cluster.policies.is_empty() {
        return Ok(());
    }
    Err(CommandError::usage(format!("{source} has no policy: to remove all policies, add --allow-empty")))
}

/// Refuses too much input by the sizes of the files, before any is parsed.
fn refuse_oversized_input(folder: &Path) -> CommandResult {
    let files = manifest_files(folder).map_err(|error| refuse(folder, &error.to_string()))?;
    // The reader reports a file that is missing or unreadable.
    let bytes: u64 = files.iter().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
    if bytes <= MAX_INPUT_MIB << 20 {
        return Ok(());
    }
    let reason = format!(
        "its manifests exceed {MAX_INPUT_MIB} MiB, and policies have a limit of {} MiB: give only the files with \
         policies and namespaces",
        MAX_POLICY_BYTES >> 20
    );
    Err(refuse(folder, &reason))
}

fn print_first_notes(notes: &[String], terminal: &mut Terminal<'_>) {
    terminal.print_notes(notes.iter().take(MAX_MESSAGES));
    if notes.len() > MAX_MESSAGES {
        terminal.print_notes([format!("{} more notes are not shown", notes.len() - MAX_MESSAGES)]);
    }
}

/// Refuses a file that must have a manifest, but has lost its content, as after a failed download.
pub(crate) fn refuse_empty_files(folder: &Path, needs_manifest: impl Fn(&Path) -> bool) -> CommandResult {
    let (_, gaps) = Manifests::read_with_gaps(folder, &BTreeSet::new());
    match gaps.iter().find(|(file, gap)| **gap == Gap::NoManifest && needs_manifest(file)) {
        Some((file, _)) => Err(refuse(
            file,
            "it has no manifest any more: write it again, or delete it to remove its policies",
        )),
        None => Ok(()),
    }
}

fn refuse(path: &Path, reason: &str) -> CommandError {
    CommandError::usage(format!("{}: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use super::*;

    /// Packs files with these texts, and returns the error.
    fn refusal(texts: &[&str]) -> String {
        let dir = tempfile::tempdir().unwrap();
        for (index, text) in texts.iter().enumerate() {
            fs::write(dir.path().join(format!("{index}.yaml")), text).unwrap();
        }
        let (out, err) = (&mut io::sink(), &mut io::sink());
        let mut terminal = Terminal { out, err, is_err_terminal: false, is_interactive: false };
        pack(dir.path(), &mut terminal).unwrap_err().to_string()
    }

    #[test]
    fn oversized_input_is_refused_before_it_is_parsed() {
        let malformed = format!("]{}", " ".repeat(1 << 20));
        let error = refusal(&[malformed.as_str(); 4]);
        assert!(error.contains("exceed 4 MiB") && error.lines().count() == 1, "{error}");
    }

    #[test]
    fn only_the_first_errors_are_listed() {
        let error = refusal(&[&"---\n{kind: NetworkPolicy, metadata: {name: a}, spek: {}}\n".repeat(60)]);
        assert!(error.lines().count() == MAX_MESSAGES + 1 && error.ends_with("10 more"), "{error}");
    }
}
