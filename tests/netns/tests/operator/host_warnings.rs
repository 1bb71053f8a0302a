//! The warnings about a host appear in a locked mesh and in Kubernetes, with and without policies.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_netns::api_server::ApiServer;
use weave_netns::host::UPLINK;
use weave_netns::{AgentOptions, Host, Lab, eventually, run_in_lab};

fn policy() -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": { "namespace": "lab", "name": "closed" },
        "spec": { "podSelector": {} },
    })
}

fn wait_problems(host: &Host, texts: &[&str]) -> Result<()> {
    eventually(&format!("the status of {} has {texts:?}", host.name()), || {
        let problems = host.status(&[])?["problems"].to_string();
        let missing = Vec::from_iter(texts.iter().filter(|text| !problems.contains(**text)));
        ensure!(missing.is_empty(), "{missing:?} are missing in {problems}");
        Ok(())
    })
}

/// Causes several faults of a host that has a pod, and waits for the warning about each.
fn check_warnings(host: &Host, has_policies: bool) -> Result<()> {
    let node = host.ns()?;
    node.nft("flush ruleset")?;
    wait_problems(host, &["has deleted the agent's nftables tables"])?;
    if has_policies {
        wait_problems(host, &["has changed the table weave_policy"])?;
    }

    node.nft("table inet other { chain passing { type filter hook forward priority 0; policy drop; }; }")?;
    node.ip(&format!("route add 10.47.0.0/24 dev {UPLINK}"))?;
    std::fs::create_dir_all(host.cni_conf_dir())?;
    for name in ["05-other.conflist", "10-weave.conflist"].map(|name| host.cni_conf_dir().join(name)) {
        if !name.exists() {
            std::fs::write(name, "{}")?;
        }
    }
    std::fs::rename(host.data_dir(), host.folder().join("moved"))?;
    let data_dir = host.data_dir().display().to_string();
    wait_problems(host, &["inet other passing", "10.47.0.0/24", "05-other.conflist", &data_dir])
}

fn check_locked_mesh(lab: &Lab, policies: &[Value]) -> Result<()> {
    let conf_dir = format!("--cni-conf-dir={}", lab.scratch().join("hub/cni-conf").display());
    let [hub] = lab.locked_mesh(["hub"], &[&conf_dir])?;
    let _pod = hub.pod("db")?;
    for policy in policies {
        let file = hub.folder().join("policy.json");
        std::fs::write(&file, policy.to_string())?;
        hub.weave(&["policy", "apply", "--yes", &file.display().to_string()])?;
    }
    check_warnings(&hub, !policies.is_empty())?;
    // The secret file was in the data directory.
    wait_problems(&hub, &["could not start again"])
}

fn check_kubernetes(lab: &Lab, policies: &[Value]) -> Result<()> {
    let (api, host) = (ApiServer::start(lab)?, lab.host("node")?);
    for policy in policies {
        api.put("networkpolicies", policy.clone());
    }
    let options = AgentOptions { flags: api.add_node(&host)?, ..AgentOptions::default() };
    host.launch(&options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"))?;
    host.wait_ready()?;
    let _pod = api.start_pod(&host, "db")?;
    check_warnings(&host, !policies.is_empty())
}

#[test]
#[ignore = "needs root: make test"]
fn locked_mesh_without_policies_warns_about_the_host() {
    run_in_lab(|lab| check_locked_mesh(lab, &[]));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_locked_mesh_with_policies_warns_about_the_host() {
    run_in_lab(|lab| check_locked_mesh(lab, &[policy()]));
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_cluster_without_policies_warns_about_the_host() {
    run_in_lab(|lab| check_kubernetes(lab, &[]));
}

#[test]
#[ignore = "needs root: make test"]
fn cluster_with_policies_warns_about_the_host() {
    run_in_lab(|lab| check_kubernetes(lab, &[policy()]));
}
