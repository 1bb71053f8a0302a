//! Packs a directory of manifests into the bundle that `weave policy apply` gives to all nodes.

use std::collections::BTreeSet;
use std::path::Path;

use weave_manifests::{Gap, Manifests};
use weave_os::text::{self, MAX_SETTINGS_MIB};
use weave_proto::peer::members::{MAX_POLICY_BYTES, MAX_POLICY_FILES, PolicyBundle};

use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

/// Returns the manifests unchanged if they are valid. Otherwise fails with all their errors.
pub(super) fn without_errors(manifests: Manifests) -> CommandResult<Manifests> {
    if manifests.errors.is_empty() {
        Ok(manifests)
    } else {
        Err(CommandError::usage(manifests.errors.join("\n")))
    }
}

/// Checks the manifests, and returns the files with policies or namespaces. `folder` may also be one file.
pub(super) fn pack(folder: &Path, terminal: &mut Terminal<'_>) -> CommandResult<PolicyBundle> {
    // Each file is read twice, which a pipe does not allow. `read_objects` reports a missing path.
    if folder.exists() && !folder.is_dir() && !folder.is_file() {
        return Err(refuse(folder, "it is neither a file nor a folder"));
    }

    let manifests = Manifests::read_objects(&[folder.to_owned()]);
    terminal.print_notes(manifests.notes.iter().chain(&manifests.namespace_notes()));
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

/// Refuses an applied file that has lost its content, as after a failed download.
pub(super) fn refuse_emptied_files(folder: &Path, applied: &PolicyBundle) -> CommandResult {
    let (_, gaps) = Manifests::read_with_gaps(folder, &BTreeSet::new());
    for name in applied.files.keys() {
        let file = folder.join(name);
        if gaps.get(&file) == Some(&Gap::NoManifest) {
            let reason = "it has no manifest any more: write it again, or delete it to remove its policies";
            return Err(refuse(&file, reason));
        }
    }
    Ok(())
}

fn refuse(path: &Path, reason: &str) -> CommandError {
    CommandError::usage(format!("{}: {reason}", path.display()))
}
