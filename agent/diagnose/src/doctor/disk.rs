//! The check of `weave doctor` for the disk that has the agent's state.

use std::path::Path;

use rustix::fs::StatVfsMountFlags;

use super::{Finding, Node};

const CHECK: &str = "disk";

/// Free space that the agent's state needs: several times the largest store that was seen.
const MIN_FREE_BYTES: u64 = 32 * MIB;
const MIB: u64 = 1 << 20;

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let directory = &node.paths.data_dir;
    // The agent creates missing directories. If no part of a relative path exists, it creates them in the
    // working directory.
    let existing = directory.ancestors().find(|path| path.exists()).unwrap_or_else(|| Path::new("."));
    let state = match rustix::fs::statvfs(existing) {
        Ok(state) => state,
        Err(error) => {
            let text = format!("cannot examine the disk of {}: {error}", existing.display());
            return vec![Finding::from_error(CHECK, text)];
        }
    };

    let free = state.f_bavail * state.f_frsize;
    let megabytes = free / MIB;
    let text = format!("{megabytes} MiB are free for the agent's state in {}", directory.display());
    if state.f_flag.contains(StatVfsMountFlags::RDONLY) {
        let text =
            format!("the disk of {} is read-only, so no address can be given out", directory.display());
        let remedy = format!(
            "look for a fault of the disk in `dmesg`. If there is none, run `mount -o remount,rw \"$(findmnt -no TARGET -T '{}')\"`",
            existing.display()
        );
        return vec![Finding::problem(CHECK, text, remedy)];
    }
    if free < MIN_FREE_BYTES {
        let text = format!("only {text}. If it is full, no address can be given out");
        return vec![Finding::problem(CHECK, text, "delete files that are not needed")];
    }
    vec![Finding::ok(CHECK, text)]
}
