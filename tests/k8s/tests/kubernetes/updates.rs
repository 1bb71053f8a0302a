//! Good and bad updates of an encrypted cluster of kubeadm, with traffic between two workers, a route, a policy, and a real Prometheus.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use weave_k8s::cluster;
use weave_k8s::kubeadm::KubeadmCluster;
use weave_k8s::node::pod_namespace;
use weave_k8s::programs::in_repository;
use weave_k8s::wait::{eventually, timeout_option};
use weave_netns::capture::Capture;
use weave_netns::exits::{PARTNER, wait_source};
use weave_netns::host::UPLINK;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Flow, Probe, Server};
use weave_netns::program::Version;
use weave_netns::prometheus::Prometheus;
use weave_netns::site::public_node;
use weave_netns::wait::{deadline, ensure_at_most, pause};
use weave_netns::{Host, Lab, run_in_lab};

const VALUES: &str = "encryption.enabled=true,image.pullPolicy=Never,env.WEAVE_METRICS_ADDR=:6782";
/// Makes node2 the exit node for the server outside the cluster.
const ROUTE: &str = "routes[0].to=203.0.113.0/24,routes[0].via[0]=node2";
/// Admits only pods, and so no other Node.
const POLICY: &str =
    "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: all, namespace: default},
    spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}}";
const PING_INTERVAL: Duration = Duration::from_millis(10);
/// The longest pause of packets while one agent hands over to the next.
const MAX_HANDOVER_GAP: Duration = Duration::from_millis(500);
/// The longest pause while the release takes over, whose development build starts slowly.
const MAX_ROLLBACK_GAP: Duration = Duration::from_secs(15);
/// Replaces the delays of all alerts, which are minutes.
const ALERT_DELAY: Duration = Duration::from_secs(20);

/// What a step may cause.
#[derive(Debug, Clone, Copy)]
enum Expected {
    /// No lost ping, and no alert.
    Nothing,
    /// A pause of at most this time, and no alert.
    Pause(Duration),
    /// No lost ping, and only the alert `WeaveUpdateStalled`.
    Alert,
}

/// Watches the traffic and the alerts.
struct Observer<'a> {
    prometheus: Prometheus<'a>,
    client: Netns,
    server: SocketAddr,
    /// The steps that caused more than expected. The test goes on after them, because its cluster is expensive.
    faults: RefCell<Vec<String>>,
}

impl Observer<'_> {
    #[expect(clippy::print_stderr, reason = "the figures of each step are the test's output")]
    fn step(&self, name: &str, expected: Expected, action: impl FnOnce() -> Result<()>) -> Result<()> {
        let began = Instant::now();
        let pings = Flow::udp(&self.client, self.server, PING_INTERVAL)?;
        pings.wait_echoes(100)?;
        action().with_context(|| name.to_owned())?;
        eventually(&format!("no alert is pending after {name}"), || {
            let alerts = self.prometheus.query("ALERTS")?;
            ensure!(alerts.is_empty(), "{alerts:?}");
            Ok(())
        })?;
        let report = pings.finish()?;
        let seconds = began.elapsed().as_secs();
        let fired =
            self.prometheus.query(&format!("max_over_time(ALERTS{{alertstate='firing'}}[{seconds}s])"))?;
        let alerts = BTreeSet::from_iter(fired.iter().filter_map(|it| it["metric"]["alertname"].as_str()));
        let is_expected = match expected {
            Expected::Nothing => report.lost == 0 && alerts.is_empty(),
            Expected::Pause(limit) => {
                ensure_at_most(limit, name, report.longest_gap).is_ok() && alerts.is_empty()
            }
            Expected::Alert => report.lost == 0 && alerts == BTreeSet::from(["WeaveUpdateStalled"]),
        };
        let summary = format!("{name} ({seconds} s): {report:?}, alerts {alerts:?}");
        eprintln!("{summary}");
        self.faults.borrow_mut().extend((!is_expected).then_some(summary));
        Ok(())
    }
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_timed_encrypted_stream_outlasts_good_and_bad_updates() {
    run_in_lab(|lab| {
        let mut cluster = KubeadmCluster::start(
            lab,
            &["node1", "node2", "node3"],
            Version::Released.number(),
            "{podSubnet: 10.32.0.0/12}",
        )?;
        run_steps(lab, &mut cluster).with_context(|| cluster.diagnosis())
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_agent_that_fails_after_its_trial_takes_one_node() {
    run_in_lab(|lab| {
        let cluster = KubeadmCluster::start(lab, &["node1", "node2"], Version::Released.number(), "{}")?;
        check_late_failure(&cluster).with_context(|| cluster.diagnosis())
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_timed_default_chart_keeps_paths_across_the_internet() {
    run_in_lab(|lab| {
        let (control, workers) = (lab.host("control")?, vec![lab.host("near")?, public_node(lab, "far")?]);
        let cluster = KubeadmCluster::start_on(lab, &control, workers, Version::Released.number(), "{}")?;
        check_default_chart(&cluster).with_context(|| cluster.diagnosis())
    });
}

fn check_default_chart(cluster: &KubeadmCluster) -> Result<()> {
    let chart = cluster.release_chart.display().to_string();
    helm(cluster, &["install", "weave-net", &chart, "--set", "image.pullPolicy=Never"])?;
    wait_for_rollout(cluster)?;
    let (client, _) = create_pod(cluster, 1)?;
    let (server_namespace, server) = create_pod(cluster, 2)?;
    let _server = Server::start(&server_namespace, "server", probe::PORT)?;
    let stream = eventually("the pods connect", || Flow::tcp(&client, server, PING_INTERVAL))?;

    let unencrypted = Capture::start(&*cluster.machines[2].host.ns()?, UPLINK, "udp port 6784")?;

    let pings = Flow::udp(&client, server, PING_INTERVAL)?;
    pings.wait_echoes(100)?;
    upgrade(cluster, "podAnnotations.step=upgrade")?;
    wait_for_rollout(cluster)?;
    ensure_at_most(MAX_HANDOVER_GAP, "the rollout's longest pause", pings.finish()?.longest_gap)?;
    stream.wait_echoes(10)?;
    stream.finish()?;
    let seen = unencrypted.finish()?;
    ensure!(seen.is_empty(), "unencrypted packets: {seen:?}");
    Ok(())
}

fn check_late_failure(cluster: &KubeadmCluster) -> Result<()> {
    let chart = in_repository("deploy/chart").display().to_string();
    helm(cluster, &["install", "weave-net", &chart, "--set", VALUES])?;
    wait_for_rollout(cluster)?;
    // This agent works, but never answers the kubelet's probes.
    upgrade(cluster, "env.WEAVE_HTTP_ADDR=off")?;
    eventually("the second successor refuses to take over", || {
        let states = kubectl(cluster, "get pods -l name=weave-net --output=jsonpath={..lastState}")?;
        ensure!(states.contains("the rollout has left no ready agent on"), "{states}");
        Ok(())
    })?;
    // No further agent may fail in this period. The kubelet needs 45 s to notice a failure.
    pause(Duration::from_secs(60));
    let ready = kubectl(cluster, "get daemonset/weave-net --output=jsonpath={.status.numberReady}")?;
    ensure!(ready == "2", "{ready} of 3 agents are ready");
    helm(cluster, &["rollback", "weave-net"])?;
    wait_for_rollout(cluster)?;
    upgrade(cluster, "maxUnavailable=100%,podAnnotations.step=all")?;
    wait_for_rollout(cluster)?;

    upgrade(cluster, "handover=false,env.WEAVE_MTU=junk")?;
    eventually("the plugin for kubectl says why no agent runs", || {
        let error = cluster.kubectl.run(&["weave", "status"]).err().context("an agent runs")?;
        let error = format!("{error:#}");
        ensure!(error.contains("node1: CrashLoopBackOff") && error.contains("junk"), "{error}");
        Ok(())
    })
}

fn run_steps(lab: &Lab, cluster: &mut KubeadmCluster) -> Result<()> {
    let chart = cluster.release_chart.display().to_string();
    helm(cluster, &["install", "weave-net", &chart, "--set", VALUES, "--set", ROUTE])?;
    wait_for_rollout(cluster)?;
    cluster.kubectl.apply(POLICY)?;
    let (client, _) = create_pod(cluster, 1)?;
    let (server_namespace, server) = create_pod(cluster, 2)?;
    let _server = Server::start(&server_namespace, "server", probe::PORT)?;
    // At the rollback, both ends restart in turn, and TCP's retransmissions can miss the time between them.
    let connect = || Flow::tcp(&client, server, PING_INTERVAL);
    let stream = eventually("the pods connect", connect)?;
    let _partner = Server::start_at(lab.underlay(), "partner", PARTNER)?;
    let exit = cluster.machines[2].host.address();
    wait_source(&client, PARTNER, exit)?;
    let routed = Flow::tcp(&client, PARTNER, PING_INTERVAL)?;
    let observer =
        Observer { prometheus: start_prometheus(lab, cluster)?, client, server, faults: RefCell::default() };

    for (name, values) in [("the update", "flowLog=true"), ("a changed value", "podAnnotations.step=good")] {
        observer.step(name, Expected::Pause(MAX_HANDOVER_GAP), || {
            upgrade(cluster, values)?;
            wait_for_rollout(cluster)
        })?;
    }
    wait_source(&observer.client, PARTNER, exit)?;
    ensure_policy_applies(cluster, &observer)?;
    run_bad_updates(cluster, &observer)?;
    observer.step("a scale-down", Expected::Nothing, || {
        kubectl(cluster, "drain node3 --ignore-daemonsets")?;
        let machine = cluster.machines.pop();
        // Prometheus needs much of the shortened delay to forget a target.
        observer.prometheus.set_targets(&hosts(cluster))?;
        drop(machine);
        kubectl(cluster, "delete node node3")?;
        // In this period, the others notice that the node is gone, and an alert about it would fire.
        pause(ALERT_DELAY * 3);
        cluster.kubectl.run(&["weave", "check"]).map(drop)
    })?;
    observer.step("the rollback to the release", Expected::Pause(MAX_ROLLBACK_GAP), || {
        helm(cluster, &["rollback", "weave-net", "1"])?;
        wait_for_rollout(cluster)
    })?;
    wait_source(&observer.client, PARTNER, exit)?;
    ensure_policy_applies(cluster, &observer)?;
    for flow in [stream, routed] {
        flow.wait_echoes(10)?;
        flow.finish()?;
    }
    let faults = observer.faults.take();
    ensure!(faults.is_empty(), "{faults:#?}");
    Ok(())
}

fn ensure_policy_applies(cluster: &KubeadmCluster, observer: &Observer<'_>) -> Result<()> {
    let node = cluster.machines[0].host.ns()?;
    Probe::tcp(&node, observer.server)
        .with_control(Probe::tcp(&observer.client, observer.server))
        .ensure_dropped()
}

fn run_bad_updates(cluster: &KubeadmCluster, observer: &Observer<'_>) -> Result<()> {
    let roll_back = || {
        helm(cluster, &["rollback", "weave-net"])?;
        wait_for_rollout(cluster)
    };
    observer.step("a wrong tag", Expected::Alert, || {
        upgrade(cluster, "image.tag=mistyped")?;
        check_stalled(cluster, observer, "ErrImageNeverPull")?;
        let checked = cluster.kubectl.run(&["weave", "check"])?;
        ensure!(checked.contains("an update does not finish"), "{checked}");
        roll_back()
    })?;
    observer.step("a wrong range", Expected::Alert, || {
        let refusal =
            upgrade(cluster, "ipallocRange=10.48.0.0/12").err().context("Helm has changed the range")?;
        ensure!(format!("{refusal:#}").contains("would change the range"), "{refusal:#}");
        // Tools that only render the chart lack that check.
        kubectl(cluster, "set env daemonset/weave-net -c weave IPALLOC_RANGE=10.48.0.0/12")?;
        check_stalled(cluster, observer, "configured with 10.48.0.0/12")?;
        kubectl(cluster, "set env daemonset/weave-net -c weave IPALLOC_RANGE-")?;
        wait_for_rollout(cluster)
    })?;
    let on_all_nodes = |line: &str| {
        cluster.machines.iter().try_for_each(|machine| machine.userland.run("bash", &["-c", line]).map(drop))
    };
    observer.step("a missing device", Expected::Alert, || {
        on_all_nodes("mount -t tmpfs none /dev/net")?;
        upgrade(cluster, "podAnnotations.step=bad")?;
        check_stalled(cluster, observer, "/dev/net/tun")?;
        roll_back()?;
        on_all_nodes("umount /dev/net")
    })
}

/// Waits for the alert. Checks that the rollout has stopped at one pod, which shows the cause, and that no Node has changed.
fn check_stalled(cluster: &KubeadmCluster, observer: &Observer<'_>, cause: &str) -> Result<()> {
    eventually("an alert fires", || {
        ensure!(!observer.prometheus.query("ALERTS{alertstate='firing'}")?.is_empty(), "none fires");
        Ok(())
    })?;
    let states = kubectl(cluster, "get pods -l name=weave-net --output=jsonpath={..state}{..lastState}")?;
    ensure!(states.contains(cause), "no pod shows {cause}: {states}");
    let updated =
        kubectl(cluster, "get daemonset/weave-net --output=jsonpath={.status.updatedNumberScheduled}")?;
    ensure!(["", "1"].contains(&updated.as_str()), "{updated} nodes have the update");
    kubectl(cluster, "wait nodes --all --for=condition=WeaveReady --timeout=0")?;
    let events = cluster.kubectl.list(&["events", "--field-selector=reason=WeaveAgentFailed"])?;
    ensure!(events.is_empty(), "{events:?}");
    Ok(())
}

fn hosts(cluster: &KubeadmCluster) -> Vec<&Host> {
    cluster.machines.iter().map(|machine| &*machine.host).collect()
}

fn start_prometheus<'a>(lab: &'a Lab, cluster: &KubeadmCluster) -> Result<Prometheus<'a>> {
    let prometheus = Prometheus::start(lab, &hosts(cluster), ALERT_DELAY)?;
    eventually("Prometheus reads all agents, and has no alert", || {
        let ready = prometheus.query("weave_ready == 1 unless on () ALERTS")?;
        ensure!(ready.len() == cluster.machines.len(), "{:?}", prometheus.query("up or ALERTS")?);
        Ok(())
    })?;
    Ok(prometheus)
}

/// Starts a pod on the machine with this index. Returns its network namespace, and the address for a server in it.
fn create_pod(cluster: &KubeadmCluster, index: usize) -> Result<(Netns, SocketAddr)> {
    let machine = &cluster.machines[index];
    let name = machine.host.name();
    cluster.kubectl.apply(&cluster::pod(name, name).to_string())?;
    cluster.kubectl.run(&["wait", "pod", name, "--for=condition=Ready", &timeout_option()])?;
    let address = cluster.kubectl.run(&["get", "pod", name, "--output=jsonpath={.status.podIP}"])?;
    Ok((pod_namespace(&machine.userland, &address)?, SocketAddr::new(address.parse()?, probe::PORT)))
}

fn upgrade(cluster: &KubeadmCluster, values: &str) -> Result<String> {
    let chart = in_repository("deploy/chart").display().to_string();
    helm(cluster, &["upgrade", "weave-net", &chart, "--reset-then-reuse-values", "--set", values])
}

/// Waits until each node has a new agent, and no other.
fn wait_for_rollout(cluster: &KubeadmCluster) -> Result<()> {
    // The nodes take turns, so each has the whole deadline.
    let seconds = deadline().as_secs() * u64::try_from(cluster.machines.len())?;
    kubectl(cluster, &format!("rollout status daemonset/weave-net --timeout={seconds}s"))?;
    // A Node that registers late is no part of that rollout. Kubernetes would replace its unready pod outside of `maxSurge`.
    eventually("each node has one pod, which is ready", || {
        let pods = kubectl(cluster, "get pods -l name=weave-net --no-headers")?;
        ensure!(pods.lines().count() == cluster.machines.len(), "{pods}");
        ensure!(pods.lines().all(|pod| pod.contains(" 1/1 ")), "{pods}");
        Ok(())
    })
}

fn helm(cluster: &KubeadmCluster, arguments: &[&str]) -> Result<String> {
    cluster.helm.run(&[&["-n", "kube-system"], arguments].concat())
}

fn kubectl(cluster: &KubeadmCluster, line: &str) -> Result<String> {
    cluster.kubectl.run(&Vec::from_iter(["-n", "kube-system"].into_iter().chain(line.split(' '))))
}
