//! Pods with several networks. Replies leave by the interface on which the request arrived.

use super::*;

/// Runs the shim for an interface of a pod.
fn call(node: &Node, verb: &str, interface: &str, pod: &TempNetns, conf: &Value) -> Ran {
    let path = pod.path();
    let mut env = environment(verb, "pod", &path);
    env.push(("CNI_IFNAME", interface));
    node.cni_with(&env, conf)
}

fn network(node: &Node, name: &str) -> Value {
    with(node.conf("1.1.0"), "name", &json!(name))
}

/// Returns the address in a result of ADD.
fn address(result: &Value) -> &str {
    result["ips"][0]["address"].as_str().unwrap().split_once('/').unwrap().0
}

#[track_caller]
fn assert_leaves_by(pod: &TempNetns, interface: &str, lookup: &str) {
    let route = pod.ip(&format!("route get {lookup}"));
    assert!(route.contains(&format!("dev {interface} ")), "{lookup}: {route}");
}

#[test]
#[ignore = "needs root: make test"]
fn second_network_keeps_existing_routes() {
    let (node, pod) = (Node::new(), TempNetns::new());
    pod.ip("link add eth0 address 02:00:00:00:00:05 type bridge");
    pod.ip("addr add 192.168.5.2/24 dev eth0");
    pod.ip("link set eth0 up");
    pod.ip("route add default via 192.168.5.1");
    let before = pod.ip("route");
    let conf = network(&node, "second");
    let result = call(&node, "ADD", "net1", &pod, &conf).result();
    assert_eq!(result["routes"], json!([{ "dst": "10.32.0.0/12", "gw": GATEWAY }]));
    assert!(reaches(&pod, GATEWAY));
    assert_leaves_by(&pod, "eth0", "203.0.113.1");
    assert_leaves_by(&pod, "net1", &format!("203.0.113.1 from {}", address(&result)));
    let checked = with(conf, "prevResult", &result);
    call(&node, "CHECK", "net1", &pod, &checked).silent_success();
    call(&node, "DEL", "net1", &pod, &checked).silent_success();
    assert_eq!(pod.ip("route"), before);
    assert_eq!(pod.ip("rule").lines().count(), 3, "a rule remains: {}", pod.ip("rule"));
    node.assert_clean();
}

#[test]
#[ignore = "needs root: make test"]
fn two_weave_networks_of_a_pod_are_independent() {
    let (node, pod) = (Node::new(), TempNetns::new());
    let add = |interface: &str| {
        let conf = network(&node, interface);
        let result = call(&node, "ADD", interface, &pod, &conf).result();
        (address(&result).to_owned(), with(conf, "prevResult", &result))
    };
    let (first, second) = (add("eth0"), add("net1"));
    let check = |interface: &str, conf: &Value| call(&node, "CHECK", interface, &pod, conf);
    for (interface, (address, conf)) in [("eth0", &first), ("net1", &second)] {
        assert_leaves_by(&pod, interface, &format!("{GATEWAY} from {address}"));
        assert_leaves_by(&pod, interface, &format!("203.0.113.1 from {address}"));
        check(interface, conf).silent_success();
    }
    assert_leaves_by(&pod, "eth0", "10.40.0.1");
    pod.ip(&format!("rule del from {}", second.0));
    assert_error(&check("net1", &second.1), 100, "by another interface");
    check("eth0", &first.1).silent_success();
    let list = json!([{ "containerID": "pod", "ifname": "eth0" }]);
    let gc = with(first.1.clone(), "cni.dev/valid-attachments", &list);
    call(&node, "GC", "", &pod, &gc).silent_success();
    assert_eq!(node.pod_links().len(), 2, "GC removed a pod of the other network");
    call(&node, "DEL", "eth0", &pod, &first.1).silent_success();
    assert_eq!(pod.links(), ["lo", "net1"].map(str::to_owned).into());
    call(&node, "DEL", "net1", &pod, &second.1).silent_success();
    node.assert_clean();
}

#[test]
#[ignore = "needs root: make test"]
fn gc_does_not_remove_pods_that_are_being_added_to_another_network() {
    let node = Node::new();
    let pods: Vec<_> = (0..20).map(|_| TempNetns::new()).collect();
    let conf = with(network(&node, "other"), "cni.dev/valid-attachments", &json!([]));
    let adding = std::sync::atomic::AtomicBool::new(true);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while adding.load(std::sync::atomic::Ordering::Relaxed) {
                node.cni("GC", "x", "", &conf).silent_success();
            }
        });
        for (number, pod) in pods.iter().enumerate() {
            node.cni("ADD", &format!("pod{number}"), &pod.path(), &node.conf("1.1.0")).result();
        }
        adding.store(false, std::sync::atomic::Ordering::Relaxed);
    });
    assert_eq!((node.pod_links().len(), node.agent.addresses().allocations().len()), (20, 20));
}
