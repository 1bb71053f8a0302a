//! What the status of an agent in Kubernetes says while other parts of the cluster are down.

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::api_server::ApiServer;
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

fn launch(api: &ApiServer, host: &Host) -> Result<()> {
    let wrapper = vec!["env".to_owned(), "INSTALLED_BY_HELM=true".to_owned()];
    let options = AgentOptions { flags: api.add_node(host)?, wrapper, ..AgentOptions::default() };
    host.launch(&options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"))?;
    host.wait_ready()
}

#[test]
#[ignore = "needs root: make test"]
fn advice_for_a_lost_node_is_to_delete_its_node() {
    run_in_lab(|lab| {
        let (api, first, second) = (ApiServer::start(lab)?, lab.host("a")?, lab.host("b")?);
        launch(&api, &first)?;
        launch(&api, &second)?;
        second.pod("owner")?;
        second.stop_agent()?;
        eventually("the status names the command", || {
            let problems = first.status(&[])?["problems"].to_string();
            ensure!(problems.contains("will never return with `kubectl delete node`"), "{problems}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn restarted_agent_counts_its_saved_policies_at_once() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        let metadata = json!({ "namespace": "lab", "name": "closed" });
        api.put("networkpolicies", json!({ "metadata": metadata, "spec": { "podSelector": {} } }));
        launch(&api, &host)?;
        let _pod = api.start_pod(&host, "web")?;
        host.stop_agent()?;
        drop(api);

        host.relaunch()?;
        let node = eventually("the agent has applied its state", || {
            let node = host.status(&[])?["node"].take();
            ensure!(node["pods"] == 1 && !node["mtu"].is_null(), "{node}");
            Ok(node)
        })?;
        ensure!(node["policies"]["policies"] == 1 && node["policies"]["pods"] == 1, "{node}");
        Ok(())
    });
}
