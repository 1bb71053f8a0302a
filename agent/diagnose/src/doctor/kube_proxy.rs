//! The check of `weave doctor` for settings of kube-proxy that do not suit weave. kube-proxy serves them as
//! JSON (`/configz`).
//!
//! The agent also reports the settings that hide the addresses of pods.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use weave_node::policy::{IPVS_PROBLEM, PolicyHandle};
use weave_proto::Cidr;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_status::StatusReceiver;

use super::{Finding, Node, Severity, or_ok};

const CHECK: &str = "kube-proxy";
/// The default port of kube-proxy's metrics and configuration.
const PORT: u16 = 10249;
/// Time limit for the answer, which kube-proxy has in memory.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The longest answer in bytes: some hundred times the usual length.
const MAX_ANSWER: u64 = 1 << 20;
/// How often the agent reads the configuration. kube-proxy restarts with another one without notice.
const WATCH_INTERVAL: Duration = Duration::from_secs(15);

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let mut ranges = node.ranges();
    if ranges.is_empty() {
        return vec![Finding::skipped(CHECK, "the agent has no pod CIDR yet")];
    }
    if node.agent.status().is_some_and(|status| status.node.ipv6_only) {
        ranges.retain(|range| range.first().is_ipv6());
    }
    match request_blocking((Ipv4Addr::LOCALHOST, PORT).into()) {
        Ok(configuration) => judge(&configuration, &ranges),
        Err(error) => {
            let text = format!("its configuration cannot be read on 127.0.0.1:{PORT} ({error})");
            vec![Finding::skipped(CHECK, text)]
        }
    }
}

/// Keeps the problems correct that kube-proxy causes. `range` has the IPv4 addresses of pods. Never returns.
pub async fn watch(policies: PolicyHandle, range: Cidr, status: StatusReceiver, notes: Notes) {
    loop {
        // Many clusters have no kube-proxy. An empty configuration causes no problem, and clears earlier
        // ones.
        let configuration = running_configuration().await.unwrap_or_default();
        let ipv4 = if status.borrow().node.ipv6_only { None } else { Some(range) };
        let ipv6 = status.borrow().node.ipv6_range;
        let pod_cidrs: Vec<Cidr> = ipv4.into_iter().chain(ipv6).collect();
        let error = pod_cidrs.into_iter().find_map(|range| pod_cidr_error(&configuration, range));
        notes.set(ProblemKind::HiddenClients, error);

        // The operator may have chosen the other settings, and they do little harm without policies.
        let has_policies = policies.status().is_some_and(|status| status.policies > 0);
        let warning = if has_policies { policy_warning(&configuration, range) } else { None };
        notes.set(ProblemKind::KubeProxy, warning);

        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Returns the configuration of this node's kube-proxy. `None` if it does not answer, or if the cluster has
/// none.
pub async fn running_configuration() -> Option<Value> {
    request((Ipv4Addr::LOCALHOST, PORT).into()).await.ok()
}

/// Returns an error if kube-proxy does not recognise the addresses of pods.
fn pod_cidr_error(configuration: &Value, range: Cidr) -> Option<String> {
    if !uses_cluster_cidr(configuration) {
        return None;
    }
    // A wider clusterCIDR, as during a migration, or none at all keeps the addresses.
    let mut cidrs = cluster_cidrs(configuration).into_iter().filter_map(|text| text.parse::<Cidr>().ok());
    let cidr = cidrs.find(|cidr| cidr.first().is_ipv4() == range.first().is_ipv4())?;
    if covers(cidr, range) {
        return None;
    }
    Some(format!(
        "servers behind a Service see a node in place of their client, and network policies would deny it: let \
         kube-proxy's clusterCIDR {cidr} contain {range}, and restart kube-proxy"
    ))
}

/// Returns a warning if another setting makes kube-proxy masquerade connections of pods to Services.
fn policy_warning(configuration: &Value, range: Cidr) -> Option<String> {
    let findings = judge(configuration, &[range]);
    let problem = findings.into_iter().find(|finding| finding.severity == Severity::Problem)?;
    let remedy = problem.remedy?;
    Some(format!(
        "network policies deny allowed connections to Services, because kube-proxy hides the addresses of pods: {remedy}"
    ))
}

/// Like [`request`], for a caller without a runtime.
fn request_blocking(address: SocketAddr) -> Result<Value> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(request(address))
}

/// Requests the configuration from the kube-proxy at this address.
async fn request(address: SocketAddr) -> Result<Value> {
    let exchange = async {
        let (status, body) = weave_http_client::get(TcpStream::connect(address).await?, "/configz").await?;
        ensure!(status.is_success(), "it answers with the status {status}");
        let mut answer = Vec::new();
        body.take(MAX_ANSWER).read_to_end(&mut answer).await?;
        Ok(serde_json::from_slice(&answer)?)
    };
    tokio::time::timeout(TIMEOUT, exchange).await?
}

/// Judges kube-proxy's configuration. The names of its fields and their nesting differ between versions.
pub(super) fn judge(configuration: &Value, ranges: &[Cidr]) -> Vec<Finding> {
    let range = ranges.iter().map(Cidr::to_string).collect::<Vec<_>>().join(",");
    let mut found = Vec::new();
    if masquerades_all(configuration) {
        let text =
            "masqueradeAll hides the addresses of pods from each other, so network policies deny too much";
        found.push(Finding::problem(CHECK, text, "remove masqueradeAll from kube-proxy's configuration"));
    }
    if uses_ipvs(configuration) {
        let text = format!("{IPVS_PROBLEM} of network policies");
        found.push(Finding::warning(CHECK, text, "set its mode to nftables or iptables"));
    }
    if detect_local_mode(configuration) == Some("NodeCIDR") {
        let text = "detectLocalMode is NodeCIDR, but the pods of a node do not have one block of addresses";
        let remedy = format!("set detectLocalMode to ClusterCIDR, and clusterCIDR to {range}");
        found.push(Finding::problem(CHECK, text, remedy));
    }

    let cidrs = cluster_cidrs(configuration);
    let is_listed =
        |range: &Cidr| cidrs.iter().any(|text| text.parse().is_ok_and(|cidr| suits(cidr, *range)));
    if uses_cluster_cidr(configuration) && !ranges.iter().all(is_listed) {
        let shown = if cidrs.is_empty() { "not set".to_owned() } else { cidrs.join(",") };
        let text = format!("clusterCIDR is {shown}, but pods have addresses of {range}");
        found.push(Finding::warning(CHECK, text, format!("set clusterCIDR to {range}")));
    }
    or_ok(found, CHECK, "its settings suit the range of pods")
}

/// Returns whether masqueradeAll is on. Each mode has its own field of that name.
fn masquerades_all(configuration: &Value) -> bool {
    find(configuration, &["masqueradeall"]).iter().any(|value| value.as_bool() == Some(true))
}

fn uses_ipvs(configuration: &Value) -> bool {
    find(configuration, &["mode"]).iter().any(|value| value.as_str() == Some("ipvs"))
}

/// Returns how kube-proxy recognises pods. `None` if the setting is missing or empty.
fn detect_local_mode(configuration: &Value) -> Option<&str> {
    let mode = find(configuration, &["detectlocalmode"]).first()?.as_str()?;
    if mode.is_empty() { None } else { Some(mode) }
}

/// Returns whether kube-proxy recognises pods by clusterCIDR, which is the default.
fn uses_cluster_cidr(configuration: &Value) -> bool {
    matches!(detect_local_mode(configuration), None | Some("ClusterCIDR"))
}

/// Returns the entries of clusterCIDR. Depending on the version, it is a list or a text with commas.
pub fn cluster_cidrs(configuration: &Value) -> Vec<&str> {
    let mut cidrs = Vec::new();
    for field in find(configuration, &["clustercidr", "clustercidrs"]) {
        let items = match field.as_array() {
            Some(items) => items.as_slice(),
            None => std::slice::from_ref(field),
        };
        for text in items.iter().filter_map(Value::as_str) {
            cidrs.extend(text.split(',').map(str::trim).filter(|cidr| !cidr.is_empty()));
        }
    }
    cidrs
}

/// Returns whether a clusterCIDR is right for a range. For IPv6, a larger one is right too, because kubeadm
/// refuses one as small as the range.
fn suits(cidr: Cidr, range: Cidr) -> bool {
    cidr == range || (range.first().is_ipv6() && covers(cidr, range))
}

fn covers(cidr: Cidr, range: Cidr) -> bool {
    cidr.contains(range.first()) && cidr.contains(range.last())
}

/// Returns the values of all fields with one of these names, at any depth. Ignores the case of names.
fn find<'a>(value: &'a Value, names: &[&str]) -> Vec<&'a Value> {
    let Value::Object(fields) = value else { return Vec::new() };
    let mut found = Vec::new();
    for (name, field) in fields {
        if names.contains(&name.to_lowercase().as_str()) {
            found.push(field);
        } else {
            found.extend(find(field, names));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn only_settings_that_hide_pods_cause_a_warning() {
        for (configuration, remedy) in [
            (r#"{"iptables": {"masqueradeAll": true}}"#, Some("remove masqueradeAll")),
            (r#"{"detectLocalMode": "NodeCIDR"}"#, Some("set detectLocalMode")),
            (r#"{"clusterCIDR": "10.244.0.0/16"}"#, Some("contain 10.32.0.0/12")),
            (r#"{"clusterCIDR": "10.244.0.0/16", "detectLocalMode": "BridgeInterface"}"#, None),
            (r#"{"clusterCIDR": "10.32.0.0/11,fd00::/64"}"#, None),
            ("{}", None),
        ] {
            let parsed = serde_json::from_str(configuration).unwrap();
            let range = "10.32.0.0/12".parse().unwrap();
            let found = pod_cidr_error(&parsed, range).or_else(|| policy_warning(&parsed, range));
            assert_eq!(found.is_some(), remedy.is_some(), "{configuration}");
            assert!(found.unwrap_or_default().contains(remedy.unwrap_or_default()), "{configuration}");
        }
    }

    #[test]
    fn json_of_an_error_is_no_configuration() {
        let with_status = |status: &str| {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let (mut stream, _) = listener.accept().unwrap();
                    BufReader::new(&stream).lines().map(Result::unwrap).find(String::is_empty).unwrap();
                    write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 2\r\n\r\n{{}}").unwrap();
                });
                request_blocking(listener.local_addr().unwrap())
            })
        };
        assert_eq!(with_status("200 OK").unwrap(), serde_json::json!({}));
        let error = with_status("403 Forbidden").unwrap_err().to_string();
        assert!(error.contains("403"), "{error}");
    }
}
