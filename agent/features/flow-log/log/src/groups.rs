//! Finds the ends that can become one without changing what a policy must allow: outside hosts, and the runs
//! of a job.
//!
//! A *group* is one flow for all outside hosts with the same domain names, gateway, other end and port. A
//! *run* is a short-lived workload that differs from many others only in generated names and labels.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::end::{End, Workload};
use crate::flow::FlowKey;

/// Limits the listed addresses of one domain name, per source and port.
const MAX_NAMED_HOSTS: usize = 16;
/// Limits the listed hosts without a name, per workload and port.
const MAX_NAMELESS_HOSTS: usize = 64;
/// The same limits for a workload whose part of the log is full.
const MAX_NAMED_HOSTS_WHEN_FULL: usize = 1;
const MAX_NAMELESS_HOSTS_WHEN_FULL: usize = 16;
/// More ends than this with nearly the same name are taken for the runs of one job.
const MAX_RUNS: usize = 64;
/// A label or name with more values than this among these ends identifies a run.
const MAX_STABLE_VALUES: usize = 16;
/// The kinds of workloads whose names are the same in each run.
const STABLE_KINDS: [&str; 5] = ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Compose"];

/// Returns the key with [`End::Hosts`] in place of its outside host. `None` if it has none, or if its other
/// end is unknown.
pub(crate) fn host_group(key: &FlowKey) -> Option<FlowKey> {
    if key.is_remainder() {
        return None;
    }
    match as_hosts(&key.source) {
        Some(source) => Some(FlowKey { source, ..key.clone() }),
        None => Some(FlowKey { destination: as_hosts(&key.destination)?, ..key.clone() }),
    }
}

/// Returns the end for all hosts with the names, the gateway and the exit node of this one. `None` unless it is
/// an outside host.
fn as_hosts(end: &End) -> Option<Arc<End>> {
    let End::Outside { gateway, exit, .. } = end else { return None };
    let domains = end.domains().map(str::to_owned).collect();
    Some(Arc::new(End::Hosts { domains, gateway: gateway.clone(), exit: exit.clone() }))
}

/// Returns whether `key` is that of a single host of the group.
pub(crate) fn is_in_group(key: &FlowKey, group: &FlowKey) -> bool {
    // The first two comparisons save most allocations.
    key.port == group.port
        && key.destination.domains().eq(group.destination.domains())
        && host_group(key).as_ref() == Some(group)
}

/// Returns how many hosts of a group the log lists one by one.
pub(crate) fn max_hosts(group: &FlowKey) -> usize {
    if has_domain(group) { MAX_NAMED_HOSTS } else { MAX_NAMELESS_HOSTS }
}

/// Like [`max_hosts`], for a workload whose part of the log is full.
pub(crate) fn max_hosts_when_full(group: &FlowKey) -> usize {
    if has_domain(group) { MAX_NAMED_HOSTS_WHEN_FULL } else { MAX_NAMELESS_HOSTS_WHEN_FULL }
}

/// Only destinations have domain names, because these come from the DNS queries of the source.
fn has_domain(group: &FlowKey) -> bool {
    group.destination.domains().next().is_some()
}

/// Returns those of the ends that are runs of a job, each with the end that stands for all runs.
pub(crate) fn jobs_of_runs<'a>(ends: impl Iterator<Item = &'a Arc<End>>) -> BTreeMap<Arc<End>, Arc<End>> {
    let mut candidates = BTreeMap::<JobKey<'_>, Runs<'_>>::new();
    for end in ends {
        if let Some(run) = end.workload() {
            let key = JobKey { namespace: &run.namespace, kind: &run.kind, name_stem: name_stem(run) };
            candidates.entry(key).or_default().insert(end, run);
        }
    }

    let mut jobs = BTreeMap::new();
    for runs in candidates.values() {
        if runs.len() > MAX_RUNS {
            add_jobs(runs, &mut jobs);
        }
    }
    jobs.retain(|run, job| run != job);
    jobs
}

/// What all runs of one job have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct JobKey<'a> {
    namespace: &'a str,
    kind: &'a str,
    name_stem: &'a str,
}

/// The ends that may be runs of one job, each with its workload.
type Runs<'a> = BTreeMap<&'a Arc<End>, &'a Workload>;

/// Maps each run to an end without the name and the labels that identify that run.
fn add_jobs(runs: &Runs<'_>, jobs: &mut BTreeMap<Arc<End>, Arc<End>>) {
    let names: BTreeSet<_> = runs.values().map(|run| &run.name).collect();
    let mut values = BTreeMap::<_, BTreeSet<_>>::new();
    for (key, value) in runs.values().flat_map(|run| run.labels.iter()) {
        values.entry(key).or_default().insert(value);
    }

    for (&end, &run) in runs {
        let labels = run.labels.iter().filter(|(key, _)| values[key].len() <= MAX_STABLE_VALUES);
        let mut job = Workload { labels: labels.collect(), ..run.clone() };
        if names.len() > MAX_STABLE_VALUES {
            job.name = format!("{}-*", name_stem(run));
        }
        // No policy can be judged for a job that has lost all its labels.
        let has_labels = job.labels.iter().next().is_some();
        if job != *run && !has_labels {
            job.is_partial = true;
        }
        jobs.insert(Arc::clone(end), Arc::new(End::Workload(job)));
    }
}

/// Returns the name of a workload without a last part that may identify a run.
fn name_stem(Workload { name, kind, .. }: &Workload) -> &str {
    match name.rsplit_once('-') {
        Some((stem, _)) if !STABLE_KINDS.contains(&kind.as_str()) => stem,
        Some(_) | None => name,
    }
}
