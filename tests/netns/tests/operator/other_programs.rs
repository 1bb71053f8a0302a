//! The status names settings of kube-proxy and of an old network that would cut pods off or end their encryption.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::api_server::ApiServer;
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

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
#[ignore = "needs root: make test"]
fn status_names_a_kube_proxy_that_breaks_policies() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        let metadata = json!({ "namespace": "lab", "name": "closed" });
        api.put("networkpolicies", json!({ "metadata": metadata, "spec": { "podSelector": {} } }));
        let proxy = listen(&host, 10249)?;
        launch(&api, &host, &[])?;
        eventually("the status warns", || {
            respond(&proxy, "/configz", r#"{"iptables": {"masqueradeAll": true}}"#)?;
            ensure_shown(&host, "status", "remove masqueradeAll")
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn migration_waits_while_flannel_routes_without_a_tunnel() {
    run_in_lab(|lab| {
        let (api, host, other) = (ApiServer::start(lab)?, lab.host("a")?, lab.host("b")?);
        let node = host.ns()?;
        node.ip(&format!("route add 10.244.1.0/24 via {}", other.address()))?;
        launch(&api, &host, &["--migrate-from=flannel"])?;
        eventually("the route is named", || {
            ensure_shown(&host, "status", "Flannel routes 10.244.1.0/24")?;
            ensure_shown(&host, "migrate", "Wait: Flannel routes 10.244.1.0/24")
        })?;
        ensure!(host.try_weave(&["migrate", "switch", "a"])?.code == Some(1), "the switch is not refused");
        node.ip("link add flannel-wg up type bridge")?;
        node.ip("route replace 10.244.1.0/24 dev flannel-wg")?;
        eventually("only the encryption is named", || {
            ensure_shown(&host, "migrate", "Next, switch a")?;
            ensure_shown(&host, "migrate", "but weave does not")
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn migration_warns_until_weave_encrypts_as_weave_net_does() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        let router = listen(&host, 6784)?;
        let serve = || respond(&router, "/status", "        Service: router\n     Encryption: enabled\n");
        let flags = ["--migrate-from=weave-net=10.48.0.0/12", "--second-names", "--encrypt"];
        launch(&api, &host, &flags[..2])?;
        eventually("the status warns", || {
            serve().and_then(|()| ensure_shown(&host, "status", "but weave does not"))
        })?;
        host.stop_agent()?;
        launch(&api, &host, &flags)?;
        serve()?;
        let shown = host.try_weave(&["migrate"])?;
        ensure!(shown.success() && shown.stderr.is_empty(), "{shown:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn kube_proxy_is_found_on_the_ipv6_loopback() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        launch(&api, &host, &[])?;
        let proxy = host.ns()?.enter(|| TcpListener::bind("[::1]:10249"))??;
        proxy.set_nonblocking(true)?;
        eventually("the status names kube-proxy's pod CIDR", || {
            respond(&proxy, "/configz", r#"{"clusterCIDR": "10.244.0.0/16"}"#)?;
            ensure_shown(&host, "status", "10.244.0.0/16")
        })
    });
}
