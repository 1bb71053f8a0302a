//! Watches the objects of a server whose lists the tests change.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tokio::time::timeout;
use weave_lab::wait::deadline;
use weave_os::task::{self, Task};
use weave_policy::ObjectName;
use weave_policy::v1::Pod;
use weave_reporting::notes::NotesReader;

use super::*;
use crate::api::test_server::{Reply, TestServer};
use crate::list_delay::scale_delay;

mod scale;

const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies";
const CLUSTER_POLICIES: &str = "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies";
const DISCOVERY: &str = "/apis/policy.networking.k8s.io/v1alpha2";
const BETA_DISCOVERY: &str = "/apis/policy.networking.k8s.io/v1beta1";
const LATER_DISCOVERY: &str = "/apis/policy.networking.k8s.io/v2";
const PODS: &str = "/api/v1/pods";
const NODES: &str = "/api/v1/nodes";
const NAMESPACES: &str = "/api/v1/namespaces";

/// The response to a request for each path. Others receive an empty list.
type Responses = Arc<Mutex<BTreeMap<&'static str, (u16, Value)>>>;

/// A running [`PolicyFeed`].
struct Fixture {
    server: TestServer,
    responses: Responses,
    changes: mpsc::Receiver<Change>,
    engine: PolicyHandle,
    notes: NotesReader,
    _task: Task,
}

impl Fixture {
    async fn start(responses: &[(&'static str, (u16, Value))]) -> Self {
        let responses: Responses = Arc::new(Mutex::new(responses.iter().cloned().collect()));
        let for_server = Arc::clone(&responses);
        let server = TestServer::start(move |line| {
            let path = line.split([' ', '?']).nth(1).unwrap();
            let (code, body) = match for_server.lock().unwrap().get(path) {
                Some(response) => response.clone(),
                None if path == "/apis" => groups(),
                None if [DISCOVERY, BETA_DISCOVERY, LATER_DISCOVERY].contains(&path) => {
                    (404, json!({ "kind": "Status", "code": 404 }))
                }
                None => list(&[]),
            };
            if code == 200 && line.contains("watch=true") {
                Reply::Open
            } else {
                Reply::Http(code, body.to_string())
            }
        })
        .await;
        let (notes, reader) = Notes::with_reader();
        let (sender, changes) = mpsc::channel(64);
        let engine = PolicyHandle::default();
        let task = spawn_feed(&server, sender, &engine, &notes, MAX_LIST_DELAY);
        Self { server, responses, changes, engine, notes: reader, _task: task }
    }

    fn set_response(&self, path: &'static str, response: (u16, Value)) {
        self.responses.lock().unwrap().insert(path, response);
    }

    /// Returns the next change that is not an empty list.
    async fn next(&mut self) -> Change {
        loop {
            let change = self.next_of_any_size().await;
            if !is_empty(&change) {
                return change;
            }
        }
    }

    async fn next_of_any_size(&mut self) -> Change {
        timeout(deadline(), self.changes.recv()).await.unwrap().unwrap()
    }

    async fn wait_for_note(&self, problem_kind: ProblemKind, part: &str) {
        let mut notes = self.notes.clone();
        let shown = notes.wait_for(|notes| notes.get(&problem_kind).is_some_and(|note| note.contains(part)));
        let is_shown = timeout(deadline(), shown).await.is_ok_and(|shown| shown.is_ok());
        assert!(is_shown, "no note has {part:?}: {:?}", *notes.borrow());
    }
}

/// Starts a [`PolicyFeed`] and the watcher of Nodes.
fn spawn_feed(
    server: &TestServer,
    changes: mpsc::Sender<Change>,
    engine: &PolicyHandle,
    notes: &Notes,
    list_delay: Duration,
) -> Task {
    let (client, engine, notes) = (server.client(), engine.clone(), notes.clone());
    task::spawn("policy feed", async move {
        let (cache, nodes) = watch::channel(ObjectCache::default());
        let feed = PolicyFeed {
            outage_grace: Duration::from_millis(50),
            discovery_interval: Duration::from_millis(20),
            unused_pods_ttl: Duration::from_millis(50),
            list_delay,
            ..PolicyFeed::new(client, nodes, &changes, &engine, &notes)
        };
        tokio::join!(feed.run(), run_watcher(feed.api::<weave_policy::v1::Node>(), Config::default(), cache));
    })
}

/// Returns how many lists of the objects at `path` have begun.
fn count_lists(server: &TestServer, path: &str) -> usize {
    let is_first_page = |line: &str| !line.contains("watch=true") && !line.contains("continue=");
    server.requests().iter().filter(|(_, line)| line.contains(path) && is_first_page(line)).count()
}

fn is_empty(change: &Change) -> bool {
    let empty = [
        Change::Pods(Update::All(BTreeMap::new())),
        Change::Namespaces(Update::All(BTreeMap::new())),
        Change::Nodes(Update::All(BTreeMap::new())),
        Change::NetworkPolicies(Update::All(BTreeMap::new())),
        Change::ClusterNetworkPolicies(Update::All(BTreeMap::new())),
    ];
    empty.contains(change)
}

fn list(items: &[Value]) -> (u16, Value) {
    (200, json!({ "metadata": { "resourceVersion": "20" }, "items": items }))
}

fn event(kind: &str, mut object: Value) -> String {
    object["metadata"]["resourceVersion"] = json!("21");
    json!({ "type": kind, "object": object }).to_string()
}

fn pod(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": { "namespace": "shop", "name": name, "labels": { "app": name } },
        "status": { "podIP": "10.32.0.5" },
    })
}

fn node(name: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": name } })
}

fn policy(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "namespace": "shop", "name": name }, "spec": spec,
    })
}

fn cluster_policy(spec: Value) -> Value {
    json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
        "metadata": { "name": "all" }, "spec": spec,
    })
}

fn groups() -> (u16, Value) {
    let versions = [DISCOVERY, BETA_DISCOVERY, LATER_DISCOVERY]
        .map(|path| json!({ "groupVersion": &path[6..], "version": path.rsplit('/').next() }));
    (200, json!({ "groups": [{ "name": "policy.networking.k8s.io", "versions": versions }] }))
}

fn discovered() -> (u16, Value) {
    resources("clusternetworkpolicies", "ClusterNetworkPolicy")
}

fn resources(plural: &str, kind: &str) -> (u16, Value) {
    let resource =
        json!({ "name": plural, "singularName": "", "namespaced": false, "kind": kind, "verbs": ["list"] });
    (200, json!({ "kind": "APIResourceList", "groupVersion": &DISCOVERY[6..], "resources": [resource] }))
}

fn name(name: &str) -> ObjectName {
    ObjectName::new("shop", name)
}

#[tokio::test]
async fn policies_follow_the_objects_that_they_select() {
    let namespace = json!({ "metadata": { "name": "shop", "labels": { "team": "a" } } });
    let node = json!({
        "metadata": { "name": "n1" },
        "status": { "addresses": [
            { "type": "InternalIP", "address": "10.0.0.1" }, { "type": "InternalIP", "address": "fd00::1" },
            { "type": "Hostname", "address": "n1" },
        ] },
    });
    let mut feed = Fixture::start(&[
        (POLICIES, list(&[policy("db", json!({ "podSelector": {} }))])),
        (PODS, list(&[pod("web")])),
        (NAMESPACES, list(&[namespace])),
        (NODES, list(&[node])),
    ])
    .await;
    let selected = [feed.next().await, feed.next().await, feed.next().await];
    let web = weave_policy::Pod::from(&serde_json::from_value::<Pod>(pod("web")).unwrap());
    let labels = [("team".to_owned(), "a".to_owned())].into();
    let n1 = weave_policy::Node {
        name: "n1".to_owned(),
        addresses: vec!["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()],
        ..weave_policy::Node::default()
    };
    for expected in [
        Change::Pods(Update::All([(name("web"), web.into())].into())),
        Change::Namespaces(Update::All([("shop".to_owned(), labels)].into())),
        Change::Nodes(Update::All([("n1".to_owned(), n1)].into())),
    ] {
        assert!(selected.contains(&expected), "{expected:?} is not in {selected:?}");
    }
    let Change::NetworkPolicies(Update::All(policies)) = feed.next().await else { panic!("no policies") };
    assert!(policies.contains_key(&name("db")));

    feed.server.send_event(PODS, &event("MODIFIED", pod("api"))).await;
    let Change::Pods(Update::One(changed, Some(pod))) = feed.next().await else { panic!("no pod") };
    assert_eq!((changed, pod.labels.get("app")), (name("api"), Some("api")));
}

#[tokio::test]
async fn pods_are_watched_only_while_policies_exist() {
    let mut feed = Fixture::start(&[(PODS, list(&[pod("web")]))]).await;
    let empty = [feed.next_of_any_size().await, feed.next_of_any_size().await];
    assert!(empty.contains(&Change::NetworkPolicies(Update::All(BTreeMap::new()))), "{empty:?}");
    assert!(empty.contains(&Change::ClusterNetworkPolicies(Update::All(BTreeMap::new()))), "{empty:?}");
    assert!(!feed.server.requests().iter().any(|(_, line)| line.contains(PODS)));
    let db = policy("db", json!({ "podSelector": {} }));
    feed.server.send_event(POLICIES, &event("ADDED", db.clone())).await;
    assert!(matches!(feed.next().await, Change::Pods(Update::All(_))));
    assert!(matches!(feed.next().await, Change::NetworkPolicies(Update::One(_, Some(_)))));

    feed.server.send_event(POLICIES, &event("DELETED", db)).await;
    assert_eq!(feed.next().await, Change::NetworkPolicies(Update::One(name("db"), None)));
    assert_eq!(feed.next_of_any_size().await, Change::Pods(Update::All(BTreeMap::new())));
}

#[tokio::test]
async fn cluster_policies_are_watched_while_the_cluster_has_their_kind() {
    let spec = json!({ "tier": "Admin", "priority": 1, "subject": { "namespaces": {} } });
    let mut feed = Fixture::start(&[(CLUSTER_POLICIES, list(&[cluster_policy(spec)]))]).await;
    // The next change is this one, so no ClusterNetworkPolicy was sent before.
    feed.server.send_event(POLICIES, &event("DELETED", policy("none", json!({})))).await;
    assert_eq!(feed.next().await, Change::NetworkPolicies(Update::One(name("none"), None)));
    feed.set_response(DISCOVERY, discovered());
    let Change::ClusterNetworkPolicies(Update::All(policies)) = feed.next().await else {
        panic!("no policy")
    };
    assert!(policies.contains_key(&ObjectName::new("", "all")));

    // The policy outlasts its definition, until the API server lists the kind without it.
    feed.set_response(DISCOVERY, (404, json!({ "kind": "Status", "code": 404 })));
    assert_eq!(feed.next_of_any_size().await, Change::UnreadableClusterNetworkPolicies);
    feed.wait_for_note(ProblemKind::UnsupportedPolicies, "no longer serves").await;
    feed.set_response(CLUSTER_POLICIES, list(&[]));
    feed.set_response(DISCOVERY, discovered());
    assert_eq!(feed.next_of_any_size().await, Change::ClusterNetworkPolicies(Update::All(BTreeMap::new())));
}

#[tokio::test]
async fn beta_version_of_cluster_policies_is_preferred() {
    let spec = json!({ "tier": "Admin", "priority": 1, "subject": { "namespaces": {} } });
    let mut feed = Fixture::start(&[
        (DISCOVERY, discovered()),
        (BETA_DISCOVERY, discovered()),
        ("/apis/policy.networking.k8s.io/v1beta1/clusternetworkpolicies", list(&[cluster_policy(spec)])),
    ])
    .await;
    assert!(matches!(feed.next().await, Change::ClusterNetworkPolicies(Update::All(_))));
    assert_eq!(count_lists(&feed.server, CLUSTER_POLICIES), 0);
}

#[tokio::test]
async fn single_answers_without_the_kind_lift_no_cluster_policy() {
    let spec = json!({ "tier": "Admin", "priority": 1, "subject": { "namespaces": {} } });
    let mut has_group = false;
    let server = TestServer::start(move |line| {
        let (code, body) = match line.split([' ', '?']).nth(1).unwrap() {
            _ if line.contains("watch=true") => return Reply::Open,
            "/apis" => {
                has_group = !has_group;
                if has_group { groups() } else { (200, json!({ "groups": [] })) }
            }
            DISCOVERY => discovered(),
            BETA_DISCOVERY | LATER_DISCOVERY => (404, json!({ "kind": "Status", "code": 404 })),
            CLUSTER_POLICIES => list(&[cluster_policy(spec.clone())]),
            _ => list(&[]),
        };
        Reply::Http(code, body.to_string())
    })
    .await;
    let (sender, mut changes) = mpsc::channel(64);
    let _feed = spawn_feed(&server, sender, &PolicyHandle::default(), &Notes::default(), Duration::ZERO);
    let is_cluster_list = |change: &Change| matches!(change, Change::ClusterNetworkPolicies(_));
    let lifted = async {
        while changes.recv().await.is_some_and(|change| !is_cluster_list(&change) || is_empty(&change)) {}
        let answers = count_lists(&server, "/apis ");
        while count_lists(&server, "/apis ") < answers + 5 {
            sleep(Duration::from_millis(10)).await;
        }
        std::iter::from_fn(|| changes.try_recv().ok())
            .find(|change| is_cluster_list(change) && is_empty(change))
    };
    assert_eq!(timeout(deadline(), lifted).await.unwrap(), None);
}

#[tokio::test]
async fn problems_are_shown_until_the_policy_is_corrected() {
    let broken = |name| policy(name, json!({ "podSelector": {}, "ingress": [{ "ports": [{ "port": 0 }] }] }));
    let feed = Fixture::start(&[
        (POLICIES, list(&["a", "b", "c", "d", "e"].map(broken))),
        (DISCOVERY, discovered()),
        (CLUSTER_POLICIES, list(&[cluster_policy(json!({ "tier": "Admin" }))])),
    ])
    .await;
    feed.wait_for_note(
        ProblemKind::NetworkPolicies,
        "NetworkPolicy shop/a: spec.ingress[0].ports[0]: port 0",
    )
    .await;
    feed.wait_for_note(ProblemKind::NetworkPolicies, "shop/c").await;
    feed.wait_for_note(ProblemKind::NetworkPolicies, "; 2 more, see the log").await;
    feed.wait_for_note(ProblemKind::ClusterNetworkPolicies, "ClusterNetworkPolicy all: spec: missing field")
        .await;
    for name in ["a", "b", "c", "d", "e"] {
        let corrected = policy(name, json!({ "podSelector": {} }));
        feed.server.send_event(POLICIES, &event("MODIFIED", corrected)).await;
    }
    let mut notes = feed.notes.clone();
    let corrected = notes.wait_for(|notes| !notes.contains_key(&ProblemKind::NetworkPolicies));
    timeout(deadline(), corrected).await.unwrap().unwrap();
}

#[tokio::test]
async fn misspelt_or_misplaced_annotation_causes_a_warning() {
    let mut misspelt = policy("a", json!({ "podSelector": {} }));
    misspelt["metadata"]["annotations"] = json!({ "weave-net/egress-domain": "example.com" });
    let mut misplaced =
        cluster_policy(json!({ "tier": "Admin", "priority": 1, "subject": { "namespaces": {} } }));
    misplaced["metadata"]["annotations"] = json!({ "weave-net/egress-domains": "example.com" });
    let feed = Fixture::start(&[
        (POLICIES, list(&[misspelt])),
        (DISCOVERY, discovered()),
        (CLUSTER_POLICIES, list(&[misplaced])),
    ])
    .await;
    feed.wait_for_note(ProblemKind::NetworkPolicies, "shop/a: metadata.annotations[weave-net/egress-domain]")
        .await;
    feed.wait_for_note(ProblemKind::ClusterNetworkPolicies, "it has no effect").await;
}

#[tokio::test]
async fn resolver_is_found_by_the_name_of_each_distribution() {
    for path in [
        "kube-system/services/rke2-coredns-rke2-coredns ",
        "kube-system/services/coredns ",
        "openshift-dns/services/dns-default ",
    ] {
        let server = TestServer::start(move |line| {
            if line.replace('?', " ").contains(path) {
                Reply::Http(200, json!({ "spec": { "clusterIPs": ["10.43.0.10"] } }).to_string())
            } else {
                Reply::Http(404, json!({ "kind": "Status", "code": 404, "reason": "NotFound" }).to_string())
            }
        })
        .await;
        let found = find_resolvers(&server.client()).await.unwrap();
        assert_eq!(
            found,
            ["10.43.0.10", "169.254.20.10", "169.254.25.10"].map(|it| it.parse().unwrap()).into()
        );
    }
}

#[tokio::test]
async fn missing_permission_causes_a_warning() {
    let forbidden = json!({ "kind": "Status", "code": 403, "message": "pods is forbidden" });
    let feed = Fixture::start(&[
        (POLICIES, list(&[policy("db", json!({ "podSelector": {} }))])),
        (PODS, (403, forbidden)),
    ])
    .await;
    feed.wait_for_note(ProblemKind::PolicyAccess, "pods is forbidden (403); apply the ClusterRole").await;
    feed.set_response(PODS, list(&[]));
    let mut notes = feed.notes.clone();
    let resolved = notes.wait_for(|notes| !notes.contains_key(&ProblemKind::PolicyAccess));
    timeout(deadline(), resolved).await.unwrap().unwrap();
}

#[tokio::test]
async fn failing_watcher_causes_a_warning_while_others_work() {
    let failure = json!({ "kind": "Status", "code": 500, "message": "etcd is full" });
    let feed = Fixture::start(&[
        (POLICIES, list(&[policy("db", json!({ "podSelector": {} }))])),
        (PODS, (500, failure)),
    ])
    .await;
    feed.wait_for_note(ProblemKind::StalePolicies, "cannot watch pods: etcd is full").await;
    feed.set_response(PODS, list(&[]));
    let mut notes = feed.notes.clone();
    let resolved = notes.wait_for(|notes| !notes.contains_key(&ProblemKind::StalePolicies));
    timeout(deadline(), resolved).await.unwrap().unwrap();
}

#[tokio::test]
async fn cluster_policies_of_an_unknown_version_keep_the_last_ones() {
    let mut feed = Fixture::start(&[(LATER_DISCOVERY, discovered()), (PODS, list(&[pod("web")]))]).await;
    feed.wait_for_note(ProblemKind::UnsupportedPolicies, "the last known ones stay in force").await;
    let mut changes = Vec::new();
    while !changes.contains(&Change::UnreadableClusterNetworkPolicies) {
        changes.push(feed.next_of_any_size().await);
    }
    assert!(changes.iter().any(|change| matches!(change, Change::Pods(_))), "{changes:?}");
    assert!(!changes.iter().any(|change| matches!(change, Change::ClusterNetworkPolicies(_))), "{changes:?}");
}

#[tokio::test]
async fn admin_network_policy_is_named_as_not_enforced() {
    let objects = "/apis/policy.networking.k8s.io/v2/adminnetworkpolicies";
    let feed = Fixture::start(&[
        (LATER_DISCOVERY, resources("adminnetworkpolicies", "AdminNetworkPolicy")),
        (objects, list(&[json!({ "metadata": { "name": "tenants" } })])),
    ])
    .await;
    feed.wait_for_note(ProblemKind::UnsupportedPolicies, "AdminNetworkPolicy tenants is not enforced").await;
}

#[tokio::test]
async fn heartbeats_and_status_updates_send_no_change() {
    let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "shop" } });
    let objects = [(NODES, node("n1")), (PODS, pod("web")), (NAMESPACES, namespace)];
    let mut responses = vec![(POLICIES, list(&[policy("db", json!({ "podSelector": {} }))]))];
    responses.extend(objects.iter().map(|(path, object)| (*path, list(std::slice::from_ref(object)))));
    let mut feed = Fixture::start(&responses).await;
    while !matches!(feed.next().await, Change::NetworkPolicies(_)) {}
    for (path, mut object) in objects {
        for beat in 0..1000 {
            object["status"]["conditions"] =
                json!([{ "type": "Ready", "status": "True", "message": beat.to_string() }]);
            feed.server.send_event(path, &event("MODIFIED", object.clone())).await;
            tokio::task::yield_now().await;
        }
        // A watch keeps its order, so the next change shows that the updates before it have caused none.
        object["metadata"]["labels"] = json!({ "changed": "yes" });
        feed.server.send_event(path, &event("MODIFIED", object)).await;
        let change = format!("{:?}", feed.next().await);
        assert!(change.contains(r#"{"changed": "yes"}"#), "{change}");
        assert_eq!(count_lists(&feed.server, path), 1);
    }
}

#[tokio::test]
async fn pod_that_returns_unchanged_after_its_deletion_is_sent() {
    let policies = list(&[policy("db", json!({ "podSelector": {} }))]);
    let mut feed = Fixture::start(&[(POLICIES, policies), (PODS, list(&[pod("web")]))]).await;
    while !matches!(feed.next().await, Change::NetworkPolicies(_)) {}
    feed.server.send_event(PODS, &event("DELETED", pod("web"))).await;
    assert_eq!(feed.next().await, Change::Pods(Update::One(name("web"), None)));
    feed.server.send_event(PODS, &event("ADDED", pod("web"))).await;
    assert!(matches!(feed.next().await, Change::Pods(Update::One(_, Some(_)))));
}

#[tokio::test]
async fn new_pod_ends_the_list_delay_and_waits_for_policies() {
    let nodes: Vec<_> = (0..5000).map(|number| node(&format!("n{number}"))).collect();
    let mut feed = Fixture::start(&[(NODES, list(&nodes))]).await;
    feed.server.send_event(POLICIES, &event("ADDED", policy("db", json!({ "podSelector": {} })))).await;
    assert!(matches!(feed.next().await, Change::Nodes(_)));
    // Without the delay, the lists would begin before these later requests.
    let requests = feed.server.requests().len();
    while feed.server.requests().len() < requests + 10 {
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!([PODS, NAMESPACES].map(|path| count_lists(&feed.server, path)), [0, 0]);

    timeout(deadline(), feed.engine.gate().pass()).await.unwrap();
    let last = std::iter::from_fn(|| feed.changes.try_recv().ok()).last();
    assert!(matches!(last, Some(Change::NetworkPolicies(Update::One(_, Some(_))))), "{last:?}");
}

#[tokio::test]
async fn new_pod_of_a_small_cluster_waits_for_no_list() {
    let policies = list(&[policy("db", json!({ "podSelector": {} }))]);
    let failure = json!({ "kind": "Status", "code": 500, "message": "etcd is full" });
    let feed = Fixture::start(&[(POLICIES, policies), (PODS, (500, failure))]).await;
    feed.wait_for_note(ProblemKind::StalePolicies, "etcd is full").await;
    assert_eq!(futures_util::FutureExt::now_or_never(feed.engine.gate().pass()), Some(()));
}

#[test]
fn list_delay_grows_with_the_square_of_the_nodes() {
    let delays =
        [0, 299, 300, 1000, 5000, usize::MAX].map(|nodes| scale_delay(MAX_LIST_DELAY, nodes).as_millis());
    assert_eq!(delays, [0, 0, 1080, 12_000, 300_000, 300_000]);
}
