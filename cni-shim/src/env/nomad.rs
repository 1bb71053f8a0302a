//! Derives the DNS names and the labels of an allocation of Nomad from its keys in CNI_ARGS.
//!
//! An *allocation* is Nomad's counterpart of a pod: one instance of a job's task group. Its ID is the
//! container ID of the CNI call.

use weave_proto::identity::{NOMAD_GROUP, NOMAD_JOB, NOMAD_NAMESPACE, nomad_workload};
use weave_proto::labels::MAX_VALUE_LEN;

use super::Environment;

/// Nomad shows this many characters of an allocation's ID.
const SHORT_ID_LEN: usize = 8;

/// Each run of a periodic or parameterized job has its own ID: that of the job, one of these, and a suffix.
const RUN_SEPARATORS: [&str; 2] = ["/periodic-", "/dispatch-"];

/// The job and the group of an allocation, shortened to the length of a label.
struct TaskGroup<'a> {
    job: &'a str,
    group: &'a str,
}

impl<'a> TaskGroup<'a> {
    /// Returns `None` if the runtime is not Nomad.
    fn read(environment: &'a Environment) -> Option<Self> {
        let mut job = environment.arg("NOMAD_JOB_ID")?;
        let group = environment.arg("NOMAD_GROUP_NAME")?;
        for separator in RUN_SEPARATORS {
            job = job.split_once(separator).map_or(job, |(parent, _)| parent);
        }
        Some(Self { job: shortened(job), group: shortened(group) })
    }
}

fn shortened(value: &str) -> &str {
    &value[..value.floor_char_boundary(MAX_VALUE_LEN)]
}

/// Returns the allocation's own name, and that of all allocations of its group. Empty for other runtimes.
pub(super) fn names(environment: &Environment) -> Vec<String> {
    let Some(TaskGroup { job, group }) = TaskGroup::read(environment) else { return Vec::new() };
    let workload = nomad_workload(job, group);
    let short_id: String = environment.key.container.chars().take(SHORT_ID_LEN).collect();
    vec![format!("{workload}-{short_id}"), workload]
}

/// Returns the labels for the allocation's namespace, job and group. Empty for other runtimes.
pub(super) fn labels(environment: &Environment) -> Vec<(String, String)> {
    let mut labels = Vec::new();
    if let Some(namespace) = environment.arg("NOMAD_NAMESPACE") {
        // Policies isolate by namespace. Shortening it like the other values could merge two namespaces.
        labels.push((NOMAD_NAMESPACE.to_owned(), namespace.to_owned()));
    }
    if let Some(TaskGroup { job, group }) = TaskGroup::read(environment) {
        labels.push((NOMAD_JOB.to_owned(), job.to_owned()));
        labels.push((NOMAD_GROUP.to_owned(), group.to_owned()));
    }
    labels
}
