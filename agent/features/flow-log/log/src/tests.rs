//! Tests of all parts, through the reports that the operator gets.

mod gaps;
mod groups;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use weave_nftables::flow_counters::{FlowCounter, LIFETIME};
use weave_policy::{Labels, Pod};
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::flows::FlowFilter;

use super::*;
use crate::log::{MAX_BYTES, MAX_SHARE_FLOWS};

/// A time at the beginning of a day.
const START: u64 = 20_000 * 86_400;

fn workload(namespace: &str, name: &str) -> Arc<End> {
    let (namespace, name, kind) = (namespace.to_owned(), name.to_owned(), "Deployment".to_owned());
    Arc::new(End::Workload(Workload { namespace, name, kind, ..Workload::default() }))
}

fn outside(number: u32) -> Arc<End> {
    Arc::new(End::outside(IpAddr::from((0xc600_0000 + number).to_be_bytes()), []))
}

fn tcp(source: &Arc<End>, destination: &Arc<End>, port: u16) -> FlowKey {
    FlowKey {
        protocol: Protocol::Tcp,
        port,
        ..FlowKey::between(source.clone(), destination.clone(), Verdict::Allowed)
    }
}

fn add(log: &mut FlowLog, key: &FlowKey, connections: u64, now: u64) {
    log.add(
        key,
        Observation { connections, time_ms: now * 1000, kind: ObservationKind::New, is_sustained: false },
        now,
    );
}

fn report(logs: &[&FlowLog], filter: &FlowFilter, now: u64) -> FlowReport {
    let mut report = ReportBuilder::new(usize::MAX);
    for (number, log) in logs.iter().enumerate() {
        let sent = serde_json::to_string(&log.select(filter, now)).unwrap();
        report.add(&format!("node{number}"), Ok(serde_json::from_str(&sent).unwrap()));
    }
    report.finish()
}

fn lines(log: &FlowLog, filter: &FlowFilter, now: u64) -> Vec<String> {
    let line = |Flow { key, connections, .. }: &Flow| {
        format!("{} {} {} {connections}", key.source, key.destination, key.port)
    };
    report(&[log], filter, now).flows.iter().map(line).collect()
}

fn since(seconds: u64) -> FlowFilter {
    FlowFilter { since_seconds: Some(seconds), ..FlowFilter::default() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn merged_logs_equal_the_list_of_connections(
        steps in prop::collection::vec((0..2_usize, 0..3_usize, 0..3_usize, 80..82_u16, 1..9_u64, 0..2500_u64), 1..200),
        period in 1..RETENTION,
    ) {
        let ends = [workload("shop", "web"), workload("bank", "db"), outside(1)];
        let (mut logs, mut now) = ([FlowLog::new(START), FlowLog::new(START)], START);
        let mut all = BTreeMap::<FlowKey, Vec<(u64, u64)>>::new();
        for (step, (node, source, destination, port, connections, pause)) in steps.into_iter().enumerate() {
            now += pause;
            let key = tcp(&ends[source], &ends[destination], port);
            add(&mut logs[node], &key, connections, now);
            all.entry(key).or_default().push((now, connections));
            if step % 50 == 0 {
                let file = serde_json::to_string(&logs[node].to_saved(now)).unwrap();
                logs[node] = FlowLog::from_saved(serde_json::from_str(&file).unwrap(), now).unwrap();
            }
        }
        let sum_since = |key: &FlowKey, time| -> u64 { all[key].iter().filter(|it| it.0 >= time).map(|it| it.1).sum() };
        let whole = report(&logs.each_ref(), &FlowFilter::default(), now).flows;
        prop_assert_eq!(whole.len(), all.len());
        for Flow { key, connections, first, last, .. } in &whole {
            prop_assert_eq!((*connections, *first, *last), (sum_since(key, 0), all[key][0].0, all[key].last().unwrap().0));
        }
        let recent = report(&logs.each_ref(), &since(period), now).flows;
        prop_assert_eq!(recent.len(), all.keys().filter(|key| sum_since(key, now - period) > 0).count());
        let precision = if period < 3540 { 60 } else if period < 82_800 { 3600 } else { 86_400 };
        for Flow { key, connections, .. } in &recent {
            prop_assert!((sum_since(key, now - period)..=sum_since(key, now - period - precision)).contains(connections));
        }
    }

    #[test]
    fn each_connection_is_read_once_although_counters_expire(pauses in prop::collection::vec(prop_oneof![0..9_u64, 115..135_u64], 1..30)) {
        let (mut baseline, mut counter, mut read) = (Baseline::default(), None::<(u64, u64)>, 0);
        let mut times = Vec::new();
        for pause in &pauses {
            // At most one connection per reading, because a new counter that has overtaken the old one cannot be told from it.
            times.push(times.last().unwrap_or(&START) + pause + 5);
        }
        for now in START..times.last().unwrap() + 6 {
            counter = counter.filter(|(_, last)| now < last + LIFETIME.as_secs());
            if times.contains(&now) {
                counter = Some((counter.map_or(0, |(connections, _)| connections) + 1, now));
            }
            if now % 5 == 0 {
                if let Some((connections, last)) = counter {
                    let idle = Duration::from_secs(now - last);
                    let listed = FlowCounter { source: None, destination: None, protocol: None, port: 0, connections, idle };
                    read += baseline.update(&listed, Verdict::Allowed, now * 1000).map_or(0, |it| it.observation.connections);
                }
                baseline.end_reading();
            }
        }
        prop_assert_eq!(read, pauses.len() as u64);
    }
}

#[test]
fn connections_are_forgotten_after_seven_days_unless_they_stay_open() {
    let (web, db, mut log) = (workload("shop", "web"), workload("shop", "db"), FlowLog::new(START));
    add(&mut log, &tcp(&web, &db, 80), 3, START);
    add(&mut log, &tcp(&web, &db, 5432), 2, START);
    let open = |now| Observation {
        connections: 2,
        time_ms: now * 1000,
        kind: ObservationKind::Open,
        is_sustained: true,
    };
    for port in [5432, 6379] {
        log.add(&tcp(&web, &db, port), open(START + 86_400), START + 86_400);
    }
    let all = FlowFilter::default();
    assert_eq!(
        lines(&log, &all, START + RETENTION),
        ["shop/web shop/db 80 3", "shop/web shop/db 5432 2", "shop/web shop/db 6379 2"]
    );
    log.expire(START + RETENTION + 1);
    assert_eq!(
        lines(&log, &all, START + RETENTION + 1),
        ["shop/web shop/db 5432 0", "shop/web shop/db 6379 2"]
    );
    assert_eq!(log.flow_count(), 2);
}

#[test]
fn scan_becomes_one_flow_and_displaces_nothing() {
    let (scanner, web, db) = (workload("shop", "scanner"), workload("shop", "web"), workload("shop", "db"));
    let mut log = FlowLog::new(START);
    add(&mut log, &tcp(&web, &db, 5432), 1, START);
    add(&mut log, &tcp(&scanner, &db, 5432), 1, START);
    let now = START + 3600;
    for probe in 0..20_000_u16 {
        add(
            &mut log,
            &tcp(&scanner, &outside(u32::from(probe % 1000)), probe + 1),
            1,
            now + u64::from(probe / 100),
        );
    }
    let repeated = Observation {
        connections: 3,
        time_ms: (now + 200) * 1000,
        kind: ObservationKind::New,
        is_sustained: true,
    };
    log.add(&tcp(&scanner, &web, 80), repeated, now + 200);
    let expected = [
        "shop/scanner shop/db 5432 1",
        "shop/scanner shop/web 80 3",
        "shop/scanner (many) 0 20000",
        "shop/web shop/db 5432 1",
    ];
    assert_eq!(lines(&log, &FlowFilter::default(), now + 200), expected);
    assert_eq!(log.unlisted(), 20_000);

    add(&mut log, &tcp(&scanner, &web, 443), 1, now + 600);
    assert_eq!(lines(&log, &since(60), now + 600), ["shop/scanner shop/web 443 1"], "the flood has ended");
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_full_log_keeps_all_connections_and_the_flows_of_other_namespaces() {
    let (web, db, mut log) = (workload("shop", "web"), workload("shop", "db"), FlowLog::new(START));
    add(&mut log, &tcp(&web, &db, 5432), 1, START);
    // Many short jobs with long labels, and one pod with many repeated flows.
    let crawler = workload("ci", "crawler");
    for number in 0..3000 {
        let labels = Labels::from([("note", &*"x".repeat(2000))]);
        let job = Workload {
            namespace: "ci".to_owned(),
            name: format!("job{number}"),
            labels,
            ..Workload::default()
        };
        add(&mut log, &tcp(&Arc::new(End::Workload(job)), &db, 5432), 1, START + u64::from(number));
        add(&mut log, &tcp(&crawler, &outside(number), number as u16), 5, START + u64::from(number));
        assert!(log.bytes() <= MAX_BYTES);
    }
    let report = report(&[&log], &FlowFilter::default(), START + 3000);
    assert_eq!(report.flows.iter().map(|flow| flow.connections).sum::<u64>(), 1 + 3000 * 6);
    assert!(report.flows.iter().any(|flow| flow.key == tcp(&web, &db, 5432)));
    assert!(report.flows.iter().any(|flow| flow.key.source.to_string() == "ci/job2999"));
    assert!(report.flows.iter().filter(|flow| flow.key.source == crawler).count() <= MAX_SHARE_FLOWS);
    assert_eq!(report.warnings().len(), 1);
    assert!(report.warnings()[0].starts_with(&format!("{} connections did not fit", log.unlisted())));
}

#[test]
fn filters_select_by_name_network_port_and_verdict() {
    let (web, db, mut log) = (workload("shop", "web"), workload("bank", "db"), FlowLog::new(START));
    let cache = Arc::new(End::Container { name: "cache,redis".to_owned(), workload: None });
    add(
        &mut log,
        &FlowKey { denied_by: Some("NetworkPolicy bank/deny".to_owned()), ..tcp(&web, &db, 5432) },
        1,
        START,
    );
    add(&mut log, &tcp(&web, &outside(7), 443), 2, START);
    add(&mut log, &tcp(&cache, &web, 80), 3, START);
    add(&mut log, &FlowKey::between(db, Arc::new(End::Many), Verdict::Allowed), 4, START);
    let selected = |filter: &str| -> Vec<u64> {
        report(&[&log], &serde_json::from_str(filter).unwrap(), START)
            .flows
            .iter()
            .map(|flow| flow.connections)
            .collect()
    };
    assert_eq!(selected(r#"{"namespace":"bank"}"#), [4, 1]);
    assert_eq!(selected(r#"{"from":"shop/web"}"#), [1, 2]);
    assert_eq!(selected(r#"{"from":"bank/web"}"#), [0; 0]);
    assert_eq!(selected(r#"{"from":"redis","to":"web","port":80}"#), [3]);
    assert_eq!(selected(r#"{"to":"198.0.0.0/24"}"#), [4, 2], "the remainder may contain such connections");
    assert_eq!(selected(r#"{"denied":true}"#), [1]);
}

#[test]
fn pods_of_all_rollouts_and_runs_are_one_workload() {
    let named = |name: &str, owner: &str, labels: &[(&str, &str)]| {
        let pod = Pod {
            name: name.into(),
            workload: owner.into(),
            labels: labels.iter().copied().collect(),
            ..Pod::default()
        };
        let Workload { name, kind, labels, is_partial, .. } = Workload::from(&pod);
        format!("{kind} {name} {labels:?} {is_partial}")
    };
    let hash = ("pod-template-hash", "5d8f7");
    assert_eq!(
        named("p", "web-5d8f7[ReplicaSet]", &[("app", "web"), hash]),
        r#"Deployment web {"app": "web"} false"#
    );
    assert_eq!(named("p", "web-v2[ReplicaSet]", &[]), "ReplicaSet web-v2 {} false");
    assert_eq!(
        named("p", "backup-29123456[Job]", &[("job-name", "backup-29123456")]),
        "CronJob backup {} false"
    );
    assert_eq!(
        named("p", "setup-2[Job]", &[("job-name", "setup-2")]),
        r#"Job setup-2 {"job-name": "setup-2"} false"#
    );
    assert_eq!(named("p", "migrate-20261231[Job]", &[]), "Job migrate {} false");
    assert_eq!(named("p", "dump-pgsql[Job]", &[]), "Job dump-pgsql {} false");
    assert_eq!(
        named("p", "web-6cf78[ReplicaSet]", &[("rollouts-pod-template-hash", "6cf78")]),
        "Rollout web {} false"
    );
    assert_eq!(
        named("p", "etl-x7k2p[Workflow]", &[("run", "etl-x7k2p")]),
        r#"Workflow etl {"run": "*"} false"#
    );
    for pipeline in [Some("ci"), None] {
        let task = |run: &str, owner: &str| {
            let labels = [
                ("tekton.dev/pipeline", pipeline.unwrap_or(run)),
                ("tekton.dev/pipelineTask", "test"),
                ("tekton.dev/pipelineRun", run),
                ("tekton.dev/pipelineRunUID", &run[3..]),
                ("tekton.dev/taskRun", owner),
            ];
            named("p", &format!("{owner}[TaskRun]"), &labels)
        };
        let first = task("ci-x7k2p", "ci-x7k2p-test");
        assert!(first.starts_with("TaskRun ci-test ") && first.contains(r#"Task": "test""#), "{first}");
        assert_eq!(first, task("ci-bcdfg", "ci0f3a9c-test"));
    }
    assert_eq!(named("proxy-a", "a[Node]", &[]), "Pod proxy-a {} false");
    assert_eq!(named("p", "p[Pod]", &[("note", &"x".repeat(5000))]), "Pod p {} true");
}

#[test]
fn reused_address_has_the_name_of_its_time_on_all_nodes() {
    let (address, old, new) =
        (IpAddr::from([10, 32, 0, 2]), workload("shop", "old"), workload("shop", "new"));
    let occupant = |id: &str, end: &Arc<End>, is_provisional| {
        BTreeMap::from([(address, Occupant { id: id.to_owned(), end: end.clone(), is_provisional })])
    };
    let mut holders = Holders::default();
    holders.update(occupant("1", &old, false), 1_000_000);
    holders.update(BTreeMap::new(), 1_010_000);
    holders.update(occupant("2", &workload("shop", "new-x7k"), true), 1_030_000);
    assert_eq!(holders.name(address, 1_030_100, 1_030_200), Naming::Pending);
    holders.update(occupant("2", &new, false), 1_030_500);

    // The other node's clock is an hour ahead.
    let (mut remote, ahead) = (RemoteHolders::default(), 3_600_000);
    let sent = serde_json::to_string(&holders.answer(&[address], 1_040_000)).unwrap();
    remote.insert(&[address], serde_json::from_str(&sent).unwrap(), 2000, 1_040_000 + ahead);
    let expected = [
        (5, Naming::Known(old.clone())),
        (1_009_900, Naming::Known(old)),
        (1_020_000, Naming::Nobody),
        (1_030_100, Naming::Known(new)),
    ];
    for (time_ms, naming) in expected {
        assert_eq!(holders.name(address, time_ms, 1_040_000), naming);
        assert_eq!(remote.name(address, time_ms + ahead), naming);
    }
    assert_eq!(
        remote.name(address, 1_042_001 + ahead),
        Naming::Pending,
        "the answer is too old for this connection"
    );
}

#[test]
fn report_names_what_it_lacks() {
    let (web, mut log) = (workload("shop", "web"), FlowLog::new(START));
    (1..=5).for_each(|port| add(&mut log, &tcp(&web, &web, port), 1, START));
    let mut report = ReportBuilder::new(2000);
    report.add("a", Ok(log.select(&FlowFilter::default(), START)));
    report.add("old", Err(Failure::new(FailureCode::Unsupported, "update it")));
    (0..10).for_each(|number| {
        report.add(&format!("n{number}"), Err(Failure::new(FailureCode::TimedOut, "too slow")))
    });
    let expected = [
        "no answer from n0, n1, n2, n3, n4, n5, n6, n7, 2 more: too slow",
        "no flow log on old: update it",
        "up to 2 further flows are left out: select fewer with a filter",
    ];
    assert_eq!(report.finish().warnings(), expected);
}

#[test]
fn totals_have_the_namespace_of_an_identified_container() {
    let identity = workload("shop", "web").workload().cloned().map(Box::new);
    let ends = [identity, None].map(|workload| End::Container { name: "web".to_owned(), workload }.into());
    let mut totals = NamespaceTotals::default();
    totals.add(&tcp(&ends[0], &ends[1], 80), 1);
    assert_eq!((&*totals.list()[0].source, &*totals.list()[0].destination), ("shop", "(container)"));
}

#[test]
fn totals_of_many_namespaces_are_bounded_and_complete() {
    let mut totals = NamespaceTotals::default();
    (0..1000)
        .for_each(|number| totals.add(&tcp(&workload(&format!("n{number}"), "web"), &outside(1), 443), 2));
    assert_eq!((totals.list().len(), totals.list().iter().map(|total| total.allowed).sum()), (201, 2000_u64));
}

#[test]
fn open_connections_of_folded_flows_do_not_count_again() {
    let (crawler, mut log) = (workload("ci", "crawler"), FlowLog::new(START));
    let keys: Vec<_> = (0..600).map(|number| tcp(&crawler, &outside(number), number as u16)).collect();
    keys.iter().for_each(|key| add(&mut log, key, 3, START));
    let now = START + 60;
    let open =
        Observation { connections: 3, time_ms: now * 1000, kind: ObservationKind::Open, is_sustained: true };
    keys.iter().for_each(|key| log.add(key, open, now));
    let flows = report(&[&log], &FlowFilter::default(), now).flows;
    assert_eq!(flows.iter().map(|flow| flow.connections).sum::<u64>(), 600 * 3);
}

#[test]
fn outside_clients_of_one_server_displace_no_other_open_connection() {
    let key = |source: u32, server: u8| SightingKey {
        source: Some(IpAddr::from(source.to_be_bytes())),
        destination: Some(IpAddr::from([10, 32, 0, server])),
        protocol: Protocol::Tcp,
        port: 443,
        is_denied: false,
    };
    let mut open = OpenConnections::default();
    (0..10_000).for_each(|client| open.add(key(client, 1), Origin::Outside, 0, true));
    open.add(key(1, 2), Origin::Outside, 0, true);
    let sums: BTreeMap<_, _> = open.into_sightings().map(|it| (it.key, it.observation.connections)).collect();
    let remainder = SightingKey { source: None, ..key(0, 1) };
    assert_eq!((sums[&key(1, 2)], sums[&remainder]), (1, 10_000 - 256));
}

#[test]
fn replicas_of_a_service_are_summed_by_workload() {
    let workload = Workload { namespace: "shop".to_owned(), name: "web".to_owned(), ..Workload::default() };
    let flow = |name: &str, time| {
        let source = End::Container { name: name.to_owned(), workload: Some(Box::new(workload.clone())) };
        let key = FlowKey::between(Arc::new(source), Arc::new(End::Many), Verdict::Allowed);
        Flow {
            key,
            connections: 2,
            first: time,
            last: time,
            nodes: [name.to_owned()].into(),
            has_late_replies: false,
        }
    };
    let report = FlowReport { flows: vec![flow("web-1", 5), flow("web-2", 9)], ..FlowReport::default() };
    let [sum] = <[_; 1]>::try_from(report.by_workload().flows).unwrap();
    assert_eq!(*sum.key.source, End::Workload(workload));
    assert_eq!((sum.connections, sum.first, sum.last, sum.nodes.len()), (4, 5, 9, 2));
}

#[test]
fn late_reply_marks_only_its_flow_and_survives_a_restart() {
    let key = |port| FlowKey {
        protocol: Protocol::Udp,
        ..tcp(&workload("shop", "web"), &workload("shop", "db"), port)
    };
    let reply = Observation {
        connections: 0,
        time_ms: START * 1000,
        kind: ObservationKind::LateReply,
        is_sustained: false,
    };
    let mut log = FlowLog::new(START);
    add(&mut log, &key(1), 1, START);
    add(&mut log, &key(2), 1, START);
    log.add(&key(2), reply, START);
    log.add(&key(3), reply, START);
    let saved = serde_json::to_string(&log.to_saved(START)).unwrap();
    let mut log = FlowLog::from_saved(serde_json::from_str(&saved).unwrap(), START).unwrap();
    let now = START + 600;
    add(&mut log, &key(2), 1, now);
    let marks = |seconds| {
        let flows = report(&[&log], &since(seconds), now).flows;
        Vec::from_iter(flows.iter().map(|flow| (flow.connections, flow.has_late_replies)))
    };
    assert_eq!(marks(900), [(1, false), (2, true)]);
    assert_eq!(marks(60), [(1, false)]);
}
