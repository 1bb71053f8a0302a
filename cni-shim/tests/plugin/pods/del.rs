//! DEL removes a pod, also without its namespace, its stored attachment or the agent.

use super::*;

#[test]
#[ignore = "needs root: make test"]
fn del_works_without_the_namespace() {
    let node = Node::new();
    let conf = node.conf("1.0.0");
    let pod = TempNetns::new();
    node.cni("ADD", "pod", &pod.path(), &conf).result();
    node.cni("DEL", "pod", "", &conf).silent_success();
    assert!(!pod.links().contains("eth0"), "the link is still there");
    node.assert_clean();

    node.cni("ADD", "pod", &pod.path(), &conf).result();
    let path = pod.path();
    drop(pod);
    node.cni("DEL", "pod", &path, &conf).silent_success();
    node.assert_clean();

    // After an unmount, a plain file remains.
    let file = node.folder.join("unmounted");
    std::fs::write(&file, "").unwrap();
    let pod = TempNetns::new();
    node.cni("ADD", "pod", &pod.path(), &conf).result();
    node.cni("DEL", "pod", file.to_str().unwrap(), &conf).silent_success();
    node.assert_clean();
}

#[test]
#[ignore = "needs root: make test"]
fn del_works_if_the_link_or_the_attachment_is_missing() {
    let node = Node::new();
    let conf = node.conf("1.0.0");
    let pod = TempNetns::new();
    node.cni("DEL", "never", &pod.path(), &conf).silent_success();

    // Without the stored attachment, the link is found by its name and alias.
    node.cni("ADD", "pod", &pod.path(), &conf).result();
    block_on(node.agent.addresses().free(key("pod"), None)).unwrap();
    node.cni("DEL", "pod", "", &conf).silent_success();
    assert!(node.pod_links().is_empty());

    // Without the stored attachment, and after the link was renamed, it is found in the pod.
    let name = node.cni("ADD", "two", &pod.path(), &conf).result()["interfaces"][1]["name"].clone();
    block_on(node.agent.addresses().free(key("two"), None)).unwrap();
    node.host.ip(&format!("link set {} down name renamed", name.as_str().unwrap()));
    node.cni("DEL", "two", &pod.path(), &conf).silent_success();
    assert!(!node.host.links().contains("renamed") && !pod.links().contains("eth0"));

    // The attachment is stored, but not the link.
    let name = node.cni("ADD", "three", &pod.path(), &conf).result()["interfaces"][1]["name"].clone();
    node.host.ip(&format!("link del {}", name.as_str().unwrap()));
    node.cni("DEL", "three", &pod.path(), &conf).silent_success();
    assert_eq!(node.agent.addresses().allocations(), vec![]);
}

#[test]
#[ignore = "needs root: make test"]
fn del_while_the_agent_is_down_is_completed_at_its_start() {
    let mut node = Node::new();
    let conf = node.conf("1.0.0");
    let (one, two) = (TempNetns::new(), TempNetns::new());
    node.cni("ADD", "one", &one.path(), &conf).result();
    let result = node.cni("ADD", "two", &two.path(), &conf).result();
    node.stop();
    node.cni("DEL", "one", &one.path(), &conf).silent_success();
    assert!(!one.links().contains("eth0"), "the shim must remove the link through the namespace");
    // Without the namespace, the link stays until the agent starts.
    node.cni("DEL", "two", "", &with(conf, "prevResult", &result)).silent_success();
    assert!(two.links().contains("eth0"));
    assert_eq!((node.folder.pending_dels().len(), node.agent.addresses().allocations().len()), (2, 2));
    node.start();
    node.assert_clean();
    assert!(!two.links().contains("eth0"));
}

#[test]
#[ignore = "needs root: make test"]
fn pods_can_be_deleted_while_the_agent_is_down() {
    let mut node = Node::new();
    let conf_dir = node.folder.join("net.d");
    let paths =
        Paths { run_dir: node.folder.path().into(), data_dir: node.folder.path().into(), ..Paths::default() };
    Conflist { paths, chained: vec![] }.install(&conf_dir).unwrap();
    let list = || -> Value {
        serde_json::from_slice(&std::fs::read(conf_dir.join(conflist::FILE)).unwrap()).unwrap()
    };
    let conf = |list: &Value| {
        let named = with(list["plugins"][0].clone(), "name", &list["name"]);
        with(named, "cniVersion", &list["cniVersion"])
    };
    let pod = TempNetns::new();
    node.cni("ADD", "pod", &pod.path(), &conf(&list())).result();
    node.stop();
    node.cni("DEL", "pod", &pod.path(), &conf(&list())).silent_success();
    assert!(!pod.links().contains("eth0"));
}

#[test]
#[ignore = "needs root: make test"]
fn shim_does_not_remove_interfaces_of_other_programs() {
    let node = Node::without_agent();
    let pod = TempNetns::new();
    pod.ip("link add eth0 type bridge");
    node.cni("DEL", "pod", &pod.path(), &node.conf("1.0.0")).silent_success();
    assert!(pod.links().contains("eth0"));
}

#[test]
#[ignore = "needs root: make test"]
fn pending_del_is_performed_when_it_appears() {
    let node = Node::new();
    let pod = TempNetns::new();
    node.cni("ADD", "pod", &pod.path(), &node.conf("1.0.0")).result();
    save_pending_del(&node, "pod", node.agent.now());
    until("the pending DEL is performed", || node.folder.pending_dels(), |seen| seen.is_empty());
    node.assert_clean();
    // An invalid file is renamed, and has no effect.
    let invalid = node.folder.join("cni/del/invalid");
    weave_files::replace(&invalid, b"{", 0o600).unwrap();
    until("the invalid file is renamed", || invalid.exists(), |exists| !exists);
    node.cni("ADD", "pod", &pod.path(), &node.conf("1.0.0")).result();
}

#[test]
#[ignore = "needs root: make test"]
fn pending_del_is_performed_before_the_next_add() {
    let mut node = Node::new();
    let conf = node.conf("1.0.0");
    let (old, new) = (TempNetns::new(), TempNetns::new());
    node.cni("ADD", "pod", &old.path(), &conf).result();
    node.stop();
    node.cni("DEL", "pod", "", &conf).silent_success();
    node.start();
    let result = node.cni("ADD", "pod", &new.path(), &conf).result();
    assert!(!old.links().contains("eth0") && new.links().contains("eth0"));
    node.cni("CHECK", "pod", &new.path(), &with(conf, "prevResult", &result)).silent_success();
}

#[test]
#[ignore = "needs root: make test"]
fn older_del_does_not_remove_a_newer_attachment() {
    let node = Node::new();
    let conf = node.conf("1.0.0");
    let pod = TempNetns::new();
    let before = node.agent.now();
    let result = node.cni("ADD", "pod", &pod.path(), &conf).result();
    // An older DEL over the socket, and two pending DELs: of this boot and of another.
    let del = json!({ "protocol": 1, "verb": "del", "key": key("pod"), "network": "weave", "begun": before });
    let answer = raw::request(&node.folder.join("cni.sock"), format!("{del}\n").as_bytes(), &[]);
    assert_eq!(answer, json!("done"));
    for begun in [before, BootTime { boot: "another".to_owned(), nanoseconds: u64::MAX }] {
        save_pending_del(&node, "pod", begun);
        until("the pending DEL is performed", || node.folder.pending_dels(), |seen| seen.is_empty());
    }
    node.cni("CHECK", "pod", &pod.path(), &with(conf.clone(), "prevResult", &result)).silent_success();
    node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
    node.assert_clean();
}
