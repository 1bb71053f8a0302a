//! Checks that a lab has left nothing behind, and removes what killed runs have left.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::cgroup;
use crate::command;
use crate::ns;

/// Checks that the lab `tag` has no namespaces, links, processes, control groups or files.
///
/// # Errors
/// Returns an error that names what is left.
pub fn check(tag: &str, scratch: &Path, pids: &[u32]) -> Result<()> {
    let namespaces = ns::names(&format!("{tag}-"))?;
    ensure!(namespaces.is_empty(), "namespaces are left: {namespaces:?}");
    let links = command::succeed(command::line("ip -o link show"), "")?;
    ensure!(!links.contains(tag), "links are left in the machine's own namespace:\n{links}");
    let alive: Vec<_> = pids.iter().filter(|pid| is_own_child(**pid)).collect();
    ensure!(alive.is_empty(), "processes are left: {alive:?}");
    let groups = cgroup::starting_with(&format!("{tag}-"));
    ensure!(groups.is_empty(), "control groups are left: {groups:?}");
    ensure!(!scratch.exists(), "files are left: {}", scratch.display());
    Ok(())
}

/// Removes the namespaces, processes, control groups, disks and files of runs whose own process has ended.
pub fn sweep(prefix: &str, scratch: &Path) -> Result<()> {
    for name in ns::names(prefix)?.into_iter().filter(|name| is_orphan(prefix, name)) {
        remove(&name)?;
    }
    for group in cgroup::starting_with(prefix) {
        if group.file_name().and_then(OsStr::to_str).is_some_and(|name| is_orphan(prefix, name)) {
            let _ = cgroup::remove(&group);
        }
    }
    for entry in std::fs::read_dir(scratch).with_context(|| format!("reading {}", scratch.display()))? {
        let name = entry?.file_name();
        if name.to_str().is_some_and(|name| is_orphan(prefix, name)) {
            unmount_below(&scratch.join(&name))?;
            let _ = std::fs::remove_dir_all(scratch.join(name));
        }
    }
    Ok(())
}

/// Unmounts the disks in a lab's folder.
fn unmount_below(folder: &Path) -> Result<()> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").context("reading the mounts")?;
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    for point in points.filter(|point| Path::new(point).starts_with(folder)) {
        command::finish(command::words("umount", ["--lazy", point]), "")?;
    }
    Ok(())
}

/// Kills the processes in a lab's namespace, and deletes the namespace.
pub fn remove(name: &str) -> Result<()> {
    let processes = command::finish(command::line(&format!("ip netns pids {name}")), "")?;
    for pid in processes.stdout.lines().filter_map(|line| line.trim().parse().ok()) {
        if let Some(pid) = rustix::process::Pid::from_raw(pid) {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
    }
    let _ = ns::delete(name);
    Ok(())
}

/// Returns whether a name (`wv<pid in hex>-…`) belongs to a test process that has ended.
fn is_orphan(prefix: &str, name: &str) -> bool {
    name.strip_prefix(prefix)
        .and_then(|rest| rest.split_once('-'))
        .and_then(|(pid, _)| u32::from_str_radix(pid, 16).ok())
        .is_some_and(|pid| !is_alive(pid))
}

/// Returns whether a process runs and is a child of this one. The kernel may reuse the id of an ended agent within a
/// minute, for any other process or thread.
fn is_own_child(pid: u32) -> bool {
    let parent = format!("PPid:\t{}", std::process::id());
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().any(|line| line == parent) && is_alive(pid)
}

/// Returns whether a process runs. A zombie does not.
fn is_alive(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|stat| !stat.rsplit_once(')').is_some_and(|(_, rest)| rest.starts_with(" Z")))
}
