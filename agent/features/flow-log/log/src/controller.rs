//! Decides to which workload a pod belongs. All revisions and all runs of one controller are one workload.
//!
//! A pod names only its direct owner, and agents may not read that object. So the controller is recognised by
//! the names that it gives to its ReplicaSets, Jobs or other runs.

use std::borrow::Cow;
use std::ops::Range;

use weave_policy::{Labels, Pod};

/// The label with the name of a container that belongs to no service of Compose and no job of Nomad. The
/// agent adds it.
pub const CONTAINER_NAME_LABEL: &str = "works.weave.name";
/// The kind of such a container's workload.
pub(crate) const CONTAINER_KIND: &str = "Container";
/// Stands in the log for a label's value that differs in each run. Kubernetes allows no such value.
pub const VARYING_VALUE: &str = "*";

/// The labels with the suffix of a ReplicaSet's name, and the kind of controller that sets each.
const TEMPLATE_HASHES: [(&str, &str); 2] =
    [("pod-template-hash", "Deployment"), ("rollouts-pod-template-hash", "Rollout")];
/// The endings of the keys of labels whose values change with each rollout or run. With these labels, the log
/// would list each run of a workload separately.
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
/// The kind that the log shows for Airflow's pods, which have no owner.
const AIRFLOW_KIND: &str = "AirflowTask";
/// The label by which such a pod is recognised.
const AIRFLOW_DAG_LABEL: &str = "dag_id";
const AIRFLOW_RUN_LABEL: &str = "run_id";
/// The number of random characters at the end of such a pod's name.
const AIRFLOW_SUFFIX_LEN: usize = 8;
/// A CronJob appends the minutes since 1970 to the names of its Jobs. These are the years 2019 to 2046. A
/// date such as 20261231 is a smaller number.
const CRON_MINUTES: Range<u32> = 26_000_000..40_000_000;
/// The characters of the suffixes that Kubernetes generates, and the length of the shortest suffix.
const RANDOM_CHARACTERS: &str = "bcdfghjklmnpqrstvwxz2456789";
const MIN_SUFFIX_LEN: usize = 5;

/// The object that the operator has created, such as a Deployment or a CronJob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Controller<'a> {
    /// The name, without the part that changes with each revision or run.
    pub name: Cow<'a, str>,
    /// The kind of the object, or `Pod` for a pod without a controller.
    pub kind: &'a str,
}

/// Returns the controller of a pod.
pub fn controller(pod: &Pod) -> Controller<'_> {
    let owner = Owner::direct(pod).controller(pod);
    let name = match PipelineTask::of(pod) {
        Some(task) => Cow::Owned(task.name()),
        None => Cow::Borrowed(owner.name),
    };
    Controller { name, kind: owner.kind }
}

/// An object that owns a pod, directly or through another object.
#[derive(Clone, Copy)]
struct Owner<'a> {
    name: &'a str,
    kind: &'a str,
}

impl<'a> Owner<'a> {
    /// Returns the object that has created the pod, or else the pod itself.
    fn direct(pod: &'a Pod) -> Self {
        match pod.workload.kind() {
            Some(kind) => Self { name: pod.workload.name(), kind },
            None => Self { name: &pod.name, kind: "Pod" },
        }
    }

    /// Returns the controller that has generated this owner's name, or else the owner itself. A static pod is
    /// its own controller.
    fn controller(self, pod: &'a Pod) -> Self {
        // The owner of a static pod is its Node.
        if self.kind == "Node" {
            return Self { name: &pod.name, kind: "Pod" };
        }
        let Some((stem, suffix)) = self.name.rsplit_once('-') else { return self };
        match self.kind {
            "ReplicaSet" => {
                for (label, kind) in TEMPLATE_HASHES {
                    if pod.labels.get(label) == Some(suffix) {
                        return Self { name: stem, kind };
                    }
                }
                self
            }
            "Job" if is_cron_time(suffix) => Self { name: stem, kind: "CronJob" },
            "Pod" if suffix.len() == AIRFLOW_SUFFIX_LEN && pod.labels.get(AIRFLOW_DAG_LABEL).is_some() => {
                Self { name: stem, kind: AIRFLOW_KIND }
            }
            kind if RUN_KINDS.contains(&kind) && is_generated(suffix) => Self { name: stem, kind },
            _ => self,
        }
    }
}

/// A task of a Tekton pipeline. The name of its TaskRun has a random part in the middle, and may be hashed.
struct PipelineTask<'a> {
    /// The name of the PipelineRun.
    run: &'a str,
    pipeline: &'a str,
    task: &'a str,
}

impl<'a> PipelineTask<'a> {
    /// Returns the task that a pod runs. `None` if the pod belongs to no pipeline.
    fn of(pod: &'a Pod) -> Option<Self> {
        if pod.workload.kind() != Some("TaskRun") {
            return None;
        }

        let run = pod.labels.get(PIPELINE_RUN)?;
        let task = pod.labels.get("tekton.dev/pipelineTask")?;
        let pipeline = match pod.labels.get("tekton.dev/pipeline") {
            Some(pipeline) if pipeline != run => pipeline,
            // A pipeline that is written into its run has the name of that run.
            _ => run_stem(run).unwrap_or(run),
        };
        Some(Self { run, pipeline, task })
    }

    fn name(&self) -> String {
        format!("{}-{}", self.pipeline, self.task)
    }

    /// Returns whether a label differs in each run of the pipeline.
    fn is_run_label(&self, key: &str, value: &str) -> bool {
        let is_generated_run_name = value == self.run && run_stem(self.run).is_some();
        PIPELINE_RUN_LABELS.contains(&key) || is_uid_label(key) || is_generated_run_name
    }
}

/// Returns the name of a PipelineRun without its generated suffix. `None` if it has no such suffix.
fn run_stem(run: &str) -> Option<&str> {
    let (stem, suffix) = run.rsplit_once('-')?;
    if is_generated(suffix) || may_be_random(suffix) { Some(stem) } else { None }
}

fn is_cron_time(suffix: &str) -> bool {
    suffix.parse::<u32>().is_ok_and(|minutes| CRON_MINUTES.contains(&minutes))
}

/// Returns whether a part of a name looks like a time, a hash or a random suffix. It must have a digit,
/// because ordinary words such as `pgsql` also consist of the characters of random suffixes.
pub fn is_generated(part: &str) -> bool {
    let is_hash = part.len() >= MIN_SUFFIX_LEN && part.chars().all(|letter| letter.is_ascii_hexdigit());
    (is_hash || may_be_random(part)) && part.contains(|letter: char| letter.is_ascii_digit())
}

/// Returns whether Kubernetes may have generated this part of a name.
pub fn may_be_random(part: &str) -> bool {
    part.len() >= MIN_SUFFIX_LEN && part.chars().all(|letter| RANDOM_CHARACTERS.contains(letter))
}

/// Returns the labels of a pod in a form that is the same for each revision and run. The well-known labels
/// that differ are dropped. Others that name the run keep their key, and get [`VARYING_VALUE`].
pub(crate) fn lasting_labels(pod: &Pod) -> Labels {
    let direct = Owner::direct(pod);
    let controller = direct.controller(pod);
    let run_suffix = run_suffix(direct, controller);
    let task = PipelineTask::of(pod);

    let mut labels = Vec::new();
    for (key, value) in pod.labels.iter() {
        if is_dropped_label(key, controller.kind) {
            continue;
        }

        let names_run = task.as_ref().is_some_and(|task| task.is_run_label(key, value))
            || run_suffix.is_some_and(|suffix| value.contains(suffix) || is_uid_label(key))
            || (controller.kind == AIRFLOW_KIND && key == AIRFLOW_RUN_LABEL);
        labels.push((key, if names_run { VARYING_VALUE } else { value }));
    }
    labels.into_iter().collect()
}

/// Returns the suffix that tells one run of a controller from the next. `None` if the owner is no such run.
fn run_suffix<'a>(direct: Owner<'a>, controller: Owner<'_>) -> Option<&'a str> {
    if !RUN_KINDS.contains(&controller.kind) {
        return None;
    }
    direct.name.strip_prefix(controller.name)?.strip_prefix('-')
}

/// Returns whether the log omits a label for controllers of this kind.
fn is_dropped_label(key: &str, kind: &str) -> bool {
    if VOLATILE_ENDINGS.iter().any(|ending| key.ends_with(ending)) {
        return true;
    }
    match kind {
        "CronJob" => JOB_NAME_LABELS.contains(&key),
        // This label repeats the workload's name.
        CONTAINER_KIND => key == CONTAINER_NAME_LABEL,
        _ => false,
    }
}

fn is_uid_label(key: &str) -> bool {
    key.to_ascii_lowercase().ends_with("uid")
}
