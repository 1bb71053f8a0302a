//! Checks suggestions and replays for random applications with random traffic.

use std::collections::BTreeSet;

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::suggest;

const PORTS: [(Protocol, u16); 5] = [
    (Protocol::Tcp, 80),
    (Protocol::Tcp, 81),
    (Protocol::Tcp, 82),
    (Protocol::Udp, 81),
    (Protocol::Sctp, 65535),
];
const WORKLOADS: usize = 7;
/// The workloads, and two outside addresses.
const ENDS: usize = WORKLOADS + 2;

/// A flow, as indices of its source, its destination and its port.
type Indices = (usize, usize, usize);

/// Returns workloads in the namespaces `shop` and `ops`. No two have the same labels, but these overlap in all ways.
fn workloads() -> impl Strategy<Value = Vec<Pod>> {
    let label = |key: &'static str| {
        let values = proptest::option::of(select(vec!["a", "no", "1", ""]));
        values.prop_map(move |value| value.map(|value| format!("{key}={value},")).unwrap_or_default())
    };
    let labels = [label("app"), label("component"), label("service")].prop_map(|labels| labels.concat());
    let namespaces = vec(select(vec!["shop", "shop", "ops"]), WORKLOADS);
    (btree_set(labels, WORKLOADS), namespaces).prop_map(|(labels, namespaces)| {
        let numbered = labels.iter().zip(namespaces).enumerate();
        numbered.map(|(number, (labels, namespace))| pod(&format!("{namespace}/w{number}"), labels)).collect()
    })
}

fn traffic() -> impl Strategy<Value = BTreeSet<Indices>> {
    btree_set((0..ENDS, 0..ENDS, 0..PORTS.len()), 0..40)
}

fn flows_of<'a>(pods: &[Pod], traffic: impl IntoIterator<Item = &'a Indices>) -> Vec<Flow> {
    let ends: Vec<_> = pods.iter().map(end).chain(["192.168.0.7", "fd00::7"].map(outside)).collect();
    let flows = traffic.into_iter().map(|&(source, destination, port)| {
        let (protocol, number) = PORTS[port];
        flow(ends[source].clone(), ends[destination].clone(), protocol, number)
    });
    flows.collect()
}

/// Returns the names of the flows that have an end in the namespace `shop`.
fn names_in_shop(flows: &[Flow]) -> BTreeSet<FlowName> {
    let is_in_shop = |flow: &&Flow| {
        flow.key.source.namespace() == Some("shop") || flow.key.destination.namespace() == Some("shop")
    };
    flows.iter().filter(is_in_shop).map(FlowName::from).collect()
}

fn running(pods: &[Pod], version: &str) -> Cluster {
    let mut pods = pods.to_vec();
    pods.iter_mut().for_each(|pod| pod.labels.insert("a.example/version", version));
    cluster(&Vec::from_iter(&pods), &[])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn suggestion_allows_exactly_what_was_seen(pods in workloads(), seen in traffic()) {
        let cluster = cluster(&Vec::from_iter(&pods), &[]);
        let suggestion = suggest("shop", &flows_of(&pods, &seen), &cluster);
        let pairs = (0..ENDS).flat_map(|source| (0..ENDS).map(move |destination| (source, destination)));
        let all: BTreeSet<_> =
            pairs.flat_map(|(source, destination)| (0..PORTS.len()).map(move |port| (source, destination, port))).collect();
        let denied = replay_suggestion(&suggestion, &flows_of(&pods, &all), &cluster).denied;
        prop_assert_eq!(BTreeSet::from_iter(denied.into_keys()), names_in_shop(&flows_of(&pods, all.difference(&seen))));
    }

    #[test]
    fn suggestion_survives_a_rollout(mut pods in workloads(), seen in traffic()) {
        pods.iter_mut().for_each(|pod| pod.labels.insert("tier", "any"));
        let flows = flows_of(&pods, &seen);
        let suggestion = suggest("shop", &flows, &running(&pods, "1"));
        prop_assert!(replay_suggestion(&suggestion, &flows, &running(&pods, "2")).denied.is_empty());
    }

    #[test]
    fn replay_names_what_the_old_policies_allow_and_the_new_deny(
        pods in workloads(), old in traffic(), new in traffic(),
    ) {
        let cluster = cluster(&Vec::from_iter(&pods), &[]);
        let policies = |seen| state(&[], &suggest("shop", &flows_of(&pods, seen), &cluster).policies);
        let before = cluster.with_manifests(&policies(&old));
        let replay = crate::replay(&flows_of(&pods, old.union(&new)), &before, &before.with_manifests(&policies(&new)));
        prop_assert_eq!(BTreeSet::from_iter(replay.denied.into_keys()), names_in_shop(&flows_of(&pods, old.difference(&new))));
    }

    #[test]
    fn any_name_and_label_stay_text(name in "(?s).{1,12}", key in "(?s).{1,12}", value in "(?s).{0,12}") {
        let workload = Workload { name: name.clone(), labels: [(key, name), ("app".to_owned(), value)].into(), ..Workload::from(&pod("shop/web", "")) };
        let db = pod("shop/db", "app=db");
        let flows = [flow(End::Workload(workload), end(&db), Protocol::Tcp, 1), tcp(&db, &db, 1)];
        let cluster = cluster(&[&db], &[]);
        let suggestion = suggest("shop", &flows[..1], &cluster);
        prop_assert_eq!(lines(replay_suggestion(&suggestion, &flows, &cluster).denied.keys()), ["shop/db shop/db 1"]);
    }
}
