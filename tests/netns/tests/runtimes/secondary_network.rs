//! `weave policy why` and `weave trace` agree with the kernel about a pod for which weave is a secondary network.

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::api_server::ApiServer;
use weave_netns::cni::{self, Call};
use weave_netns::probe::{self, PORT, Probe, Server};
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

/// Checks the verdict of `policy why` and the step `policy` of `trace`.
fn ensure_verdict(host: &Host, from: &str, to: &str, is_allowed: bool) -> Result<()> {
    let to = format!("{to}:{PORT}");
    let why = host.try_weave(&["policy", "why", from, &to])?;
    ensure!(why.code == Some(i32::from(!is_allowed)), "on {}: {}", host.name(), why.output());
    ensure!(why.stdout.contains("secondary network of lab/multi"), "on {}: {}", host.name(), why.output());

    let traced = host.try_weave(&["trace", from, &to])?.output();
    let result = if is_allowed { "ok" } else { "FAILED" };
    let has_step = traced.lines().any(|line| line.split_whitespace().take(2).eq([result, "policy"]));
    ensure!(has_step, "on {}: {traced}", host.name());
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn selectors_match_a_secondary_address_only_on_its_node() {
    run_in_lab(|lab| {
        let (api, a, b) = (ApiServer::start(lab)?, lab.host("a")?, lab.host("b")?);
        for host in [&a, &b] {
            let options = AgentOptions::default().secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u");
            host.launch(&AgentOptions { flags: api.add_node(host)?, ..options })?;
            host.wait_ready()?;
        }
        let (near, far) = (api.start_pod(&a, "near")?, api.start_pod(&b, "far")?);
        // The first policy makes the agents list the pods. A list without this pod would end its announcement.
        let mut object = json!({
            "metadata": { "namespace": "lab", "name": "multi", "labels": { "app": "multi" } },
            "spec": { "nodeName": "a", "containers": [] },
        });
        api.put("pods", object.clone());
        let multi_only = json!([{ "podSelector": { "matchLabels": { "app": "multi" } } }]);
        let spec = json!({
            "podSelector": { "matchExpressions": [{ "key": "app", "operator": "NotIn", "values": ["multi"] }] },
            "policyTypes": ["Ingress", "Egress"], "ingress": [{ "from": multi_only }], "egress": [{ "to": multi_only }],
        });
        let policy = json!({ "metadata": { "namespace": "lab", "name": "multi" }, "spec": spec });
        api.put("networkpolicies", policy.clone());

        let (multi, conf) = (a.bare_pod("multi")?, cni::weave_conf("1.0.0", &a));
        let args = Some("IgnoreUnknown=1;K8S_POD_NAMESPACE=lab;K8S_POD_NAME=multi".to_owned());
        let add = Call { interface: "net1", args, ..Call::new(a.shim_program(), "ADD", &multi, &conf) };
        let address = cni::first_address(&add.succeed(&*a.ns()?)?)?;
        let _servers = [near.serve()?, far.serve()?, Server::start(&multi, "multi", PORT)?];

        // Until the kubelet reports the primary address, all nodes know the pod by its node's announcement.
        let remote =
            [Probe::connect(&multi, far.service()), Probe::connect(far.ns(), (address, PORT).into())];
        for probe in &remote {
            eventually("the other node admits the pod", || probe.reply())?;
        }
        object["status"] = json!({ "podIPs": [{ "ip": "192.168.23.2" }] });
        api.put("pods", object);
        for probe in &remote {
            eventually("the other node no longer admits the pod", || probe.ensure_dropped())?;
        }

        // A new first policy makes the node announce its pods again, now after the kubelet's report.
        api.delete("networkpolicies", "multi");
        for probe in &remote {
            eventually("no policy applies", || probe.reply())?;
        }
        api.put("networkpolicies", policy);
        for probe in &remote {
            eventually("the policy applies again", || probe.ensure_dropped())?;
        }
        probe::ask_tcp(&multi, near.service())?;
        probe::ask_tcp(near.ns(), (address, PORT).into())?;

        for host in [&a, &b] {
            for multi in ["lab/multi", &address.to_string()] {
                for (other, is_allowed) in [("lab/near", true), ("lab/far", false)] {
                    ensure_verdict(host, multi, other, is_allowed)?;
                    ensure_verdict(host, other, multi, is_allowed)?;
                }
            }
        }
        Ok(())
    });
}
