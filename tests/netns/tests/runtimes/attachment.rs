//! Attaching and detaching pods with the shim: speed, durability, CNI versions and cleanup.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};
use weave_netns::cni::{self, Call, INTERFACE};
use weave_netns::command::{self, ChildGuard};
use weave_netns::fingerprint::difference;
use weave_netns::ns::Netns;
use weave_netns::pair::AS_GATEWAY;
use weave_netns::probe::{self, Flow};
use weave_netns::wait::ensure_at_most;
use weave_netns::{AgentOptions, Host, Pod, eventually, run_in_lab};

/// The number of pods on a full Kubernetes node.
const FULL_NODE: usize = 110;
const FULL_NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// The test has three attempts, because the machine may be busy with other work.
#[test]
#[ignore = "needs root: make test"]
fn timed_node_attaches_110_pods_in_three_seconds() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let mut best = Duration::MAX;
        for attempt in 0..3 {
            let (pods, elapsed) = attach_all(&host, attempt)?;
            best = best.min(elapsed);
            let mut addresses: Vec<_> = pods.iter().map(Pod::address).collect();
            addresses.sort_unstable();
            addresses.dedup();
            ensure!(addresses.len() == FULL_NODE, "{} addresses for {FULL_NODE} pods", addresses.len());
            for pod in &pods {
                probe::ping(&*host.ns()?, pod.address()).with_context(|| pod.container().to_owned())?;
                probe::ping(pod.ns(), pods[0].address())?;
            }
            if best < FULL_NODE_TIMEOUT {
                return Ok(());
            }
            for pod in pods {
                pod.detach(&host)?;
            }
        }
        ensure_at_most(FULL_NODE_TIMEOUT, "the best attempt", best)
    });
}

fn attach_all(host: &Host, attempt: usize) -> Result<(Vec<Pod>, Duration)> {
    let namespaces: Vec<Netns> =
        (0..FULL_NODE).map(|_| host.bare_pod(&format!("full{attempt}"))).collect::<Result<_>>()?;
    let start = Instant::now();
    let pods: Vec<Pod> = std::thread::scope(|scope| {
        let adding: Vec<_> = namespaces
            .into_iter()
            .map(|namespace| scope.spawn(move || Pod::attach(host, namespace, "full")))
            .collect();
        adding
            .into_iter()
            .map(|add| add.join().map_err(|_| anyhow!("an ADD panicked"))?)
            .collect::<Result<_>>()
    })?;
    Ok((pods, start.elapsed()))
}

#[test]
#[ignore = "needs root: make test"]
fn pod_is_connected_after_add_while_others_come_and_go() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let far = hosts[1].pod("far")?;
        let steady = hosts[0].pod("steady")?;
        let _servers = [far.serve()?, steady.serve()?];
        eventually("the mesh is up", || probe::reach(steady.ns(), far.service(), "far"))?;
        let flow = Flow::udp(far.ns(), steady.service(), Duration::from_millis(10))?;
        let (node, hosts) = (hosts[0].ns()?, &hosts);
        let attach_and_detach = &|thread: usize| -> Result<()> {
            for turn in 0..12 {
                let pod = hosts[0].pod(&format!("v{thread}t{turn}"))?;
                let context = || format!("{} ({}) after ADD", pod.container(), pod.address());
                probe::ask_udp(pod.ns(), far.service()).with_context(context)?;
                probe::ping(&node, pod.address()).with_context(context)?;
                probe::ask_udp(pod.ns(), steady.service()).with_context(context)?;
                pod.detach(&hosts[0])?;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let threads = [0, 1, 2].map(|thread| scope.spawn(move || attach_and_detach(thread)));
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
        })?;
        let report = flow.finish()?;
        ensure!(report.lost == 0, "the flow of another pod was disturbed: {report:?}");
        Ok(())
    });
}

/// A bridge without pods has no carrier. The first pod must wait for it.
#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_only_pod_of_a_busy_node_replies_after_add() {
    const TURNS: u32 = 60;
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let node = host.ns()?;
        while_busy(|| {
            for turn in 0..TURNS {
                let pod = host.pod("only")?;
                probe::ping(&node, pod.address())
                    .with_context(|| format!("the first ping of turn {turn}"))?;
                pod.detach(&host)?;
                eventually("the bridge has no carrier", || {
                    let bridge = node.ip("link show dev weave")?;
                    ensure!(bridge.contains("NO-CARRIER"), "{bridge}");
                    Ok(())
                })?;
            }
            Ok(())
        })
    });
}

/// Runs `work` while other threads keep all processors busy.
fn while_busy<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    let ending = AtomicBool::new(false);
    let spin = || {
        while !ending.load(Ordering::Relaxed) {
            std::hint::spin_loop();
        }
    };
    std::thread::scope(|scope| {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..processors * 2 {
            scope.spawn(spin);
        }
        let result = work();
        ending.store(true, Ordering::Relaxed);
        result
    })
}

#[test]
#[ignore = "needs root: make test"]
fn check_detects_missing_objects_and_del_can_be_repeated() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (pod, other) = (host.pod("pod")?, host.pod("other")?);
        pod.call(&host, "CHECK")?;
        pod.ns().ip(&format!("addr add 192.0.2.7/32 dev {INTERFACE}"))?;
        pod.call(&host, "CHECK").context("CHECK fails because of an additional address")?;
        pod.ns().ip("route del default")?;
        ensure!(pod.call(&host, "CHECK").is_err(), "CHECK succeeds without the default route");
        other.ns().ip(&format!("addr del {}/32 dev {INTERFACE}", other.address()))?;
        ensure!(other.call(&host, "CHECK").is_err(), "CHECK succeeds without the address");
        for _ in 0..3 {
            pod.call(&host, "DEL")?;
        }
        ensure!(!pod.ns().has_link(INTERFACE)?, "DEL left the interface");
        ensure_freed(&host, &pod)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn status_shows_each_add_and_del_at_once() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        for turn in 0..20 {
            let pod = host.pod("pod")?;
            let shown = host.allocations()?;
            ensure!(shown.contains_key(pod.container()), "turn {turn}: ADD is not shown in {shown:?}");
            pod.call(&host, "DEL")?;
            let shown = host.allocations()?;
            ensure!(!shown.contains_key(pod.container()), "turn {turn}: DEL is not shown in {shown:?}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn deleted_data_directory_causes_a_warning_and_refuses_pods() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (pod, namespace) = (host.pod("pod")?, host.bare_pod("late")?);
        std::fs::remove_dir_all(host.data_dir()).context("deleting the data directory")?;
        eventually("the status contains a warning", || {
            let warnings = host.status(&[])?["warnings"].to_string();
            ensure!(warnings.contains("was deleted or replaced"), "{warnings}");
            Ok(())
        })?;
        let conf = cni::weave_conf("1.0.0", &host);
        shim(&host, "ADD", &namespace, &conf).fail(&*host.ns()?)?;
        ensure!(!namespace.has_link(INTERFACE)?, "a refused ADD left its interface");
        probe::ping(&*host.ns()?, pod.address())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_with_several_networks_replies_through_the_requested_one() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flag(AS_GATEWAY))?;
        let (node, far, pod) = (hosts[0].ns()?, hosts[1].pod("far")?, hosts[0].bare_pod("several")?);
        // The default route belongs to another plugin's network.
        node.ip(&format!("link add other0 type veth peer name eth0 netns {}", pod.name()))?;
        node.ip_batch("addr add 192.168.5.1/24 dev other0\nlink set other0 up\n")?;
        pod.ip_batch(
            "addr add 192.168.5.2/24 dev eth0\nlink set eth0 up\nroute add default via 192.168.5.1\n",
        )?;
        node.wait_for_links()?;
        let call = |verb, interface, conf: &Value| {
            Call { interface, ..shim(&hosts[0], verb, &pod, conf) }.succeed(&node)
        };
        let attach = |interface: &'static str| -> Result<(&str, Value, Ipv4Addr)> {
            let mut conf = cni::weave_conf("1.1.0", &hosts[0]);
            // On a host, only a further interface may have a configuration of another name.
            if interface != "net1" {
                conf["name"] = json!(interface);
            }
            let result = call("ADD", interface, &conf)?;
            let address = cni::first_address(&result)?;
            conf["prevResult"] = result;
            Ok((interface, conf, address))
        };
        let networks = [attach("net1")?, attach("net2")?];
        let _server = probe::Server::start(&pod, "several", probe::PORT)?;
        for (interface, conf, address) in &networks {
            // The underlay is outside of the range, so the pod's default route would be used for replies.
            lab.underlay().ip(&format!("route add {address}/32 via {}", hosts[0].address()))?;
            for client in [far.ns(), &node, lab.underlay()] {
                // By TCP, because a UDP server may reply from another of its addresses.
                eventually("the pod replies", || probe::ask_tcp(client, (*address, probe::PORT).into()))
                    .with_context(|| format!("{} to {interface}", client.name()))?;
            }
            call("CHECK", interface, conf)?;
        }
        let listed = hosts[0].weave(&["ps", pod.name()])?;
        ensure!(listed.contains("net1") && listed.contains("net2"), "{listed}");
        let (interface, conf, _) = &networks[0];
        call("DEL", interface, conf)?;
        probe::ask_tcp(far.ns(), (networks[1].2, probe::PORT).into()).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn shim_supports_all_cni_versions() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let node = host.ns()?;
        for version in ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"] {
            let namespace = host.bare_pod("version")?;
            let conf = cni::weave_conf(version, &host);
            let result = shim(&host, "ADD", &namespace, &conf).succeed(&node)?;
            ensure!(result["cniVersion"] == version, "expected {version}, got {result}");
            probe::ping(&node, cni::first_address(&result)?)?;
            shim(&host, "DEL", &namespace, &conf).succeed(&node)?;
        }
        let namespace = host.bare_pod("future")?;
        let error = shim(&host, "ADD", &namespace, &cni::weave_conf("9.0.0", &host)).fail(&node)?;
        ensure!(error["code"] == 1, "the error for an unknown version is {error}");
        ensure_no_allocations(&host)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn gc_detaches_pods_that_are_not_listed_as_valid() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let node = host.ns()?;
        let (valid, stale) = (host.pod("valid")?, host.pod("stale")?);
        let mut conf = cni::weave_conf("1.1.0", &host);
        shim(&host, "STATUS", valid.ns(), &conf).succeed(&node)?;
        conf["cni.dev/valid-attachments"] =
            json!([{ "containerID": valid.container(), "ifname": INTERFACE }]);
        shim(&host, "GC", valid.ns(), &conf).succeed(&node)?;
        ensure_freed(&host, &stale)?;
        let left = host.allocations()?;
        ensure!(left.contains_key(valid.container()), "GC freed the address of a valid attachment: {left:?}");
        probe::ping(&node, valid.address())?;
        host.stop_agent()?;
        let conf = cni::weave_conf("1.1.0", &host);
        let error = shim(&host, "STATUS", valid.ns(), &conf).fail(&node)?;
        ensure!(error["code"] == 50 || error["code"] == 51, "without an agent, STATUS fails with {error}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn del_succeeds_without_namespace_or_agent_and_frees_the_address() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (without_namespace, without_agent) = (host.pod("vanished")?, host.pod("orphan")?);
        let conf = cni::weave_conf("1.0.0", &host);
        let call = shim(&host, "DEL", without_namespace.ns(), &conf);
        Call { netns: Some(PathBuf::new()), ..call }.succeed(&*host.ns()?)?;
        ensure_freed(&host, &without_namespace)?;
        host.kill_agent()?;
        without_agent.call(&host, "DEL")?;
        host.relaunch()?;
        host.wait_ready()?;
        eventually("the agent performs the DEL", || ensure_freed(&host, &without_agent))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn failed_add_leaves_no_device_and_no_address() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let before = host.wait_unchanged()?;
        let namespace = host.bare_pod("taken")?;
        namespace.ip(&format!("link add {INTERFACE} type veth peer name peer0"))?;
        let conf = cni::weave_conf("1.0.0", &host);
        shim(&host, "ADD", &namespace, &conf).fail(&*host.ns()?)?;
        ensure_no_allocations(&host)?;
        host.wait_fingerprint(&before)
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn host_port_of_the_portmap_plugin_reaches_the_pod() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let (node, pod) = (host.ns()?, host.pod("pod")?);
        let _server = pod.serve()?;
        let conf = json!({
            "cniVersion": "1.0.0", "name": cni::NETWORK, "type": "portmap", "snat": true,
            "capabilities": { "portMappings": true }, "prevResult": pod.result(),
            "runtimeConfig": { "portMappings": [
                { "hostPort": 8081, "containerPort": probe::PORT, "protocol": "tcp" },
            ] },
        });
        let mut call = Call::new(&lab.settings().plugins.join("portmap"), "ADD", pod.ns(), &conf);
        call.succeed(&node)?;
        let answer = eventually("the host port replies", || {
            probe::ask_tcp(lab.underlay(), (host.address(), 8081).into())
        })?;
        ensure!(answer.server == "pod", "{answer:?}");
        let answer = probe::ask_tcp(&node, (Ipv4Addr::LOCALHOST, 8081).into())
            .context("the host port on the node's 127.0.0.1")?;
        ensure!(answer.server == "pod", "{answer:?}");
        call.verb = "DEL";
        call.succeed(&node).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn address_is_on_disk_before_add_returns() {
    run_in_lab(|lab| {
        let host = lab.single_node()?;
        let trace = lab.scratch().join("trace");
        let tracer = start_strace(host.pid()?, &trace)?;
        let pod = host.pod("pod")?;
        tracer.interrupt()?;
        let text = std::fs::read_to_string(&trace).context("reading the trace")?;
        let lines: Vec<_> = text.lines().collect();
        let address = format!("\\\"{}\\\"", pod.address());
        let replied = lines
            .iter()
            .position(|line| is_write(line) && line.contains(&address))
            .with_context(|| format!("no reply with {address} in:\n{text}"))?;
        let requested = lines.iter().position(|line| line.contains(pod.container())).unwrap_or(0);
        let is_sync = |line: &&str| line.contains("fsync(") || line.contains("fdatasync(");
        let synced = lines[requested..replied].iter().any(is_sync);
        ensure!(synced, "no sync between the request and the reply:\n{text}");
        Ok(())
    });
}

fn is_write(line: &str) -> bool {
    ["write(", "writev(", "sendto(", "sendmsg("].iter().any(|call| line.contains(call))
}

/// Starts `strace` on a running process, and returns once it is attached.
fn start_strace(pid: u32, output: &Path) -> Result<ChildGuard> {
    let calls = "trace=fsync,fdatasync,write,writev,sendto,sendmsg,recvmsg,recvfrom,read";
    let mut command =
        command::words("strace", ["-f", "-q", "-s", "2048", "-e", calls, "-p", &pid.to_string()]);
    command.arg("-o").arg(output).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let tracer = ChildGuard(command.spawn().context("starting strace")?);
    eventually("strace is attached", || {
        // strace attaches to one thread after the other.
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let status = std::fs::read_to_string(thread?.path().join("status"))?;
            let is_attached = status.lines().any(|line| line == format!("TracerPid:\t{}", tracer.0.id()));
            ensure!(is_attached, "a thread has no tracer");
        }
        Ok(())
    })?;
    Ok(tracer)
}

/// Checks that the pod's address is free. The status shows that as soon as the shim has ended.
fn ensure_freed(host: &Host, pod: &Pod) -> Result<()> {
    let left = host.allocations()?;
    ensure!(!left.contains_key(pod.container()), "{} still has an address: {left:?}", pod.container());
    Ok(())
}

fn ensure_no_allocations(host: &Host) -> Result<()> {
    let left = host.allocations()?;
    ensure!(left.is_empty(), "addresses are left: {left:?}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn reset_restores_the_state_before_the_agent() {
    run_in_lab(|lab| {
        let (host, other) = (lab.host("node")?, lab.host("other")?);
        let before = host.fingerprint()?;
        host.launch(&AgentOptions::founder(2, &[&other]))?;
        other.launch(&AgentOptions::founder(2, &[&host]))?;
        host.wait_ready()?;
        let pods = [host.pod("one")?, host.pod("two")?];
        ensure!(host.fingerprint()? != before, "the agent has changed nothing");
        host.reset()?;
        ensure!(!host.is_running()?, "the agent runs after reset --force");
        let after = host.fingerprint()?;
        ensure!(before == after, "{}", difference(&before, &after));
        for folder in [host.data_dir(), host.run_dir()] {
            let left: Vec<_> = std::fs::read_dir(&folder)
                .map(|entries| entries.flatten().map(|entry| entry.file_name()).collect())
                .unwrap_or_default();
            ensure!(left.is_empty(), "{} contains {left:?}", folder.display());
        }
        ensure!(!pods[0].ns().has_link(INTERFACE)?, "a pod still has its interface");
        Ok(())
    });
}

/// Returns a call of the host's shim for a namespace.
fn shim<'a>(host: &Host, verb: &'a str, namespace: &'a Netns, conf: &'a Value) -> Call<'a> {
    Call::new(host.shim_program(), verb, namespace, conf)
}
