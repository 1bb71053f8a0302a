//! Tests which suggestions and manifests count as safe, and where the doubts about the others stand.

use weave_flow_log::{FlowReport, Gap, GapKind};

use super::*;
use crate::{Outcome, Trial, suggest};

fn node(name: &str, address: &str) -> End {
    End::Node { name: name.to_owned(), address: address.parse().ok() }
}

fn web() -> Pod {
    pod("shop/web", "app=web,version=1")
}

fn to_web(source: End, port: u16) -> Flow {
    flow(source, end(&web()), Protocol::Tcp, port)
}

fn from_web(destination: End, port: u16) -> Flow {
    flow(end(&web()), destination, Protocol::Tcp, port)
}

fn shared_address() -> End {
    End::outside([203, 0, 113, 1].into(), ["a.example", "b.example"].map(str::to_owned))
}

/// Returns a cluster in which `web` runs, with a probe on port 8080.
fn shop() -> Cluster {
    cluster(&[&web()], &[]).with_probes(&[(web().object_name(), [(8080, 360)].into())].into())
}

const OPEN: &str = "{metadata: {name: open, namespace: shop}, spec: {ingress: [{ports: [{port: 80}]}]}}";
const CLOSED: &str = "{metadata: {name: closed, namespace: shop}, spec: {}}";

fn from_client(port: u16) -> Flow {
    tcp(&pod("shop/client", "app=client"), &web(), port)
}

fn log_of(flow: Flow) -> FlowReport {
    FlowReport { flows: vec![flow], ..FlowReport::default() }
}

/// Tries policies on a flow to port 80 of `web`.
fn check(cluster: &Cluster, policies: &[&str]) -> Trial {
    Trial::of_manifests(&log_of(from_client(80)), cluster, &state(&[], policies))
}

fn assert_one_doubt(trial: &Trial, part: &str) {
    assert_eq!((trial.outcome(), trial.notes.len()), (Outcome::Uncertain, 1), "{trial:?}");
    assert!(trial.notes[0].contains(part), "{trial:?}");
}

/// Suggests policies for these flows and a lookup at node-local DNS.
fn advise(mut flows: Vec<Flow>) -> (Suggestion, Outcome) {
    flows.push(from_web(node("node1", "10.96.0.10"), 53));
    let suggestion = suggest("shop", &flows, &shop());
    let report = FlowReport { flows, ..FlowReport::default() };
    let trial = Trial::of_suggestion(&suggestion, &report, &shop(), &state(&[], &suggestion.policies));
    (suggestion, trial.outcome())
}

#[test]
fn each_doubt_has_one_comment_and_decides_the_outcome() {
    let hosts = || End::Hosts { domains: Vec::new(), gateway: None, exit: None };
    let probed_job = flow(node("node1", "10.32.0.1"), end(&pod("shop/job", "app=job")), Protocol::Tcp, 80);
    for (flow, expected, part) in [
        (to_web(node("node1", "10.32.0.1"), 8080), Outcome::Safe, "10.96.0.10/32"),
        (from_web(shared_address(), 443), Outcome::Safe, "a.example:443/TCP\n      b.example"),
        (to_web(node("node1", "10.32.0.1"), 9443), Outcome::Widened, "from: []"),
        (to_web(node("node2", "10.40.0.1"), 8080), Outcome::Widened, "from: []"),
        (to_web(outside("203.0.113.1"), 443), Outcome::Widened, "from: []"),
        (to_web(hosts(), 443), Outcome::Widened, "from: []"),
        (from_web(hosts(), 443), Outcome::Widened, "0.0.0.0/0"),
        (to_web(end(&pod("shop/job", "build=7")), 80), Outcome::Widened, "no lasting label names job"),
        (to_web(end(&pod("ops/job", "build=7")), 80), Outcome::Widened, "no lasting label names job"),
        (to_web(outside("192.168.0.1"), 443), Outcome::Uncertain, "192.168.0.1/32"),
        (from_web(outside("192.168.0.1"), 5432), Outcome::Uncertain, "may change"),
        (probed_job, Outcome::Uncertain, "known probes"),
        (
            Flow { connections: 9000, ..to_web(node("node1", "10.32.0.1"), 8080) },
            Outcome::Uncertain,
            "known probes",
        ),
        (
            Flow { connections: 9000, last: 86_400, ..to_web(node("node1", "10.32.0.1"), 8080) },
            Outcome::Safe,
            "No ingress",
        ),
    ] {
        let (suggestion, outcome) = advise(vec![flow]);
        let text = suggestion.policies.concat();
        let comments = text.matches("# WIDENED").count() + text.matches("# UNSURE").count();
        assert_eq!((outcome, comments), (expected, usize::from(expected != Outcome::Safe)), "{text}");
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn runs_of_any_kind_share_one_policy_with_the_next_run() {
    for kind in ["Job", "Workflow", "Pod", "Unknown"] {
        for suffixes in
            [["1798675200", "1798678800", "1798682400"], ["x7k2p", "bcdfg", "q4wzt"], ["8", "9", "10"]]
        {
            let flows = suffixes.map(|suffix| {
                let labels = format!("app=backup,example.com/run=backup-{suffix}");
                let run =
                    Pod { workload: format!("backup-{suffix}[{kind}]").into(), ..pod("shop/run", &labels) };
                to_web(end(&run), 80)
            });
            let (suggestion, outcome) = advise(flows[..2].to_vec());
            assert_eq!((outcome, suggestion.policies.len()), (Outcome::Safe, 2), "{suggestion:?}");
            assert!(suggestion.policies[0].contains("backup-observed"), "{suggestion:?}");
            assert!(replay_suggestion(&suggestion, &flows, &shop()).denied.is_empty());
        }
    }
}

#[test]
fn manifests_that_fit_only_today_are_uncertain() {
    let (own, other) = (|| node("node1", "10.32.0.1"), || node("node2", "192.168.0.2"));
    let dns_only = "policyTypes: [Egress], egress: [{ports: [{protocol: UDP, port: 53}]}]";
    for (flow, spec, doubt) in [
        (to_web(own(), 8080), "ingress: []", None),
        (to_web(own(), 9443), "ingress: []", Some("a pod moves")),
        (to_web(other(), 80), "ingress: [{from: [{ipBlock: {cidr: 192.168.0.0/24}}]}]", None),
        (
            to_web(other(), 80),
            "ingress: [{from: [{ipBlock: {cidr: 192.168.0.2/32}}]}]",
            Some("a node is added"),
        ),
        (to_web(own(), 8080), "podSelector: {matchLabels: {version: '1'}}", Some("the label version")),
        (from_web(other(), 80), "egress: [{ports: [{port: 80}]}]", Some("needs DNS")),
        (from_web(shared_address(), 443), dns_only, Some("another of the names")),
    ] {
        let annotations = if spec == dns_only { "{weave-net/egress-domains: a.example}" } else { "{}" };
        let policy = format!(
            "{{metadata: {{name: p, namespace: shop, annotations: {annotations}}}, spec: {{{spec}}}}}"
        );
        let report = FlowReport { flows: vec![flow], ..FlowReport::default() };
        let trial = Trial::of_manifests(&report, &shop(), &state(&[], &[policy]));
        let expected = if doubt.is_some() { (Outcome::Uncertain, 1) } else { (Outcome::Safe, 0) };
        assert_eq!((trial.outcome(), trial.notes.len()), expected, "{spec}: {trial:?}");
        assert!(doubt.is_none_or(|part| trial.notes[0].contains(part)), "{trial:?}");
    }
}

#[test]
fn remaining_policy_widens_unless_it_collects_domain_names() {
    for (annotations, expected) in
        [("{}", Outcome::Widened), ("{weave-net/egress-domains: a.example}", Outcome::Safe)]
    {
        let metadata = format!("{{name: open, namespace: shop, annotations: {annotations}}}");
        let cluster = cluster(&[&web()], &[&format!("{{metadata: {metadata}, spec: {{egress: [{{}}]}}}}")]);
        let report = log_of(from_web(node("node1", "10.96.0.10"), 53));
        let suggestion = suggest("shop", &report.flows, &cluster);
        let parsed = state(&[], &suggestion.policies);
        let trial = Trial::of_suggestion(&suggestion, &report, &cluster, &parsed);
        assert_eq!((trial.outcome(), trial.notes.len()), (expected, 1));
    }
}

#[test]
fn file_that_may_replace_a_needed_policy_is_uncertain() {
    let mut cluster = cluster(&[&web()], &[OPEN]);
    assert_eq!(check(&cluster, &[CLOSED]).outcome(), Outcome::Safe);
    cluster.state.container_ranges.get_or_insert_default();
    assert_one_doubt(&check(&cluster, &[CLOSED]), "lack NetworkPolicy shop/open");
    assert_eq!(check(&cluster, &[CLOSED, OPEN]).outcome(), Outcome::Safe);
}

#[test]
fn multicast_is_uncertain() {
    assert_one_doubt(&check(&shop().with_multicast(true), &[OPEN]), "multicast");
}

#[test]
fn namespace_without_flows_is_uncertain() {
    assert_one_doubt(&check(&shop(), &[&CLOSED.replace("shop", "shpo")]), "untried: shpo");
    let suggestion = suggest("shop", &[], &shop());
    let parsed = state(&[], &suggestion.policies);
    assert_one_doubt(
        &Trial::of_suggestion(&suggestion, &FlowReport::default(), &shop(), &parsed),
        "untried: shop",
    );
}

#[test]
fn policy_that_selects_no_pod_is_safe_with_a_note() {
    let cluster = cluster(&[&pod("shop/idle", "app=idle"), &pod("ops/db", "app=db")], &[]);
    // Only the log has `client`, and only the manifests have `new`.
    for (app, notes) in [("wbe", 1), ("db", 1), ("idle", 0), ("client", 0), ("new", 0)] {
        let policy = CLOSED.replace("{}", &format!("{{podSelector: {{matchLabels: {{app: {app}}}}}}}"));
        let manifests = state(&[&pod("shop/new", "app=new")], &[policy]);
        let trial = Trial::of_manifests(&log_of(from_client(80)), &cluster, &manifests);
        assert_eq!((trial.outcome(), trial.notes.len()), (Outcome::Safe, notes), "{app}: {trial:?}");
        assert!(trial.notes.iter().all(|note| note.contains("untried: NetworkPolicy shop/closed")));
    }
}

#[test]
fn denial_before_the_period_is_uncertain() {
    let mut trial = check(&shop(), &[OPEN]);
    trial.try_older_flows(&[80, 81].map(from_client), &shop(), &state(&[], &[OPEN]));
    assert_one_doubt(&trial, "denied: shop/client => shop/web TCP 81");
}

#[test]
fn several_high_ports_with_one_connection_each_are_uncertain() {
    for (ports, connections, expected) in [
        ([32768, 52311], 1, (Outcome::Uncertain, 1)),
        ([32768, 52311], 2, (Outcome::Safe, 0)),
        ([32767, 52311], 1, (Outcome::Safe, 0)),
    ] {
        let (suggestion, outcome) =
            advise(ports.map(|port| Flow { connections, ..from_client(port) }).into());
        assert_eq!((outcome, suggestion.policies.concat().matches("# UNSURE").count()), expected);
    }
}

#[test]
fn gap_is_marked_at_the_top_of_the_file() {
    let (suggestion, mut report) = (suggest("shop", &[], &shop()), FlowReport::default());
    assert!(suggestion.text(&report).starts_with("apiVersion"));
    report.gaps.push(Gap { node: None, kind: GapKind::NoAnswer, message: String::new() });
    assert!(suggestion.text(&report).starts_with("# UNSURE"));
}

#[test]
fn late_replies_are_in_doubt_until_the_clients_ports_are_open() {
    let prompt = flow(end(&web()), end(&pod("shop/sensor", "app=sensor")), Protocol::Udp, 5683);
    let late = Flow { has_late_replies: true, ..prompt.clone() };
    assert_eq!(advise(vec![prompt]).1, Outcome::Safe);
    let (suggestion, outcome) = advise(vec![late.clone()]);
    assert_eq!(outcome, Outcome::Uncertain);
    assert_eq!(suggestion.policies.concat().matches("# UNSURE: some replies").count(), 1, "{suggestion:?}");

    let log = log_of(late);
    let allow_up_to = |port: u16| {
        let policy = OPEN.replace("port: 80", &format!("protocol: UDP, port: 5683, endPort: {port}"));
        Trial::of_manifests(&log, &shop(), &state(&[], &[policy]))
    };
    assert_one_doubt(&allow_up_to(5684), "shop/web => shop/sensor UDP 5683");
    assert_eq!(allow_up_to(65535).outcome(), Outcome::Safe);
}
