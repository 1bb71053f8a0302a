//! Tests the task with a real kernel table in a network namespace.

use std::net::{IpAddr, Ipv4Addr};

use tokio::runtime::Runtime;
use tokio::time::timeout;
use weave_policy::{Labels, ObjectName, Pod, Policy};
use weave_proto::local::cni::PodPort;
use weave_proto::names::USUAL;

use super::*;
use weave_node::net::lab::{Host, lab, until, until_noticed};

const POD: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 7);

struct Task {
    host: Host,
    runtime: Runtime,
    handle: PolicyHandle,
    changes: mpsc::Sender<Change>,
    announced: mpsc::Sender<PodAddress>,
    shutdown: watch::Sender<bool>,
}

impl Task {
    fn start(data_dir: &Path) -> Self {
        Self::start_on(Host::new(), data_dir)
    }

    fn start_on(host: Host, data_dir: &Path) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (changes, received) = mpsc::channel(8);
        let (announced, received_pods) = mpsc::channel(8);
        let inputs = host.inside(|| inputs(received, received_pods));
        let data_dir = data_dir.to_owned();
        let tokio = runtime.handle().clone();
        let (engine, handle) = host
            .inside(move || tokio.block_on(async { PolicyEngine::new(&data_dir, &USUAL, inputs) }))
            .unwrap();
        let (shutdown, stops) = watch::channel(false);
        runtime.spawn(engine.run(stops));
        Self { host, runtime, handle, changes, announced, shutdown }
    }

    /// Sends the lists of policies that an API server has: one isolates all pods of the namespace `x`.
    fn list_policies(&self) {
        let object = r#"{"metadata": {"namespace": "x", "name": "p"}, "spec": {"podSelector": {}}}"#;
        let (policy, _) = Policy::from_network_policy(&serde_json::from_str(object).unwrap());
        let policies = Update::All([(policy.object_name(), policy)].into());
        let pod = Pod { namespace: "x".into(), name: "a".into(), ..Pod::default() };
        for change in [
            Change::Pods(Update::All([(pod.object_name(), pod.into())].into())),
            Change::ClusterNetworkPolicies(Update::All([].into())),
            Change::NetworkPolicies(policies),
        ] {
            self.runtime.block_on(self.changes.send(change)).unwrap();
        }
    }

    /// Starts a task that isolates the pod, and waits until it has saved the policy.
    fn enforcing(data_dir: &Path) -> Self {
        let task = Self::start(data_dir);
        task.runtime.block_on(task.handle.set_pods(vec![port()]));
        task.list_policies();
        let saved = || SavedState::open(data_dir, &Notes::default()).1.map(|saved| saved.policies.len());
        until("the policy is saved", saved, |policies| *policies > Some(0));
        task
    }

    /// Ends the task, and returns its node.
    fn stop(self) -> Host {
        self.host
    }

    /// Waits until the kernel has these rules. Sends no request, because that would wake the task.
    fn wait_for_rules(&self, rules: &str) {
        until_noticed(
            "the kernel has the rules",
            || self.host.shell("nft list ruleset"),
            |seen| seen == rules,
        );
    }

    /// Waits until the task knows the pod's address.
    fn wait_for_address(&self) {
        let pods = || self.runtime.block_on(self.handle.read(|compiler| compiler.snapshot().pods)).unwrap();
        until("the address is known", pods, |pods| {
            pods.values().any(|pod| *pod.addresses == [IpAddr::from(POD)])
        });
    }

    /// Returns the pods for which the kernel has rules, after the task has handled all requests.
    fn isolated_pods(&self) -> String {
        // The task writes the rules after each batch. These requests do not fit into the batch of the last change.
        for _ in 0..MAX_BATCH + 3 {
            self.runtime.block_on(self.handle.read(|_| ()));
        }
        let listed = self.host.shell(
            "nft list map inet weave_policy ingress 2> /dev/null | grep -o '10[0-9.]* : jump' || true",
        );
        listed.trim().to_owned()
    }
}

/// Must be called in the namespace of the test.
fn inputs(changes: mpsc::Receiver<Change>, announced: mpsc::Receiver<PodAddress>) -> Inputs {
    let policy_need = PolicyNeed::default();
    Inputs { changes, announced, policy_need, notes: Notes::default(), new_pods: mpsc::channel(1).0 }
}

fn port() -> PodPort {
    PodPort {
        host_interface: "vethwepl1".to_owned(),
        mac: [2, 0, 0, 0, 0, 1],
        address: POD.into(),
        netns: String::new(),
        pod: Some("x/a".to_owned()),
    }
}

#[test]
#[ignore = "needs root: make test"]
fn last_change_is_saved_when_the_agent_ends() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::enforcing(dir.path());
    let deleted = Change::NetworkPolicies(Update::One(ObjectName::new("x", "p"), None));
    task.runtime.block_on(task.changes.send(deleted)).unwrap();
    assert_eq!(task.isolated_pods(), "");
    task.shutdown.send_replace(true);
    task.runtime.block_on(task.changes.closed());
    assert!(SavedState::open(dir.path(), &Notes::default()).1.unwrap().policies.is_empty());
}

#[test]
#[ignore = "needs root: make test"]
fn kernel_keeps_its_rules_until_policies_and_pods_are_known() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let host = Host::new();
    host.run("nft add table inet weave_policy");
    let task = Task::start_on(host, dir.path());
    task.list_policies();
    assert_eq!(task.isolated_pods(), "");
    assert!(!task.host.run("nft list table inet weave_policy").contains("chain"), "changed without the pods");
    task.runtime.block_on(task.handle.set_pods(vec![port()]));
    assert_eq!(task.isolated_pods(), "10.32.0.7 : jump");
}

#[test]
#[ignore = "needs root: make test"]
fn new_pod_has_rules_when_its_add_is_answered() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::start(dir.path());
    task.runtime.block_on(task.handle.set_pods(Vec::new()));
    let early = async { timeout(Duration::from_millis(200), task.handle.attach(port(), None)).await };
    assert!(task.runtime.block_on(early).is_err(), "answered before the policies are known");
    task.list_policies();
    task.runtime.block_on(task.handle.attach(port(), None)).unwrap();
    let listed = task.host.run("nft list map inet weave_policy ingress");
    assert!(listed.contains("10.32.0.7 : jump"), "{listed}");
    task.runtime.block_on(task.handle.detach(port().host_interface));
    assert_eq!(task.isolated_pods(), "");
}

#[test]
#[ignore = "needs root: make test"]
fn policies_are_saved_before_the_first_pod_is_attached() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::start(dir.path());
    task.runtime.block_on(task.handle.set_pods(Vec::new()));
    task.list_policies();
    task.runtime.block_on(task.handle.attach(port(), None)).unwrap();
    assert_eq!(SavedState::open(dir.path(), &Notes::default()).1.unwrap().policies.len(), 1);
}

#[test]
#[ignore = "needs root: make test"]
fn new_pod_waits_while_the_gate_is_closed() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::enforcing(dir.path());
    let hold = task.handle.gate().hold();
    task.runtime.block_on(async {
        let mut attach = std::pin::pin!(task.handle.attach(port(), None));
        assert!(timeout(Duration::from_millis(200), &mut attach).await.is_err(), "passed the closed gate");
        timeout(Duration::ZERO, task.handle.gate().wait_for_new_pod()).await.unwrap();
        drop(hold);
        attach.await.unwrap();
    });
}

#[test]
#[ignore = "needs root: make test"]
fn announced_address_is_known_after_a_restart() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::start(dir.path());
    task.list_policies();
    task.isolated_pods();
    let pod = PodAddress { namespace: "x".to_owned(), name: "a".to_owned(), address: POD };
    task.runtime.block_on(task.announced.send(pod)).unwrap();
    task.wait_for_address();
    let file = dir.path().join(weave_state_files::data_dir::ENFORCED_POLICIES.name);
    let saved = || std::fs::read_to_string(&file).unwrap_or_else(|error| error.to_string());
    until("the address is saved", saved, |saved| saved.contains("10.32.0.7"));
    drop(task);
    Task::start(dir.path()).wait_for_address();
}

#[test]
#[ignore = "needs root: make test"]
fn timed_rules_that_another_program_changes_are_restored() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::enforcing(dir.path());
    assert_eq!(task.isolated_pods(), "10.32.0.7 : jump");
    let rules = task.host.shell("nft list ruleset");
    for change in [
        "flush ruleset",
        "flush table inet weave_policy",
        "flush map inet weave_policy ingress",
        "insert rule inet weave_policy forward accept",
        "'add table inet weave_policy { flags dormant; }'",
    ] {
        task.host.shell(&format!("nft {change}"));
        task.wait_for_rules(&rules);
    }
}

#[test]
#[ignore = "needs root: make test"]
fn timed_saved_policies_replace_lost_rules_without_the_api_server() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let host = Task::enforcing(dir.path()).stop();
    let rules = host.shell("nft list ruleset");
    assert!(rules.contains("10.32.0.7 : jump"), "{rules}");
    host.run("nft flush ruleset");
    let task = Task::start_on(host, dir.path());
    task.runtime.block_on(task.handle.set_pods(vec![port()]));
    task.wait_for_rules(&rules);
    let early = async { timeout(Duration::from_millis(200), task.handle.attach(port(), None)).await };
    assert!(task.runtime.block_on(early).is_err(), "an ADD does not wait for the API server");

    let host = task.stop();
    host.run("nft add chain inet weave_policy newer");
    let task = Task::start_on(host, dir.path());
    task.runtime.block_on(task.handle.set_pods(vec![port()]));
    task.isolated_pods();
    assert!(task.host.shell("nft list ruleset").contains("newer"), "the rules of the last run are replaced");
    task.host.run("nft flush ruleset");
    task.wait_for_rules(&rules);
}

#[test]
#[ignore = "needs root: make test"]
fn task_sleeps_while_it_waits_for_the_api_server() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let before = Instant::now();
    let due = Host::new().inside(move || {
        let inputs = inputs(mpsc::channel(1).1, mpsc::channel(1).1);
        runtime.block_on(async { PolicyEngine::new(dir.path(), &USUAL, inputs).unwrap().0.next_work() })
    });
    assert!(due >= before + DENIALS_INTERVAL);
}

#[test]
#[ignore = "needs root: make test"]
fn nothing_is_saved_before_the_policies_are_known() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let due = Host::new().inside(move || {
        let inputs = inputs(mpsc::channel(1).1, mpsc::channel(1).1);
        runtime.block_on(async {
            let mut engine = PolicyEngine::new(dir.path(), &USUAL, inputs).unwrap().0;
            engine.handle(Request::Attach {
                pod: port(),
                uid: Some("uid".to_owned()),
                reply: oneshot::channel().0,
            });
            engine.on_announced(&PodAddress {
                namespace: "x".to_owned(),
                name: "b".to_owned(),
                address: POD,
            });
            engine.update(Change::Namespaces(Update::All([("x".to_owned(), Labels::default())].into())));
            engine.update(Change::ClusterNetworkPolicies(Update::All([].into())));
            let before = engine.saved.due();
            engine.update(Change::NetworkPolicies(Update::All([].into())));
            (before.is_some(), engine.saved.due().is_some())
        })
    });
    assert_eq!(due, (false, true));
}

#[test]
#[ignore = "needs root: make test"]
fn pause_during_a_search_does_not_postpone_the_next() {
    const PAUSE: Duration = Duration::from_secs(20);
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().to_owned();
    Host::new().inside(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _context = runtime.enter();
        let (mut engine, _) =
            PolicyEngine::new(&data_dir, &USUAL, inputs(mpsc::channel(1).1, mpsc::channel(1).1)).unwrap();
        let before_pause = Instant::now() - PAUSE;
        engine.startup = Startup::new(LastRun { has_saved_policies: true, has_rules: false }, before_pause);
        engine.startup.on_pods_listed();
        engine.cut_job = PacedJob::new(CUT_PAUSE, Duration::ZERO, before_pause);
        engine.verify_job = PacedJob::new(VERIFY_PAUSE, Duration::ZERO, before_pause);
        engine.work(before_pause);
        for job in [&mut engine.cut_job, &mut engine.verify_job] {
            job.request(before_pause);
            assert!(!job.is_due(before_pause), "it has run");
            assert!(job.is_due(Instant::now() + PAUSE / 2));
        }
    });
}
