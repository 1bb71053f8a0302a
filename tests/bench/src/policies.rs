//! Network policies: how long the kernel takes to get them, and what they cost connections.
//!
//! The cluster has 100 namespaces, each with 10 policies and 100 pods. 110 of the pods are on the measured node.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use weave_netns::Lab;
use weave_netns::netfilter;
use weave_netns::ns::Netns;
use weave_netns::settings::Settings;
use weave_node::net::PolicyNeed;
use weave_policy::{
    Change, ClusterState, Compiler, Labels, NamedPort, Pod, Policy, Protocol, Update, nftables,
};
use weave_policy_engine::table::PolicyTable;

use crate::dataplane::Measurement::{self, Connections, Requests, RoundTrip, Tcp1, Tcp4, Udp};
use crate::dataplane::{HandMade, UNIVERSE, WeaveNetwork, take_turns, through_service};
use crate::rows::{Goal, Row};

const NAMESPACES: u32 = 100;
const PODS: u32 = 100;
const POLICIES: u32 = 10;
/// Every so many pods one is on the measured node.
const LOCAL_STEP: usize = 91;
/// The budget for compiling and loading everything, in milliseconds.
const LOAD_MS: f64 = 130.0;
/// The budget for a change of one pod or policy, in milliseconds.
const CHANGE_MS: f64 = 0.8;
/// The part of the speed that policies may cost.
const COST: f64 = 0.03;

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let cluster = cluster()?;
    let host = lab.host("policies")?;
    let (loads, changes) = host.ns()?.enter(|| measure_changes(&cluster, rounds))??;
    let mut rows = vec![
        Row::budget("policy_full_load_ms", "ms", &loads, LOAD_MS),
        Row::budget("policy_change_ms", "ms", &changes, CHANGE_MS),
    ];
    let with = WeaveNetwork::with(&lab, "some", |it| it)?;
    let without = WeaveNetwork::set_up(&lab)?.with_policy_table()?;
    for node in with.nodes() {
        load(node, &cluster, &with.addresses())?;
    }
    let hand_made = HandMade::set_up(&lab)?;
    let direct = [with.path(), without.path(), hand_made.path()];
    let of_pods = [Tcp1, Tcp4, Udp, RoundTrip, Connections, Requests].map(|it| ("policy", it, direct));
    let of_services = Measurement::OF_SERVICES.map(|it| ("policy_service", it, direct.map(through_service)));
    for (prefix, measurement, paths) in of_pods.into_iter().chain(of_services) {
        let ((name, unit, goal), values) =
            (measurement.rows()[0], &take_turns(measurement, &paths, &[], rounds)?[0]);
        let is_short = matches!(measurement, Connections | Requests);
        let goal_to_handmade = if is_short { Goal::AtLeast(1.0 - COST) } else { goal };
        let row_name = format!("{prefix}_{name}_to_handmade");
        rows.push(Row::paired(&row_name, unit, goal_to_handmade, &values[0], &values[2]));
        let goal = if matches!(goal, Goal::AtMost(_)) {
            Goal::AtMost(1.0 + COST)
        } else {
            Goal::AtLeast(1.0 - COST)
        };
        rows.push(Row::paired(&format!("{prefix}_{name}"), unit, goal, &values[0], &values[1]));
    }
    Ok(rows)
}

/// Returns the duration of complete loads and of single changes, in milliseconds. Each ends with the kernel's reply.
fn measure_changes(cluster: &ClusterState, rounds: usize) -> Result<(Vec<f64>, Vec<f64>)> {
    let socket = netfilter::open()?;
    let (mut loads, mut changes) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        let start = Instant::now();
        let mut compiler = compiler(cluster.clone());
        let mut applied = compiler.compile().clone();
        netfilter::send(&socket, &nftables::replacement(&applied))?;
        loads.push(milliseconds(start));
        for change in changes_of(cluster, round)? {
            let start = Instant::now();
            compiler.update(change);
            let ruleset = compiler.compile();
            ensure!(*ruleset != applied, "the change has no effect");
            let messages =
                nftables::difference(&applied, ruleset).context("the kinds of sets have changed")?;
            netfilter::send(&socket, &messages)?;
            changes.push(milliseconds(start));
            applied = compiler.compile().clone();
        }
    }
    Ok((loads, changes))
}

fn milliseconds(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e3
}

fn compiler(cluster: ClusterState) -> Compiler {
    let pods = cluster.pods.iter().step_by(LOCAL_STEP);
    let local = pods.filter_map(|(name, pod)| Some((ipv4(pod)?, name.clone()))).collect();
    let mut compiler = Compiler::new(cluster);
    compiler.set_attached(local);
    compiler
}

/// Loads all policies on a node. Its pods are the usual ones, and `measured`, which may connect to each other.
fn load(node: &Netns, cluster: &ClusterState, measured: &[Ipv4Addr]) -> Result<()> {
    let mut cluster = cluster.clone();
    let mut attached = BTreeMap::new();
    for (number, address) in (0..).zip(measured) {
        let pod = Pod { addresses: [(*address).into()].into(), ..pod(0, 0, &format!("measured-{number}")) };
        attached.insert(*address, pod.object_name());
        cluster.pods.insert(pod.object_name(), pod.into());
    }
    let peers = r#"[{"podSelector": {"matchLabels": {"app": "app-0"}}}]"#;
    let spec = format!(
        r#"{{"podSelector": {{}}, "policyTypes": ["Ingress", "Egress"], "ingress": [{{"from": {peers}}}], "egress": [{{"to": {peers}}}]}}"#
    );
    let policy = policy("team-0", "measured", &spec)?;
    cluster.policies.insert(policy.object_name(), policy);
    let pods = cluster.pods.iter().step_by(LOCAL_STEP);
    attached.extend(pods.filter_map(|(name, pod)| Some((ipv4(pod)?, name.clone()))));
    let mut compiler = Compiler::new(cluster);
    compiler.set_attached(attached);
    compiler.set_pod_cidr(UNIVERSE.parse()?);
    node.enter(|| {
        PolicyTable::open(PolicyNeed::default())?.apply(compiler.compile())?;
        Ok(())
    })?
}

/// Returns a new label of a pod, another rule of a policy, and then what was before.
fn changes_of(cluster: &ClusterState, round: usize) -> Result<[Change; 4]> {
    // The second pod of each namespace, to which all pods may connect.
    let number = round * PODS as usize + 1;
    let (name, pod) = cluster.pods.iter().nth(number % cluster.pods.len()).context("no pods")?;
    let mut relabelled = Pod::clone(pod);
    relabelled.labels.insert("app", "app-other");
    // The first pod of each hundred is on the measured node, and the policy applies to it.
    let (policy_name, old) = cluster.policies.iter().next().context("no policies")?;
    let new = Policy { egress: None, ..old.clone() };
    let pod_change = |pod| Change::Pods(Update::One(name.clone(), Some(pod)));
    let policy_change = |policy| Change::NetworkPolicies(Update::One(policy_name.clone(), Some(policy)));
    Ok([
        pod_change(relabelled.into()),
        pod_change(pod.clone()),
        policy_change(new),
        policy_change(old.clone()),
    ])
}

fn cluster() -> Result<ClusterState> {
    let mut cluster = ClusterState::default();
    for team in 0..NAMESPACES {
        let group = ("group".to_owned(), format!("group-{}", team % 10));
        cluster.namespaces.insert(format!("team-{team}"), Labels::from([group]));
        for number in 0..PODS {
            let mut pod = pod(team, number % POLICIES, &format!("pod-{number}"));
            pod.addresses = [Ipv4Addr::from(0x0a28_0000 + team * 256 + number).into()].into();
            cluster.pods.insert(pod.object_name(), pod.into());
        }
        for number in 0..POLICIES {
            let spec = format!(
                r#"{{"podSelector": {{"matchLabels": {{"app": "app-{number}"}}}}, "policyTypes": ["Ingress", "Egress"],
                     "ingress": [{{"from": [{{"podSelector": {{"matchLabels": {{"app": "app-{}"}}}}}},
                                            {{"namespaceSelector": {{"matchLabels": {{"group": "group-{number}"}}}}}}],
                                   "ports": [{{"port": "http"}}, {{"port": 443}}]}}],
                     "egress": [{{"to": [{{"namespaceSelector": {{}}, "podSelector": {{"matchLabels": {{"app": "app-1"}}}}}}],
                                  "ports": [{{"port": "http"}}]}},
                                {{"to": [{{"ipBlock": {{"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8"]}}}}]}}]}}"#,
                (number + 1) % POLICIES
            );
            let policy = policy(&format!("team-{team}"), &format!("policy-{number}"), &spec)?;
            cluster.policies.insert(policy.object_name(), policy);
        }
    }
    Ok(cluster)
}

fn pod(team: u32, app: u32, name: &str) -> Pod {
    let labels = [
        ("app", format!("app-{app}")),
        ("app.kubernetes.io/instance", format!("team-{team}")),
        ("pod-template-hash", "5d4f8c7b9".to_owned()),
    ];
    Pod {
        namespace: format!("team-{team}").into(),
        name: name.into(),
        labels: labels.into(),
        ports: vec![NamedPort { name: "http".to_owned(), protocol: Protocol::Tcp, number: 8080 }].into(),
        ..Pod::default()
    }
}

fn policy(namespace: &str, name: &str, spec: &str) -> Result<Policy> {
    let object =
        format!(r#"{{"metadata": {{"namespace": "{namespace}", "name": "{name}"}}, "spec": {spec}}}"#);
    let (policy, problems) = Policy::from_network_policy(&serde_json::from_str(&object)?);
    ensure!(problems.is_empty(), "{problems:?}");
    Ok(policy)
}

fn ipv4(pod: &Pod) -> Option<Ipv4Addr> {
    pod.addresses.first()?.to_string().parse().ok()
}
