//! Tests the shim together with the reference plugins: in chains, with another IPAM plugin, and as the IPAM plugin of
//! others. Needs root and the package containernetworking-plugins.

use std::io::{Read, Write};
use std::net::TcpListener;

use serde_json::{Value, json};
use weave_cni_server::conflist::{ChainedPlugin, Conflist, StandardPlugin};
use weave_cni_server::{Paths, attachments};

use crate::support::lab::{GATEWAY, Node, PLUGINS, TempNetns, environment, is_installed, reaches, sh};
use crate::support::libcni::Runtime;

/// The CNI versions with chains that the reference plugins of Debian support.
const CHAINED: [&str; 4] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0"];

/// Fails the test unless it has root rights and these plugins.
fn require_plugins(plugins: &[&str]) {
    let missing: Vec<_> = plugins.iter().filter(|plugin| !is_installed(plugin)).collect();
    assert!(missing.is_empty(), "this test needs {missing:?} in {PLUGINS}: run `make tools`");
}

/// Returns the agent's network configuration in another version.
fn conflist(version: &str) -> Value {
    let chained = [StandardPlugin::Portmap, StandardPlugin::Bandwidth]
        .map(|plugin| ChainedPlugin { plugin, supports_newest: false })
        .to_vec();
    let conflist = Conflist { paths: Paths::default(), chained };
    let mut list = conflist.render();
    list["cniVersion"] = json!(version);
    list
}

fn single(version: &str, plugin: &Value) -> Value {
    json!({ "cniVersion": version, "name": "weave", "plugins": [plugin] })
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn portmap_and_bandwidth_work_after_the_shim() {
    require_plugins(&["portmap", "bandwidth"]);
    let node = Node::new();
    // Another host, from which the test connects to the host port.
    let outside = TempNetns::new();
    let (host, out) = (node.host.name(), outside.name());
    sh(&format!(
        "ip -n {host} link add up0 type veth peer name up0 netns {out}
         ip -n {host} addr add 192.0.2.1/24 dev up0; ip -n {host} link set up0 up
         ip -n {out} addr add 192.0.2.2/24 dev up0; ip -n {out} link set up0 up"
    ));
    node.host.wait_for_links();
    for version in CHAINED {
        let runtime = Runtime::new(&node, conflist(version));
        let pod = TempNetns::new();
        // As containerd writes them.
        let capabilities = json!({
            "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" }],
            "bandwidth": { "ingressRate": 8_000_000, "ingressBurst": 800_000, "egressRate": 8_000_000, "egressBurst": 800_000 },
        });
        let result = runtime.add("pod", &pod.path(), capabilities).unwrap();
        let link = result["interfaces"][1]["name"].as_str().unwrap().to_owned();
        assert_eq!(receive_through_host_port(&pod, &outside), "hello", "{version}");
        let shaped = sh(&format!("tc -n {host} qdisc show dev {link}"));
        assert!(shaped.contains("tbf"), "{version}: the bandwidth is not limited: {shaped}");
        runtime.del("pod", &pod.path()).unwrap();
        runtime.del("pod", &pod.path()).unwrap();
        node.assert_clean();
        let rules = sh(&format!("ip netns exec {host} iptables-save -t nat"));
        assert!(!rules.contains("8080"), "{rules}");

        // Without a host port, because portmap's CHECK fails if the pod has addresses of only one family.
        if version >= "0.4.0" {
            let shaped = json!({ "bandwidth": { "ingressRate": 8_000_000, "ingressBurst": 800_000 } });
            runtime.add("pod", &pod.path(), shaped).unwrap();
            runtime.check("pod", &pod.path()).unwrap();
            runtime.del("pod", &pod.path()).unwrap();
        }
    }
}

/// Sends "hello" from the pod's port 80. Returns what arrives at `outside` through the host's port 8080.
fn receive_through_host_port(pod: &TempNetns, outside: &TempNetns) -> String {
    let listener = pod.inside(|| TcpListener::bind("0.0.0.0:80").unwrap());
    std::thread::scope(|scope| {
        scope.spawn(move || listener.accept().unwrap().0.write_all(b"hello").unwrap());
        outside.inside(|| {
            let address = "192.0.2.1:8080".parse().unwrap();
            let mut stream =
                std::net::TcpStream::connect_timeout(&address, weave_lab::wait::deadline()).unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).unwrap();
            text
        })
    })
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn del_cleans_up_after_a_later_plugin_has_failed() {
    require_plugins(&["portmap"]);
    let node = Node::new();
    let runtime = Runtime::new(&node, conflist("1.0.0"));
    let pod = TempNetns::new();
    let wrong = json!({ "portMappings": [{ "hostPort": 99_999, "containerPort": 80, "protocol": "tcp" }] });
    runtime.add("pod", &pod.path(), wrong).unwrap_err();
    assert!(pod.links().contains("eth0"), "the shim runs before portmap");
    runtime.del("pod", &pod.path()).unwrap();
    node.assert_clean();
    runtime.add("pod", &pod.path(), json!({})).unwrap();
    assert!(reaches(&pod, GATEWAY));
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn check_reports_only_changes_that_interrupt_the_network() {
    require_plugins(&["tuning", "sbr"]);
    let node = Node::new();
    let check_after = |plugin: Value| {
        let list =
            json!({ "cniVersion": "1.0.0", "name": "weave", "plugins": [{ "type": "weave-net" }, plugin] });
        let (runtime, pod) = (Runtime::new(&node, list), TempNetns::new());
        runtime.add("pod", &pod.path(), json!({})).unwrap();
        let checked = runtime.check("pod", &pod.path());
        runtime.del("pod", &pod.path()).unwrap();
        checked
    };
    check_after(json!({ "type": "tuning", "mtu": 1400 })).unwrap();
    check_after(json!({ "type": "tuning", "sysctl": { "net.ipv4.conf.eth0.arp_notify": "1" } })).unwrap();
    check_after(json!({ "type": "sbr" })).unwrap();
    check_after(json!({ "type": "tuning", "mac": "02:00:00:00:00:77" })).unwrap();
    let (code, msg) = check_after(json!({ "type": "tuning", "mtu": 1451 })).unwrap_err().error();
    assert!(code == 100 && msg.contains("larger packets are lost"), "{msg}");
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn shim_appends_to_the_result_of_an_earlier_plugin() {
    require_plugins(&[]);
    let node = Node::new();
    for version in CHAINED {
        let mut previous = json!({
            "cniVersion": version,
            "interfaces": [{ "name": "net1", "sandbox": "/elsewhere" }],
            "ips": [{ "address": "192.0.2.9/24", "interface": 0 }],
            "dns": { "nameservers": ["192.0.2.53"] },
        });
        if version < "1.0.0" {
            previous["ips"][0]["version"] = json!("4");
        }
        let pod = TempNetns::new();
        let mut conf = node.conf(version);
        conf["prevResult"] = previous.clone();
        let result = node.cni("ADD", "pod", &pod.path(), &conf).result();
        assert_eq!(
            (&result["interfaces"][0]["name"], &result["interfaces"][3]["name"]),
            (&json!("net1"), &json!("eth0"))
        );
        assert_eq!((&result["ips"][0], &result["ips"][1]["interface"]), (&previous["ips"][0], &json!(3)));
        assert_eq!(result["dns"], previous["dns"]);
        if version >= "0.4.0" {
            conf["prevResult"] = result;
            node.cni("CHECK", "pod", &pod.path(), &conf).silent_success();
        }
        node.cni("DEL", "pod", &pod.path(), &conf).silent_success();
        node.assert_clean();
    }
}

/// A node whose pods get their addresses from the IPAM plugin host-local.
struct HostLocal {
    node: Node,
    ipam: Value,
}

impl HostLocal {
    fn new() -> Self {
        let node = Node::new();
        let routes = json!([{ "dst": "0.0.0.0/0" }]);
        let leases = node.folder.join("leases");
        let ipam =
            json!({ "type": "host-local", "subnet": "10.22.0.0/16", "dataDir": leases, "routes": routes });
        sh(&format!("ip -n {} route add 10.22.0.0/16 dev weave src {GATEWAY}", node.host.name()));
        Self { node, ipam }
    }

    fn conf(&self) -> Value {
        let mut conf = self.node.conf("1.0.0");
        conf["ipam"] = self.ipam.clone();
        conf
    }

    /// Returns the number of addresses that host-local has assigned.
    fn leases(&self) -> usize {
        let Ok(all) = std::fs::read_dir(self.node.folder.join("leases/weave")) else { return 0 };
        all.filter(|one| one.as_ref().unwrap().file_name().to_string_lossy().starts_with("10.22.")).count()
    }
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn host_local_can_assign_the_address() {
    require_plugins(&["host-local"]);
    let lab = HostLocal::new();
    let node = &lab.node;
    for version in CHAINED {
        let runtime = Runtime::new(node, single(version, &json!({ "type": "weave-net", "ipam": lab.ipam })));
        let pod = TempNetns::new();
        let result = runtime.add("pod", &pod.path(), json!({})).unwrap();
        let address = result["ips"][0]["address"].as_str().unwrap();
        assert!(address.starts_with("10.22.0.") && address.ends_with("/16"), "{result}");
        assert_eq!(result["ips"][0]["gateway"], "10.22.0.1");
        assert_eq!((node.agent.addresses().allocations().len(), lab.leases()), (0, 1));
        assert!(reaches(&pod, GATEWAY), "{}{}", pod.ip("route"), pod.ip("addr"));
        assert_eq!(
            attachments::AttachmentFiles::new(node.folder.path()).external_ports().len(),
            1,
            "the port is missing in the desired state"
        );
        if version >= "0.4.0" {
            runtime.check("pod", &pod.path()).unwrap();
        }
        runtime.del("pod", &pod.path()).unwrap();
        runtime.del("pod", &pod.path()).unwrap();
        assert_eq!(lab.leases(), 0);
        node.assert_clean();
    }
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn failed_add_releases_the_address_of_host_local() {
    require_plugins(&["host-local"]);
    let mut lab = HostLocal::new();
    let pod = TempNetns::new();
    lab.node.agent.ports().fail_with(Some("nft is gone"));
    let (code, msg) = lab.node.cni("ADD", "pod", &pod.path(), &lab.conf()).error();
    assert!(code == 102 && msg.contains("nft is gone"), "{msg}");
    assert_eq!(lab.leases(), 0, "after an error of the agent");
    lab.node.agent.ports().fail_with(None);

    let mut two = lab.conf();
    two["ipam"]["ranges"] = json!([[{ "subnet": "10.22.0.0/16" }], [{ "subnet": "10.23.0.0/16" }]]);
    two["ipam"].as_object_mut().unwrap().remove("subnet");
    let (code, msg) = lab.node.cni("ADD", "pod", &pod.path(), &two).error();
    assert!(code == 7 && msg.contains("returned 2 addresses"), "{msg}");
    assert_eq!(lab.leases(), 0, "after a result with two addresses");

    let mut wrong = lab.conf();
    wrong["ipam"]["subnet"] = json!("10.22.0.0/33");
    let (_, msg) = lab.node.cni("ADD", "pod", &pod.path(), &wrong).error();
    assert!(msg.contains("CNI plugin host-local"), "{msg}");
    lab.node.assert_clean();

    // While the agent is down, DEL of host-local is still called.
    lab.node.cni("ADD", "pod", &pod.path(), &lab.conf()).result();
    lab.node.stop();
    lab.node.cni("DEL", "pod", &pod.path(), &lab.conf()).silent_success();
    assert_eq!((lab.leases(), lab.node.folder.pending_dels().len()), (0, 1));
    lab.node.start();
    lab.node.assert_clean();
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn weave_ipam_assigns_addresses_for_ptp_and_bridge() {
    require_plugins(&["ptp", "bridge"]);
    let node = Node::new();
    for version in ["0.2.0", "0.3.1", "0.4.0", "1.0.0"] {
        for plugin in [
            json!({ "type": "ptp", "ipam": { "type": "weave-ipam", "routes": [{ "dst": "0.0.0.0/0" }] } }),
            json!({ "type": "bridge", "bridge": "cnother", "ipam": { "type": "weave-ipam" } }),
        ] {
            let runtime = Runtime::new(&node, single(version, &plugin));
            let pod = TempNetns::new();
            let result = runtime.add("pod", &pod.path(), json!({})).unwrap();
            let text = result.to_string();
            assert!(text.contains("10.32.0.") && text.contains("/12"), "{text}");
            assert_eq!(node.agent.addresses().allocations().len(), 1);
            if version >= "0.4.0" {
                runtime.check("pod", &pod.path()).unwrap();
            }
            runtime.del("pod", &pod.path()).unwrap();
            node.assert_clean();
        }
    }
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn gc_and_status_work_with_version_1_1_0() {
    require_plugins(&[]);
    let node = Node::new();
    let runtime = Runtime::new(&node, single("1.1.0", &json!({ "type": "weave-net" })));
    runtime.status().unwrap();
    let (kept, lost) = (TempNetns::new(), TempNetns::new());
    runtime.add("kept", &kept.path(), json!({})).unwrap();
    node.cni("ADD", "lost", &lost.path(), &node.conf("1.1.0")).result();
    runtime.gc().unwrap();
    assert_eq!(node.pod_links().len(), 1);
    runtime.check("kept", &kept.path()).unwrap();
    runtime.del("kept", &kept.path()).unwrap();
    node.assert_clean();
    node.agent.addresses().fail_with(Some("no quorum"));
    assert_eq!(runtime.status().unwrap_err().error().0, 50);
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn error_of_another_ipam_plugin_names_the_plugin() {
    require_plugins(&[]);
    let node = Node::new();
    let script = |name: &str, text: &str| {
        let path = node.folder.join(name);
        std::fs::write(&path, text).unwrap();
        sh(&format!("chmod +x {}", path.display()));
    };
    script(
        "ipam-error",
        "#!/bin/sh\ncat >/dev/null\necho '{\"cniVersion\":\"1.0.0\",\"code\":77,\"msg\":\"full\",\"details\":\"d\"}'; exit 1\n",
    );
    script("ipam-crash", "#!/bin/sh\necho nonsense; exit 3\n");
    script(
        "ipam-invalid",
        "#!/bin/sh\ncat >/dev/null\n[ $CNI_COMMAND = DEL ] && touch $0.deleted\necho nonsense\n",
    );
    for (name, code, text) in [
        ("ipam-error", 77, "CNI plugin ipam-error: full d"),
        ("ipam-crash", 999, "ipam-crash failed on ADD"),
        ("ipam-invalid", 6, "the answer of the CNI plugin ipam-invalid"),
    ] {
        let mut conf = node.conf("1.0.0");
        conf["ipam"] = json!({ "type": name });
        let pod = TempNetns::new();
        let path = node.folder.path().display().to_string();
        let netns = pod.path();
        let mut env = environment("ADD", "pod", &netns);
        env.push(("CNI_PATH", &path));
        let (found, msg) = node.cni_with(&env, &conf).error();
        assert!(found == code && msg.contains(text), "{found} {msg}");
        node.assert_clean();
    }
    assert!(
        node.folder.join("ipam-invalid.deleted").exists(),
        "DEL must follow, because the plugin may have assigned an address"
    );
}
