//! Decides to which workload a pod belongs. All revisions and all runs of one controller are one workload.
//!
//! A pod names only its direct owner, and agents may not read that object. So the controller is recognised by the names that it
//! gives to its ReplicaSets, Jobs or other runs.

use std::borrow::Cow;
use std::ops::Range;

use weave_policy::{Labels, Pod};

/// The label with the name of a container that belongs to no service of Compose and no job of Nomad. The agent adds it.
pub const CONTAINER_NAME_LABEL: &str = "works.weave.name";
/// Stands in the log for a label's value that differs in each run. Kubernetes allows no such value.
pub const VARYING_VALUE: &str = "*";

/// The labels with the suffix of a ReplicaSet's name, and the kind of controller that sets each.
const TEMPLATE_HASHES: [(&str, &str); 2] =
    [("pod-template-hash", "Deployment"), ("rollouts-pod-template-hash", "Rollout")];
/// How the keys end whose values change with each rollout or run. With them, each run of a workload would be another end.
const VOLATILE_ENDINGS: [&str; 5] = [
    "pod-template-hash",
    "controller-revision-hash",
    "pod-template-generation",
    "controller-uid",
    "job-completion-index",
];
/// The labels with the name of a Job, which changes with each run of a CronJob.
const JOB_NAME_LABELS: [&str; 2] = ["job-name", "batch.kubernetes.io/job-name"];
/// The kinds of which each object is one run: of Kubernetes, Argo Workflows, Tekton and Spark.
const RUN_KINDS: [&str; 4] = ["Job", "Workflow", "TaskRun", "SparkApplication"];
const PIPELINE_RUN: &str = "tekton.dev/pipelineRun";
/// The labels that name one run of a Tekton pipeline.
const PIPELINE_RUN_LABELS: [&str; 3] =
    [PIPELINE_RUN, "tekton.dev/taskRun", "triggers.tekton.dev/triggers-eventid"];
/// Airflow's pods have no owner. Their names end in eight random characters, and their label `run_id` names the run.
const AIRFLOW_KIND: &str = "AirflowTask";
/// A CronJob appends the minutes since 1970 to the names of its Jobs. These are the years 2019 to 2046. A date such as
/// 20261231 is a smaller number.
const CRON_MINUTES: Range<u32> = 26_000_000..40_000_000;
/// The characters of the suffixes that Kubernetes generates, and the length of the shortest suffix.
const RANDOM_CHARACTERS: &str = "bcdfghjklmnpqrstvwxz2456789";
const MIN_SUFFIX_LEN: usize = 5;

/// Returns the name and kind of the object that the operator has created.
pub fn controller(pod: &Pod) -> (Cow<'_, str>, &str) {
    let (name, kind) = controller_by_owner(pod);
    (pipeline_task(pod).map_or(Cow::Borrowed(name), Cow::Owned), kind)
}

/// Returns `PIPELINE-TASK` for a pod of a Tekton pipeline. Its owner's name has a random part in the middle, and may be hashed.
fn pipeline_task(pod: &Pod) -> Option<String> {
    let run = pod.labels.get(PIPELINE_RUN).filter(|_| direct_owner(pod).1 == "TaskRun")?;
    // A pipeline that is written into its run has the name of that run.
    let pipeline = pod.labels.get("tekton.dev/pipeline").filter(|pipeline| *pipeline != run);
    let stem = split_run(run).map_or(run, |(stem, _)| stem);
    Some(format!("{}-{}", pipeline.unwrap_or(stem), pod.labels.get("tekton.dev/pipelineTask")?))
}

/// Splits the name of a PipelineRun before its generated suffix.
fn split_run(run: &str) -> Option<(&str, &str)> {
    run.rsplit_once('-').filter(|(_, suffix)| is_generated(suffix) || may_be_random(suffix))
}

fn controller_by_owner(pod: &Pod) -> (&str, &str) {
    let (owner, kind) = direct_owner(pod);
    let (stem, suffix) = owner.rsplit_once('-').unwrap_or((owner, ""));
    match kind {
        "ReplicaSet" => {
            let hash = TEMPLATE_HASHES.iter().find(|(key, _)| pod.labels.get(key) == Some(suffix));
            hash.map_or((owner, kind), |&(_, kind)| (stem, kind))
        }
        "Job" if suffix.parse::<u32>().is_ok_and(|minutes| CRON_MINUTES.contains(&minutes)) => {
            (stem, "CronJob")
        }
        "Pod" if suffix.len() == 8 && pod.labels.get("dag_id").is_some() => (stem, AIRFLOW_KIND),
        // The owner of a static pod is its Node.
        "Node" => (&pod.name, "Pod"),
        _ if RUN_KINDS.contains(&kind) && is_generated(suffix) => (stem, kind),
        _ => (owner, kind),
    }
}

fn direct_owner(pod: &Pod) -> (&str, &str) {
    pod.workload.trim_end_matches(']').rsplit_once('[').unwrap_or((&pod.name, "Pod"))
}

/// Returns whether a part of a name is a time, a hash or a random suffix. It must have a digit, because `pgsql` is a word.
pub fn is_generated(part: &str) -> bool {
    let is_hash = part.len() >= MIN_SUFFIX_LEN && part.chars().all(|it| it.is_ascii_hexdigit());
    (is_hash || may_be_random(part)) && part.contains(|it: char| it.is_ascii_digit())
}

/// Returns whether Kubernetes may have generated this part of a name.
pub fn may_be_random(part: &str) -> bool {
    part.len() >= MIN_SUFFIX_LEN && part.chars().all(|it| RANDOM_CHARACTERS.contains(it))
}

/// Returns the labels of a pod without those that tell its revision or run from the next one.
pub(crate) fn lasting_labels(pod: &Pod) -> Labels {
    let (name, kind) = controller_by_owner(pod);
    let suffix = direct_owner(pod).0.strip_prefix(name).and_then(|rest| rest.strip_prefix('-'));
    let run = suffix.filter(|_| RUN_KINDS.contains(&kind));
    let pipeline_run = pipeline_task(pod).and_then(|_| pod.labels.get(PIPELINE_RUN));
    let is_dropped = |key: &str| {
        VOLATILE_ENDINGS.iter().any(|ending| key.ends_with(ending))
            || (kind == "CronJob" && JOB_NAME_LABELS.contains(&key))
            // It repeats the workload's name.
            || (kind == "Container" && key == CONTAINER_NAME_LABEL)
    };
    let kept = pod.labels.iter().filter(|(key, _)| !is_dropped(key));
    kept.map(|(key, value)| {
        let is_uid = || key.to_ascii_lowercase().ends_with("uid");
        let names_pipeline_run = pipeline_run.is_some_and(|run| {
            PIPELINE_RUN_LABELS.contains(&key) || is_uid() || (value == run && split_run(run).is_some())
        });
        let names_run = names_pipeline_run
            || run.is_some_and(|run| value.contains(run) || is_uid())
            || (kind == AIRFLOW_KIND && key == "run_id");
        (key, if names_run { VARYING_VALUE } else { value })
    })
    .collect()
}
