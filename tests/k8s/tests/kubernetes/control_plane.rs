//! The control plane without nodes.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_k8s::ControlPlane;
use weave_netns::run_in_lab;

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn api_server_keeps_its_state_after_a_restart() {
    run_in_lab(|lab| {
        let plane = ControlPlane::start(lab, &["node1"])?;
        let kubectl = plane.kubectl()?;
        kubectl
            .apply(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node1"}}).to_string())?;
        kubectl.run(&["create", "serviceaccount", "-n", "kube-system", "test-account"])?;
        plane.stop_api("TERM")?;
        let stopped = kubectl.finish(&["get", "nodes"])?;
        ensure!(
            !stopped.success() && stopped.stderr.contains("refused"),
            "after the API server's end: {stopped:?}"
        );
        plane.start_api()?;
        ensure!(kubectl.list(&["nodes"])?.len() == 1, "the node is gone");
        check_account_token(&plane, lab)
    });
}

fn check_account_token(plane: &ControlPlane, lab: &weave_netns::Lab) -> Result<()> {
    let token = plane.account_token("kube-system", "test-account", None)?;
    let node = lab.host("node1")?;
    let authority = plane.ca_certificate();
    let url = format!("{}/api/v1/nodes", plane.url());
    let header = format!("Authorization: Bearer {token}");
    let arguments =
        ["-s", "--cacert", authority.to_str().context("the path is not text")?, "-H", &header, &url];
    let response = node.ns()?.succeed(weave_netns::command::words("curl", arguments), "")?;
    ensure!(response.contains("\"Forbidden\""), "an account without permissions received {response}");
    Ok(())
}
