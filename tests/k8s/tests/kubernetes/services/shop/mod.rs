//! Follows the tutorial from the flow log to network policies, with `kubectl weave` as the operator runs it. Then checks
//! that these policies still fit the application on its second day.
//!
//! The cluster must have the nodes `node1` and `node2`, CoreDNS, a pod `client`, and no policies.

mod application;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;
use weave_k8s::Cluster;
use weave_k8s::control_plane::NEW_NODE;
use weave_k8s::kubectl::Kubectl;
use weave_k8s::wait::eventually;
use weave_netns::Lab;
use weave_netns::command::{ChildGuard, Finished};
use weave_netns::rng::SeededRng;
use weave_netns::tutorial::{self, Step};
use weave_netns::wait::deadline;

use self::application::{Application, FlowName};

/// The tutorial shows the numbers of connections that this seed gives.
const SEED: u64 = 1;

pub(crate) fn check_policies_from_traffic(lab: &Lab, cluster: &mut Cluster) -> Result<()> {
    let [show_flows, suggest, apply, show_denied, try_change]: [Step; 5] = tutorial::steps_on_kubernetes()?
        .try_into()
        .map_err(|_| anyhow!("the tutorial must have five steps"))?;
    let operator = Operator { kubectl: cluster.kubectl().clone(), folder: lab.scratch().join("operator") };
    fs::create_dir(&operator.folder)?;
    let shop = Application::start(cluster).with_context(|| cluster.diagnosis())?;

    let mut generated = shop.generate_traffic(&mut SeededRng::new(SEED))?;
    shop.run_backup(cluster, 1, "node1", None)?;
    generated.insert("shop/backup shop/db TCP 5432".to_owned(), 1);
    eventually("the flow log has exactly the generated connections", || {
        let logged = operator.logged_flows()?;
        ensure!(logged == generated, "logged: {logged:#?}, generated: {generated:#?}");
        Ok(())
    })?;
    operator.follow(&show_flows, 0)?;

    operator.follow(&suggest, 0)?;
    let policies = fs::read_to_string(operator.folder.join("shop.yaml"))?;
    ensure!(policies.contains(suggest.excerpt), "the page shows another policy than these:\n{policies}");
    apply.check(&operator.run(apply.commands)?.output())?;
    wait_for_policies(cluster, policies.matches("kind: NetworkPolicy").count())?;
    shop.ensure_dropped("shop/cart", "shop/db").context("the policies are not in force")?;
    operator.follow(&show_denied, 0)?;
    let mut allowed: BTreeSet<_> = generated.into_keys().collect();
    shop.check_all_pairs(&allowed)?;

    operator.follow(&try_change, 1)?;

    cluster.add_node(lab)?;
    let shop = shop.release_new_version(cluster).with_context(|| cluster.diagnosis())?;
    eventually("the same flows pass on the second day", || shop.check_all_pairs(&allowed))?;
    shop.run_backup(cluster, 2, NEW_NODE, Some("shop/cache"))?;
    eventually("the log has the denial under the name of the job", || {
        let denied = operator.succeed("kubectl weave flows --denied --from shop/backup --to shop/cache")?;
        ensure!(denied.contains("denied by NetworkPolicy shop/backup-observed"), "{denied}");
        Ok(())
    })?;
    // `api` has never asked for a name, but may do so.
    eventually("a pod reaches a Service by its name", || {
        operator.succeed("kubectl exec -n shop deploy/api -- web connect search.shop.svc.cluster.local:80")
    })?;
    let predicted = operator.predict_stricter_policies(&policies)?;
    ensure!(!predicted.is_empty() && predicted.is_subset(&allowed), "predicted: {predicted:?}");
    allowed.retain(|flow| !predicted.contains(flow));
    operator.succeed("kubectl apply --recursive -f 'stricter policies'")?;
    eventually("exactly the predicted flows are cut", || shop.check_all_pairs(&allowed))?;
    operator.check_other_commands()
}

fn wait_for_policies(cluster: &Cluster, count: usize) -> Result<()> {
    cluster.nodes().iter().try_for_each(|node| {
        eventually("the agent enforces all policies", || {
            let known = cluster.weave(node.name(), &["report", "-f", "/node/policies/policies"])?;
            ensure!(known.trim() == count.to_string(), "{} has {known}", node.name());
            Ok(())
        })
    })
}

/// The operator's machine, which reaches only the API server.
struct Operator {
    kubectl: Kubectl,
    folder: PathBuf,
}

impl Operator {
    fn run(&self, script: &str) -> Result<Finished> {
        let kubectl = &self.kubectl;
        kubectl.netns().finish(kubectl.script(&self.folder, script), "")
    }

    fn succeed(&self, script: &str) -> Result<String> {
        let kubectl = &self.kubectl;
        kubectl.netns().succeed(kubectl.script(&self.folder, script), "")
    }

    /// Repeats a step of the tutorial until it prints what the page shows, and has this exit status.
    fn follow(&self, step: &Step, status: i32) -> Result<()> {
        eventually("a step prints what the page shows", || {
            let finished = self.run(step.commands)?;
            ensure!(finished.code == Some(status), "{finished:?}");
            step.check(&finished.output())
        })
    }

    /// Returns the number of connections of each flow in the shop, except the kubelets' probes.
    fn logged_flows(&self) -> Result<BTreeMap<FlowName, u64>> {
        let name = |end: &Value| match end["address"].as_str() {
            Some(address) => address.to_owned(),
            None => format!("{}/{}", text(&end["namespace"]), text(&end["name"])),
        };
        let mut flows = BTreeMap::new();
        for line in self.succeed("kubectl weave flows --namespace shop --json")?.lines() {
            let flow: Value = serde_json::from_str(line)?;
            ensure!(flow["denied_by"].is_null(), "{flow}");
            if flow["source"]["type"] == "node" && flow["destination"]["name"] == "web" {
                continue;
            }
            let (source, destination) = (name(&flow["source"]), name(&flow["destination"]));
            let key = format!("{source} {destination} {} {}", text(&flow["protocol"]), flow["port"]);
            *flows.entry(key).or_default() += flow["connections"].as_u64().context("no number")?;
        }
        Ok(flows)
    }

    /// Writes a folder with policies that allow less: by a port, a protocol, a selector and an address. Returns the flows that
    /// `--observed` says they would deny.
    fn predict_stricter_policies(&self, policies: &str) -> Result<BTreeSet<FlowName>> {
        let stricter = policies
            .replace("port: 5432", "port: 5433")
            .replace("protocol: UDP, port: 8125", "protocol: SCTP, port: 8125")
            .replace(
                "- podSelector: {matchLabels: {app: cart}}",
                "- podSelector: {matchLabels: {app: basket}}",
            )
            .replace("172.30.0.1/32", "192.0.2.1/32");
        let folder = self.folder.join("stricter policies/shop");
        fs::create_dir_all(&folder)?;
        for (number, policy) in stricter.split("---\n").enumerate() {
            fs::write(folder.join(format!("policy {number}.yaml")), policy)?;
        }
        let finished = self.run("kubectl weave policy check 'stricter policies' --observed --json")?;
        ensure!(finished.code == Some(1), "{finished:?}");
        let answer: Value = serde_json::from_str(&finished.stdout)?;
        let denied = answer["denied"].as_array().context("no list")?.iter();
        Ok(denied.map(|flow| ["src", "dst", "conn"].map(|field| text(&flow[field])).join(" ")).collect())
    }

    /// Checks the parts of `kubectl weave` that the tutorial does not use.
    fn check_other_commands(&self) -> Result<()> {
        let refused =
            self.run("echo 'kind: NetworkPolcy' > wrong.yaml; kubectl weave policy check wrong.yaml")?;
        ensure!(refused.code == Some(2) && refused.stderr.starts_with("weave: wrong.yaml: "), "{refused:?}");
        let missing = self.run("kubectl weave status --on node9")?;
        ensure!(missing.code == Some(3) && missing.stderr.contains("node9"), "{missing:?}");
        self.succeed("kubectl weave --on node2 report --bundle bundle.json")?;
        let bundle: Value = serde_json::from_slice(&fs::read(self.folder.join("bundle.json"))?)?;
        ensure!(bundle["nodes"].as_array().map(Vec::len) == Some(3), "{bundle}");

        let kubectl = &self.kubectl;
        let mut command = kubectl.command(&["weave", "ui"]);
        command.stdout(Stdio::piped());
        let mut forward = ChildGuard(kubectl.netns().start(command)?);
        let mut line = String::new();
        BufReader::new(forward.0.stdout.take().context("no output")?).read_line(&mut line)?;
        let url =
            line.split(' ').find(|word| word.starts_with("http://")).context("no address is printed")?;
        let page = self.succeed(&format!("curl -fsS -m {} {url}", deadline().as_secs()))?;
        ensure!(page.contains("</html>"), "{page}");
        Ok(())
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
