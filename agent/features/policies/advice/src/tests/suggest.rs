//! Tests the text of suggested policies, and the cases in which they cannot be exact.

use super::*;
use crate::suggest;

/// Returns the line that selects the subject of each policy, without its comment.
fn subjects(suggestion: &Suggestion) -> Vec<&str> {
    let lines = suggestion.policies.iter().flat_map(|policy| policy.lines());
    lines.filter_map(|line| line.strip_prefix("  podSelector: ")?.split("  #").next()).collect()
}

#[test]
fn peers_with_the_same_ports_share_a_rule() {
    let [api, web, job] =
        ["api", "web", "job"].map(|name| pod(&format!("shop/{name}"), &format!("app={name}")));
    let node = End::Node { name: "node2".to_owned(), address: "172.30.0.3".parse().ok() };
    let mut flows =
        vec![tcp(&web, &api, 80), tcp(&job, &api, 80), flow(end(&api), node, Protocol::Tcp, 6443)];
    flows.extend([7, 8, 9].map(|port| flow(end(&api), outside("2001:db8::1"), Protocol::Udp, port)));
    flows.push(flow(end(&web), end(&pod("kube-system/dns", "k8s-app=kube-dns")), Protocol::Udp, 53));
    let suggestion = suggest("shop", &flows, &cluster(&[&api, &web], &[]));
    let expected = r#"apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: api-observed, namespace: shop}
spec:
  podSelector: {matchLabels: {app: api}}  # shop/api[Deployment]
  policyTypes: [Ingress, Egress]
  ingress:
  - from:
    - podSelector: {matchLabels: {app: job}}  # shop/job[Deployment], which has no pod now
    - podSelector: {matchLabels: {app: web}}  # shop/web[Deployment]
    ports: [{protocol: TCP, port: 80}]
  egress:
  - to:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      podSelector: {matchLabels: {k8s-app: kube-dns}}  # kube-system/dns[Deployment], which has no pod now
    ports: [{protocol: TCP, port: 53}, {protocol: UDP, port: 53}]
  # WIDENED: the destinations are nodes, so this allows their whole network, for new nodes.
  - to:
    - ipBlock: {cidr: "172.16.0.0/12"}
    ports: [{protocol: TCP, port: 6443}]
  # UNSURE: these addresses may change. If they have domain names, allow those instead.
  - to:
    - ipBlock: {cidr: "2001:db8::1/128"}
    ports: [{protocol: UDP, port: 7, endPort: 9}]
"#;
    assert_eq!(suggestion.policies[0], expected);
    assert_eq!((suggestion.policies.len(), suggestion.doubts.len()), (3, 2));
}

#[test]
fn selectors_have_few_labels_and_never_a_version() {
    let pods = [
        pod("shop/a-web", "app=shop,build=7,team=red"),
        pod("shop/b-worker", "app=shop,build=7,component=worker,team=red"),
        pod("shop/c-v1", "app=reviews,version=v1"),
        pod("shop/d-v2", "app=reviews,version=v2"),
        pod("shop/mail", "a=b,service=mail"),
    ];
    let deleted = pod("shop/e-gone", "a=b,service=mail,version=v0");
    let running = cluster(&pods.each_ref(), &[]);
    let suggestion = suggest("shop", &[tcp(&deleted, &pods[0], 80)], &running);
    assert_eq!(
        subjects(&suggestion),
        [
            "{matchLabels: {app: shop}, matchExpressions: [{key: component, operator: DoesNotExist}]}",
            "{matchLabels: {app: shop, component: worker}}",
            "{matchLabels: {app: reviews}}",
            "{matchLabels: {service: mail}}",
        ]
    );
    // The two versions have the same flows, so their common policy allows nothing new.
    let doubts: Vec<_> =
        suggestion.doubts.iter().filter(|doubt| doubt.mark == crate::Mark::Widened).collect();
    assert!(doubts.len() == 1 && doubts[0].text.contains("tells e-gone, mail apart"), "{doubts:?}");
}

#[test]
fn many_outside_servers_become_one_block_without_the_pods() {
    let web = pod("shop/web", "app=web");
    let server = |number| flow(end(&web), outside(&format!("{number}.1.2.3")), Protocol::Tcp, 443);
    let mut flows: Vec<_> = (1..=200).map(server).collect();
    let running = cluster(&[&web], &[]);
    let suggestion = suggest("shop", &flows, &running);
    assert!(suggestion.policies[0].lines().count() < 20, "{}", suggestion.policies[0]);
    assert!(suggestion.policies[0].contains("# WIDENED: only 200 addresses"));
    assert!(!suggest("shop", &flows[..16], &running).policies[0].contains("WIDENED"));
    flows.push(tcp(&web, &pod("other/pod", "a=b"), 443));
    assert_eq!(
        lines(replay_suggestion(&suggestion, &flows, &running).denied.keys()),
        ["shop/web other/pod 443"]
    );
}

#[test]
fn ping_opens_no_port_and_the_replay_reports_it() {
    let (web, db) = (pod("shop/web", "app=web"), pod("shop/db", "app=db"));
    let flows = [flow(end(&web), end(&db), Protocol::Icmp, 0), tcp(&web, &db, 22)];
    let running = cluster(&[&web, &db], &[]);
    let suggestion = suggest("shop", &flows[..1], &running);
    assert_eq!(replay_suggestion(&suggestion, &flows, &running).denied.len(), 2);
}

#[test]
fn node_in_the_pods_range_gets_a_block_for_each_family() {
    let web = pod("shop/web", "app=web");
    let node = End::Node { name: "node2".to_owned(), address: "10.40.0.1".parse().ok() };
    let flows = [flow(end(&web), node, Protocol::Tcp, 80)];
    let ipv6_range = "fd00::a20:0/108".parse::<weave_proto::Cidr>().unwrap().try_into().ok();
    for (ipv4_range, blocks) in [("10.32.0.0/12".parse().ok(), 2), (None, 1)] {
        let cluster = Cluster::new(ClusterState::default(), ipv4_range, ipv6_range);
        let suggestion = suggest("shop", &flows, &cluster);
        let policy = &suggestion.policies[0];
        assert!(
            policy.contains("fd00::a20:0/108") && policy.matches("ipBlock").count() == blocks,
            "{policy}"
        );
        assert!(replay_suggestion(&suggestion, &flows, &cluster).denied.is_empty());
    }
}

#[test]
fn resolved_host_is_allowed_by_its_name_and_not_its_address() {
    let web = pod("shop/web", "app=web");
    let to = |address: &str, domain: Option<&str>| {
        let host = End::outside(address.parse().unwrap(), domain.map(str::to_owned));
        flow(end(&web), host, Protocol::Tcp, 443)
    };
    let flows = [
        to("203.0.113.1", Some("api.example.com")),
        to("203.0.113.2", Some("api.example.com")),
        to("203.0.113.1", Some("other.example.com")),
        to("203.0.113.3", None),
    ];
    let running = cluster(&[&web], &[]);
    let suggestion = suggest("shop", &flows[..1], &running);
    let policy = &suggestion.policies[0];
    assert!(
        policy.contains("|\n      api.example.com:443/TCP\nspec:") && policy.contains("kube-dns"),
        "{policy}"
    );
    let replay = replay_suggestion(&suggestion, &flows, &running);
    assert_eq!(lines(replay.denied.keys()), ["shop/web other.example.com (203.0.113.1) 443"]);
    assert_eq!(lines(replay.uncertain.keys()), ["shop/web 203.0.113.3 443"]);
}

#[test]
fn containers_are_selected_by_name_and_get_valid_policy_names() {
    let [a, b, c] = ["My_DB", "my-db", "_web."].map(|name| Pod {
        workload: format!("{name}[Container]").into(),
        ..pod(&format!("shop/{name}"), &format!("name=ubi9,org.opencontainers.image.created={name}"))
    });
    let state = ClusterState { container_ranges: Some([].into()), ..state(&[&a, &b, &c], &[""; 0]) };
    let mesh = Cluster::new(state, "10.32.0.0/12".parse().ok(), None);
    let flows = [tcp(&c, &a, 5432), tcp(&c, &b, 5432)];
    let suggestion = suggest("shop", &flows[..1], &mesh);
    let text = suggestion.policies.concat();
    let names: Vec<_> =
        text.lines().filter_map(|line| line.strip_prefix("metadata: {name: ")?.split(',').next()).collect();
    assert_eq!(names, ["my-db-observed", "web-observed", "my-db-observed-2"]);
    assert_eq!(subjects(&suggestion)[0], "{matchLabels: {works.weave.name: My_DB}}");
    assert!(
        suggestion.doubts.is_empty() && text.contains("169.254.67.83/32") && !text.contains("kube-dns"),
        "{text}"
    );
    assert_eq!(
        lines(replay_suggestion(&suggestion, &flows, &mesh).denied.keys()),
        ["shop/_web. shop/my-db 5432"]
    );
}

#[test]
fn lookup_at_one_agent_allows_dns_on_all_nodes() {
    let web = Pod { workload: "web[Compose]".into(), ..pod("shop/web", "app=web") };
    let mut state = state(&[&web], &[""; 0]);
    state.container_ranges = Some([].into());
    let lookups = [("a", "10.32.0.1"), ("b", "10.40.0.1")].map(|(name, address)| {
        let address = address.parse().unwrap();
        let node = weave_policy::Node { name: name.into(), addresses: vec![address], ..Default::default() };
        state.nodes.insert(name.into(), node);
        flow(end(&web), End::Node { name: name.into(), address: Some(address) }, Protocol::Udp, 53)
    });
    let mesh = Cluster::new(state, "10.32.0.0/12".parse().ok(), None);
    let suggestion = suggest("shop", &lookups[..1], &mesh);
    assert!(suggestion.policies[0].contains("169.254.67.83/32"), "{}", suggestion.policies[0]);
    assert!(replay_suggestion(&suggestion, &lookups, &mesh).denied.is_empty());
}

#[test]
fn node_of_a_mesh_is_selected_by_its_name_or_else_as_a_peer() {
    let db = Pod { workload: "db[Compose]".into(), ..pod("shop/db", "com.docker.compose.service=db") };
    let mut state = state(&[&db], &[""; 0]);
    state.container_ranges = Some([].into());
    let [laptop, twin, other_twin] = [(1, "laptop"), (2, "twin"), (3, "twin")].map(|(number, host_name)| {
        let (name, address) = (format!("02:00:00:00:00:0{number}"), [10, 32, 0, number].into());
        let nickname = Some(host_name.to_owned());
        let node = weave_policy::Node {
            name: name.clone(),
            nickname,
            addresses: vec![address],
            ..Default::default()
        };
        state.nodes.insert(name, node);
        End::Node { name: host_name.to_owned(), address: Some(address) }
    });
    state.label_nodes(weave_policy::NodeNaming::Bound);
    let mesh = Cluster::new(state, "10.32.0.0/12".parse().ok(), None);
    let flows = [
        flow(laptop.clone(), end(&db), Protocol::Tcp, 5432),
        flow(twin, end(&db), Protocol::Tcp, 5432),
        flow(end(&db), laptop, Protocol::Tcp, 22),
        flow(other_twin, end(&db), Protocol::Tcp, 5432),
    ];

    let suggestion = suggest("shop", &flows[..3], &mesh);
    let policy = &suggestion.policies[0];
    assert!(suggestion.doubts.is_empty(), "{policy}");
    assert_eq!(policy.matches("kubernetes.io/hostname: laptop").count(), 2, "{policy}");
    assert!(policy.contains("works.weave.peer: \"02-00-00-00-00-02\""), "{policy}");
    assert!(replay_suggestion(&suggestion, &flows[..3], &mesh).denied.is_empty());
    assert_eq!(
        lines(replay_suggestion(&suggestion, &flows, &mesh).denied.keys()),
        ["node twin shop/db 5432"]
    );
}
