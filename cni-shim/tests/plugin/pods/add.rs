//! ADD attaches a pod completely, or leaves nothing behind.

use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use super::*;
use weave_proto::names::USUAL;

#[test]
#[ignore = "needs root: make test"]
fn two_pods_of_a_node_reach_each_other() {
    let node = Node::new();
    let (one, two) = (TempNetns::new(), TempNetns::new());
    let conf = node.conf("1.0.0");
    let first = node.cni("ADD", "one", &one.path(), &conf).result();
    let second = node.cni("ADD", "two", &two.path(), &conf).result();
    assert_eq!(first["ips"][0]["address"], "10.32.0.2/32");
    assert_eq!(second["ips"][0]["address"], "10.32.0.3/32");
    assert!(reaches(&one, "10.32.0.3") && reaches(&two, "10.32.0.2") && reaches(&one, GATEWAY));
    node.cni("DEL", "one", &one.path(), &conf).silent_success();
    node.cni("DEL", "two", &two.path(), &conf).silent_success();
    node.assert_clean();
}

#[test]
#[ignore = "needs root: make test"]
fn every_cni_version_can_add_check_and_delete() {
    let node = Node::new();
    for version in VERSIONS {
        let pod = TempNetns::new();
        let conf = node.conf(version);
        let result = node.cni("ADD", "pod", &pod.path(), &conf).result();
        assert_eq!(result["cniVersion"], version);
        let address = if version < "0.3.0" { &result["ip4"]["ip"] } else { &result["ips"][0]["address"] };
        assert_eq!(pod.ip_json("-4 addr show eth0")[0]["addr_info"].as_array().unwrap().len(), 1);
        assert!(address.as_str().unwrap().starts_with("10.32.0."), "{result}");
        let conf = with(conf, "prevResult", &result);
        if version >= "0.4.0" {
            node.cni("CHECK", "pod", &pod.path(), &conf).silent_success();
        }
        node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
        node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
        node.assert_clean();
    }
}

#[test]
#[ignore = "needs root: make test"]
fn add_configures_both_ends_of_the_link() {
    let node = Node::new();
    let pod = TempNetns::new();
    let path = pod.path();
    let mut env = environment("ADD", "pod", &path);
    env.push(("CNI_ARGS", "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=till"));
    let result = node.cni_with(&env, &node.conf("1.1.0")).result();
    let [bridge, host, eth0] = result["interfaces"].as_array().unwrap().as_slice() else {
        panic!("{result}")
    };
    assert_eq!((bridge["name"].as_str(), bridge["mac"].as_str()), (Some("weave"), Some(BRIDGE_MAC)));

    let name = host["name"].as_str().unwrap();
    let outside = node.host.link(name);
    assert!(name.starts_with("vethwepl") && name.len() == 15);
    assert_eq!((&outside["master"], &outside["address"]), (&json!("weave"), &host["mac"]));
    assert_eq!((&outside["mtu"], &host["mtu"]), (&json!(1450), &json!(1450)));
    assert!(outside["ifalias"].as_str().unwrap().starts_with("weave weave pod/eth0 "), "{outside}");
    assert_eq!(outside["inet6_addr_gen_mode"], "none");

    let inside = pod.link("eth0");
    assert_eq!((&inside["address"], &inside["mtu"]), (&eth0["mac"], &json!(1450)));
    assert_eq!(inside["operstate"], "UP");
    let addresses = pod.ip_json("addr show eth0")[0]["addr_info"].clone();
    assert_eq!((&addresses[0]["local"], &addresses[0]["prefixlen"]), (&json!("10.32.0.2"), &json!(32)));
    assert_eq!(addresses.as_array().unwrap().len(), 1, "no IPv6 link-local: {addresses}");
    assert_eq!(
        pod.ip("route").lines().map(str::trim).collect::<Vec<_>>(),
        [
            format!("default via {GATEWAY} dev eth0 proto static"),
            format!("10.32.0.0/12 via {GATEWAY} dev eth0 proto static"),
            format!("{GATEWAY} dev eth0 proto static scope link"),
        ]
    );
    assert_eq!(pod.ip("neigh").trim(), format!("{GATEWAY} dev eth0 lladdr {BRIDGE_MAC} PERMANENT"));
    let port = node.agent.ports().attached()[name].clone();
    assert_eq!((port.pod.as_deref(), port.netns), (Some("shop/till"), pod.path()));
}

#[test]
#[ignore = "needs root: make test"]
fn pods_can_have_ipv6_addresses() {
    let mut node = Node::with_range("fd00:32::/64", "fd00:32::1", "fd00:32::2");
    node.start();
    for version in VERSIONS {
        let (one, two) = (TempNetns::new(), TempNetns::new());
        let conf = node.conf(version);
        let result = node.cni("ADD", "one", &one.path(), &conf).result();
        node.cni("ADD", "two", &two.path(), &conf).result();
        let port = node.agent.ports().attached()[&key("two").host_interface(&USUAL, 0)].clone();
        assert!(port.address.is_ipv6() && reaches(&one, "fd00:32::1") && reaches(&two, "fd00:32::1"));
        if version < "0.3.0" {
            assert!(result["ip6"]["ip"].as_str().unwrap().ends_with("/128") && result.get("ip4").is_none());
        } else {
            let routes = ["fd00:32::/64", "::/0"].map(|dst| json!({ "dst": dst, "gw": "fd00:32::1" }));
            assert_eq!(result["routes"], json!(routes));
        }
        let conf = with(conf, "prevResult", &result);
        if version >= "0.4.0" {
            node.cni("CHECK", "one", &one.path(), &conf).silent_success();
        }
        node.cni("DEL", "one", &one.path(), &conf).silent_success();
        node.cni("DEL", "two", "", &node.conf(version)).silent_success();
        node.assert_clean();
    }
}

#[test]
#[ignore = "needs root: make test"]
fn mac_addresses_are_stable_and_set_at_creation() {
    let node = Node::new();
    let macs: Vec<_> = (0..2)
        .map(|_| {
            let pod = TempNetns::new();
            let result = node.cni("ADD", "pod", &pod.path(), &node.conf("1.0.0")).result();
            let name = result["interfaces"][1]["name"].as_str().unwrap();
            for (netns, link) in [(&node.host, name), (&pod, "eth0")] {
                let read =
                    format!("ip netns exec {} cat /sys/class/net/{link}/addr_assign_type", netns.name());
                // 3 is NET_ADDR_SET; 1 is NET_ADDR_RANDOM, which MACAddressPolicy=persistent replaces.
                assert_eq!(sh(&read).trim(), "3", "{link}");
            }
            node.cni("DEL", "pod", &pod.path(), &node.conf("1.0.0")).silent_success();
            (result["interfaces"][1].clone(), result["interfaces"][2]["mac"].clone())
        })
        .collect();
    assert_eq!(macs[0], macs[1]);
}

#[test]
#[ignore = "needs root: make test"]
fn settings_of_the_configuration_are_applied_or_refused() {
    let node = Node::new();
    let add = |conf: &Value| {
        let pod = TempNetns::new();
        let ran = node.cni("ADD", "pod", &pod.path(), conf);
        let (routes, links) = (pod.ip("route"), pod.links());
        node.cni("DEL", "pod", &pod.path(), conf);
        node.assert_clean();
        (ran, routes, links)
    };
    let conf = node.conf("1.1.0");
    let (ran, ..) = add(&with(conf.clone(), "mtu", &json!(1300)));
    assert_eq!(ran.result()["interfaces"][2]["mtu"], 1300);
    let (ran, routes, _) = add(&with(conf.clone(), "ipam", &json!({ "routes": [{ "dst": "10.0.0.0/8" }] })));
    assert_eq!(ran.result()["routes"].as_array().unwrap().len(), 2);
    assert!(
        routes.contains("10.0.0.0/8 via")
            && routes.contains("10.32.0.0/12 via")
            && !routes.contains("default")
    );
    for (name, value) in [
        ("bridge", json!("docker0")),
        ("hairpinMode", json!(false)),
        ("ipam", json!({ "subnet": "10.40.0.0/16" })),
        ("ipam", json!({ "routes": [{ "dst": "10.0.0.0/8", "gw": "10.32.0.99" }] })),
    ] {
        let (ran, _, links) = add(&with(conf.clone(), name, &value));
        assert_error(&ran, 7, "");
        assert!(!links.contains("eth0"));
    }
}

#[test]
#[ignore = "needs root: make test"]
fn existing_interface_is_an_error_and_stays_unchanged() {
    let node = Node::new();
    let conf = node.conf("1.0.0");
    let other = TempNetns::new();
    other.ip("link add eth0 type bridge");
    assert_error(&node.cni("ADD", "other", &other.path(), &conf), 101, "already has an interface eth0");
    assert_eq!(other.link("eth0")["linkinfo"]["info_kind"], "bridge");
    node.cni("DEL", "other", &other.path(), &conf).silent_success();
    assert_eq!(other.link("eth0")["linkinfo"]["info_kind"], "bridge", "DEL removed it");
    node.assert_clean();

    let pod = TempNetns::new();
    let result = node.cni("ADD", "pod", &pod.path(), &conf).result();
    assert_error(&node.cni("ADD", "pod", &pod.path(), &conf), 101, "DEL must come first");
    let conf = with(conf, "prevResult", &result);
    node.cni("CHECK", "pod", &pod.path(), &conf).silent_success();
    node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
    let conf = node.conf("1.0.0");
    node.cni("ADD", "pod", &pod.path(), &conf).result();
    assert!(reaches(&pod, GATEWAY), "second ADD with the same container id and namespace");
    node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
    node.assert_clean();
}

#[test]
#[ignore = "needs root: make test"]
fn add_succeeds_if_only_an_old_attachment_exists() {
    let node = Node::new();
    let conf = node.conf("1.0.0");
    let gone = TempNetns::new();
    node.cni("ADD", "pod", &gone.path(), &conf).result();
    drop(gone);
    until("the kernel removes the link with its namespace", || node.pod_links(), |seen| seen.is_empty());
    let pod = TempNetns::new();
    node.cni("ADD", "pod", &pod.path(), &conf).result();
    assert_eq!(node.agent.addresses().allocations().len(), 1);
    assert_eq!(node.agent.addresses().allocations()[0].port.as_ref().unwrap().netns, pod.path());
    node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
    node.assert_clean();
}

#[test]
#[ignore = "needs root: make test"]
fn add_uses_the_next_name_if_the_first_is_taken() {
    let node = Node::new();
    let conf = node.conf("1.0.0");
    let taken = key("pod").host_interface(&USUAL, 0);
    node.host.ip(&format!("link add {taken} type bridge"));
    let pod = TempNetns::new();
    let result = node.cni("ADD", "pod", &pod.path(), &conf).result();
    let name = result["interfaces"][1]["name"].as_str().unwrap();
    assert_eq!(name, key("pod").host_interface(&USUAL, 1));
    assert_eq!(node.agent.ports().attached().keys().collect::<Vec<_>>(), [name]);
    node.cni("CHECK", "pod", &pod.path(), &with(conf.clone(), "prevResult", &result)).silent_success();
    node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
    assert_eq!(
        node.pod_links().into_iter().collect::<Vec<_>>(),
        std::slice::from_ref(&taken),
        "the link of the other program stays"
    );
    node.host.ip(&format!("link del {taken}"));
    node.assert_clean();
}

#[test]
#[ignore = "needs root: make test"]
fn failed_add_leaves_nothing_behind() {
    let node = Node::new();
    let conf = node.conf("1.0.0");
    let fails = |code: u64, text: &str, pod: &TempNetns| {
        assert_error(&node.cni("ADD", "pod", &pod.path(), &conf), code, text);
        assert!(!pod.links().contains("eth0"), "{text}");
        node.assert_clean();
    };
    node.agent.addresses().fail_with(Some("waiting for donor 7a:01"));
    fails(11, "waiting for donor 7a:01", &TempNetns::new());
    node.agent.addresses().fail_with(None);

    node.agent.ports().fail_with(Some("nft is gone"));
    fails(102, "nft is gone", &TempNetns::new());
    node.agent.ports().fail_with(None);

    let with_route = TempNetns::new();
    with_route.ip("route add blackhole default");
    fails(102, "add a route to 0.0.0.0/0 on eth0", &with_route);
    assert!(with_route.ip("route").contains("blackhole default"));

    node.cni("ADD", "pod", &TempNetns::new().path(), &conf).result();
}

#[test]
#[ignore = "needs root: make test"]
fn add_is_undone_if_the_shim_disconnects() {
    let node = Node::new();
    let pod = TempNetns::new();
    let devices_and_addresses = || (node.pod_links().len(), node.agent.addresses().allocations().len());
    // The runtime kills the shim when its own request times out. The agent notices a closed connection before it answers. If the
    // shim only stops reading, the agent notices that it cannot write the answer.
    for shutdown in [Shutdown::Both, Shutdown::Read] {
        let paused = node.agent.ports().pause();
        let stream = UnixStream::connect(node.folder.join("cni.sock")).unwrap();
        let line = json!({
            "protocol": 1, "verb": "add", "key": { "container": "pod", "interface": "eth0" }, "network": "weave",
            "netns": pod.path(), "begun": node.agent.now(), "pod": null, "settings": {}, "given": null,
        });
        raw::send(&stream, format!("{line}\n").as_bytes(), &raw::pod_descriptors(&pod));
        until("the ADD is under way", devices_and_addresses, |seen| *seen == (1, 1));

        stream.shutdown(shutdown).unwrap();
        drop(paused);

        until("the ADD is undone", devices_and_addresses, |seen| *seen == (0, 0));
        node.assert_clean();
        assert!(!pod.links().contains("eth0"), "{shutdown:?}");
    }
    node.cni("ADD", "pod", &pod.path(), &node.conf("1.0.0")).result();
}

#[test]
#[ignore = "needs root: make test"]
fn add_that_fails_while_the_agent_stops_may_be_repeated() {
    let mut node = Node::new();
    let (pod, conf) = (TempNetns::new(), node.conf("1.0.0"));
    let refused = std::thread::scope(|scope| {
        let paused = node.agent.ports().pause();
        let add = scope.spawn(|| node.cni("ADD", "pod", &pod.path(), &conf));
        until("the ADD is under way", || node.agent.addresses().allocations().len(), |count| *count == 1);
        node.begin_to_stop();
        node.agent.ports().fail_with(Some("the task has ended"));
        drop(paused);
        add.join().unwrap()
    });
    let (code, text) = refused.error();
    assert!(code == 11 && text.contains("the task has ended"), "{code}: {text}");

    node.stop();
    node.agent.ports().fail_with(None);
    node.start();
    node.cni("ADD", "pod", &pod.path(), &conf).result();
}

#[test]
#[ignore = "needs root: make test"]
fn fifty_pods_can_be_added_at_once() {
    let node = Node::new();
    let pods: Vec<_> = (0..50).map(|number| (format!("pod{number}"), TempNetns::new())).collect();
    let conf = node.conf("1.0.0");
    let all = |verb: &'static str| -> (Vec<Ran>, Duration) {
        let begun = Instant::now();
        let ran = std::thread::scope(|scope| {
            let one = |(id, pod): &(String, TempNetns)| node.cni(verb, id, &pod.path(), &conf);
            let threads: Vec<_> = pods.iter().map(|pod| scope.spawn(move || one(pod))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        (ran, begun.elapsed())
    };
    let (added, took) = all("ADD");
    eprintln!("50 ADDs in {took:?}");
    let addresses: std::collections::BTreeSet<_> =
        added.iter().map(|ran| ran.result()["ips"][0]["address"].as_str().unwrap().to_owned()).collect();
    assert_eq!(addresses.len(), 50, "two pods have the same address");
    assert_eq!(node.pod_links().len(), 50);
    for pair in pods.windows(2).step_by(7) {
        assert!(reaches(&pair[0].1, GATEWAY) && reaches(&pair[1].1, GATEWAY));
    }
    let (deleted, took) = all("DEL");
    eprintln!("50 DELs in {took:?}");
    deleted.iter().for_each(Ran::silent_success);
    node.assert_clean();
}
