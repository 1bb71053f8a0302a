//! Checks that suggested policies still fit an application on the next day.
//!
//! The first day's connections pass the flow logs of its nodes, and give the suggestion. On the second day, all pods are of a
//! new release, have moved, and are more. There is a new node, and outside hosts have other addresses. Only
//! `weave_policy::evaluate` judges that day, so the test shares no assumption with the command's own trial.

mod day;
mod recording;
mod workloads;

use std::collections::BTreeSet;

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use self::day::{Day, PROBE_PORT};
use self::recording::Fault;
use self::workloads::{Controller, Labelling, WorkloadSpec};
use super::state;
use crate::{Cluster, Outcome, Trial, suggest};

/// The namespaces and names of workloads. Some names begin alike, or end like a generated one.
const NAMES: [(&str, &str); 7] = [
    ("shop", "web"),
    ("shop", "db"),
    ("shop", "db-backup"),
    ("ops", "web"),
    ("shop", "web-admin"),
    ("shop", "shard-1"),
    ("shop", "shard-2"),
];
const KUBERNETES_CONTROLLERS: [Controller; 12] = [
    Controller::Deployment,
    Controller::StatefulSet,
    Controller::DaemonSet,
    Controller::ArgoRollout,
    Controller::BarePod,
    Controller::CronJob,
    Controller::GeneratedJob,
    Controller::DatedJob,
    Controller::ArgoCronWorkflow,
    Controller::TektonTask,
    Controller::SparkSchedule,
    Controller::AirflowTask,
];
const DOCKER_CONTROLLERS: [Controller; 3] =
    [Controller::ComposeService, Controller::ComposeRun, Controller::NamedContainer];

/// Where the application runs, and which resolver it asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Platform {
    /// Kubernetes with CoreDNS.
    Kubernetes,
    /// Kubernetes with a cache that has this address on each node.
    NodeLocalDns([u8; 4]),
    /// Docker with the agents' DNS servers.
    Docker,
    /// Docker with the resolver of its hosts.
    HostDns([u8; 4]),
}

impl Platform {
    const fn is_kubernetes(self) -> bool {
        matches!(self, Self::Kubernetes | Self::NodeLocalDns(_))
    }
}

/// Traffic between the first workload and ends that are no pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Feature {
    /// It uses two names at a CDN.
    SharedAddress,
    /// It uses a name that has so many new addresses each day.
    RotatingAddresses(u16),
    /// Each node forwards clients to it.
    NodePort,
    /// One node calls it. On the first day, that is its own.
    Webhook,
    /// So many new hosts connect each day.
    PublicClients(u16),
    /// It uses a server whose address changes, and whose name the log lacks.
    ManagedApiServer,
    /// The same, on another port.
    ManagedDatabase,
    /// It connects to each node.
    ScrapedNodes,
}

#[derive(Debug, Clone)]
struct Application {
    platform: Platform,
    /// The first one is no job.
    workloads: Vec<WorkloadSpec>,
    /// The indices of each client and its server.
    calls: BTreeSet<(usize, usize)>,
    features: Vec<Feature>,
    /// How often each job runs on the first day.
    runs: usize,
    /// Whether the last runs have not ended when the policies are suggested.
    is_job_running: bool,
    /// Whether two releases run on the first day.
    is_rolling_out: bool,
    fault: Option<Fault>,
}

impl Application {
    /// Records the first day, and returns the policies and the outcome of `weave policy suggest shop`.
    fn suggest(&self) -> Advice {
        let day = Day::first(self);
        let report = recording::record(&day, self.fault);
        let probed = day.state.pods.keys().filter(|_| self.platform.is_kubernetes());
        let probes = probed.map(|pod| (pod.clone(), [(PROBE_PORT, 360)].into())).collect();
        let cluster = Cluster::new(day.state, "10.32.0.0/12".parse().ok(), None).with_probes(&probes);
        let suggestion = suggest("shop", &report.flows, &cluster);
        let trial = Trial::of_suggestion(&suggestion, &report, &cluster, &state(&[], &suggestion.policies));
        let text = format!("{}{:#?}", suggestion.policies.join("---\n"), trial.notes);
        Advice { outcome: trial.outcome(), policies: suggestion.policies, text }
    }

    /// Returns the first connection of the second day that the policies decide wrongly.
    fn second_day_error(&self, policies: &[String]) -> Option<String> {
        let mut day = Day::second(self);
        day.state.policies = state(&[], policies).policies;
        if let Some(needed) = day.traffic().iter().find(|attempt| !day.allows(attempt)) {
            return Some(format!("denied: {needed:?}"));
        }
        day.intrusions()
            .iter()
            .find(|attempt| day.allows(attempt))
            .map(|intrusion| format!("allowed: {intrusion:?}"))
    }
}

struct Advice {
    outcome: Outcome,
    policies: Vec<String>,
    /// The policies and the notes.
    text: String,
}

/// Returns workloads that each have a label with their name.
fn workloads(platform: Platform) -> impl Strategy<Value = Vec<WorkloadSpec>> {
    let controllers =
        if platform.is_kubernetes() { &KUBERNETES_CONTROLLERS[..] } else { &DOCKER_CONTROLLERS };
    let kinds = (select(controllers), select(&[Labelling::App, Labelling::Component][..]));
    vec(kinds, 2..=NAMES.len()).prop_map(move |mut kinds| {
        for (index, (controller, _)) in kinds.iter_mut().enumerate() {
            // The number in a job's name could be that of its run.
            if controller.is_job() && (index == 0 || NAMES[index].1.starts_with("shard")) {
                *controller = controllers[0];
            }
        }
        let named = NAMES.into_iter().zip(kinds);
        named
            .map(|((namespace, name), (controller, labelling))| WorkloadSpec {
                namespace,
                name,
                controller,
                labelling,
            })
            .collect()
    })
}

/// Returns applications that leave nothing to guess.
fn ordinary_applications() -> impl Strategy<Value = Application> {
    let platforms = select(vec![
        Platform::Kubernetes,
        Platform::NodeLocalDns([10, 96, 0, 10]),
        Platform::NodeLocalDns([169, 254, 25, 10]),
        Platform::Docker,
        Platform::HostDns([192, 168, 0, 53]),
    ]);
    let deployed = platforms.prop_flat_map(|platform| (Just(platform), workloads(platform)));
    let calls = btree_set((0..NAMES.len(), 0..NAMES.len()), 0..20);
    let features = subsequence(vec![Feature::SharedAddress, Feature::RotatingAddresses(20)], 0..=2);
    let parts = (deployed, calls, features, 1..4_usize, any::<[bool; 2]>());
    parts.prop_map(|((platform, workloads), mut calls, features, runs, [is_job_running, is_rolling_out])| {
        let is_job = |index: usize| workloads[index].controller.is_job();
        calls.retain(|&(client, server)| client.max(server) < workloads.len() && !is_job(server));
        // A job without any connection leaves no trace.
        let is_idle = |index: usize| is_job(index) && calls.iter().all(|&(client, _)| client != index);
        let idle: Vec<_> = (0..workloads.len()).filter(|&index| is_idle(index)).collect();
        calls.extend(idle.into_iter().map(|job| (job, 0)));
        Application {
            platform,
            workloads,
            calls,
            features,
            runs,
            is_job_running,
            is_rolling_out,
            fault: None,
        }
    })
}

/// Returns applications in which some workloads have no label with their name.
fn badly_labelled_applications() -> impl Strategy<Value = Application> {
    let labellings = select(vec![Labelling::ChartOnly, Labelling::SharedApp, Labelling::Nameless]);
    (ordinary_applications(), labellings, vec(0..NAMES.len(), 1..4)).prop_map(
        |(mut application, labelling, indices)| {
            let count = application.workloads.len();
            for index in indices {
                let spec = &mut application.workloads[index % count];
                spec.labelling = labelling;
                if spec.controller == Controller::ComposeRun {
                    spec.controller = Controller::UnnamedContainer;
                }
            }
            application
        },
    )
}

/// Returns ordinary applications with one of these features.
fn applications_with(features: &'static [Feature]) -> impl Strategy<Value = Application> {
    (ordinary_applications(), select(features)).prop_map(|(mut application, feature)| {
        let is_possible = feature != Feature::Webhook || application.platform.is_kubernetes();
        application.features.push(if is_possible { feature } else { Feature::NodePort });
        application
    })
}

/// Returns applications about which the log may not say enough.
fn difficult_applications() -> impl Strategy<Value = Application> {
    let with_fault = (ordinary_applications(), select(&Fault::ALL[..]));
    prop_oneof![
        3 => badly_labelled_applications(),
        1 => applications_with(&[Feature::ManagedApiServer, Feature::ManagedDatabase, Feature::ScrapedNodes]),
        2 => with_fault.prop_map(|(application, fault)| Application { fault: Some(fault), ..application }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn ordinary_application_gets_status_0_and_keeps_working(application in ordinary_applications()) {
        let Advice { outcome, policies, text } = application.suggest();
        prop_assert_eq!(outcome, Outcome::Safe, "{}", text);
        prop_assert_eq!(application.second_day_error(&policies), None, "{}", text);
        let in_shop = application.workloads.iter().filter(|spec| spec.namespace == "shop");
        prop_assert_eq!(policies.len(), in_shop.count(), "{}", text);
    }

    #[test]
    fn difficult_application_keeps_working_or_gets_another_status(application in difficult_applications()) {
        let Advice { outcome, policies, text } = application.suggest();
        if outcome == Outcome::Safe {
            prop_assert_eq!(application.second_day_error(&policies), None, "{}", text);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn public_port_is_marked_and_admits_new_clients(
        application in applications_with(&[
            Feature::NodePort, Feature::Webhook, Feature::PublicClients(2), Feature::PublicClients(600),
        ]),
    ) {
        let Advice { outcome, policies, text } = application.suggest();
        prop_assert_eq!(outcome, Outcome::Widened, "{}", text);
        prop_assert_eq!(policies.concat().matches("WIDENED").count(), 1, "{}", text);
        prop_assert_eq!(application.second_day_error(&policies), None, "{}", text);
    }

    #[test]
    fn more_runs_add_no_output(application in ordinary_applications(), runs in 10..100_usize) {
        let [few, many] = [2, runs].map(|runs| Application { runs, ..application.clone() }.suggest());
        prop_assert_eq!(many.outcome, Outcome::Safe, "{}", many.text);
        prop_assert_eq!(many.text.lines().count(), few.text.lines().count(), "{}", many.text);
        // A name may get a digit longer, but no line may list the runs.
        prop_assert!(many.text.len() < few.text.len() * 11 / 10, "{}", many.text);
        prop_assert_eq!(Application { runs, ..application }.second_day_error(&many.policies), None, "{}", many.text);
    }
}

/// Returns a database and a job, which run on different nodes.
fn database_with_backup() -> Application {
    let spec =
        |name, controller| WorkloadSpec { namespace: "shop", name, controller, labelling: Labelling::App };
    Application {
        platform: Platform::Kubernetes,
        workloads: vec![spec("db", Controller::StatefulSet), spec("backup", Controller::CronJob)],
        calls: [(1, 0)].into(),
        features: Vec::new(),
        runs: 1,
        is_job_running: false,
        is_rolling_out: false,
        fault: None,
    }
}

#[test]
fn each_fault_spoils_the_policies_and_changes_the_status() {
    let mut application = database_with_backup();
    // The second workload runs on the faulty node, so only that node counts the job's connection to it.
    let cache = WorkloadSpec { name: "cache", controller: Controller::BarePod, ..application.workloads[0] };
    application.workloads.insert(1, cache);
    application.calls = [(2, 1)].into();
    assert_eq!(application.suggest().outcome, Outcome::Safe);
    for fault in Fault::ALL {
        application.fault = Some(fault);
        let Advice { outcome, policies, text } = application.suggest();
        assert!(application.second_day_error(&policies).is_some(), "{fault:?}: {text}");
        assert_eq!(outcome, Outcome::Uncertain, "{fault:?}: {text}");
    }
}

/// Shows that the second day finds the mistakes that the first day hides.
#[test]
fn rules_for_yesterdays_instances_fail_only_on_the_second_day() {
    let application = Application { features: vec![Feature::NodePort], ..database_with_backup() };
    let right = application.suggest().policies;
    assert_eq!(application.second_day_error(&right), None);
    for (lasting, outdated, error) in [
        (
            "- podSelector: {matchLabels: {app: db}}",
            "- podSelector: {matchLabels: {app: db, version: v1}}",
            "denied",
        ),
        (
            "  podSelector: {matchLabels: {app: db}}",
            "  podSelector: {matchLabels: {app: db, version: v1}}",
            "allowed",
        ),
        ("{app: backup}", "{job-name: backup-29977920}", "denied"),
        ("from: []", "from: [{ipBlock: {cidr: 10.34.0.1/32}}]", "denied"),
    ] {
        let wrong: Vec<_> = right.iter().map(|policy| policy.replace(lasting, outdated)).collect();
        let mut first = Day::first(&application);
        first.state.policies = state(&[], &wrong).policies;
        assert!(first.traffic().iter().all(|attempt| first.allows(attempt)), "{outdated}");
        assert!(!first.intrusions().iter().any(|attempt| first.allows(attempt)), "{outdated}");
        let found = application.second_day_error(&wrong).unwrap_or_default();
        assert!(found.starts_with(error), "{outdated}: {found}\n{}", wrong.concat());
    }
}
