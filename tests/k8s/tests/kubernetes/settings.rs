//! A cluster with settings of the operator, and with nodes on which something is missing.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_k8s::Cluster;
use weave_k8s::cluster::{condition, manifest, pod};
use weave_k8s::control_plane::{API_PORT, API_SERVICE};
use weave_k8s::http_client::{HTTP_PORT, http_get_from_host};
use weave_k8s::wait::eventually;
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::probe::Probe;
use weave_netns::run_in_lab;
use weave_netns::wait::{pause, throughout};

const NODES: [&str; 2] = ["node1", "node2"];
/// Unencrypted packets between nodes: VXLAN of the kernel, and packets of pods without a tunnel.
const UNENCRYPTED: &str = "udp port 6784 or net 10.32.0.0/12";
/// Hides the device `tun`, as if its module were not loaded.
const HIDE_TUN: &str = "mount -t tmpfs tmpfs /dev/net";
/// Replaces the device `tun` by one that containers must not open. Its number is reserved for local use.
const FORBID_TUN: &str = "mount -t tmpfs tmpfs /dev/net && mknod -m 666 /dev/net/tun c 60 0";
/// Strong enough to cause no warning.
const PASSWORD: &str = "Ndq0zJk1fR2uQmTg7xVwYb4cHs8eLpAo";

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_password_from_a_secret_encrypts_packets_and_missing_plugins_are_reported() {
    run_in_lab(|lab| {
        let cluster = Cluster::without_weave(lab, &NODES)?;
        cluster.node("node2")?.run("bash", &["-c", "rm /opt/cni/bin/*"])?;
        let literal = format!("--from-literal=weave-passwd={PASSWORD}");
        cluster.kubectl().run(&[
            "-n",
            "kube-system",
            "create",
            "secret",
            "generic",
            "weave-passwd",
            &literal,
        ])?;
        let from = json!({"secretKeyRef": {"name": "weave-passwd", "key": "weave-passwd"}});
        cluster.install_with_env(&[
            json!({"name": "WEAVE_PASSWORD", "valueFrom": from}),
            json!({"name": "WEAVE_NO_FASTPATH", "value": "1"}),
        ])?;
        cluster.wait_ready()?;
        check_encryption(&cluster)?;
        check_warnings_in_logs(&cluster)?;
        check_installing_plugins(&cluster).with_context(|| cluster.diagnosis())
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_pods_use_fastdp_without_tun_device_and_kube_proxy() {
    run_in_lab(|lab| {
        let cluster = Cluster::without_weave(lab, &NODES)?;
        for (name, folder) in NODES.iter().zip([HIDE_TUN, FORBID_TUN]) {
            let node = cluster.node(name)?;
            node.run("bash", &["-c", folder]).context("replacing /dev/net")?;
            node.stop_proxy()?;
            let host = node.host().ns()?;
            let direct = Probe::connect(&host, (cluster.plane().host().address(), API_PORT).into());
            let service = Probe::connect(&host, SocketAddr::new(API_SERVICE.parse()?, 443));
            service
                .with_control(direct)
                .ensure_blocked()
                .context("the API server's Service without kube-proxy")?;
        }
        let (address, port) = (cluster.plane().host().address().to_string(), API_PORT.to_string());
        cluster.install_with(&[("KUBERNETES_SERVICE_HOST", &address), ("KUBERNETES_SERVICE_PORT", &port)])?;
        cluster.wait_ready()?;
        let (one, two) = (cluster.create_pod("one", NODES[0])?, cluster.create_pod("two", NODES[1])?);
        check_pods_reach_each_other(&cluster, &one, &two)?;
        for (node, remedy) in NODES.iter().zip(["modprobe tun", "runc"]) {
            let connections = cluster.weave(node, &["status", "connections"])?;
            ensure!(connections.contains("fastdp"), "{connections}");
            let status = cluster.weave(node, &["status"])?;
            let warning = status.lines().find(|line| line.contains("(sleeve and quic) are not available"));
            let warning = warning.with_context(|| format!("no warning about the device: {status}"))?;
            ensure!(warning.contains("/dev/net/tun") && warning.contains(remedy), "no remedy: {warning}");
        }
        Ok(())
    });
}

fn check_encryption(cluster: &Cluster) -> Result<()> {
    let node = cluster.node("node1")?.host().ns()?;
    let unencrypted = Capture::start(&node, UPLINK, UNENCRYPTED)?;
    let encrypted = Capture::start(&node, UPLINK, "udp port 6785")?;
    let (one, two) = (cluster.create_pod("one", "node1")?, cluster.create_pod("two", "node2")?);
    check_pods_reach_each_other(cluster, &one, &two)?;
    encrypted.wait()?;
    let seen = unencrypted.finish()?;
    ensure!(seen.is_empty(), "unencrypted packets: {seen:?}");
    let connections = cluster.weave("node1", &["status", "connections"])?;
    ensure!(connections.contains(" encrypted ") && connections.contains("sleeve"), "{connections}");
    let log = cluster.kubectl().run(&[
        "-n",
        "kube-system",
        "logs",
        "-l",
        "name=weave-net",
        "-c",
        "weave",
        "--tail=-1",
    ])?;
    ensure!(!log.contains(PASSWORD), "the password is in the log");
    Ok(())
}

fn check_warnings_in_logs(cluster: &Cluster) -> Result<()> {
    let agents = cluster.agents()?;
    for agent in &agents {
        let log = |container: &str| {
            let name = weave_k8s::cluster::name(agent);
            cluster.kubectl().run(&["-n", "kube-system", "logs", name, "-c", container])
        };
        let lacks_plugins = agent["spec"]["nodeName"] == "node2";
        let text = log("weave-init")?;
        ensure!(text.contains("bandwidth is not in") == lacks_plugins, "{text}");
        ensure!(!lacks_plugins || text.contains("containernetworking-plugins"), "no remedy: {text}");
        let text = log("weave")?;
        ensure!(text.contains("WEAVE_NO_FASTPATH"), "an unknown variable is not named: {text}");
        ensure!(text.contains("[ipalloc]"), "no log of the allocator: {text}");
    }
    Ok(())
}

/// Checks that the Node names a pod that has started without `bandwidth` for as long as the pod exists, and that the agent
/// uses links to the standard plugins without a restart.
fn check_installing_plugins(cluster: &Cluster) -> Result<()> {
    let (kubectl, node) = (cluster.kubectl(), cluster.node("node2")?);
    let create = |name: &str, port: u16| {
        let mut pod = pod(name, "node2");
        pod["metadata"]["annotations"] = json!({"kubernetes.io/ingress-bandwidth": "8M"});
        pod["spec"]["containers"][0]["ports"][0]["hostPort"] = json!(port);
        kubectl.apply(&pod.to_string())?;
        eventually("the hostPort responds", || {
            http_get_from_host(cluster.plane().host(), &node.host().address().to_string(), port, "hostname")
        })
    };
    let conditions = || anyhow::Ok(kubectl.get(&["node", "node2"])?["status"]["conditions"].to_string());
    cluster.responding_pod("two", "127.0.0.1", HTTP_PORT).context("without the standard loopback")?;
    ensure!(!conditions()?.contains("WeaveMissingPlugin"), "a plugin is reported that no pod needs");
    create("early", 8888)?;
    eventually("the Node names the plugin and the pod", || {
        let shown = conditions()?;
        let words = ["WeaveMissingPlugin", "bandwidth", "default/early"];
        ensure!(words.iter().all(|word| shown.contains(word)) && !shown.contains("portmap"), "{shown}");
        Ok(())
    })?;
    node.run("ln", &["-s", "/usr/lib/cni/portmap", "/usr/lib/cni/bandwidth", "/opt/cni/bin/"])?;
    eventually("the agent has found the plugins", || {
        let conflist = node.run("cat", &["/etc/cni/net.d/10-weave.conflist"])?;
        ensure!(conflist.contains("portmap") && conflist.contains("bandwidth"), "{conflist}");
        let shown = conditions()?;
        ensure!(shown.contains("default/early") && !shown.contains("is not in"), "{shown}");
        Ok(())
    })?;
    kubectl.run(&["delete", "pod", "early", "--grace-period=1"])?;
    eventually("the warning ends with the pod", || {
        let shown = conditions()?;
        ensure!(!shown.contains("WeaveMissingPlugin"), "{shown}");
        Ok(())
    })?;
    create("late", 8889)?;
    eventually("only the node's portmap has rules", || {
        let rules = node.run("bash", &["-c", "iptables-save -t nat && nft list tables"])?;
        ensure!(rules.contains("CNI-DN-") && !rules.contains("weave_ports"), "{rules}");
        Ok(())
    })
}

fn check_pods_reach_each_other(cluster: &Cluster, one: &str, two: &str) -> Result<()> {
    eventually("the pods reach each other", || {
        cluster.responding_pod("one", two, HTTP_PORT)?;
        cluster.responding_pod("two", one, HTTP_PORT)
    })
    .map(drop)
    .with_context(|| cluster.diagnosis())
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_node_stays_ready_with_a_full_range_and_without_an_agent() {
    /// The kubelet asks the runtime every 5 s, and reports the Node every 10 s.
    const OBSERVATION: Duration = Duration::from_secs(20);
    run_in_lab(|lab| {
        let cluster = Cluster::without_weave(lab, &["node1"])?;
        let (kubectl, node) = (cluster.kubectl(), cluster.node("node1")?);
        // Kubespray gives these folders to another user.
        node.run("chown", &["1000", "/opt/cni/bin", "/etc/cni/net.d"])?;
        kubectl.apply(
            &manifest()?.replace("# - name: IPALLOC_RANGE", "- {name: IPALLOC_RANGE, value: 10.32.0.0/29}"),
        )?;
        cluster.wait_ready()?;
        let address = cluster.create_pod("first", "node1")?;
        for number in 0..5 {
            kubectl.apply(&pod(&format!("more{number}"), "node1").to_string())?;
        }
        eventually("the range is full", || {
            let conditions = kubectl.get(&["node", "node1"])?["status"]["conditions"].to_string();
            ensure!(conditions.contains("WeaveRangeExhausted"), "{conditions}");
            Ok(())
        })?;
        let check_undisturbed = || {
            pause(Duration::from_secs(1));
            let node = kubectl.get(&["node", "node1"])?;
            ensure!(condition(&node, "Ready") == Some("True") && node["spec"]["taints"].is_null(), "{node}");
            let status = &kubectl.get(&["pod", "first"])?["status"];
            ensure!(
                status["podIP"] == *address && status["containerStatuses"][0]["restartCount"] == 0,
                "{status}"
            );
            Ok(())
        };
        throughout(OBSERVATION, "the range is full", check_undisturbed)?;
        cluster.uninstall()?;
        throughout(OBSERVATION, "no agent runs", check_undisturbed)?;
        http_get_from_host(node.host(), &address, HTTP_PORT, "hostname").map(drop)
    });
}
