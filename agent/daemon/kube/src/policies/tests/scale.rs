//! Measures the memory of the watchers and the policy engine in a cluster that a mock API server makes up.
//!
//! The cluster has a Node per 30 pods, and a namespace and a policy per 150 pods. A tenth of the pods belong to StatefulSets,
//! so their labels are unique. The others belong to Deployments of ten replicas. This measures the largest cluster:
//!
//! ```text
//! sudo PODS=150000 ONLY=policies::tests::scale tests/run.sh test --no-capture
//! ```

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use weave_lab::TempNetns;
use weave_policy_engine::{Inputs, PolicyEngine};
use weave_proto::local::cni::PodPort;

use super::*;

const DEFAULT_PODS: u32 = 600;
const PODS_PER_NODE: u32 = 30;
const PODS_PER_NAMESPACE: u32 = 150;
const REPLICAS: u32 = 10;
/// An agent may use 150 MB, and an idle one without Kubernetes takes about 24 MiB.
const MAX_ANONYMOUS_KIB: u64 = 150_000_000 / 1024 - IDLE_AGENT_KIB;
const IDLE_AGENT_KIB: u64 = 25_000;

fn address(pod: u32) -> Ipv4Addr {
    Ipv4Addr::from(0x0a20_0001 + pod)
}

fn node_name(number: u32) -> String {
    format!("ip-172-16-{}-{}.eu-central-1.compute.internal", number / 256, number % 256)
}

fn pod_name(number: u32) -> ObjectName {
    let name = format!("checkout-service-{}-5d4f8c7b9-{number:06}", number / REPLICAS);
    ObjectName::new(&format!("team-{}", number / PODS_PER_NAMESPACE), &name)
}

/// Returns `count` items of a JSON array or object. `#` in `item` becomes the item's number.
fn repeat(count: u32, item: &str) -> String {
    (0..count).map(|number| item.replace('#', &number.to_string())).collect::<Vec<_>>().join(",")
}

/// Returns a pod of about 3 kB.
fn pod_text(number: u32, nodes: u32) -> String {
    let (ObjectName { namespace, name }, app) = (pod_name(number), number / REPLICAS);
    let (address, node) = (address(number), node_name(number % nodes));
    let (kind, key, value) = match app % 10 {
        0 => ("StatefulSet", "statefulset.kubernetes.io/pod-name", &*name),
        _ => ("ReplicaSet", "pod-template-hash", "5d4f8c7b9"),
    };
    let fields = repeat(10, r#""k:{\"name\":\"SETTING_#\"}":{".":{},"f:name":{},"f:value":{}}"#);
    let env = repeat(10, r#"{"name":"SETTING_#","value":"https://backend-#.example.svc.cluster.local"}"#);
    let conditions =
        repeat(5, r#"{"type":"Step#","status":"True","lastTransitionTime":"2026-01-01T00:00:09Z"}"#);
    format!(
        r#"{{"metadata":{{"namespace":"{namespace}","name":"{name}","uid":"{number:08x}-1f0c-4c3e-9d52-7be0c1a4f6d8",
        "creationTimestamp":"2026-01-01T00:00:00Z","labels":{{"app":"app-{app}","app.kubernetes.io/name":"checkout-service",
        "app.kubernetes.io/version":"1.24.3","app.kubernetes.io/managed-by":"Helm","{key}":"{value}"}},
        "ownerReferences":[{{"apiVersion":"apps/v1","kind":"{kind}","name":"checkout-service-{app}-5d4f8c7b9","uid":"1",
        "controller":true}}],"managedFields":[{{"manager":"kubelet","fieldsV1":{{{fields}}}}}]}},
        "spec":{{"nodeName":"{node}","containers":[{{"name":"app","image":"registry.example/checkout:1.24.3","env":[{env}],
        "ports":[{{"name":"http","containerPort":8080}},{{"name":"metrics","containerPort":9090}}]}}]}},
        "status":{{"phase":"Running","podIP":"{address}","podIPs":[{{"ip":"{address}"}}],"conditions":[{conditions}]}}}}"#
    )
}

/// Returns a Node of about 8 kB.
fn node_text(number: u32) -> String {
    let (name, address) = (node_name(number), Ipv4Addr::from(0xac10_0001 + number));
    let labels = repeat(14, r#""topology.kubernetes.io/label-#":"eu-central-1a""#);
    let image = format!(r#"{{"names":["registry.example/image-#@sha256:{:064}"],"sizeBytes":123456789}}"#, 0);
    let images = repeat(50, &image);
    format!(
        r#"{{"metadata":{{"name":"{name}","labels":{{"kubernetes.io/hostname":"{name}",{labels}}}}},
        "status":{{"addresses":[{{"type":"InternalIP","address":"{address}"}}],"images":[{images}]}}}}"#
    )
}

/// Returns a policy that admits the pods of its namespace and those of a hundredth of the cluster.
fn policy_text(number: u32) -> String {
    let group = json!({ "matchLabels": { "group": (number % 100).to_string() } });
    let from = json!([{ "podSelector": {} }, { "namespaceSelector": group }]);
    let spec = json!({ "podSelector": {}, "ingress": [{ "from": from, "ports": [{ "port": "http" }] }] });
    json!({ "metadata": { "namespace": format!("team-{number}"), "name": "own" }, "spec": spec }).to_string()
}

fn namespace_text(number: u32) -> String {
    let labels = json!({ "group": (number % 100).to_string() });
    json!({ "metadata": { "name": format!("team-{number}"), "labels": labels } }).to_string()
}

/// Returns the page that a request asks for, of a list with `count` objects.
fn page(line: &str, count: u32, object: impl Fn(u32) -> String) -> String {
    let parameter = |key| line.split(['?', '&', ' ']).find_map(|part| part.strip_prefix(key)?.parse().ok());
    let first: u32 = parameter("continue=").unwrap_or(0);
    let end = count.min(first + parameter("limit=").unwrap());
    let next = if end < count { end.to_string() } else { String::new() };
    let items = (first..end).map(object).collect::<Vec<_>>().join(",");
    format!(r#"{{"metadata":{{"resourceVersion":"20","continue":"{next}"}},"items":[{items}]}}"#)
}

fn reply(line: &str, pods: u32) -> Reply {
    let (nodes, namespaces) = (pods / PODS_PER_NODE, pods / PODS_PER_NAMESPACE);
    let body = match line.split([' ', '?']).nth(1).unwrap() {
        _ if line.contains("watch=true") => return Reply::Open,
        PODS => page(line, pods, |number| pod_text(number, nodes)),
        NODES => page(line, nodes, node_text),
        NAMESPACES => page(line, namespaces, namespace_text),
        POLICIES => page(line, namespaces, policy_text),
        _ => r#"{"groups":[]}"#.to_owned(),
    };
    Reply::Http(200, body)
}

/// Prints the memory of this process, and checks the peak of its anonymous memory. The rest is the code of the test program.
fn check_memory(when: &str) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let [resident, anonymous, peak] = ["VmRSS:", "RssAnon:", "VmHWM:"].map(|key| {
        let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        line.trim_end_matches("kB").trim().parse::<u64>().unwrap()
    });
    let code = resident - anonymous;
    let peak = peak.saturating_sub(code);
    println!("{when}: {anonymous} KiB anonymous, peak {peak} KiB; {code} KiB of code");
    assert!(peak <= MAX_ANONYMOUS_KIB, "the peak is {peak} KiB");
}

#[expect(clippy::disallowed_methods, reason = "these variables are no settings of the agent")]
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Returns the pods of the first Node.
fn local_pods(pods: u32) -> Vec<PodPort> {
    let numbers = (0..PODS_PER_NODE).map(|index| index * (pods / PODS_PER_NODE));
    let ports = numbers.map(|number| PodPort {
        host_interface: format!("vethwepl{number}"),
        mac: [2, 0, 0, 0, 0, 1],
        address: address(number).into(),
        netns: String::new(),
        pod: Some(pod_name(number).to_string()),
    });
    ports.collect()
}

/// Waits until the engine knows so many pods, and enforces all policies.
async fn wait_for_list(engine: &PolicyHandle, pods: u32) {
    let policies = (pods / PODS_PER_NAMESPACE) as usize;
    while engine.read(|compiler| compiler.cluster().pods.len()).await != Some(pods as usize)
        || engine.status().is_none_or(|status| status.policies != policies)
    {
        sleep(Duration::from_millis(100)).await;
    }
    let status = engine.status().unwrap();
    assert_eq!((status.pods, status.errors), (PODS_PER_NODE as usize, 0));
}

/// Runs the agent of the first Node until it has saved the policies. After a restart, it also loses its watch of pods.
async fn run_agent(data_dir: &Path, pods: u32) {
    let size = Arc::new(AtomicU32::new(pods));
    let served = Arc::clone(&size);
    let server = TestServer::start(move |line| reply(line, served.load(Ordering::Relaxed))).await;
    let (sender, changes) = mpsc::channel(1024);
    let (announced, new_pods) = (mpsc::channel(1).1, mpsc::channel(1).0);
    let policy_need = weave_node::net::PolicyNeed::default();
    let inputs = Inputs { changes, announced, new_pods, policy_need, notes: Notes::default() };
    let (engine, handle) = PolicyEngine::new(data_dir, &weave_proto::names::USUAL, inputs).unwrap();
    let (shutdown, stops) = watch::channel(false);
    let _engine = task::spawn("policy engine", engine.run(stops));
    handle.set_pods(local_pods(pods)).await;
    let first_pod = || handle.read(|compiler| compiler.cluster().pods.get(&pod_name(0)).cloned());
    let saved = first_pod().await.unwrap();
    // One more pod shows when a list has replaced the known pods.
    let add_pod = || size.fetch_add(1, Ordering::Relaxed) + 1;
    let pods = if saved.is_some() { add_pod() } else { pods };
    let _feed = spawn_feed(&server, sender.clone(), &handle, &Notes::default(), Duration::ZERO);
    wait_for_list(&handle, pods).await;
    assert_eq!([NODES, PODS].map(|path| count_lists(&server, path)), [1, 1]);
    if let Some(saved) = saved {
        check_memory("after a restart");
        let pods = add_pod();
        let gone = json!({ "type": "ERROR", "object": { "kind": "Status", "code": 410 } });
        server.send_event(PODS, &gone.to_string()).await;
        wait_for_list(&handle, pods).await;
        check_memory("after another list");
        assert!(Arc::ptr_eq(&saved, &first_pod().await.unwrap().unwrap()));
    } else {
        check_memory("after the first list");
    }
    shutdown.send_replace(true);
    sender.closed().await;
    check_memory("after saving");
}

#[test]
#[ignore = "not a test: the next test runs this in other processes"]
fn agent_process() {
    let Some(data_dir) = variable("SCALE_DATA_DIR") else { return };
    let pods = variable("PODS").map_or(DEFAULT_PODS, |pods| pods.parse().unwrap());
    let limit = deadline() + Duration::from_millis(20) * pods;
    weave_kernel::sys::share_heap_between_threads();
    // The threads of the runtime inherit the namespace. There are as many as in the agent.
    TempNetns::new().inside(|| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).max_blocking_threads(8).enable_all().build().unwrap();
        runtime.block_on(async { timeout(limit, run_agent(Path::new(&data_dir), pods)).await.unwrap() });
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pods_are_in_memory_once_across_restarts_and_lists() {
    let dir = tempfile::tempdir().unwrap();
    let (mut peak, mut kept) = (0, 0);
    for last_step in ["after the first list", "after another list"] {
        let agent = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "policies::tests::scale::agent_process", "--ignored", "--nocapture"])
            .env("SCALE_DATA_DIR", dir.path())
            // The test harness starts a thread before the test can share the heap.
            .env("MALLOC_ARENA_MAX", "1")
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&agent.stdout);
        printed.lines().filter(|line| line.contains("KiB")).for_each(|line| println!("{line}"));
        assert!(agent.status.success() && printed.contains(last_step), "{agent:?}");
        let after = |text| printed.split(text).filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok());
        (peak, kept) = (after("peak ").fold(peak, u64::max), after(": ").fold(kept, u64::max));
    }
    // The figures of `make scale`.
    let pods = variable("PODS").map_or(DEFAULT_PODS, |pods| pods.parse().unwrap());
    let rows = [
        ("policies_memory", format!("the policies of {pods} pods"), kept),
        (
            "cluster_memory",
            "these and an idle agent, during a list of pods".to_owned(),
            peak + IDLE_AGENT_KIB,
        ),
    ];
    let rows = rows.map(|(name, what, kib)| {
        let value = f64::from(u32::try_from(kib).unwrap()) * 1024.0 / 1e6;
        json!({ "name": name, "what": what, "value": value, "unit": "MB", "goal": 150 })
    });
    println!("{}", json!({ "peers": pods / PODS_PER_NODE, "rows": rows }));
}
