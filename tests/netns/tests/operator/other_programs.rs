//! The status names settings of kube-proxy and of an old network that would cut pods off or end their encryption.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::api_server::ApiServer;
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

const TIMEOUT: Duration = Duration::from_secs(60);

fn launch(api: &ApiServer, host: &Host, flags: &[&str]) -> Result<()> {
    let options = AgentOptions { flags: api.add_node(host)?, ..AgentOptions::default() };
    host.launch(&options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u").flags(flags))?;
    host.wait_ready()
}

fn listen(host: &Host, port: u16) -> Result<TcpListener> {
    let listener = host.ns()?.enter(|| TcpListener::bind((Ipv4Addr::LOCALHOST, port)))??;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Answers a request for `path`, if one is waiting.
fn respond(listener: &TcpListener, path: &str, body: &str) -> Result<()> {
    let Ok((mut stream, _)) = listener.accept() else { return Ok(()) };
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let request: String = lines.take_while(|line| !line.is_empty()).collect();
    ensure!(request.starts_with(&format!("GET {path} ")), "{request}");
    Ok(write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())?)
}

fn ensure_shown(host: &Host, command: &str, text: &str) -> Result<()> {
    let shown = host.try_weave(&[command])?.output();
    ensure!(shown.contains(text), "{shown}");
    Ok(())
}

#[test]
fn status_names_a_kube_proxy_that_breaks_policies() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        let metadata = json!({ "namespace": "lab", "name": "closed" });
        api.put("networkpolicies", json!({ "metadata": metadata, "spec": { "podSelector": {} } }));
        let proxy = listen(&host, 10249)?;
        launch(&api, &host, &[])?;
        eventually(TIMEOUT, "the status warns", || {
            respond(&proxy, "/configz", r#"{"iptables": {"masqueradeAll": true}}"#)?;
            ensure_shown(&host, "status", "remove masqueradeAll")
        })
    });
}
