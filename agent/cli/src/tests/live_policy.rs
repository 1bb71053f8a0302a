//! Tests `weave policy why` and `weave status policy` against an agent that knows a small cluster.

use weave_policy::{ClusterState, Pod, Policy};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::DeniedPackets;

use super::*;

/// Returns a node with the pod `shop/web`. Elsewhere runs `shop/db`, which only `web` may reach, by port 5432.
pub(super) fn node() -> Node {
    node_with(0)
}

/// Returns the same in a cluster with more pods, in workloads of 1,000.
fn node_with(more_pods: u32) -> Node {
    let pod = |name: &str, address: &str| Pod {
        namespace: "shop".into(),
        name: name.into(),
        workload: format!("{name}[Pod]").into(),
        labels: [("app".to_owned(), name.to_owned())].into(),
        addresses: [address.parse().unwrap()].into(),
        ..Pod::default()
    };
    let object = r#"{"metadata": {"namespace": "shop", "name": "db"}, "spec": {
        "podSelector": {"matchLabels": {"app": "db"}},
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}], "ports": [{"port": 5432}]}]}}"#;
    let (policy, _) = Policy::from_network_policy(&serde_json::from_str(object).unwrap());
    let mut cluster = ClusterState::default();
    cluster.policies.insert(policy.object_name(), policy);
    for pod in [pod("web", "10.32.0.5"), pod("db", "10.40.0.7")] {
        cluster.pods.insert(pod.object_name(), pod.into());
    }
    let models: Vec<_> =
        (0..more_pods / 1000).map(|number| pod(&format!("job{number}"), "10.0.0.0")).collect();
    for (number, model) in (0..more_pods).zip(models.iter().cycle()) {
        let addresses = [std::net::Ipv4Addr::from_bits(0x0a24_0000 + number).into()].into();
        let pod = Pod { name: format!("pod{number}").into(), addresses, ..model.clone() };
        cluster.pods.insert(pod.object_name(), pod.into());
    }
    let mut status = sample();
    status.ipam.as_mut().unwrap().allocations[0].pod = Some("shop/web".to_owned());
    status.node.policies.as_mut().unwrap().denied.push(DeniedPackets {
        policy: "NetworkPolicy shop/web".to_owned(),
        direction: "egress".to_owned(),
        protocol: "other protocols".to_owned(),
        port: 0,
        packets: 1,
    });
    Node::serving(FakeAgent::with_policies(status, &cluster))
}

#[test]
fn why_names_the_rule_or_the_policies_that_isolate_the_pod() {
    let node = node();
    let output = node.weave(&["policy", "why", "shop/web", "10.40.0.7", "5432"]);
    assert_eq!((output.exit, output.err.as_str()), (Exit::Done, ""));
    let allowed = "shop/web[Pod] => shop/db[Pod] : TCP 5432 is allowed\n  \
                   egress:  allowed, no policy decides\n  \
                   ingress: allowed by NetworkPolicy shop/db, spec.ingress[0]\n";
    assert_eq!(output.out, allowed);
    let output = node.weave(&["policy", "why", "203.0.113.7", "shop/db", "5432"]);
    assert_eq!(output.exit, Exit::Failed);
    assert!(
        output.out.ends_with("ingress: denied, no rule allows it in NetworkPolicy shop/db\n"),
        "{}",
        output.out
    );
    let output = node.weave(&["policy", "why", "shop/web", "shop/nobody", "80"]);
    assert_eq!(output.exit, Exit::Usage);
    assert_eq!(
        output.err,
        "weave: Kubernetes has no pod or workload \"shop/nobody\"; write NAMESPACE/NAME or an address. For a Service of \
         Kubernetes, use the address and port of one of its pods: kubectl -n shop get endpointslices -l \
         kubernetes.io/service-name=nobody\n"
    );
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_answers_about_150000_pods_have_only_the_needed_ones() {
    let node = node_with(150_000);
    let pods = |selection| AgentClient::at(node.dir.path()).policies(selection).unwrap().cluster.pods.len();
    assert_eq!(pods(PodSelection::Local), 1);
    assert_eq!(pods(PodSelection::Named(vec!["shop/job7".to_owned(), "10.40.0.7".to_owned()])), 1001);
    let out = node.weave(&["status", "policy", "shop/db"]).out;
    assert_eq!(out.lines().filter(|line| line.starts_with("  shop/job")).count(), 150, "{out}");
}

#[test]
fn without_policies_all_connections_are_allowed() {
    let node = Node::serving(FakeAgent::with_policies(sample(), &ClusterState::default()));
    for command in [&["policy", "why", "shop/web", "shop/db", "80"][..], &["status", "policy"]] {
        let output = node.weave(command);
        assert_eq!(output.exit, Exit::Done);
        assert_eq!(output.out, "There are no network policies, so all connections are allowed.\n");
    }
}

#[test]
fn why_takes_the_port_in_each_spelling_of_trace() {
    let node = node();
    let expected = concat!(
        r#"{"allowed":true,"conn":"TCP 5432","dst":"shop/db[Pod]","egress":"allowed, no policy decides","#,
        r#""ingress":"allowed by NetworkPolicy shop/db, spec.ingress[0]","src":"shop/web[Pod]"}"#,
    );
    for target in [&["shop/db", "5432"][..], &["shop/db:5432"], &["tcp://10.40.0.7:5432"]] {
        let output = node.weave(&[&["policy", "why", "--json", "shop/web"], target].concat());
        assert_eq!(output.out.trim_end(), expected, "{target:?}");
    }
    assert_eq!(node.weave(&["policy", "why", "shop/web", "shop/db"]).exit, Exit::Usage);
    assert!(node.weave(&["trace", "shop/web", "shop/db:80", "81"]).err.contains("two ports"));
    assert!(node.weave(&["trace", "shop/web", "shop/db", "80/sctp"]).err.contains("only TCP and UDP"));
}

#[test]
fn json_without_policies_has_the_usual_fields() {
    let mut status = sample();
    status.ipam.as_mut().unwrap().allocations[0].pod = Some("shop/web".to_owned());
    let node = Node::serving(FakeAgent::with_policies(status, &ClusterState::default()));
    let json = |args: &[&str]| -> serde_json::Value {
        serde_json::from_str(&node.weave(&[args, &["--json"]].concat()).out).unwrap()
    };
    let all = json(&["status", "policy"]);
    assert_eq!(all["pods"], json!([{"pod": "shop/web", "ingress": [], "egress": []}]));
    assert!(all["allowed"] == true && all["denied"].is_array(), "{all}");
    let one = json(&["status", "policy", "shop/web"]);
    assert!(one["allowed"] == true && one["pod"] == "shop/web", "{one}");
    assert!(
        one["from"][0]["conn"] == "All Connections" && one["to"][0]["conn"] == "All Connections",
        "{one}"
    );
    let why = json(&["policy", "why", "shop/web", "shop/db", "80"]);
    assert!(why["allowed"] == true && why["dst"] == "shop/db" && why["conn"] == "TCP 80", "{why}");
}

#[test]
fn unknown_pod_is_an_error_also_without_policies() {
    let node = Node::serving(FakeAgent::with_policies(sample(), &ClusterState::default()));
    let output = node.weave(&["status", "policy", "no/such"]);
    assert_eq!((output.exit, output.out.as_str()), (Exit::Usage, ""));
    assert_eq!(output.err, "weave: no reachable node has a pod no/such in the pod network\n");
    assert!(node.agent.requests().iter().any(|request| request.contains("no/such")), "peers are asked");
}

#[test]
fn status_lists_the_policies_of_the_nodes_pods_and_what_they_denied() {
    let output = node().weave(&["status", "policy"]);
    assert_eq!((output.exit, output.err.as_str()), (Exit::Done, ""));
    assert_eq!(
        output.out,
        "1 network policies. They apply to 0 of the 2 pods of this node.\n\
         \n\
         POD      CONNECTIONS TO IT CONNECTIONS FROM IT\n\
         shop/web all allowed       all allowed\n\
         \n\
         DENIED PACKETS DIRECTION PORT            BY\n\
         7              ingress   TCP 5432        NetworkPolicy shop/db\n\
         1              egress    other protocols NetworkPolicy shop/web\n"
    );
}

#[test]
fn status_of_a_pod_lists_who_may_connect_to_it_and_to_whom_it_may_connect() {
    let node = node();
    let output = node.weave(&["status", "policy", "shop/db"]);
    assert_eq!(
        output.out,
        "Connections to shop/db (NetworkPolicy shop/db):\n  \
           shop/web[Pod] TCP 5432\n\
         Connections from shop/db (no policy applies):\n  \
           0.0.0.0-255.255.255.255[External] All Connections\n  \
           shop/web[Pod]                     All Connections\n"
    );
    let json = node.weave(&["status", "policy", "shop/db", "--json"]).out;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["from"], serde_json::json!([{"src": "shop/web[Pod]", "conn": "TCP 5432"}]));
    let output = node.weave(&["status", "policy", "shop/nobody"]);
    assert_eq!(
        (output.exit, output.err.as_str()),
        (Exit::Usage, "weave: Kubernetes has no pod shop/nobody\n")
    );
    let output = node.weave(&["status", "peers", "shop/db"]);
    assert_eq!(output.exit, Exit::Usage);
}
