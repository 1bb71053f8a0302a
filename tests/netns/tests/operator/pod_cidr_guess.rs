//! Which pod CIDR a new mesh takes if the agent starts before kube-proxy, and only the Nodes show parts of it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::api_server::ApiServer;
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

const GUESS_WARNING: &str = "10.42.0.0/16 is a guess";

/// Starts an agent whose Node has the part 10.42.16.0/24.
fn launch(api: &ApiServer, host: &Host) -> Result<()> {
    let options = AgentOptions { flags: api.add_node(host)?, ..AgentOptions::default() };
    let status = json!({ "addresses": [{ "type": "InternalIP", "address": host.address() }] });
    let spec = json!({ "podCIDRs": ["10.42.16.0/24"] });
    api.put("nodes", json!({ "metadata": { "name": host.name() }, "spec": spec, "status": status }));
    host.launch(&options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"))
}

fn problems(host: &Host) -> Result<String> {
    Ok(host.status(&[])?["problems"].to_string())
}

fn wait_for_problem(host: &Host, text: &str) -> Result<()> {
    eventually(&format!("the status says {text:?}"), || {
        let problems = problems(host)?;
        ensure!(problems.contains(text), "{problems}");
        Ok(())
    })
}

/// Answers as a kube-proxy with the pod CIDR 10.42.16.0/20 until `check` passes.
fn serve_kube_proxy_until(host: &Host, what: &str, check: impl Fn() -> Result<()>) -> Result<()> {
    let listener = host.ns()?.enter(|| TcpListener::bind("127.0.0.1:10249"))??;
    listener.set_nonblocking(true)?;
    let body = r#"{"clusterCIDR": "10.42.16.0/20"}"#;
    eventually(what, || {
        while let Ok((mut stream, _)) = listener.accept() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
        }
        check()
    })
}

#[test]
#[ignore = "needs root: make test"]
fn late_kube_proxy_decides_the_pod_cidr() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        launch(&api, &host)?;
        host.wait_not_ready("waiting briefly for kube-proxy")?;
        serve_kube_proxy_until(&host, "the agent has kube-proxy's pod CIDR", || {
            let status = host.status(&[])?;
            ensure!(status["ipam"]["range"] == "10.42.16.0/20", "{}", status["ipam"]);
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn guess_is_reported_until_kube_proxy_answers() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        launch(&api, &host)?;
        wait_for_problem(&host, GUESS_WARNING)?;
        host.stop_agent()?;
        host.relaunch()?;
        wait_for_problem(&host, GUESS_WARNING)?;
        serve_kube_proxy_until(&host, "the status reports a wrong guess", || {
            let problems = problems(&host)?;
            ensure!(problems.contains("install weave with the pod CIDR 10.42.16.0/20"), "{problems}");
            ensure!(!problems.contains(GUESS_WARNING), "{problems}");
            Ok(())
        })
    });
}
