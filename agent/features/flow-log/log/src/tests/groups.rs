//! Many hosts and many runs become few flows, and displace no others.

use serde_json::json;

use super::*;

fn named(number: u32, domains: &[&str]) -> Arc<End> {
    let address = IpAddr::from((0xc612_0000 + number).to_be_bytes());
    Arc::new(End::outside(address, domains.iter().map(|&name| name.to_owned())))
}

fn run(name: String, number: u32) -> Workload {
    let labels = Labels::from([("app", "import"), ("run", &*number.to_string())]);
    Workload { namespace: "shop".to_owned(), name, kind: "Job".to_owned(), labels, ..Workload::default() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn many_hosts_become_one_flow_with_port_and_names(steps in prop::collection::vec((0..5_usize, 0..3_u64), 1000..4000)) {
        let (web, many, mut log) = (workload("shop", "web"), Arc::new(End::Many), FlowLog::new(START));
        for key in [tcp(&web, &workload("shop", "db"), 5432), tcp(&outside(1), &web, 22), tcp(&web, &named(1, &["pay.test"]), 443)] {
            add(&mut log, &key, 1, START);
        }
        let (mut counts, mut now) = ([0; 5], START);
        for (number, (kind, pause)) in (0..).zip(steps) {
            let keys = [
                tcp(&outside(number), &web, 8080),
                tcp(&many, &web, 8080),
                tcp(&web, &named(number, &["store.test", "cdn.test"]), 443),
                tcp(&web, &outside(number), 25),
                FlowKey::between(web.clone(), many.clone(), Verdict::Allowed),
            ];
            now += pause;
            add(&mut log, &keys[kind], 1, now);
            counts[kind] += 1;
        }
        let file = serde_json::to_string(&log.to_saved(now)).unwrap();
        let log = FlowLog::from_saved(serde_json::from_str(&file).unwrap(), now).unwrap();
        let expected = [
            "shop/web shop/db 5432 1".to_owned(),
            "shop/web pay.test (198.18.0.1) 443 1".to_owned(),
            format!("shop/web (outside hosts) 25 {}", counts[3]),
            format!("shop/web cdn.test, store.test (many addresses) 443 {}", counts[2]),
            format!("shop/web (many) 0 {}", counts[4]),
            "198.0.0.1 shop/web 22 1".to_owned(),
            format!("(outside hosts) shop/web 8080 {}", counts[0] + counts[1]),
        ];
        prop_assert_eq!(lines(&log, &FlowFilter::default(), now), expected);
    }
}

#[test]
fn filters_find_each_name_and_the_latest_addresses() {
    let (web, mut log) = (workload("shop", "web"), FlowLog::new(START));
    (1..=18).for_each(|number| add(&mut log, &tcp(&web, &named(number, &["b", "a"]), 443), 1, START));
    let to =
        |text: &str| lines(&log, &FlowFilter { to: Some(text.to_owned()), ..FlowFilter::default() }, START);
    assert_eq!(to("b"), ["shop/web a, b (many addresses) 443 18"]);
    assert_eq!(
        to("198.18.0.18"),
        ["shop/web a, b (198.18.0.18) 443 1", "shop/web a, b (many addresses) 443 17"]
    );
    assert!(to("c").is_empty());
}

#[test]
fn group_is_read_from_its_own_row_and_from_a_plain_remainder() {
    let (web, mut log) = (workload("shop", "web"), FlowLog::new(START));
    (0..65).for_each(|number| add(&mut log, &tcp(&outside(number), &web, 443), 1, START));
    let answer = log.select(&FlowFilter::default(), START);
    let flows_of = |sent| serde_json::from_value::<NodeFlows>(sent).unwrap().flows.into_flows().unwrap();
    let expected = answer.flows.clone().into_flows().unwrap();

    let mut sent = serde_json::to_value(&answer).unwrap();
    assert_eq!(sent["flows"]["ends"][0], json!({ "type": "hosts" }));
    assert_eq!(sent["flows"]["rows"], json!([[0, 1, "TCP", 443, null, [65, START, START]]]));
    assert_eq!(flows_of(sent.clone()), expected);

    sent["flows"]["ends"][0] = json!({ "type": "many" });
    sent["flows"]["rows"] = json!([[0, 1, "ANY", 0, null, [65, START, START]]]);
    sent["flows"]["folded"] = json!({ "0": [{ "type": "hosts" }, null, "TCP", 443, null] });
    assert_eq!(flows_of(sent), expected);
}

#[test]
fn thousands_of_runs_keep_their_port_and_displace_nothing() {
    let kinds_of_runs: [fn(u32) -> End; 3] = [
        |number| End::Workload(run(format!("import-{number}"), number)),
        |number| End::Workload(run("import".to_owned(), number)),
        |number| End::Container {
            name: number.to_string(),
            workload: Some(Box::new(run("import".to_owned(), 0))),
        },
    ];
    let (monitor, db) = (workload("shop", "monitor"), workload("shop", "db"));
    for (end_of_run, is_client) in kinds_of_runs.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let (mut log, rare) = (FlowLog::new(START), tcp(&monitor, &db, 9187));
        add(&mut log, &rare, 1, START);
        let runs = if is_client { 5000 } else { 1200 };
        for number in 0..runs {
            let end = Arc::new(end_of_run(number));
            let key = if is_client { tcp(&end, &db, 80) } else { tcp(&monitor, &end, 80) };
            add(&mut log, &key, 1, START + u64::from(number));
            assert!(log.bytes() <= MAX_BYTES);
        }
        let flows =
            report(&[&log], &FlowFilter { details: true, ..FlowFilter::default() }, START + 5000).flows;
        assert!(flows.iter().any(|flow| flow.key == rare));
        let is_of_job = |FlowKey { source, destination, port, .. }: &FlowKey| {
            let job = if is_client { source } else { destination };
            *port == 80 && job.workload().unwrap().labels.get("app") == Some("import")
        };
        let connections = flows.iter().filter(|flow| is_of_job(&flow.key)).map(|flow| flow.connections);
        assert_eq!((connections.sum::<u64>(), log.unlisted()), (u64::from(runs), 0));
    }
}
