//! What an attacker can do with the stolen token of an agent. Checks what docs/development/security.md and docs/reference/kubernetes.md say about it.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::agents::Agents;
use weave_k8s::wait::eventually;
use weave_netns::command::words;
use weave_netns::run_in_lab;

const NODES: [&str; 2] = ["node1", "node2"];
const PAGE: &str = include_str!("../../../../docs/reference/kubernetes.md");
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const JSON: &str = "application/json";

/// An attacker with the token from the agent's pod on `node1`.
struct Attacker<'a> {
    agents: &'a Agents,
    token: String,
}

impl Attacker<'_> {
    /// Sends a request to the API server. Returns the status code and the response.
    fn send(&self, method: &str, path: &str, content: &str, body: &Value) -> Result<(u16, Value)> {
        let plane = &self.agents.plane;
        let (authority, url) = (plane.ca_certificate(), format!("{}{path}", plane.url()));
        let authority = authority.to_str().context("the path is not text")?;
        let bearer = format!("Authorization: Bearer {}", self.token);
        let content = format!("Content-Type: {content}");
        let mut line = vec!["-s", "-w", "\n%{http_code}", "-X", method];
        line.extend(["--cacert", authority, "-H", &bearer, &url]);
        if method != "GET" {
            line.extend(["-H", &content, "-d", "@-"]);
        }
        let output = plane.host().ns()?.succeed(words("curl", line), &body.to_string())?;
        let (answer, code) = output.rsplit_once('\n').context("no status code")?;
        Ok((code.parse()?, serde_json::from_str(answer).unwrap_or_default()))
    }

    /// Checks that the API server refuses the request.
    fn check_refused(&self, method: &str, path: &str, content: &str, body: &Value) -> Result<()> {
        let (code, answer) = self.send(method, path, content, body)?;
        ensure!([403, 422].contains(&code), "{method} {path} {body}: {code} {answer}");
        Ok(())
    }

    /// Sends a change to the `status` of a Node. Returns true if the API server allowed it.
    fn can_change_node(&self, node: &str, change: &Value) -> Result<bool> {
        let path = format!("/api/v1/nodes/{node}/status");
        let (code, answer) = self.send("PATCH", &path, STRATEGIC, change)?;
        ensure!([200, 403, 422].contains(&code), "{node}: {code} {answer}");
        Ok(code == 200)
    }
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn stolen_token_has_only_the_documented_permissions() {
    run_in_lab(|lab| check_permissions(&Agents::start(lab, &NODES)?, true));
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn oldest_kubernetes_refuses_only_the_admission_policy_and_agents_start() {
    run_in_lab(|lab| check_permissions(&Agents::start_oldest(lab, &NODES)?, false));
}

fn check_permissions(agents: &Agents, has_policies: bool) -> Result<()> {
    agents.launch_all()?;
    let attacker = Attacker { agents, token: agents.token("node1")? };
    check_documented_permissions(&attacker)?;
    check_secrets_are_protected(&attacker)?;
    check_admission_policies(&attacker, has_policies)?;
    check_missing_secret_cannot_be_created(&attacker)
}

/// Compares the permissions that the API server reports with the table in the documentation.
fn check_documented_permissions(attacker: &Attacker<'_>) -> Result<()> {
    let table = PAGE.split("## Rights").nth(1).and_then(|it| it.split("\n\n").nth(1)).context("no table")?;
    let mut rows: Vec<&str> = table.lines().skip(2).collect();
    for namespace in ["kube-system", "default", "kube-public"] {
        let review = json!({"spec": {"namespace": namespace}});
        let path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
        let (code, answer) = attacker.send("POST", path, JSON, &review)?;
        ensure!(code == 201, "{code} {answer}");
        let rules = answer["status"]["resourceRules"].as_array().context("no rules")?;
        let text = |rule: &Value, key: &str| -> String {
            let all = rule[key].as_array().into_iter().flatten();
            all.filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
        };
        // Every account may query its own permissions.
        let is_weave = |rule: &&Value| {
            !["authorization.k8s.io", "authentication.k8s.io"].contains(&&*text(rule, "apiGroups"))
        };
        for rule in rules.iter().filter(is_weave) {
            let object = format!("{} {}", text(rule, "resources"), text(rule, "resourceNames"));
            let row = format!("| {} | {} |", object.trim(), text(rule, "verbs"));
            ensure!(table.contains(&row), "not documented: {row}");
            rows.retain(|known| !known.starts_with(&row));
        }
    }
    ensure!(rows.is_empty(), "documented but not allowed: {rows:?}");
    Ok(())
}

fn check_secrets_are_protected(attacker: &Attacker<'_>) -> Result<()> {
    let kubectl = attacker.agents.plane.kubectl()?;
    kubectl.run(&["-n", "kube-system", "create", "secret", "generic", "other", "--from-literal=a=b"])?;
    let (code, own) = attacker.send("GET", &format!("{SECRETS}/weave-net-secret"), JSON, &Value::Null)?;
    ensure!(code == 200 && own["data"]["secrets"].is_string(), "an agent cannot read its secret: {code}");
    let none = Value::Null;
    attacker.check_refused("GET", &format!("{SECRETS}/other"), JSON, &none)?;
    attacker.check_refused("GET", SECRETS, JSON, &none)?;
    let bootstrap = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "bootstrap.kubernetes.io/token",
        "metadata": {"name": "bootstrap-token-abcdef"},
        "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"},
    });
    attacker.check_refused("POST", SECRETS, JSON, &bootstrap)?;
    let retyped = json!({"type": "kubernetes.io/service-account-token"});
    let own = format!("{SECRETS}/weave-net-secret");
    attacker.check_refused("PATCH", &own, STRATEGIC, &retyped)?;
    let account = "/api/v1/namespaces/kube-system/serviceaccounts/default/token";
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    attacker.check_refused("POST", account, JSON, &request)
}

/// The filled ConfigMap is immutable. Admission policies protect the Nodes and the Secret, if the cluster supports them.
fn check_admission_policies(attacker: &Attacker<'_>, has_policies: bool) -> Result<()> {
    let split = json!({"data": {"universe": "{}", "removed.02-00-00-00-00-01": "02:00:00:00:00:02"}});
    let path = format!("{CONFIG_MAPS}/weave-net-universe");
    attacker.check_refused("PATCH", &path, STRATEGIC, &split)?;
    let taint = json!({"spec": {"taints": [{"key": "a", "effect": "NoExecute"}]}});
    attacker.check_refused("PATCH", "/api/v1/nodes/node1", STRATEGIC, &taint)?;

    let annotate = json!({"metadata": {"annotations": {"weave-net/stolen": "yes"}}});
    // A new policy takes effect after a moment.
    eventually("policies protect the status of other Nodes", || {
        ensure!(attacker.can_change_node("node2", &annotate)? != has_policies, "policies: {has_policies}");
        Ok(())
    })?;
    ensure!(attacker.can_change_node("node1", &annotate)?, "an agent cannot change its own Node");
    let label = json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    ensure!(
        attacker.can_change_node("node1", &label)? != has_policies,
        "the label of a Node; policies: {has_policies}"
    );
    let unbound = Attacker {
        token: attacker.agents.plane.account_token("kube-system", "weave-net", None)?,
        ..*attacker
    };
    ensure!(
        unbound.can_change_node("node1", &annotate)? != has_policies,
        "a token of no Node; policies: {has_policies}"
    );
    let own = format!("{SECRETS}/weave-net-secret");
    // The garbage collector deletes objects without an owner, and `kubectl apply` removes fields of the last applied version.
    let owners = json!([{"apiVersion": "v1", "kind": "Node", "name": "none", "uid": "7f3a5c"}]);
    let applied = json!({"data": {"secrets": ""}}).to_string();
    for (object, change) in [
        (&*own, json!({"metadata": {"ownerReferences": owners}})),
        (&path, json!({"metadata": {"ownerReferences": owners}})),
        (&path, json!({"metadata": {"finalizers": ["weave-net/stolen"]}})),
        (
            &own,
            json!({"metadata": {"annotations": {"kubectl.kubernetes.io/last-applied-configuration": applied}}}),
        ),
        (&own, json!({"stringData": {"secrets": "a secret of the attacker's, 7f3a5c\n"}})),
        (&own, json!({"immutable": true})),
        (&format!("{CONFIG_MAPS}/weave-net-outside"), json!({"immutable": true})),
    ] {
        let (code, _) = attacker.send("PATCH", object, STRATEGIC, &change)?;
        ensure!((code == 200) != has_policies, "{object} {change}: {code}; policies: {has_policies}");
    }
    Ok(())
}

/// The Secret can be created neither with POST nor with server-side apply.
fn check_missing_secret_cannot_be_created(attacker: &Attacker<'_>) -> Result<()> {
    attacker.agents.plane.kubectl()?.run(&["-n", "kube-system", "delete", "secret", "weave-net-secret"])?;
    let token = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {
            "name": "weave-net-secret",
            "annotations": {"kubernetes.io/service-account.name": "clusterrole-aggregation-controller"},
        },
    });
    attacker.check_refused("POST", SECRETS, JSON, &token)?;
    let path = format!("{SECRETS}/weave-net-secret?fieldManager=attacker&force=true");
    attacker.check_refused("PATCH", &path, "application/apply-patch+yaml", &token)
}
