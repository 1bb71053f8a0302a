//! Tests that `weave policy check` reads, refuses or names every input that could change its answer.

use weave_os::text::encodings;

use super::policy::check;
use super::*;

const WORKLOADS: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop}
spec: {containers: [{name: web}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: db, namespace: shop}
spec:
  template:
    metadata: {labels: {app: db}}
    spec: {hostNetwork: false, containers: [{name: db, ports: [{containerPort: 5432}]}]}
";

const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
";

const QUESTION: [&str; 6] = ["--from", "shop/web", "--to", "shop/db", "--port", "5432"];

/// Asks whether `web` may reach `db`, with the workloads and one more file.
fn ask(name: &str, content: impl AsRef<[u8]>) -> Output {
    check(&[("app.yaml", WORKLOADS.as_bytes()), (name, content.as_ref())], &QUESTION)
}

fn assert_answer(output: &Output, exit: Exit, message: &str) {
    let is_expected = output.err.contains(message) && output.err.is_empty() == message.is_empty();
    assert!(output.exit == exit && is_expected, "{message:?} is not in {:?}: {:?}", output.err, output.exit);
    assert_eq!(output.out.is_empty(), exit == Exit::Usage);
}

#[test]
fn policy_is_read_in_any_encoding_and_wrapping() {
    for bytes in encodings(POLICY) {
        assert_answer(&ask("p.YAML", bytes), Exit::Failed, "");
    }
    let policy =
        r#"{"metadata": {"name": "p", "namespace": "shop", "creationTimestamp": null}, "status": {}"#;
    for text in [
        format!("{WORKLOADS}---\n\u{feff}{POLICY}---\n# empty\n---\n{POLICY}"),
        format!(r#"[{policy}, "kind": "NetworkPolicy"}}]"#),
        format!(
            r#"{{"kind": "NetworkPolicyList", "apiVersion": "networking.k8s.io/v1", "items": [{policy}}}]}}"#
        ),
        POLICY
            .replace("namespace: shop", "namespace: shop, labels: &db {app: db}")
            .replace("Labels: {app: db}", "Labels: *db"),
    ] {
        assert_answer(&ask("p.json", text), Exit::Failed, "");
    }
}

#[test]
fn typo_in_a_policy_is_an_error_that_names_it() {
    for (right, wrong, message) in [
        ("k8s.io", "k8.io", "unknown apiVersion \"networking.k8.io/v1\": write networking.k8s.io/v1"),
        ("networking.k8s.io", "network.k8s.io", "unknown apiVersion"),
        ("networking.k8s.io/v1", "extensions/v1beta1", "unknown apiVersion"),
        ("/v1", "/v2", "unknown apiVersion"),
        ("NetworkPolicy", "Networkpolicy", "unknown kind \"Networkpolicy\": write NetworkPolicy"),
        ("NetworkPolicy", "NetworkPolicies", "unknown kind"),
        ("NetworkPolicy", "Policy", "unknown kind"),
        ("kind:", "Kind:", "an object has no kind"),
        ("apiVersion", "apiversion", "apiversion: unknown field"),
        ("namespace", "namepsace", "metadata.namepsace: unknown field"),
        ("shop", "Shop", "metadata.namespace: \"Shop\""),
        ("name: closed, ", "", "metadata.name is missing"),
        ("spec", "specs", "specs: unknown field"),
        ("ingress", "ingres", "spec.ingres: unknown field"),
        ("  ingress", "ingress", "closed: ingress: unknown field"),
        ("matchLabels", "labels", "spec.podSelector.labels: unknown field"),
        ("  ingress:", "  ingress: []\n  ingress: [{}]", "duplicate"),
    ] {
        let output = ask("p.yaml", POLICY.replace(right, wrong));
        assert_answer(&output, Exit::Usage, message);
        assert!(output.err.contains("DIR/p.yaml: "), "{}", output.err);
    }
    assert_answer(&ask("p.yaml", "{kind: List, item: []}"), Exit::Usage, "item: unknown field");
}

#[test]
fn typo_in_a_workload_is_an_error_but_a_new_field_is_not() {
    let ask = |right, wrong| {
        check(&[("a.yaml", WORKLOADS.replace(right, wrong).as_str()), ("p.yaml", POLICY)], &QUESTION)
    };
    for (right, wrong, message) in [
        ("labels", "lables", "spec.template.metadata.lables: unknown field"),
        ("metadata: {labels: {app: db}}", "labels: {app: db}", "spec.template.labels: unknown field"),
        ("hostNetwork", "hostnetwork", "spec.template.spec.hostnetwork: unknown field"),
        ("ports:", "port:", "containers[0].port: unknown field"),
        ("web, namespace", "web, namespaces", "Pod web: metadata.namespaces: unknown field"),
        ("Deployment", "Deploymnet", "write Deployment"),
        ("apps/v1", "app/v1", "write apps/v1"),
    ] {
        assert_answer(&ask(right, wrong), Exit::Usage, message);
    }
    for (old, new) in [
        ("spec: {", "spec: {futureField: {name: x}, volumes: [{name: v, port: 1}], "),
        ("[{name: db,", "[{name: db, futureRules: [], resources: {limits: {cpu: 1}},"),
        ("web, namespace", "web, clusterName: '', managedFields: [{fieldsV1: {'f:spec': {}}}], namespace"),
        ("apps/v1", "apps.kruise.io/v1alpha1"),
    ] {
        assert_answer(&ask(old, new), Exit::Failed, "");
    }
}

fn foreign(version: &str, kind: &str) -> String {
    POLICY.replace("networking.k8s.io/v1", version).replace("NetworkPolicy", kind)
}

#[test]
fn network_policy_that_weave_does_not_enforce_is_refused() {
    for (version, kind) in [
        ("policy.networking.k8s.io/v1alpha1", "AdminNetworkPolicy"),
        ("policy.networking.k8s.io/v1alpha1", "BaselineAdminNetworkPolicy"),
        ("cilium.io/v2", "CiliumNetworkPolicy"),
        ("projectcalico.org/v3", "NetworkPolicy"),
        ("crd.antrea.io/v1beta1", "ClusterNetworkPolicy"),
    ] {
        let message = format!("{kind} shop/closed: weave does not enforce");
        assert_answer(&ask("p.yaml", foreign(version, kind)), Exit::Usage, &message);
    }
}

#[test]
fn skipped_policy_is_named_in_a_note() {
    let nested =
        "{apiVersion: template.openshift.io/v1, kind: Template, objects: [{kind: NetworkPolicy, spec: {}}]}";
    for (name, text, message) in [
        ("p.yaml", foreign("security.istio.io/v1", "AuthorizationPolicy"), "does not enforce"),
        ("p.yaml", nested.to_owned(), "Template: skipped an object with a policy in it"),
        ("p.yaml.txt", POLICY.to_owned(), "DIR/p.yaml.txt: skipped a file with a policy"),
        ("p.yaml", POLICY.replace("shop", "''"), "NetworkPolicy closed names no namespace"),
    ] {
        assert_answer(&ask(name, text), Exit::Done, message);
    }
}

#[test]
fn misspelt_or_misplaced_annotation_is_named_in_a_note() {
    let annotated =
        |text: &str, key| text.replace("shop}", &format!("shop, annotations: {{{key}: example.com}}}}"));
    for key in
        ["weave-net/egress-domain", "weave-net/domains", "weave.works/egress_domains", "egress-domains"]
    {
        let message = format!("shop/closed: metadata.annotations[{key}]: it has no effect");
        assert_answer(&ask("p.yaml", annotated(POLICY, key)), Exit::Failed, &message);
    }
    for key in ["flux.weave.works/ignore", "example.com/egress-domains"] {
        assert_answer(&ask("p.yaml", annotated(POLICY, key)), Exit::Failed, "");
    }
    assert_answer(
        &ask("p.yaml", annotated(WORKLOADS, "weave-net/egress-domains")),
        Exit::Done,
        "on a NetworkPolicy",
    );
}

#[test]
fn file_that_is_no_manifest_is_skipped_with_a_note() {
    for (name, text, message) in [
        ("kustomization.yaml", "resources: [app.yaml]", "kustomization.yaml: skipped a kustomization"),
        ("k.yaml", "{apiVersion: kustomize.config.k8s.io/v1beta1, kind: Kustomization}", "a kustomization"),
        ("package.json", r#"{"name": "shop", "metadata": {}}"#, "package.json: skipped a document"),
        ("Chart.yaml", "{apiVersion: v2, name: shop}", "Chart.yaml: skipped a document"),
        ("patch.json", r#"[{"op": "remove", "path": "/spec"}]"#, "patch.json: skipped a document"),
        ("k.yaml", "{apiVersion: serving.knative.dev/v1, kind: Service, metadata: {name: db}}", ""),
    ] {
        let output = check(&[("app.yaml", WORKLOADS), ("p.yaml", POLICY), (name, text)], &QUESTION);
        assert_answer(&output, Exit::Failed, message);
    }
}

#[test]
fn template_patch_or_markdown_is_refused() {
    for text in [
        format!("{{{{- if .Values.on }}}}\n{POLICY}{{{{- end }}}}\n"),
        POLICY.replace("closed", "{{ .Values.name }}"),
        POLICY.replace("shop", "'{{ .Release.Namespace }}'"),
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: old}\n$patch: delete\n".to_owned(),
        format!("```yaml\n{POLICY}```\n"),
        format!("{POLICY}```\n"),
    ] {
        assert_answer(&ask("p.yaml", text), Exit::Usage, "DIR/p.yaml: ");
    }
}

#[test]
fn text_that_resembles_a_manifest_gets_its_cause_named() {
    let cause = "has a no-break space";
    for (text, exit, line) in [
        (POLICY.replace("  ", "\u{a0}\u{a0}"), Exit::Usage, 5),
        (POLICY.replace("kind: ", "kind:\u{a0}"), Exit::Usage, 2),
        // The policy then selects no pod.
        (POLICY.replace("app: db", "app: \u{a0}db"), Exit::Done, 5),
    ] {
        let output = ask("p.yaml", text);
        assert_answer(&output, exit, &format!("DIR/p.yaml: line {line} {cause}"));
        assert!(output.err.lines().next().unwrap().contains(cause), "{}", output.err);
    }
    for text in ["", " \n", "# nothing\n---\n"] {
        assert_answer(&ask("p.yaml", text), Exit::Done, "DIR/p.yaml: skipped a file that is empty");
    }
    assert_answer(&ask("p.yaml", "- {op: remove, path: /spec}"), Exit::Done, "a JSON patch");
    let strings = "{apiVersion: v1, kind: ConfigMap, metadata: {name: c}, data: {a: '{{ b }} 10\u{a0}km'}}";
    assert_answer(&ask("p.yaml", format!("{POLICY}---\n{strings}")), Exit::Failed, "");
}

#[test]
fn object_with_two_definitions_is_an_error_that_names_both_files() {
    let patch = "{kind: Deployment, metadata: {name: db, namespace: shop}, spec: {template: {}}}";
    let message = "DIR/patch.yaml: Deployment shop/db: DIR/app.yaml defines it differently";
    assert_answer(&ask("patch.yaml", patch), Exit::Usage, message);
    let open = POLICY.replace("ingress:", "ingress: [{}]");
    assert_answer(&ask("p.yaml", format!("{POLICY}---\n{open}")), Exit::Usage, "defines it differently");
}

#[test]
fn file_beyond_a_limit_is_refused() {
    let repeated = |value: String, times| format!("a: &a {value}\nb: [{}]\n", "*a,".repeat(times));
    for text in [
        repeated("x".repeat(100_000), 1000),
        repeated(format!("[{}]", "1,".repeat(1000)), 1000),
        format!("{}{}", "[".repeat(100), "]".repeat(100)),
    ] {
        assert_answer(&ask("a.yaml", text), Exit::Usage, "a.yaml: it exceeds a limit");
    }
    let output = weave(&FakeBackend::default(), &["policy", "check", "/dev/zero"]);
    assert_answer(&output, Exit::Usage, "/dev/zero: it exceeds the limit of 128 MiB");
}

#[test]
fn cycle_of_links_is_read_once() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("app.yaml"), format!("{WORKLOADS}---\n{POLICY}")).unwrap();
    for name in ["one", "two"] {
        std::os::unix::fs::symlink(".", dir.path().join(name)).unwrap();
    }
    let args = [&["policy", "check", dir.path().to_str().unwrap()][..], &QUESTION].concat();
    assert_answer(&weave(&FakeBackend::default(), &args), Exit::Failed, "");
}

#[test]
fn denied_connection_fails_although_the_pipe_is_closed() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, format!("{WORKLOADS}---\n{POLICY}")).unwrap();
    let (_, mut out) = io::pipe().unwrap();
    let args = [&["weave", "policy", "check", file.path().to_str().unwrap()][..], &QUESTION].concat();
    let mut terminal =
        Terminal { out: &mut out, err: &mut io::sink(), is_err_terminal: false, is_interactive: false };
    assert_eq!(
        run_on(args.into_iter().map(OsString::from), &FakeBackend::default(), &mut terminal),
        Exit::Failed
    );
}
