//! The backend for this machine. For `weave reset`, it removes the agent's kernel objects and files, or those
//! of Weave Net.

use std::path::Path;
use std::{fs, io};

use rustix::thread::{CapabilitySet, capabilities};
use weave_diagnose::doctor;
use weave_diagnose::weave_net::{self, Leftover, WeaveNetPaths};
use weave_kernel::KernelError;
use weave_node::net;
use weave_proto::Names;
use weave_settings::sources::Invocation;
use weave_state_files::data_dir;

use super::backend::{Backend, LeftoverAction, ResetItem, ResetOutcome, ResetPaths};
use crate::service_settings::ServiceSettings;

/// Runs the agent until it is stopped.
pub type Launch = fn(Invocation) -> anyhow::Result<()>;
/// Checks whether the agent could run. Returns its warnings.
pub type Check = fn(Invocation) -> anyhow::Result<Vec<String>>;

pub(super) struct LocalBackend {
    pub(super) launch: Launch,
    pub(super) check: Check,
}

impl Backend for LocalBackend {
    fn service_settings(&self) -> ServiceSettings {
        ServiceSettings::read()
    }

    fn is_privileged(&self) -> bool {
        // If the capabilities are unknown, the kernel decides when the command tries.
        capabilities(None).ok().is_none_or(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN))
    }

    fn launch(&self, invocation: Invocation) -> anyhow::Result<()> {
        (self.launch)(invocation)
    }

    fn check(&self, invocation: Invocation) -> anyhow::Result<Vec<String>> {
        (self.check)(invocation)
    }

    fn reset(&self, paths: &ResetPaths) -> Vec<ResetItem> {
        reset(paths)
    }

    fn attached_containers(&self) -> Result<usize, KernelError> {
        Ok(weave_cni_server::running_pods::running_pods()?.len())
    }

    fn handle_leftovers(&self, paths: &WeaveNetPaths, action: LeftoverAction) -> io::Result<Vec<ResetItem>> {
        let found = weave_net::find(paths)?;
        Ok(match action {
            LeftoverAction::List => list_leftovers(&found),
            LeftoverAction::Remove => remove_leftovers(found),
        })
    }

    fn has_only_docker(&self) -> bool {
        doctor::has_only_docker(Path::new("/"))
    }

    fn try_shim(&self, names: &Names, bin_dir: &Path) -> Result<(), Box<dyn std::error::Error>> {
        Ok(weave_cni_server::conflist::try_shim(names, bin_dir)?)
    }

    fn examine(&self, node: &doctor::Node) -> Vec<doctor::Finding> {
        doctor::examine(node)
    }
}

/// Removes everything, also after failures. Returns the outcome for each object.
fn reset(paths: &ResetPaths) -> Vec<ResetItem> {
    let mut items = reset_kernel(paths.names);
    items.extend(reset_host_dns(paths));
    let failure = paths.run_dir.join(crate::last_failure::FILE);
    items.push(ResetItem::remove_file(&failure));
    items.extend(remove_stores(&paths.data_dir));
    items.extend(remove_state_files(&paths.data_dir));
    items
}

fn remove_stores(dir: &Path) -> Vec<ResetItem> {
    let files = match weave_store::files(dir) {
        Ok(files) => files,
        Err(error) => return vec![ResetItem::of_file(format!("stores in {}", dir.display()), Err(error))],
    };

    let mut items = Vec::new();
    for file in files {
        items.push(ResetItem::of_file(format!("store {}", file.display()), fs::remove_file(&file)));
    }
    items
}

/// Removes the agent's other entries of the data directory. Files of other programs stay.
fn remove_state_files(dir: &Path) -> Vec<ResetItem> {
    let entries = match data_dir::own_entries(dir) {
        Ok(entries) => entries,
        Err(error) => return vec![ResetItem::of_file(format!("files in {}", dir.display()), Err(error))],
    };

    let mut items = Vec::new();
    for path in entries {
        let (what, removed) = if path.is_dir() {
            ("directory", fs::remove_dir_all(&path))
        } else {
            ("file", fs::remove_file(&path))
        };
        items.push(ResetItem::of_file(format!("{what} {}", path.display()), removed));
    }
    items
}

fn list_leftovers(found: &[Leftover]) -> Vec<ResetItem> {
    found
        .iter()
        .map(|leftover| ResetItem { what: leftover.to_string(), outcome: Ok(ResetOutcome::Kept) })
        .collect()
}

fn remove_leftovers(found: Vec<Leftover>) -> Vec<ResetItem> {
    let mut items = Vec::new();
    for (leftover, result) in weave_net::remove(found) {
        let outcome = match result {
            Ok(()) => Ok(ResetOutcome::Removed),
            Err(error) => Err(error.into()),
        };
        items.push(ResetItem { what: leftover.to_string(), outcome });
    }
    items
}

/// Undoes `--host-dns`. systemd-resolved forgets the routing domain together with its device.
fn reset_host_dns(paths: &ResetPaths) -> [ResetItem; 2] {
    let outcome = match weave_dns::set_resolv_conf_entry(weave_dns::EntryChange::Remove) {
        Ok(true) => Ok(ResetOutcome::Removed),
        Ok(false) => Ok(ResetOutcome::Absent),
        Err(error) => Err(error.into()),
    };
    let marker = paths.run_dir.join(weave_dns::ROUTING_MARKER);
    [
        ResetItem { what: format!("the agent's entry in {}", weave_dns::RESOLV_CONF), outcome },
        ResetItem::of_file("the routing domain in systemd-resolved", fs::remove_file(marker)),
    ]
}

fn reset_kernel(names: &Names) -> Vec<ResetItem> {
    let report = match net::reset::reset(names) {
        Ok(report) => report,
        Err(error) => return vec![kernel_failure(error)],
    };

    let mut items = Vec::new();
    for what in report.removed {
        items.push(ResetItem { what, outcome: Ok(ResetOutcome::Removed) });
    }
    items.extend(report.errors.into_iter().map(kernel_failure));
    items
}

fn kernel_failure(error: KernelError) -> ResetItem {
    ResetItem { what: "kernel state".to_owned(), outcome: Err(error.into()) }
}
