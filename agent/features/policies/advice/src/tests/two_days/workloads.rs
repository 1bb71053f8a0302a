//! Makes pods and containers with the names, owners and labels that their controllers give them.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use weave_flow_log::CONTAINER_NAME_LABEL;
use weave_policy::Pod;

/// What creates the pods of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Controller {
    Deployment,
    StatefulSet,
    DaemonSet,
    ArgoRollout,
    /// The operator, who gives the pod the same name each time.
    BarePod,
    CronJob,
    /// Jobs with `generateName`, such as the hooks of a release.
    GeneratedJob,
    /// Jobs with the date in their names.
    DatedJob,
    ArgoCronWorkflow,
    TektonTask,
    SparkSchedule,
    /// Airflow's pods have no owner.
    AirflowTask,
    ComposeService,
    /// `docker compose run`.
    ComposeRun,
    /// `docker run --name`.
    NamedContainer,
    /// `docker run`, which invents a name.
    UnnamedContainer,
}

/// The labels that the author of a workload has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Labelling {
    App,
    /// A component of a chart.
    Component,
    /// The labels of the chart without a component, which its components have, too.
    ChartOnly,
    /// `app` names the whole application. Only the commit differs between its workloads.
    SharedApp,
    /// No label names anything.
    Nameless,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct WorkloadSpec {
    pub(super) namespace: &'static str,
    pub(super) name: &'static str,
    pub(super) controller: Controller,
    pub(super) labelling: Labelling,
}

/// The name of a pod, its owner as `NAME[KIND]`, and the controller's labels as `KEY=VALUE …`.
type Metadata = (String, String, String);

/// Returns a suffix in the alphabet from which Kubernetes generates names.
fn suffix(seed: impl Hash, length: u32) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let (number, base) = (hash(seed), ALPHABET.len() as u64);
    (0..length).map(|place| char::from(ALPHABET[(number / base.pow(place) % base) as usize])).collect()
}

fn hash(seed: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    hasher.finish()
}

impl Controller {
    /// Returns whether the pods end by themselves.
    pub(super) const fn is_job(self) -> bool {
        !matches!(
            self,
            Self::Deployment
                | Self::StatefulSet
                | Self::DaemonSet
                | Self::ArgoRollout
                | Self::BarePod
                | Self::ComposeService
                | Self::NamedContainer
        )
    }

    pub(super) const fn is_docker(self) -> bool {
        matches!(
            self,
            Self::ComposeService | Self::ComposeRun | Self::NamedContainer | Self::UnnamedContainer
        )
    }
}

impl WorkloadSpec {
    /// Returns a pod without a node and an address. `number` counts the replicas of a server, or the runs of a job.
    pub(super) fn pod(&self, release: usize, number: usize) -> Pod {
        let (name, owner, added) = self.metadata(release, number);
        let labels = format!("{} {added}", self.own_labels(release));
        Pod {
            namespace: self.namespace.into(),
            name: name.into(),
            workload: owner.into(),
            labels: labels.split_whitespace().map(|label| label.split_once('=').unwrap()).collect(),
            ..Pod::default()
        }
    }

    /// Returns the labels of the template or the image.
    fn own_labels(&self, release: usize) -> String {
        let (name, commit) = (self.name, hash((self.name, release)));
        if self.controller.is_docker() {
            let key = "org.opencontainers.image";
            return format!(
                "{key}.created=2026-11-02T08.{release} {key}.revision={commit:x} {key}.title=acme"
            );
        }
        let key = "app.kubernetes.io";
        let chart = format!(
            "{key}/name=store {key}/instance=prod {key}/managed-by=Helm {key}/version=1.{release} helm.sh/chart=store-1.{release}"
        );
        match self.labelling {
            Labelling::App => format!("app={name} team=sales version=v{release} acme.example/ref={commit:x}"),
            Labelling::Component => format!("{chart} {key}/component={name}"),
            Labelling::ChartOnly => chart,
            Labelling::SharedApp => format!("app=store acme.example/ref={commit:x}"),
            Labelling::Nameless => format!("team=sales acme.example/ref={commit:x}"),
        }
    }

    fn metadata(&self, release: usize, number: usize) -> Metadata {
        let name = self.name;
        let (revision, random) = (suffix((name, release), 10), suffix((name, release, number), 5));
        let seconds = 1_798_675_200 + 3600 * number;
        let replica = |key| {
            let set = format!("{name}-{revision}");
            (format!("{set}-{random}"), format!("{set}[ReplicaSet]"), format!("{key}={revision}"))
        };
        match self.controller {
            Controller::Deployment => replica("pod-template-hash"),
            Controller::ArgoRollout => replica("rollouts-pod-template-hash"),
            Controller::StatefulSet => stateful_pod(name, &revision, number),
            Controller::DaemonSet => {
                let labels = format!("controller-revision-hash={revision} pod-template-generation={release}");
                (format!("{name}-{random}"), format!("{name}[DaemonSet]"), labels)
            }
            Controller::BarePod => (name.to_owned(), format!("{name}[Pod]"), String::new()),
            Controller::CronJob => job_pod(&format!("{name}-{}", seconds / 60)),
            Controller::GeneratedJob => job_pod(&format!("{name}-{random}")),
            Controller::DatedJob => {
                job_pod(&format!("{name}-2027{:02}{:02}", 1 + number / 28, 1 + number % 28))
            }
            Controller::ArgoCronWorkflow => workflow_pod(&format!("{name}-{seconds}")),
            Controller::TektonTask => tekton_pod(name, &format!("{name}-run-{random}")),
            Controller::SparkSchedule => spark_driver(name, &format!("{name}-{seconds}000000000")),
            Controller::AirflowTask => airflow_pod(name, seconds),
            Controller::ComposeService => self.compose_container(release, &(number + 1).to_string()),
            Controller::ComposeRun => {
                self.compose_container(release, &format!("run-{:012x}", hash(number) >> 16))
            }
            Controller::NamedContainer => container(name),
            Controller::UnnamedContainer => container(&invented_name(hash((name, number)))),
        }
    }

    fn compose_container(&self, release: usize, instance: &str) -> Metadata {
        let (project, service, key) = (self.namespace, self.name, "com.docker.compose");
        let digest = hash((service, release));
        let own = match instance.strip_prefix("run-") {
            Some(slug) => format!("{key}.oneoff=True {key}.slug={slug}"),
            None => format!("{key}.oneoff=False {key}.container-number={instance}"),
        };
        let labels = format!(
            "{key}.project={project} {key}.service={service} {key}.config-hash={digest:x} {key}.image=sha256:{digest:x} {own}"
        );
        (format!("{project}-{service}-{instance}"), format!("{service}[Compose]"), labels)
    }
}

fn stateful_pod(set: &str, revision: &str, index: usize) -> Metadata {
    let labels = format!(
        "controller-revision-hash={set}-{revision} statefulset.kubernetes.io/pod-name={set}-{index} \
         apps.kubernetes.io/pod-index={index}"
    );
    (format!("{set}-{index}"), format!("{set}[StatefulSet]"), labels)
}

fn job_pod(job: &str) -> Metadata {
    let (uid, key) = (hash(job), "batch.kubernetes.io");
    let labels =
        format!("job-name={job} {key}/job-name={job} controller-uid={uid:x} {key}/controller-uid={uid:x}");
    (format!("{job}-{}", suffix(job, 5)), format!("{job}[Job]"), labels)
}

fn workflow_pod(workflow: &str) -> Metadata {
    let labels = format!("workflows.argoproj.io/workflow={workflow} workflows.argoproj.io/completed=false");
    (format!("{workflow}-main-{}", hash(workflow) >> 32), format!("{workflow}[Workflow]"), labels)
}

fn tekton_pod(task: &str, run: &str) -> Metadata {
    let labels =
        format!("tekton.dev/task={task} tekton.dev/taskRun={run} tekton.dev/taskRunUID={:x}", hash(run));
    (format!("{run}-pod"), format!("{run}[TaskRun]"), labels)
}

fn spark_driver(schedule: &str, run: &str) -> Metadata {
    let (id, key) = (hash(run), "sparkoperator.k8s.io");
    let labels = format!(
        "spark-role=driver spark-app-name={run} spark-app-selector=spark-{id:x} {key}/app-name={run} \
         {key}/scheduled-app-name={schedule} {key}/submission-id={id:x}"
    );
    (format!("{run}-driver"), format!("{run}[SparkApplication]"), labels)
}

fn airflow_pod(task: &str, seconds: usize) -> Metadata {
    const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let random = hash((task, seconds))
        .to_le_bytes()
        .map(|byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()]));
    let name = format!("{task}-{}", String::from_iter(random));
    let labels = format!(
        "dag_id=nightly task_id={task} run_id=scheduled__{seconds} try_number=1 kubernetes_pod_operator=True"
    );
    (name.clone(), format!("{name}[Pod]"), labels)
}

fn container(name: &str) -> Metadata {
    (name.to_owned(), format!("{name}[Container]"), format!("{CONTAINER_NAME_LABEL}={name}"))
}

/// Returns an adjective and a surname, as Docker does.
fn invented_name(random: u64) -> String {
    let adjectives = ["bold", "clever", "eager", "festive", "happy", "jolly", "quirky", "zealous"];
    let surnames = ["bohr", "curie", "darwin", "euler", "hopper", "kepler", "noether", "turing"];
    format!("{}_{}", adjectives[random as usize % 8], surnames[random as usize / 8 % 8])
}
