//! Finds settings of kube-proxy that do not suit weave: once for `weave doctor`, and repeatedly for the
//! agent's status ([`watch`]).
//!
//! kube-proxy masquerades a connection to a Service unless it recognises the client as a pod. The server and
//! its network policies then see a node in place of the client.

mod configz;
mod settings;

use std::time::Duration;

use serde_json::Value;
use weave_policy_engine::PolicyHandle;
use weave_proto::Cidr;
use weave_proto::local::status::NodeStatus;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_status::StatusReceiver;

use self::configz::{PORT, request_blocking};
use self::settings::{LocalMode, ProxySettings};
use super::{Finding, Node, or_ok};

pub use self::configz::running_configuration;
pub use self::settings::cluster_cidrs;

const CHECK: &str = "kube-proxy";
const MASQUERADE_ALL_REMEDY: &str = "remove masqueradeAll from kube-proxy's configuration";
/// How often the agent reads the configuration. kube-proxy restarts with another one without notice.
pub const WATCH_INTERVAL: Duration = Duration::from_secs(15);
/// The prefix length that agents guess for the pod CIDR if only the Nodes show parts of it. This is the length
/// in k3s, RKE2, kind, k0s and Talos.
pub const GUESSED_PREFIX: u8 = 16;

pub(super) fn check(node: &Node) -> Vec<Finding> {
    if node.ranges().is_empty() {
        return vec![Finding::skipped(CHECK, "the agent has no pod CIDR yet")];
    }
    let ranges = match node.agent.status() {
        Some(status) => pod_cidrs(node.range, &status.node),
        None => vec![node.range],
    };
    match request_blocking(PORT) {
        Ok(configuration) => judge(&configuration, &ranges),
        Err(error) => {
            let text = format!("its configuration cannot be read on localhost:{PORT} ({error})");
            vec![Finding::skipped(CHECK, text)]
        }
    }
}

/// Reports and clears the problems that kube-proxy causes. `range` has the IPv4 addresses of pods. Never
/// returns.
pub async fn watch(policies: PolicyHandle, range: Cidr, status: StatusReceiver, notes: Notes) {
    loop {
        // Many clusters have no kube-proxy. Without its settings no problem is known, so earlier ones end.
        let configuration = running_configuration().await;
        let settings = configuration.as_ref().map(ProxySettings::new);
        let ranges = pod_cidrs(range, &status.borrow().node);
        let has_policies = policies.status().is_some_and(|status| status.policies > 0);

        let error = match &settings {
            Some(settings) => ranges.iter().find_map(|&range| pod_cidr_error(settings, range)),
            None => None,
        };
        notes.set(ProblemKind::HiddenClients, error);

        // `masqueradeAll` and `detectLocalMode` may be deliberate, and do little harm without policies.
        let warning = match &settings {
            Some(settings) if has_policies => policy_warning(settings, &ranges),
            Some(_) | None => None,
        };
        notes.set(ProblemKind::KubeProxy, warning);

        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Returns the pod CIDRs that kube-proxy must know. Empty while an IPv6-only node has no IPv6 range.
fn pod_cidrs(ipv4_range: Cidr, node: &NodeStatus) -> Vec<Cidr> {
    let ipv4 = if node.ipv6_only { None } else { Some(ipv4_range) };
    ipv4.into_iter().chain(node.ipv6_range).collect()
}

/// Returns the text of the problem if kube-proxy's clusterCIDR does not contain the pod CIDR `range`.
fn pod_cidr_error(settings: &ProxySettings<'_>, range: Cidr) -> Option<String> {
    if settings.local_mode != LocalMode::ClusterCidr {
        return None;
    }
    // A wider clusterCIDR, as during a migration, or none at all keeps the addresses.
    let mut cidrs = settings.cluster_cidrs.iter().filter_map(|text| text.parse::<Cidr>().ok());
    let cidr = cidrs.find(|cidr| cidr.first().is_ipv4() == range.first().is_ipv4())?;
    if covers(cidr, range) {
        return None;
    }
    let remedy = wrong_guess_remedy(cidr, range).unwrap_or_else(|| {
        format!("let kube-proxy's clusterCIDR {cidr} contain {range}, and restart kube-proxy")
    });
    Some(format!(
        "servers behind a Service see a node in place of their client, and network policies would deny it: {remedy}"
    ))
}

/// Returns the fix if the pod CIDR `range` looks like too large a guess for kube-proxy's `cidr`. Other networks may
/// use the rest of it, so a wider clusterCIDR would be the wrong fix.
fn wrong_guess_remedy(cidr: Cidr, range: Cidr) -> Option<String> {
    if range.prefix() != GUESSED_PREFIX || cidr == range || !covers(range, cidr) {
        return None;
    }
    Some(format!(
        "the pod CIDR {range} is larger than kube-proxy's clusterCIDR. Unless you have set it, it is a wrong guess \
         that may hide other networks: run `kubectl weave uninstall`, and install weave with the pod CIDR {cidr}"
    ))
}

/// Returns a warning if `masqueradeAll` or `detectLocalMode` hides the addresses of pods from Services.
fn policy_warning(settings: &ProxySettings<'_>, ranges: &[Cidr]) -> Option<String> {
    let remedy = if settings.masquerades_all {
        MASQUERADE_ALL_REMEDY.to_owned()
    } else if settings.local_mode == LocalMode::NodeCidr {
        node_cidr_remedy(ranges)
    } else {
        return None;
    };
    Some(format!(
        "network policies deny allowed connections to Services, because kube-proxy hides the addresses of pods: {remedy}"
    ))
}

fn node_cidr_remedy(ranges: &[Cidr]) -> String {
    let cidrs = if ranges.is_empty() { "the pod CIDR".to_owned() } else { cidr_list(ranges) };
    format!("set detectLocalMode to ClusterCIDR, and clusterCIDR to {cidrs}")
}

fn cidr_list(ranges: &[Cidr]) -> String {
    ranges.iter().map(Cidr::to_string).collect::<Vec<_>>().join(",")
}

/// Returns the findings about a configuration, for pods with addresses in these ranges.
///
/// This warns of any clusterCIDR that does not suit them. [`pod_cidr_error`] reports only one that hides clients.
pub(super) fn judge(configuration: &Value, ranges: &[Cidr]) -> Vec<Finding> {
    let ProxySettings { masquerades_all, local_mode, cluster_cidrs: cidrs } =
        ProxySettings::new(configuration);
    let pod_cidrs = cidr_list(ranges);
    let mut found = Vec::new();
    if masquerades_all {
        let text =
            "masqueradeAll hides the addresses of pods from each other, so network policies deny too much";
        found.push(Finding::problem(CHECK, text, MASQUERADE_ALL_REMEDY));
    }
    if local_mode == LocalMode::NodeCidr {
        let text = "detectLocalMode is NodeCIDR, but the pods of a node do not have one block of addresses";
        let remedy = node_cidr_remedy(ranges);
        found.push(Finding::problem(CHECK, text, remedy));
    }

    let valid: Vec<Cidr> = cidrs.iter().filter_map(|text| text.parse().ok()).collect();
    let suits_all = ranges.iter().all(|&range| valid.iter().any(|&cidr| suits(cidr, range)));
    if local_mode == LocalMode::ClusterCidr && !suits_all {
        let shown = if cidrs.is_empty() { "not set".to_owned() } else { cidrs.join(",") };
        let text = format!("clusterCIDR is {shown}, but pods have addresses of {pod_cidrs}");
        let remedy = ranges
            .iter()
            .find_map(|&range| valid.iter().find_map(|&cidr| wrong_guess_remedy(cidr, range)))
            .unwrap_or_else(|| format!("set clusterCIDR to {pod_cidrs}"));
        found.push(Finding::warning(CHECK, text, remedy));
    }
    or_ok(found, CHECK, "its settings suit the range of pods")
}

/// Returns whether a clusterCIDR is right for a range. For IPv6, a larger one is right too, because kubeadm
/// refuses one as small as the range.
fn suits(cidr: Cidr, range: Cidr) -> bool {
    cidr == range || (range.first().is_ipv6() && covers(cidr, range))
}

fn covers(cidr: Cidr, range: Cidr) -> bool {
    cidr.contains(range.first()) && cidr.contains(range.last())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_the_pod_cidrs_of_the_families_in_use() {
        let node_cidr = serde_json::json!({ "detectLocalMode": "NodeCIDR" });
        for (ipv6_only, ipv6_range, expected) in [
            (false, None, "10.32.0.0/12"),
            (false, Some("fd00::a20:0/108"), "10.32.0.0/12,fd00::a20:0/108"),
            (true, Some("fd00::a20:0/108"), "fd00::a20:0/108"),
            (true, None, "the pod CIDR"),
        ] {
            let ipv6_range = ipv6_range.map(|text| text.parse().unwrap());
            let node = NodeStatus { ipv6_only, ipv6_range, ..NodeStatus::default() };
            let ranges = pod_cidrs("10.32.0.0/12".parse().unwrap(), &node);

            let warning = policy_warning(&ProxySettings::new(&node_cidr), &ranges).unwrap();
            assert!(warning.ends_with(&format!("clusterCIDR to {expected}")), "{warning}");
            assert_eq!(policy_warning(&ProxySettings::new(&serde_json::json!({})), &ranges), None);
        }
    }

    #[test]
    fn advice_never_widens_kube_proxy_to_a_guess() {
        let configuration = serde_json::json!({ "clusterCIDR": "10.42.16.0/20" });
        let range = "10.42.0.0/16".parse().unwrap();
        let of_status = pod_cidr_error(&ProxySettings::new(&configuration), range).unwrap();
        let of_doctor = judge(&configuration, &[range]).remove(0).remedy.unwrap();
        for advice in [of_status, of_doctor] {
            assert!(advice.ends_with("install weave with the pod CIDR 10.42.16.0/20"), "{advice}");
        }
    }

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
            let settings = ProxySettings::new(&parsed);
            let found = pod_cidr_error(&settings, range).or_else(|| policy_warning(&settings, &[range]));
            assert_eq!(found.is_some(), remedy.is_some(), "{configuration}");
            assert!(found.unwrap_or_default().contains(remedy.unwrap_or_default()), "{configuration}");
        }
    }
}
