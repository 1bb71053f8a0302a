//! Policies with domain names, and the addresses that pods get for them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use proptest::prelude::*;

use super::cluster::{nine_pods, rule, yaml};
use crate::resolutions::MAX_STORED_RESOLUTIONS;
use crate::{
    ClusterState, Compiler, Connection, DnsAnswer, DomainName, DomainPattern, Endpoint, MAX_RESOLUTIONS,
    ObjectName, Packet, PodNetwork, Policy, Problem, Protocol, Resolutions, Ruleset, connectivity, evaluate,
};

/// The pods `x/a` and `x/b`.
const PODS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 1, 0, 1), Ipv4Addr::new(10, 1, 0, 2)];
const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1));
const MIN_TTL: u32 = 10;
const NAMES: [&str; 4] = ["example.com", "api.example.com", "a.b.example.com", "example.org"];

fn name(text: &str) -> DomainName {
    text.parse().unwrap()
}

/// Adds a NetworkPolicy with the annotation to the namespace `x`.
fn annotate(cluster: &mut ClusterState, domains: &str, types: &str) -> Vec<Problem> {
    let (policy, problems) = Policy::from_network_policy(&yaml(&format!(
        "{{metadata: {{namespace: x, name: p, annotations: {{weave-net/egress-domains: \"{domains}\"}}}}, \
         spec: {{podSelector: {{}}, policyTypes: [{types}]}}}}"
    )));
    cluster.policies.insert(policy.object_name(), policy);
    problems
}

fn compile(cluster: &ClusterState) -> Ruleset {
    let mut compiler = Compiler::new(cluster.clone());
    compiler.set_attached(PODS.into_iter().zip(["a", "b"].map(|pod| ObjectName::new("x", pod))).collect());
    compiler.compile().clone()
}

/// Returns the egress decision for `x/a` and a name. Checks that the compiled rules agree.
fn decision(cluster: &ClusterState, host: &str, protocol: Protocol, port: u16) -> String {
    let names = [name(host)];
    let destination = Endpoint { names: &names, ..cluster.endpoint(HOST) };
    let verdict = evaluate(
        cluster,
        &Connection { source: cluster.endpoint(PODS[0].into()), destination, protocol, port },
    );
    let packet = Packet { source: PODS[0].into(), destination: HOST, protocol, port };
    assert_eq!(compile(cluster).allows_by_names(&packet, &names), verdict.is_allowed());
    verdict.egress.to_string()
}

/// Returns the resolutions of two pods that may reach `*.example.com`.
fn resolutions() -> Resolutions {
    let mut cluster = nine_pods();
    assert_eq!(annotate(&mut cluster, "*.example.com", "Egress"), []);
    let mut resolutions = Resolutions::default();
    resolutions.set_pods(&PODS.map(|pod| (pod, "veth".to_owned())).into());
    resolutions.set_rules(&compile(&cluster));
    resolutions
}

fn answer(pod: Ipv4Addr, host: &str, address: IpAddr, ttl: u32) -> DnsAnswer {
    DnsAnswer {
        pod: pod.into(),
        name: name(host),
        aliases: Vec::new(),
        has_unusual_alias: false,
        alias_ttl: 0,
        addresses: vec![(address, ttl)],
    }
}

fn opened(resolutions: &mut Resolutions) -> BTreeSet<(Ipv4Addr, IpAddr)> {
    resolutions.renew_openings().into_iter().map(|opening| (opening.pod, opening.address)).collect()
}

#[test]
fn wildcard_matches_one_or_more_whole_labels() {
    let matched = |pattern: &str| {
        let pattern: DomainPattern = pattern.parse().unwrap();
        let names = NAMES.into_iter().chain(["my-example.com"]);
        names.filter(|host| pattern.matches(&name(host))).collect::<Vec<_>>()
    };
    assert_eq!(matched("Example.COM."), ["example.com"]);
    assert_eq!(matched("*.example.com"), ["api.example.com", "a.b.example.com"]);
    for invalid in ["", "*", "com", "*.com", "a*.example.com", "a.*.com", "a..com", "192.0.2.1", "bücher.de"]
    {
        assert!(invalid.parse::<DomainPattern>().is_err(), "{invalid}");
    }
    assert_eq!(DomainName::from_labels([&b"a.example"[..], b"com"]), None);
}

#[test]
fn annotation_allows_its_names_on_their_ports() {
    let mut cluster = nine_pods();
    let domains = r"api.example.com:443,\r\n *.b.example.com:120-125/udp example.org,";
    assert_eq!(annotate(&mut cluster, domains, "Egress"), []);
    let allowed = "allowed by NetworkPolicy x/p, annotation weave-net/egress-domains";
    assert_eq!(decision(&cluster, "API.example.com", Protocol::Tcp, 443), allowed);
    assert_eq!(decision(&cluster, "a.b.example.com", Protocol::Udp, 123), allowed);
    assert_eq!(decision(&cluster, "example.org", Protocol::Other, 0), allowed);
    for (host, port) in [("api.example.com", 80), ("a.b.example.com", 123), ("example.com", 443)] {
        assert!(decision(&cluster, host, Protocol::Tcp, port).starts_with("denied"), "{host}");
    }
    let pairs = connectivity(&cluster).into_iter().filter(|pair| pair.source == "x/a[Pod]");
    assert_eq!(
        pairs.map(|pair| format!("{} {}", pair.destination, pair.ports)).collect::<Vec<_>>(),
        [
            "*.b.example.com[Domain] UDP 120-125",
            "api.example.com[Domain] TCP 443",
            "example.org[Domain] All Connections"
        ]
    );
}

#[test]
fn faulty_annotation_is_reported_and_allows_only_its_valid_names() {
    let mut cluster = nine_pods();
    let problems =
        annotate(&mut cluster, "https://example.com example.com:0 *example.com example.org", "Ingress");
    assert_eq!(problems.len(), 4, "{problems:?}");
    assert!(problems.iter().all(|it| it.field == "metadata.annotations[weave-net/egress-domains]"));
    assert!(decision(&cluster, "example.com", Protocol::Tcp, 443).starts_with("denied"));
    assert!(decision(&cluster, "example.org", Protocol::Tcp, 443).starts_with("allowed by"));
    assert_eq!(annotate(&mut cluster, &"example.org ".repeat(257), "Egress").len(), 1);
}

#[test]
fn cluster_policy_has_names_only_in_accept_rules() {
    let rules = |action| {
        format!(
            "egress: [{{action: {action}, to: [{{domainNames: ['*.example.com']}}]}}, \
             {{action: Deny, to: [{{networks: [0.0.0.0/0]}}]}}]"
        )
    };
    let mut cluster = nine_pods();
    assert_eq!(rule(&mut cluster, "Admin", 1, &rules("Accept")), []);
    assert!(decision(&cluster, "api.example.com", Protocol::Tcp, 1).ends_with("spec.egress[0]"));
    assert!(decision(&cluster, "example.org", Protocol::Tcp, 1).ends_with("spec.egress[1]"));
    let problems = rule(&mut cluster, "Admin", 0, &rules("Pass"));
    assert_eq!(problems[0].field, "spec.egress[0].to[0].domainNames");
    assert!(decision(&cluster, "api.example.com", Protocol::Tcp, 1).starts_with("denied"));
}

#[test]
fn saved_names_have_their_own_field_and_return() {
    let mut cluster = nine_pods();
    assert_eq!(annotate(&mut cluster, "example.com:443", "Egress"), []);
    let rules = "egress: [{action: Accept, to: [{domainNames: [example.org]}, {networks: [192.0.2.0/24]}]}]";
    assert_eq!(rule(&mut cluster, "Admin", 1, rules), []);
    let saved = serde_json::to_string(&crate::Snapshot::from(&cluster)).unwrap();
    assert_eq!(serde_json::from_str::<ClusterState>(&saved).unwrap(), cluster);

    assert!(!saved.contains("\"Domain\""), "{saved}");
    assert!(saved.contains(r#""domains":["example.org"]"#), "{saved}");
    for host in ["example.com", "example.org"] {
        assert!(decision(&cluster, host, Protocol::Tcp, 443).starts_with("allowed by"), "{host}");
    }
}

#[test]
fn expired_resolution_opens_nothing_and_stays_for_its_connection() {
    let mut resolutions = resolutions();
    let aliased =
        DnsAnswer { aliases: NAMES.map(name).into(), ..answer(PODS[0], "www.example.org", HOST, 0) };
    assert_eq!(resolutions.learn(&aliased, MIN_TTL, 100).len(), 3);
    assert_eq!(resolutions.learn(&aliased, MIN_TTL, 101), []);
    assert!(!resolutions.expire(110));
    assert_eq!(opened(&mut resolutions), [(PODS[0], HOST)].into());
    assert!(resolutions.expire(120) && resolutions.has_outdated_openings());
    assert_eq!(opened(&mut resolutions), [].into());
    resolutions.remove_unused(&[(PODS[0].into(), HOST)].into());
    let restarted = Resolutions::restore(resolutions.all(), 130);
    assert!(restarted.names(PODS[0].into(), HOST).contains(&name("api.example.com")));
    resolutions.remove_unused(&[(PODS[1].into(), HOST)].into());
    assert_eq!(resolutions.count(), 0);
}

#[test]
fn next_pod_with_the_same_address_inherits_nothing() {
    let mut resolutions = resolutions();
    resolutions.learn(&answer(PODS[0], "api.example.com", HOST, 0), MIN_TTL, 100);
    assert_eq!(opened(&mut resolutions).len(), 1);
    resolutions.set_pods(&[(PODS[0], "other".to_owned())].into());
    assert!(resolutions.has_outdated_openings());
    assert_eq!(opened(&mut resolutions), [].into());
}

fn bare_alias(host: &str, target: &str) -> DnsAnswer {
    DnsAnswer {
        aliases: vec![name(target)],
        alias_ttl: 60,
        addresses: Vec::new(),
        ..answer(PODS[0], host, HOST, 0)
    }
}

#[test]
fn target_of_an_alias_counts_for_its_pod_and_ttl() {
    let mut resolutions = resolutions();
    for (host, target) in
        [("api.example.com", "a.cdn.test"), ("a.cdn.test", "b.cdn.test"), ("example.org", "c.cdn.test")]
    {
        assert_eq!(resolutions.learn(&bare_alias(host, target), MIN_TTL, 100), []);
    }
    assert!(!resolutions.lacks_answers(PODS[0].into()) && resolutions.lacks_answers(PODS[1].into()));
    resolutions.learn(&answer(PODS[1], "b.cdn.test", address(1), 0), MIN_TTL, 100);
    resolutions.learn(&answer(PODS[0], "c.cdn.test", address(2), 0), MIN_TTL, 100);
    resolutions.learn(&answer(PODS[0], "b.cdn.test", HOST, 0), MIN_TTL, 160);
    resolutions.learn(&answer(PODS[0], "b.cdn.test", address(3), 0), MIN_TTL, 161);
    assert_eq!(opened(&mut resolutions), [(PODS[0], HOST)].into());
    assert_eq!(resolutions.names(PODS[0].into(), HOST)[0], name("api.example.com"));
}

#[test]
fn only_names_of_the_mesh_open_addresses_of_pods() {
    let (mut resolutions, db) = (resolutions(), IpAddr::V4(PODS[1]));
    let (outside, inside) =
        (answer(PODS[0], "api.example.com", db, 0), answer(PODS[0], "db.mesh.example.com", db, 0));
    assert_eq!(resolutions.learn(&outside, MIN_TTL, 100).len(), 1);
    let range = "10.1.0.0/16".parse().unwrap();
    resolutions.set_network(Some(PodNetwork { range, domain: "mesh.example.com".to_owned() }));
    for refused in [
        answer(PODS[0], "not-mesh.example.com", db, 0),
        DnsAnswer { aliases: vec![inside.name.clone()], ..outside.clone() },
        DnsAnswer { aliases: vec![name("example.org")], ..inside.clone() },
        DnsAnswer { has_unusual_alias: true, ..inside.clone() },
        outside.clone(),
    ] {
        assert_eq!(resolutions.learn(&refused, MIN_TTL, 100), []);
    }
    assert_eq!(opened(&mut resolutions), [].into());
    assert_eq!([100, 101].map(|since| resolutions.refused_name(since)), [Some(&outside.name), None]);
    resolutions.learn(&inside, MIN_TTL, 100);
    assert_eq!(opened(&mut resolutions), [(PODS[0], db)].into());
    assert_eq!(resolutions.names(PODS[0].into(), db), [inside.name]);
}

fn address(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(number).into()
}

#[test]
fn pod_above_its_limit_loses_old_openings_but_no_connection() {
    let mut resolutions = resolutions();
    for pod in PODS {
        resolutions.learn(&answer(pod, "api.example.com", HOST, 50_000), MIN_TTL, 0);
    }
    for number in 1..=10_000 {
        let now = number.into();
        resolutions.learn(&answer(PODS[0], "store.example.com", address(number), 50_000), MIN_TTL, now);
        if resolutions.needs_early_expiry(now) {
            assert!(resolutions.expire(now));
            resolutions.remove_unused(&[(PODS[0].into(), HOST)].into());
        }
    }
    let opened = opened(&mut resolutions);
    assert!(resolutions.count() <= MAX_RESOLUTIONS + 1 && !opened.contains(&(PODS[0], HOST)));
    assert_eq!(resolutions.names(PODS[0].into(), HOST), [name("api.example.com")]);
    assert!(opened.contains(&(PODS[1], HOST)));
    assert!((3000..=10_000).all(|number| opened.contains(&(PODS[0], address(number)))));
    assert_eq!(resolutions.full_pods(9000).collect::<Vec<_>>(), [PODS[0]]);
    assert_eq!(resolutions.full_pods(10_001).count(), 0);
}

#[test]
fn flood_of_answers_is_bounded_and_costs_no_connection() {
    let mut resolutions = resolutions();
    resolutions.learn(&answer(PODS[0], "api.example.com", HOST, 0), MIN_TTL, 0);
    // All these names have one address, to which the pod has a connection, too.
    for number in 0..40_000 {
        resolutions.learn(&answer(PODS[0], &format!("{number}.example.com"), address(1), 0), MIN_TTL, 1);
    }
    assert_eq!(resolutions.count(), MAX_STORED_RESOLUTIONS);
    assert!(resolutions.expire(2));
    resolutions.remove_unused(&[HOST, address(1)].map(|address| (PODS[0].into(), address)).into());
    assert!(!resolutions.needs_early_expiry(3));
    assert_eq!(resolutions.names(PODS[0].into(), HOST), [name("api.example.com")]);
    assert_eq!(resolutions.learn(&answer(PODS[0], "new.example.com", address(2), 0), MIN_TTL, 3).len(), 1);
}

#[test]
fn resolutions_that_only_connections_keep_cause_no_work_until_an_answer_needs_room() {
    let mut resolutions = resolutions();
    let addresses: Vec<_> = (1..).map(address).take(MAX_STORED_RESOLUTIONS).collect();
    for &address in &addresses {
        resolutions.learn(&answer(PODS[0], "store.example.com", address, 0), MIN_TTL, 0);
    }
    assert!(resolutions.expire(100));
    resolutions.remove_unused(&addresses.iter().map(|&address| (PODS[0].into(), address)).collect());
    assert_eq!(resolutions.count(), MAX_STORED_RESOLUTIONS);
    assert!(!resolutions.needs_early_expiry(101) && !resolutions.expire(101));

    let late = answer(PODS[0], "api.example.com", HOST, 0);
    assert_eq!(resolutions.learn(&late, MIN_TTL, 102), []);
    assert!(resolutions.needs_early_expiry(102) && resolutions.expire(102));
    resolutions.remove_unused(&[].into());
    assert_eq!(resolutions.learn(&late, MIN_TTL, 103).len(), 1);
}

proptest! {
    /// `kernel` is changed as the agent does it: by the results of `learn`, and as a whole only if it is outdated.
    #[test]
    fn address_is_open_for_its_ttl_and_only_for_the_asking_pod(
        steps in prop::collection::vec((0..2usize, 0..4usize, 0..4u8, 0..30u32, 0..8u64), 0..40),
    ) {
        let (mut resolutions, mut kernel, mut now) = (resolutions(), BTreeSet::new(), 0);
        // Until when each pair must be open, and from when on it must be closed.
        let mut bounds: BTreeMap<(Ipv4Addr, IpAddr), (u64, u64)> = BTreeMap::new();
        for (pod, host, number, ttl, pause) in steps {
            now += pause;
            let (pod, host, address) = (PODS[pod], NAMES[host], IpAddr::from([192, 0, 2, number]));
            let learned = resolutions.learn(&answer(pod, host, address, ttl), MIN_TTL, now);
            kernel.extend(resolutions.openings(learned));
            if host.ends_with(".example.com") {
                let lifetime = u64::from(ttl.max(MIN_TTL));
                let (open, closed) = bounds.entry((pod, address)).or_default();
                (*open, *closed) = ((*open).max(now + lifetime), (*closed).max(now + 2 * lifetime));
            }
            resolutions.expire(now);
            if resolutions.has_outdated_openings() {
                kernel = resolutions.renew_openings();
            }
            let pairs: BTreeSet<_> = kernel.iter().map(|opening| (opening.pod, opening.address)).collect();
            prop_assert!(bounds.iter().all(|(pair, (open, _))| *open < now || pairs.contains(pair)));
            prop_assert!(pairs.iter().all(|pair| bounds.get(pair).is_some_and(|(_, closed)| now < *closed)));
        }
    }
}
