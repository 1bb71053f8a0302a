//! CHECK, GC, STATUS, weave-ipam, and what the agent frees at its start.

use super::*;

#[test]
#[ignore = "needs root: make test"]
fn check_succeeds_after_add_and_names_each_difference() {
    let node = Node::new();
    let conf = node.conf("1.1.0");
    let notices = |what: &str, text: &str, change: &dyn Fn(&TempNetns, &str)| {
        let pod = TempNetns::new();
        let result = node.cni("ADD", "pod", &pod.path(), &conf).result();
        let check = with(conf.clone(), "prevResult", &result);
        node.cni("CHECK", "pod", &pod.path(), &check).silent_success();
        change(&pod, result["interfaces"][1]["name"].as_str().unwrap());
        assert_error(&node.cni("CHECK", "pod", &pod.path(), &check), 100, text);
        node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
        node.assert_clean();
        eprintln!("noticed: {what}");
    };
    let node_ip = |command: &str| node.host.ip(command);
    let host = |command: &'static str| {
        move |_: &TempNetns, link: &str| drop(node_ip(&command.replace("LINK", link)))
    };
    let inside = |command: &'static str| move |pod: &TempNetns, _: &str| drop(pod.ip(command));
    notices("port removed from the bridge", "the bridge of veth", &host("link set LINK nomaster"));
    notices("host end down", "is up", &host("link set LINK down"));
    notices("host end's MAC", "the MAC address of veth", &host("link set LINK address 02:00:00:00:00:99"));
    notices("host end's MTU", "larger packets are lost", &host("link set LINK mtu 1400"));
    notices("link gone", "is gone", &host("link del LINK"));
    notices("alias changed", "is gone", &host("link set LINK address 02:00:00:00:00:99 alias x"));
    notices("pod's end down", "is up", &inside("link set eth0 down"));
    notices("pod's MTU", "larger packets are lost", &inside("link set eth0 mtu 1451"));
    notices("pod's interface renamed", "eth0 in the pod is gone", &inside("link set eth0 down name eth9"));
    notices("address gone", "lacks 10.32.", &inside("addr flush dev eth0"));
    notices("address wider", "lacks 10.32.", &|pod, _| {
        let address = pod.ip_json("addr show eth0")[0]["addr_info"][0]["local"].as_str().unwrap().to_owned();
        pod.ip(&format!("addr add {address}/24 dev eth0"));
        pod.ip(&format!("addr del {address}/32 dev eth0"));
    });
    notices("default route gone", "route to 0.0.0.0/0", &inside("route del default"));
    notices("default route changed", "route to 0.0.0.0/0", &|pod, _| {
        pod.ip("route replace default dev eth0");
    });
    notices("neighbour gone", "permanent neighbour 10.32.0.1", &inside("neigh del 10.32.0.1 dev eth0"));
    notices("MAC address of the neighbour changed", "permanent neighbour 10.32.0.1", &|pod, _| {
        pod.ip("neigh replace 10.32.0.1 lladdr 02:00:00:00:00:99 dev eth0 nud permanent");
    });
    notices("neighbour no longer permanent", "permanent neighbour 10.32.0.1", &|pod, _| {
        pod.ip(&format!("neigh replace 10.32.0.1 lladdr {BRIDGE_MAC} dev eth0 nud stale"));
    });
    notices("guard gone", "the guard of veth", &|_, link| node.agent.ports().drop_guard(link));
}

#[test]
#[ignore = "needs root: make test"]
fn check_without_an_agent_needs_only_a_working_interface() {
    let mut node = Node::new();
    let conf = node.conf("1.0.0");
    let pod = TempNetns::new();
    let result = node.cni("ADD", "pod", &pod.path(), &conf).result();
    let check = with(conf, "prevResult", &result);
    node.stop();
    node.cni("CHECK", "pod", &pod.path(), &check).silent_success();
    node.ipam("CHECK", "pod", &check).silent_success();
    let port = result["interfaces"][1]["name"].as_str().unwrap();
    for damage in [format!("link set {port} down"), format!("link del {port}")] {
        node.host.ip(&damage);
        assert_error(&node.cni("CHECK", "pod", &pod.path(), &check), 11, "does not answer");
    }
}

#[test]
#[ignore = "needs root: make test"]
fn check_compares_the_prev_result_and_allows_additions() {
    let node = Node::new();
    let conf = node.conf("1.0.0");
    let pod = TempNetns::new();
    let result = node.cni("ADD", "pod", &pod.path(), &conf).result();
    let check =
        |result: &Value| node.cni("CHECK", "pod", &pod.path(), &with(conf.clone(), "prevResult", result));
    let changed = |path: &str, value: &str| {
        let mut changed = result.clone();
        *changed.pointer_mut(path).unwrap() = json!(value);
        check(&changed)
    };
    assert_error(&changed("/interfaces/2/mac", "zz"), 6, "MAC address");
    assert_error(&changed("/interfaces/1/name", "vethwepl0000000"), 100, "does not list vethwepl");
    assert_error(&changed("/ips/0/address", "10.32.9.9/32"), 100, "does not list the address");
    assert_error(&changed("/routes/0/dst", "10.0.0.0/8"), 100, "route to 10.0.0.0/8");

    pod.ip("addr add 192.0.2.1/24 dev eth0");
    pod.ip("route add 198.51.100.0/24 dev eth0");
    pod.ip("link add dummy0 type bridge");
    check(&result).silent_success();
    let mut chained = result.clone();
    chained["interfaces"].as_array_mut().unwrap().push(json!({ "name": "ifb", "mac": "02:00:00:00:00:01" }));
    check(&chained).silent_success();

    node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
    assert_error(&check(&result), 100, "is not attached");
    assert_error(
        &node.cni("CHECK", "pod", "/var/run/netns/cn-never", &with(conf.clone(), "prevResult", &result)),
        3,
        "",
    );
}

#[test]
#[ignore = "needs root: make test"]
fn gc_removes_only_unlisted_pods_of_its_network() {
    let node = Node::new();
    let conf = node.conf("1.1.0");
    let other = with(conf.clone(), "name", &json!("other"));
    let mut pods: Vec<_> = (0..5).map(|_| TempNetns::new()).collect();
    for (id, pod) in ["valid", "stale", "deleted", "unstored"].into_iter().zip(&pods) {
        node.cni("ADD", id, &pod.path(), &conf).result();
    }
    node.cni("ADD", "other", &pods[4].path(), &other).result();
    drop(pods.remove(2));
    block_on(node.agent.addresses().free(key("unstored"), None)).unwrap();
    let list = json!([{ "containerID": "valid", "ifname": "eth0" }]);
    node.cni("GC", "x", "", &with(conf.clone(), "cni.dev/valid-attachments", &list)).silent_success();
    let left: Vec<_> =
        node.agent.addresses().allocations().into_iter().map(|one| one.key.container).collect();
    assert_eq!(left, ["other", "valid"]);
    assert_eq!(node.pod_links().len(), 2);
    assert!(reaches(&pods[0], GATEWAY) && reaches(&pods[3], GATEWAY));
    node.cni("GC", "x", "", &with(conf, "cni.dev/valid-attachments", &json!([]))).silent_success();
    node.cni("GC", "x", "", &other).silent_success();
    assert!(node.pod_links().is_empty() && node.agent.addresses().allocations().is_empty());
}

#[test]
#[ignore = "needs root: make test"]
fn agent_frees_addresses_of_vanished_pods_at_its_start() {
    let mut node = Node::new();
    let conf = node.conf("1.0.0");
    let (running, deleted) = (TempNetns::new(), TempNetns::new());
    node.cni("ADD", "running", &running.path(), &conf).result();
    node.cni("ADD", "deleted", &deleted.path(), &conf).result();
    block_on(node.agent.addresses().allocate(AttachmentKey::expose(), None, None)).unwrap();
    node.stop();
    drop(deleted);
    until("the kernel removes the link with its namespace", || node.pod_links(), |links| links.len() == 1);
    node.start();
    let left: Vec<_> =
        node.agent.addresses().allocations().into_iter().map(|one| one.key.container).collect();
    assert_eq!(left, ["running", "weave:expose"]);
    assert!(reaches(&running, GATEWAY));
}

#[test]
#[ignore = "needs root: make test"]
fn description_that_a_power_failure_has_emptied_is_removed_at_the_start() {
    let mut node = Node::new();
    let pod = TempNetns::new();
    let netns = pod.path();
    let mut env = environment("ADD", "labelled", &netns);
    env.push(("CNI_ARGS", "WEAVE_LABELS=app=web"));
    node.cni_with(&env, &node.conf("1.0.0")).result();
    node.stop();
    drop(pod);
    until("the kernel removes the link with its namespace", || node.pod_links(), |seen| seen.is_empty());
    let file = std::fs::read_dir(node.folder.join("cni/records")).unwrap().next().unwrap().unwrap();
    std::fs::write(file.path(), "").unwrap();
    node.start();
    node.assert_clean();
}

#[test]
#[ignore = "needs root: make test"]
fn status_reports_why_add_would_fail() {
    let mut node = Node::new();
    let status = |node: &Node| node.cni("STATUS", "", "", &node.conf("1.1.0"));
    status(&node).silent_success();
    node.agent.addresses().fail_with(Some("the first split awaits 2 more peers"));
    assert_error(&status(&node), 50, "the first split awaits 2 more peers");
    node.agent.addresses().fail_with(None);
    node.agent.ports().set_bridge(Err("no bridge yet".to_owned()));
    assert_error(&status(&node), 50, "no bridge yet");
    node.stop();
    assert_error(&status(&node), 50, "does not answer");
    assert_error(
        &node.cni("ADD", "pod", &TempNetns::new().path(), &node.conf("1.0.0")),
        11,
        "does not answer",
    );
}

#[test]
#[ignore = "needs root: make test"]
fn weave_ipam_assigns_checks_and_releases_addresses() {
    let mut node = Node::new();
    let conf = with(node.conf("1.1.0"), "ipam", &json!({ "type": "weave-ipam" }));
    let result = node.ipam("ADD", "c", &conf).result();
    assert_eq!(result["ips"], json!([{ "address": "10.32.0.2/12", "gateway": GATEWAY }]));
    assert_eq!(node.ipam("ADD", "c", &conf).result(), result, "a second ADD returns the same address");
    let check = with(conf.clone(), "prevResult", &result);
    node.ipam("CHECK", "c", &check).silent_success();
    assert_error(&node.ipam("CHECK", "d", &check), 100, "has no address");
    node.ipam("STATUS", "", &conf).silent_success();

    let other = with(conf.clone(), "name", &json!("other"));
    node.ipam("ADD", "d", &conf).result();
    node.ipam("ADD", "e", &other).result();
    let list = json!([{ "containerID": "c", "ifname": "eth0" }]);
    node.ipam("GC", "", &with(conf.clone(), "cni.dev/valid-attachments", &list)).silent_success();
    let left = |node: &Node| -> Vec<_> {
        node.agent.addresses().allocations().into_iter().map(|one| one.key.container).collect()
    };
    assert_eq!(left(&node), ["c", "e"]);
    // GC of weave-net only removes pods.
    node.cni("GC", "", "", &conf).silent_success();
    assert_eq!(left(&node), ["c", "e"]);

    node.stop();
    node.ipam("DEL", "e", &other).silent_success();
    node.start();
    assert_eq!(left(&node), ["c"], "the pending DEL releases the address");
    node.ipam("DEL", "c", &conf).silent_success();
    node.ipam("DEL", "c", &conf).silent_success();
    node.assert_clean();

    let pod = TempNetns::new();
    node.cni("ADD", "pod", &pod.path(), &conf).result();
    assert_error(&node.ipam("ADD", "pod", &conf), 101, "is a pod of weave-net");
    node.ipam("DEL", "pod", &conf).silent_success();
    assert_eq!(left(&node), ["pod"], "only DEL of weave-net releases a pod's address");
}
