//! Finds the ends that can become one without changing what a policy must allow: outside hosts, and the runs of a job.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::end::{End, Workload};
use crate::flow::FlowKey;

/// Limits the listed addresses of one domain name, per source and port.
const MAX_NAMED_HOSTS: usize = 16;
/// Limits the listed hosts without a name, per workload and port.
const MAX_NAMELESS_HOSTS: usize = 64;
/// More ends than this with nearly the same name are taken for the runs of one job.
const MAX_RUNS: usize = 64;
/// A label or name with more values than this among these ends identifies a run.
const MAX_STABLE_VALUES: usize = 16;
/// The kinds of workloads whose names are the same in each run.
const STABLE_KINDS: [&str; 5] = ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Compose"];

/// Returns the key with [`End::Hosts`] in place of its outside host. `None` if it has none, or has no other end.
pub(crate) fn host_group(key: &FlowKey) -> Option<FlowKey> {
    let hosts = |end: &End| {
        let End::Outside { gateway, .. } = end else { return None };
        Some(Arc::new(End::Hosts {
            domains: end.domains().map(str::to_owned).collect(),
            gateway: gateway.clone(),
        }))
    };
    if key.is_remainder() {
        return None;
    }
    match hosts(&key.source) {
        Some(source) => Some(FlowKey { source, ..key.clone() }),
        None => Some(FlowKey { destination: hosts(&key.destination)?, ..key.clone() }),
    }
}

/// Returns whether `key` is that of a single host of the group.
pub(crate) fn is_in_group(key: &FlowKey, group: &FlowKey) -> bool {
    // The first two comparisons save most allocations.
    key.port == group.port
        && key.destination.domains().eq(group.destination.domains())
        && host_group(key).as_ref() == Some(group)
}

/// Returns how many hosts of a group the log lists one by one.
pub(crate) fn max_hosts(group: &FlowKey, lacks_room: bool) -> usize {
    let has_name = group.destination.domains().next().is_some();
    match (has_name, lacks_room) {
        (true, false) => MAX_NAMED_HOSTS,
        (true, true) => 1,
        (false, false) => MAX_NAMELESS_HOSTS,
        (false, true) => MAX_NAMED_HOSTS,
    }
}

/// Returns those of the ends that are runs of a job, each with the end that stands for all runs.
pub(crate) fn jobs_of_runs<'a>(ends: impl Iterator<Item = &'a Arc<End>>) -> BTreeMap<Arc<End>, Arc<End>> {
    let mut families = BTreeMap::<_, BTreeMap<&Arc<End>, &Workload>>::new();
    for end in ends {
        if let Some(run) = end.workload() {
            families.entry((&run.namespace, &run.kind, name_stem(run))).or_default().insert(end, run);
        }
    }
    let mut jobs = BTreeMap::new();
    for runs in families.into_values().filter(|runs| runs.len() > MAX_RUNS) {
        let names: BTreeSet<_> = runs.values().map(|run| &run.name).collect();
        let mut values = BTreeMap::<_, BTreeSet<_>>::new();
        for (key, value) in runs.values().flat_map(|run| run.labels.iter()) {
            values.entry(key).or_default().insert(value);
        }
        for (&end, &run) in &runs {
            let labels = run.labels.iter().filter(|(key, _)| values[key].len() <= MAX_STABLE_VALUES);
            let mut job = Workload { labels: labels.collect(), ..run.clone() };
            if names.len() > MAX_STABLE_VALUES {
                job.name = format!("{}-*", name_stem(run));
            }
            job.is_partial |= job != *run && job.labels.iter().next().is_none();
            jobs.insert(Arc::clone(end), Arc::new(End::Workload(job)));
        }
    }
    jobs.retain(|run, job| run != job);
    jobs
}

/// Returns the name of a workload without a last part that may identify a run.
fn name_stem(Workload { name, kind, .. }: &Workload) -> &str {
    match name.rsplit_once('-') {
        Some((stem, _)) if !STABLE_KINDS.contains(&kind.as_str()) => stem,
        Some(_) | None => name,
    }
}
