//! Tests `weave policy check` with the manifests of docs/tasks/test-policies.md.

use super::documentation::manifests_in;
use super::*;

/// Runs the command on a folder with these files.
pub(super) fn check<T: AsRef<[u8]> + ?Sized>(files: &[(&str, &T)], args: &[&str]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
        fs::write(dir.path().join(name), text).unwrap();
    }
    let path = dir.path().to_str().unwrap();
    let mut output = weave(&FakeBackend::default(), &[&["policy", "check", path], args].concat());
    output.err = output.err.replace(path, "DIR");
    output
}

fn shop() -> String {
    manifests_in(include_str!("../../../../docs/tasks/test-policies.md"))
}

#[test]
fn pairs_are_printed_as_json_for_other_programs() {
    let output = check(&[("shop.yaml", &shop())], &["--json"]);
    let pairs: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    let expected =
        json!({ "src": "shop/web[Deployment]", "dst": "shop/db[StatefulSet]", "conn": "TCP 5432" });
    assert!(pairs.as_array().unwrap().contains(&expected), "{}", output.out);
}

#[test]
fn denied_connections_and_errors_have_different_exit_statuses() {
    let shop = shop();
    let check_pair = |from, to, port| {
        let output = check(&[("shop.yaml", &shop)], &["--from", from, "--to", to, "--port", port, "--json"]);
        (output.exit, output.err)
    };
    assert_eq!(check_pair("shop/web", "shop/db[StatefulSet]", "5432"), (Exit::Done, String::new()));
    assert_eq!(check_pair("shop/web", "shop/db", "5432/udp"), (Exit::Failed, String::new()));
    assert_eq!(check_pair("10.0.0.1", "shop/www", "80"), (Exit::Done, String::new()));
    let error = "weave: the manifests have no workload \"shop/wbe\". Did you mean shop/web?\n";
    assert_eq!(check_pair("Web", "db.shop", "5432"), (Exit::Done, String::new()));
    assert_eq!(check_pair("shop/wbe", "shop/db", "5432"), (Exit::Usage, error.to_owned()));
    assert_eq!(check_pair("shop/web", "shop/www", "81").0, Exit::Usage);
    assert!(check_pair("shop/web", "shop/db", "http").1.contains("/UDP"));
}

#[test]
fn errors_name_file_object_and_field() {
    let policy = |kind: &str, spec: &str| {
        let group =
            if kind == "NetworkPolicy" { "networking.k8s.io/v1" } else { "policy.networking.k8s.io/v1beta1" };
        format!("{{apiVersion: {group}, kind: {kind}, metadata: {{name: p}}, spec: {spec}}}")
    };
    let cluster = "tier: Admin, priority: 1, subject: {namespaces: {}}";
    for (text, expected) in [
        (
            policy("NetworkPolicy", "{ingress: [{ports: [{port: 0}]}]}"),
            "NetworkPolicy default/p: spec.ingress[0].ports[0]: port 0",
        ),
        (policy("NetworkPolicy", "{podselector: {}}"), "NetworkPolicy p: spec.podselector: unknown field"),
        (
            policy("NetworkPolicy", "{ingress: [{from: {}}]}"),
            "NetworkPolicy p: spec.ingress[0].from: invalid type",
        ),
        (
            policy(
                "ClusterNetworkPolicy",
                &format!("{{{cluster}, egress: [{{action: Deny, to: [{{pod: {{}}}}]}}]}}"),
            ),
            "ClusterNetworkPolicy p: spec.egress[0].to[0].pod: unknown field",
        ),
        (policy("ClusterNetworkPolicy", "{tier: Admin}"), "ClusterNetworkPolicy p: spec: missing field"),
        (
            "{kind: Job, metadata: {name: j}, spec: {template: {spec: {containers: [{name: 1}]}}}}"
                .to_owned(),
            "Job j: spec.template.spec.containers[0].name: invalid type",
        ),
        ("metadata: {name: x}".to_owned(), "an object has no kind"),
        ("kind: [".to_owned(), "line 1"),
    ] {
        let output = check(&[("a/b.yml", text.as_str()), ("a/notes.txt", "not a manifest: [")], &[]);
        assert_eq!((output.exit, output.out.as_str()), (Exit::Usage, ""), "{text}");
        assert!(
            output.err.starts_with("weave: DIR/a/b.yml: ") && output.err.contains(expected),
            "{}",
            output.err
        );
    }
}

#[test]
fn each_error_has_a_line_with_its_file() {
    let policy =
        "{kind: NetworkPolicy, metadata: {name: p}, spec: {ingress: [{from: [{}]}, {ports: [{port: 0}]}]}}";
    let output = check(&[("a.yaml", &format!("{{kind: List, items: [{policy}, {policy}]}}"))], &[]);
    let named =
        output.err.lines().filter(|line| line.contains("DIR/a.yaml: NetworkPolicy default/p: spec.ingress["));
    assert_eq!(named.count(), 4, "{}", output.err);
}

#[test]
fn pods_are_named_after_the_workload_that_controls_them() {
    let cluster = "
kind: List
items:
- {kind: Deployment, metadata: {name: web}, spec: {template: {}}}
- {kind: ReplicaSet, metadata: {name: web-1, ownerReferences: [{apiVersion: apps/v1, uid: u, kind: Deployment, name: web, controller: true}]}}
- {kind: Pod, metadata: {name: web-1-x, ownerReferences: [{apiVersion: apps/v1, uid: u, kind: ReplicaSet, name: web-1, controller: true}]}}
- {kind: CronJob, metadata: {name: night}, spec: {jobTemplate: {spec: {template: {}}}}}
- {kind: ConfigMap, metadata: {name: other}}
";
    let output = check(&[("cluster.yaml", cluster)], &[]);
    let names: Vec<_> = output
        .out
        .lines()
        .filter_map(|line| line.strip_prefix("0.0.0.0-255.255.255.255[External] => "))
        .collect();
    assert_eq!(
        names,
        ["default/night[CronJob] : All Connections", "default/web[Deployment] : All Connections"],
        "{}",
        output.err
    );
}

#[test]
fn cluster_policies_decide_before_and_after_network_policies() {
    let workload = |namespace, name| {
        format!(
            "{{kind: Deployment, metadata: {{namespace: {namespace}, name: {name}}}, \
             spec: {{template: {{metadata: {{labels: {{app: {name}}}}}}}}}}}"
        )
    };
    let cluster_policy = |tier, rules| {
        format!(
            "{{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, metadata: {{name: {tier}}}, spec: {{
             tier: {tier}, priority: 1, subject: {{namespaces: {{matchLabels: {{kubernetes.io/metadata.name: shop}}}}}},
             ingress: [{rules}]}}}}"
        )
    };
    let rule = |action, protocols| {
        format!("{{action: {action}, from: [{{namespaces: {{}}}}], protocols: [{protocols}]}}")
    };
    let admin = [
        rule("Accept", "{tcp: {destinationPort: {number: 80}}}"),
        rule("Pass", "{tcp: {destinationPort: {number: 81}}}"),
        rule("Deny", "{tcp: {}}"),
    ];
    let policy = "{kind: NetworkPolicy, metadata: {namespace: shop, name: db}, spec: {podSelector: {matchLabels: {app: db}}, \
                  ingress: [{ports: [{port: 81}, {port: 443}, {port: 53, protocol: UDP}]}]}}";
    let manifests = [
        workload("guests", "client"),
        workload("shop", "web"),
        workload("shop", "db"),
        cluster_policy("Admin", admin.join(", ")),
        policy.to_owned(),
        cluster_policy("Baseline", rule("Deny", "{udp: {destinationPort: {range: {start: 1, end: 1023}}}}")),
    ];
    let output = check(&[("all.yaml", &manifests.join("\n---\n"))], &[]);
    let pairs: Vec<_> = output
        .out
        .lines()
        .filter_map(|line| line.strip_prefix("guests/client[Deployment] => shop/"))
        .collect();
    let expected =
        ["db[Deployment] : TCP 80-81,UDP 53", "web[Deployment] : SCTP 1-65535,TCP 80-81,UDP 1024-65535"];
    assert_eq!(pairs, expected, "{}{}", output.out, output.err);
}

#[test]
fn folder_without_workloads_is_noted() {
    let output = check::<str>(&[], &[]);
    assert_eq!(
        (output.exit, output.err.as_str()),
        (Exit::Done, "note: the manifests have no pods or workloads\n")
    );
}

#[test]
fn answer_says_if_ipv6_differs() {
    let cluster = "
kind: List
items:
- {kind: Pod, metadata: {name: web}, status: {podIPs: [{ip: 'fd00::a20:1'}, {ip: 10.32.0.1}]}}
- {kind: Pod, metadata: {name: db}, status: {podIPs: [{ip: 'fd00::a20:2'}, {ip: 10.32.0.2}]}}
- {kind: NetworkPolicy, metadata: {name: p}, spec: {ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0}}]}]}}";
    let ask = |to| check(&[("a.yaml", cluster)], &["--from", "web", "--to", to, "--port", "80"]);
    let output = ask("db");
    assert!(output.exit == Exit::Done && output.out.contains("By IPv6 it is denied"), "{}", output.out);
    assert_eq!((ask("10.32.0.2").exit, ask("fd00::a20:2").exit), (Exit::Done, Exit::Failed));
}

#[test]
fn selectors_for_pods_with_host_network_get_notes() {
    let shop =
        shop().replace("containers: [{name: nginx", "hostNetwork: true\n      containers: [{name: nginx");
    let output = check(&[("shop.yaml", &shop)], &[]);
    let notes: Vec<_> = output.err.lines().filter_map(|line| line.split(" selects ").next()).collect();
    assert_eq!(notes, ["note: a rule of NetworkPolicy shop/db", "note: NetworkPolicy shop/web"]);
    assert!(output.err.ends_with("no effect on them: shop/web[Deployment]\n"), "{}", output.err);
}
