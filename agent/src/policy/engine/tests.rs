//! Tests the task with a real kernel table in a network namespace.

use std::net::{IpAddr, Ipv4Addr};

use tokio::runtime::Runtime;
use weave_policy::{Pod, Policy};

use super::*;
use crate::net::tests::lab::{Host, eventually, lab};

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
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let host = Host::new("node");
        let (changes, received) = mpsc::channel(8);
        let (announced, received_pods) = mpsc::channel(8);
        let event_loop = EventLoopHandle::new(mpsc::channel(8).0, mpsc::channel(1).0);
        let inputs = Inputs {
            changes: received,
            announced: received_pods,
            notes: Notes::new(event_loop.clone()),
            event_loop,
        };
        let data_dir = data_dir.to_owned();
        let (engine, handle) = host.inside(move || PolicyEngine::new(&data_dir, inputs)).unwrap();
        let (shutdown, stops) = watch::channel(false);
        runtime.spawn(engine.run(stops));
        Self { host, runtime, handle, changes, announced, shutdown }
    }

    /// Sends the lists of policies that an API server has: one isolates all pods of the namespace `x`.
    fn list_policies(&self) {
        let object = r#"{"metadata": {"namespace": "x", "name": "p"}, "spec": {"podSelector": {}}}"#;
        let (policy, _) = Policy::from_network_policy(&serde_json::from_str(object).unwrap());
        let policies = Update::All([(policy.object_name(), policy)].into());
        let pod = Pod { namespace: "x".to_owned(), name: "a".to_owned(), ..Pod::default() };
        for change in [
            Change::Pods(Update::All([(pod.object_name(), pod)].into())),
            Change::ClusterNetworkPolicies(Update::All([].into())),
            Change::NetworkPolicies(policies),
        ] {
            self.runtime.block_on(self.changes.send(change)).unwrap();
        }
    }

    /// Waits until the task knows the pod's address.
    fn wait_for_address(&self) {
        eventually("the address is known", || {
            let read = self.handle.read(|compiler| compiler.snapshot().pods);
            let pods = self.runtime.block_on(read).unwrap();
            pods.values().any(|pod| pod.addresses == [IpAddr::from(POD)])
        });
    }

    /// Returns the pods for which the kernel has rules, after the task has handled all requests.
    fn isolated_pods(&self) -> String {
        for _ in 0..2 {
            self.runtime.block_on(self.handle.read(|_| ()));
        }
        let listed = self.host.shell(
            "nft list map inet weave_policy ingress 2> /dev/null | grep -o '10[0-9.]* : jump' || true",
        );
        listed.trim().to_owned()
    }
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
fn last_change_is_saved_when_the_agent_ends() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::start(dir.path());
    task.list_policies();
    eventually("the policies are saved", || {
        SavedState::open(dir.path()).1.is_some_and(|saved| !saved.policies.is_empty())
    });
    let deleted = Change::NetworkPolicies(Update::One(ObjectName::new("x", "p"), None));
    task.runtime.block_on(task.changes.send(deleted)).unwrap();
    assert_eq!(task.isolated_pods(), "");
    task.shutdown.send_replace(true);
    task.runtime.block_on(task.changes.closed());
    assert!(SavedState::open(dir.path()).1.unwrap().policies.is_empty());
}

#[test]
fn kernel_keeps_its_rules_until_policies_and_pods_are_known() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::start(dir.path());
    task.host.run("nft add table inet weave_policy");
    task.list_policies();
    assert_eq!(task.isolated_pods(), "");
    assert!(!task.host.run("nft list table inet weave_policy").contains("chain"), "changed without the pods");
    task.runtime.block_on(task.handle.list(vec![port()]));
    assert_eq!(task.isolated_pods(), "10.32.0.7 : jump");
}

#[test]
fn new_pod_has_rules_when_its_add_is_answered() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::start(dir.path());
    task.runtime.block_on(task.handle.list(Vec::new()));
    let early = async { timeout(Duration::from_millis(200), task.handle.attach(port())).await };
    assert!(task.runtime.block_on(early).is_err(), "answered before the policies are known");
    task.list_policies();
    task.runtime.block_on(task.handle.attach(port())).unwrap();
    let listed = task.host.run("nft list map inet weave_policy ingress");
    assert!(listed.contains("10.32.0.7 : jump"), "{listed}");
    task.runtime.block_on(task.handle.detach(port().host_interface));
    assert_eq!(task.isolated_pods(), "");
}

#[test]
fn announced_address_is_known_after_a_restart() {
    let _lab = lab();
    let dir = tempfile::tempdir().unwrap();
    let task = Task::start(dir.path());
    task.list_policies();
    task.isolated_pods();
    let pod = PodAddress { namespace: "x".to_owned(), name: "a".to_owned(), address: POD };
    task.runtime.block_on(task.announced.send(pod)).unwrap();
    task.wait_for_address();
    eventually("the address is saved", || {
        std::fs::read_to_string(dir.path().join(crate::policy::SAVED_FILE))
            .is_ok_and(|saved| saved.contains("10.32.0.7"))
    });
    drop(task);
    Task::start(dir.path()).wait_for_address();
}
