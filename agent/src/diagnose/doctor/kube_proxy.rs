//! The check of `weave doctor` for settings of kube-proxy that do not suit weave. kube-proxy serves them as JSON (`/configz`).

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use weave_node::policy::IPVS_PROBLEM;
use weave_proto::Cidr;

use super::{Finding, Node, or_ok};
use crate::http_client;

const CHECK: &str = "kube-proxy";
/// The default port of kube-proxy's metrics and configuration.
const PORT: u16 = 10249;
/// Time limit for the answer, which kube-proxy has in memory.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The longest answer in bytes: some hundred times the usual length.
const MAX_ANSWER: u64 = 1 << 20;

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let mut ranges = node.ranges();
    if node.status.as_ref().is_some_and(|status| status.node.ipv6_only) {
        ranges.retain(|range| range.first().is_ipv6());
    }
    match configuration((Ipv4Addr::LOCALHOST, PORT).into()) {
        Ok(configuration) => judge(&configuration, &ranges),
        Err(error) => {
            let text = format!("its configuration cannot be read on 127.0.0.1:{PORT} ({error})");
            vec![Finding::skipped(CHECK, text)]
        }
    }
}

/// Requests the configuration from the kube-proxy at this address.
fn configuration(address: SocketAddr) -> Result<Value> {
    let exchange = async {
        let (status, body) = http_client::get(TcpStream::connect(address).await?, "/configz").await?;
        ensure!(status.is_success(), "it answers with the status {status}");
        let mut answer = Vec::new();
        body.take(MAX_ANSWER).read_to_end(&mut answer).await?;
        Ok(serde_json::from_slice(&answer)?)
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, exchange).await })?
}

/// Judges kube-proxy's configuration. The names of its fields and their nesting differ between versions.
pub(super) fn judge(configuration: &Value, ranges: &[Cidr]) -> Vec<Finding> {
    let range = ranges.iter().map(Cidr::to_string).collect::<Vec<_>>().join(",");
    let mut found = Vec::new();
    if find(configuration, &["masqueradeall"]).contains(&&Value::Bool(true)) {
        let text =
            "masqueradeAll hides the addresses of pods from each other, so network policies deny too much";
        found.push(Finding::problem(CHECK, text, "remove masqueradeAll from kube-proxy's configuration"));
    }
    if find(configuration, &["mode"]).contains(&&Value::from("ipvs")) {
        let text = format!("{IPVS_PROBLEM} of network policies");
        found.push(Finding::warning(CHECK, text, "set its mode to nftables or iptables"));
    }
    let modes = find(configuration, &["detectlocalmode"]);
    let mode = modes.first().and_then(|mode| mode.as_str()).unwrap_or_default();
    if mode == "NodeCIDR" {
        let text = "detectLocalMode is NodeCIDR, but the pods of a node do not have one block of addresses";
        let remedy = format!("set detectLocalMode to ClusterCIDR, and clusterCIDR to {range}");
        found.push(Finding::problem(CHECK, text, remedy));
    }
    // kube-proxy uses clusterCIDR only in this mode, which is the default.
    let uses_cluster_cidr = ["", "ClusterCIDR"].contains(&mode);
    let cidrs = cluster_cidrs(configuration);
    let is_listed =
        |range: &Cidr| cidrs.iter().any(|text| text.parse().is_ok_and(|cidr| suits(cidr, *range)));
    if uses_cluster_cidr && !ranges.iter().all(is_listed) {
        let shown = if cidrs.is_empty() { "not set".to_owned() } else { cidrs.join(",") };
        let text = format!("clusterCIDR is {shown}, but pods have addresses of {range}");
        found.push(Finding::warning(CHECK, text, format!("set clusterCIDR to {range}")));
    }
    or_ok(found, CHECK, "its settings suit the range of pods")
}

/// Returns the entries of clusterCIDR. Depending on the version, it is a list or a text with commas.
fn cluster_cidrs(configuration: &Value) -> Vec<&str> {
    let texts = find(configuration, &["clustercidr", "clustercidrs"]).into_iter().flat_map(|value| {
        let list = value.as_array().map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
        list.iter().filter_map(Value::as_str)
    });
    texts.flat_map(|text| text.split(',')).map(str::trim).filter(|it| !it.is_empty()).collect()
}

/// Returns whether a clusterCIDR is right for a range. For IPv6, a larger one is right too, because kubeadm refuses one as small
/// as the range.
fn suits(cidr: Cidr, range: Cidr) -> bool {
    cidr == range || (range.first().is_ipv6() && cidr.contains(range.first()) && cidr.contains(range.last()))
}

/// Returns the values of all fields with one of these names, at any depth. Ignores the case of names.
fn find<'a>(value: &'a Value, names: &[&str]) -> Vec<&'a Value> {
    let Value::Object(fields) = value else { return Vec::new() };
    let found = |(name, value): (&'a String, &'a Value)| {
        if names.contains(&name.to_lowercase().as_str()) { vec![value] } else { find(value, names) }
    };
    fields.iter().flat_map(found).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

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
                configuration(listener.local_addr().unwrap())
            })
        };
        assert_eq!(with_status("200 OK").unwrap(), serde_json::json!({}));
        let error = with_status("403 Forbidden").unwrap_err().to_string();
        assert!(error.contains("403"), "{error}");
    }
}
