//! Finds out whether the agent's systemd unit is installed, and whether it runs the agent.

use std::path::Path;

/// The folders in which operators and packages install units (systemd.unit(5)).
const UNIT_FOLDERS: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];

/// Like [`has_unit`], for the files below `root`.
pub fn has_unit_below(root: &Path) -> bool {
    let mut units = UNIT_FOLDERS.into_iter().map(|folder| root.join(format!(".{folder}/weave.service")));
    // A masked unit is a link to /dev/null.
    units.find(|unit| unit.exists()).is_some_and(|unit| unit.is_file())
}

/// Returns whether systemd runs the agent. It keeps this link while the unit is active.
pub(super) fn is_unit_active() -> bool {
    Path::new("/run/systemd/units/invocation:weave.service").is_symlink()
}

/// Returns whether the unit has started this process. systemd sets the variable for its `RuntimeDirectory`.
pub fn is_service() -> bool {
    std::env::var_os("RUNTIME_DIRECTORY").is_some()
}

/// Returns whether the agent's unit is installed, and not masked.
pub fn has_unit() -> bool {
    // Unit tests do not depend on the machine on which they run.
    !cfg!(any(test, feature = "testing")) && has_unit_below(Path::new("/"))
}
