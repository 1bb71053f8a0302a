//! Containers are attached and cleaned up although the agent's directories are slow or unreadable.

use std::fs;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weave_netns::wait::until;
use weave_netns::{AgentOptions, run_in_lab};

#[test]
#[ignore = "needs root: make test"]
fn ready_agent_accepts_pods_although_its_socket_was_delayed() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let options = AgentOptions::founder(1, &[]);
        host.launch(&options)?;
        host.wait_ready()?;
        host.stop_agent()?;

        // The agent gives the socket its name by a rename. With -D, the agent remains the lab's child.
        let strace = "strace -D -e trace=/^rename -e inject=/^rename:delay_enter=3s -P";
        let mut wrapper: Vec<_> = strace.split(' ').map(str::to_owned).collect();
        wrapper.push(host.run_dir().join("cni.sock").display().to_string());
        host.launch(&AgentOptions { wrapper, ..options })?;
        host.wait_ready()?;
        host.pod("first").context("the agent is ready, but refuses a pod")?;
        host.stop_agent()?;
        ensure!(host.log().contains("(DELAYED)"), "strace has delayed nothing");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn ended_container_loses_its_name_although_attachments_are_unreadable() {
    run_in_lab(|lab| {
        let host = &lab.mesh(&["a"])?[0];
        // The agent needs the files of attachments to judge an endpoint of Docker whose interface is on the node.
        let call = |name: &str, request: Value| -> anyhow::Result<Value> {
            let socket = host.run_dir().join("docker.sock");
            let line =
                format!("curl -s --unix-socket {} -d {request} http://plugin/{name}", socket.display());
            Ok(serde_json::from_str(&host.ns()?.run(&line)?)?)
        };
        let mac = "02:42:00:00:00:01";
        let request =
            json!({ "PoolID": "weave", "Options": { "com.docker.network.endpoint.macaddress": mac } });
        let interface =
            json!({ "MacAddress": mac, "Address": call("IpamDriver.RequestAddress", request)?["Address"] });
        call("NetworkDriver.CreateEndpoint", json!({ "EndpointID": "01", "Interface": interface }))?;
        let joined = call("NetworkDriver.Join", json!({ "EndpointID": "01" }))?;
        ensure!(joined["InterfaceName"].is_object(), "{joined}");

        let container = host.bare_pod("ending")?;
        let address = host.weave(&["attach", container.name()])?;
        let row = host.weave(&["ps", container.name()])?;
        host.weave(&["dns-add", row.split(' ').next().unwrap_or_default(), "-h", "ending"])?;
        let lookup = || Ok(host.try_weave(&["dns-lookup", "ending"])?.stdout);
        until("the name is known", lookup, |found| *found == address)?;

        // Permissions do not stop root, but a file in the directory's place does.
        let records = host.data_dir().join("cni/records");
        fs::rename(&records, records.with_extension("moved"))?;
        fs::write(&records, "")?;
        drop(container);
        until("the name is gone", lookup, String::is_empty).map(drop)
    });
}
