//! Tells the names and labels that describe an application from those that describe one release, run or
//! replica of it.
//!
//! A *run* is one execution of a job or a pipeline. Its name and labels often have a generated part, so a
//! selector with them would miss the next run. All checks here are heuristics.

use weave_flow_log::{CONTAINER_NAME_LABEL, VARYING_VALUE, Workload, is_generated, may_be_random};
use weave_proto::identity::{COMPOSE_SERVICE, NOMAD_GROUP, NOMAD_JOB};

/// The keys that name an application or a part of it, the most common first.
const NAMING_KEYS: [&str; 18] = [
    "app.kubernetes.io/name",
    "app",
    "k8s-app",
    "name",
    "application",
    "service",
    "app.kubernetes.io/component",
    "component",
    "app.kubernetes.io/instance",
    "tier",
    "workflows.argoproj.io/cron-workflow",
    "workflows.argoproj.io/workflow-template",
    "tekton.dev/pipeline",
    "tekton.dev/pipelineTask",
    "tekton.dev/task",
    "sparkoperator.k8s.io/scheduled-app-name",
    "dag_id",
    "task_id",
];
/// These keys name a workload only if its name has their value. Otherwise they may change with a failover or
/// a release.
const AMBIGUOUS_KEYS: [&str; 2] = ["role", "release"];
/// The value of a key with one of these words changes with a release or a run.
const VOLATILE_WORDS: [&str; 10] =
    ["version", "revision", "chart", "hash", "checksum", "commit", "created", "digest", "job-name", "-uid"];
/// The shortest word in a name that Docker or podman generates.
const MIN_WORD_LEN: usize = 3;

/// The kinds of workloads, as far as they differ in how they are named.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WorkloadClass {
    /// A controller of Kubernetes that keeps its name.
    Controller,
    ComposeService,
    NomadJob,
    /// A container without a controller.
    Container,
    /// A pod without a controller.
    Pod,
    /// Any other object. It may be one of many runs or replicas.
    Other,
}

impl WorkloadClass {
    fn of(workload: &Workload) -> Self {
        match workload.kind.as_str() {
            "Deployment" | "StatefulSet" | "DaemonSet" | "CronJob" | "Rollout" => Self::Controller,
            "Compose" => Self::ComposeService,
            "Nomad" => Self::NomadJob,
            "Container" => Self::Container,
            "Pod" => Self::Pod,
            _ => Self::Other,
        }
    }
}

/// Returns whether the key is known to change its value with a release or a run.
pub(crate) fn is_volatile(key: &str) -> bool {
    let name = key.rsplit_once('/').map_or(key, |(_prefix, name)| name);
    VOLATILE_WORDS.iter().any(|word| name.contains(word))
}

/// Returns whether the workload keeps its name from one release or run to the next.
pub(crate) fn is_lasting(workload: &Workload) -> bool {
    matches!(WorkloadClass::of(workload), WorkloadClass::Controller | WorkloadClass::ComposeService)
}

/// Returns whether the workload is one pod or container without a controller.
pub(crate) fn is_single(workload: &Workload) -> bool {
    matches!(WorkloadClass::of(workload), WorkloadClass::Pod | WorkloadClass::Container)
}

/// Returns the labels that name a workload's application, the best first. Only these may appear in a
/// suggested selector.
pub(crate) fn naming_labels(workload: &Workload, is_running: bool) -> Vec<(&str, &str)> {
    let mut labels = candidate_labels(workload);
    labels.retain(|(_, value)| !is_value_of_one_run(workload, value));

    // Without labels, only its name selects a container. A stopped one with a generated name never returns.
    let may_return = !has_random_name(workload) && !is_numbered(&workload.name);
    if labels.is_empty() && workload.is_container() && (is_running || may_return) {
        labels.push((CONTAINER_NAME_LABEL, workload.name.as_str()));
    }
    labels
}

/// Returns the labels that usually name a workload of this kind, the best first.
fn candidate_labels(workload: &Workload) -> Vec<(&str, &str)> {
    match WorkloadClass::of(workload) {
        WorkloadClass::ComposeService => labels_with_keys(workload, &[COMPOSE_SERVICE]),
        WorkloadClass::NomadJob => {
            let mut labels = labels_with_keys(workload, &[NOMAD_JOB, NOMAD_GROUP]);
            // Each run of a periodic or dispatched job has an ID such as `backup/periodic-1798675200`.
            labels.retain(|(_, id)| !id.contains('/'));
            labels
        }
        WorkloadClass::Container => {
            let mut labels = labels_with_keys(workload, &NAMING_KEYS);
            // A container has the labels of its image, and some base images set `name`.
            labels.retain(|(key, _)| *key != "name");
            labels
        }
        WorkloadClass::Controller | WorkloadClass::Pod | WorkloadClass::Other => {
            let mut labels = labels_with_keys(workload, &NAMING_KEYS);
            labels.extend(workload.labels.iter().filter(|(key, value)| repeats_name(workload, key, value)));
            labels
        }
    }
}

fn labels_with_keys<'a>(workload: &'a Workload, keys: &[&'static str]) -> Vec<(&'a str, &'a str)> {
    keys.iter().filter_map(|&key| Some((key, workload.labels.get(key)?))).collect()
}

/// Returns whether a label with an unusual key names the workload.
fn repeats_name(workload: &Workload, key: &str, value: &str) -> bool {
    if NAMING_KEYS.contains(&key) || is_volatile(key) {
        return false;
    }

    let name = workload.name.as_str();
    let keeps_name = is_lasting(workload) || !is_numbered(name);
    let is_in_name = AMBIGUOUS_KEYS.contains(&key) && has_words(name, value);
    keeps_name && (value == name || is_in_name)
}

/// Returns whether `words` are whole parts of a hyphenated name, as `db` is in `shop-db-0` but not in
/// `mongodb`.
fn has_words(name: &str, words: &str) -> bool {
    format!("-{name}-").contains(&format!("-{words}-"))
}

/// Returns whether the next run or release probably has another value in this label.
fn is_value_of_one_run(workload: &Workload, value: &str) -> bool {
    if is_lasting(workload) || WorkloadClass::of(workload) == WorkloadClass::NomadJob {
        // The name of such a workload stays. So a part of it stays too, even if it looks generated.
        return value.split('-').any(|part| is_generated(part) && !workload.name.contains(part));
    }
    if value == VARYING_VALUE || value.split('-').any(is_generated) {
        return true;
    }
    value == workload.name && has_name_of_one_run(workload)
}

/// Returns whether an owner of pods, such as a Job, has a name like `backup-17` that its next run will lack.
fn has_name_of_one_run(workload: &Workload) -> bool {
    // If a label varies, the log has already cut the suffix of the run from the workload's name.
    let is_suffix_cut = workload.labels.iter().any(|(_, value)| value == VARYING_VALUE);
    !is_single(workload) && !is_suffix_cut && is_numbered(&workload.name)
}

/// Returns whether a container's name looks generated: an ID, or two words as in `eager_turing` from Docker
/// and podman.
pub(crate) fn has_random_name(workload: &Workload) -> bool {
    let is_word =
        |word: &str| word.len() >= MIN_WORD_LEN && word.chars().all(|letter| letter.is_ascii_lowercase());
    let is_two_words =
        workload.name.split_once('_').is_some_and(|(first, second)| is_word(first) && is_word(second));
    workload.is_container() && (is_two_words || workload.name.split('-').any(is_generated))
}

/// Returns whether a name has a number or a random suffix, as that of a run does.
fn is_numbered(name: &str) -> bool {
    name.split('-').skip(1).any(|part| part.parse::<u64>().is_ok() || is_run_suffix(part))
}

fn is_run_suffix(part: &str) -> bool {
    part == VARYING_VALUE || is_generated(part) || may_be_random(part)
}

/// Returns the name that a workload shares with its other runs: its own, up to the first generated part.
pub(crate) fn shared_name(workload: &Workload) -> &str {
    let name = workload.name.as_str();
    if is_lasting(workload) {
        return name;
    }

    let hyphens = name.match_indices('-').map(|(index, _)| index);
    for (hyphen, part) in hyphens.zip(name.split('-').skip(1)) {
        // Only Kubernetes generates suffixes without a digit.
        let is_word_of_container = workload.is_container() && part.chars().all(char::is_alphabetic);
        if is_run_suffix(part) && !is_word_of_container {
            return &name[..hyphen];
        }
    }
    name
}

/// Returns a workload's name with `*` in the place of each generated part, so that its runs share a line of
/// output. A lasting name stays as it is. So does a wholly generated one, of which only `*` would be left.
pub(crate) fn name_of_runs(workload: &Workload) -> String {
    if is_lasting(workload) || is_generated(&workload.name) {
        return workload.name.clone();
    }
    let parts = workload.name.split('-').map(|part| if is_generated(part) { VARYING_VALUE } else { part });
    parts.collect::<Vec<_>>().join("-")
}
