//! Checks that the addresses of pods and of Services differ. Otherwise one of them would be unreachable.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::Api;
use kube::api::ListParams;
use tokio::time::sleep;
use weave_policy::v1::Service;
use weave_proto::Cidr;
use weave_reporting::notes::ProblemKind;
use weave_settings::table::{IPV6_PREFIX, RANGE};

use super::Cluster;
use super::api::{self, ApiBackoff, ApiError, ApiErrorKind};
use super::context::AgentContext;

/// How often an overlap is checked again. The operator may delete the ServiceCIDR.
const OVERLAP_INTERVAL: Duration = Duration::from_secs(30);

impl Cluster {
    /// Returns why one of these ranges for pods cannot be used. `None` if they contain no Service.
    pub(super) async fn find_service_overlap(&self, ranges: &[Cidr]) -> Result<Option<String>, ApiError> {
        let services: Api<Service> = Api::namespaced(self.client.clone(), "default");
        let api_server = api::request("read the Service kubernetes", services.get_opt("kubernetes")).await?;
        let cidrs: Api<ServiceCIDR> = Api::all(self.client.clone());
        let cidrs = match api::request("list the ServiceCIDRs", cidrs.list(&ListParams::default())).await {
            Ok(list) => list.items,
            // Clusters before 1.33 do not have this kind of object.
            Err(error) if error.kind == ApiErrorKind::NotFound => Vec::new(),
            Err(error) if error.kind == ApiErrorKind::Forbidden => {
                tracing::debug!(%error, "checking only the Service kubernetes for an overlap");
                Vec::new()
            }
            Err(error) => return Err(error),
        };
        Ok(ranges.iter().find_map(|&range| overlap(range, api_server.as_ref(), &cidrs)))
    }

    /// Withholds IPv6 from new pods, and warns, until the IPv6 range contains no Services. Running pods keep
    /// their addresses.
    ///
    /// `join` makes the same check, but an agent that has joined earlier skips it, even if its IPv6 prefix is
    /// new.
    pub(super) async fn check_ipv6_range(&self, context: &AgentContext) {
        let mut status = context.status.clone();
        let has_range = status.wait_for(|status| status.node.ipv6_range.is_some());
        let range = has_range.await.ok().and_then(|status| status.node.ipv6_range);
        // The wait ends without a range only if the agent stops.
        let Some(range) = range else { return };
        let mut backoff = ApiBackoff::default();
        loop {
            match self.find_service_overlap(&[range]).await {
                Ok(None) => {
                    context.ipv6_overlaps_services.send_replace(false);
                    context.notes.set(ProblemKind::Ipv6Services, None);
                    return;
                }
                Ok(Some(overlap)) => {
                    context.ipv6_overlaps_services.send_replace(true);
                    let warning = format!("new pods get no IPv6 address, because {overlap}");
                    context.notes.set(ProblemKind::Ipv6Services, Some(warning));
                    sleep(OVERLAP_INTERVAL).await;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot compare the IPv6 range with the Services");
                    sleep(error.retry_delay(&mut backoff)).await;
                }
            }
        }
    }
}

/// Returns why the range for pods cannot be used, with the remedy. `None` if it contains no Service.
/// `api_server` is the Service `kubernetes`.
fn overlap(range: Cidr, api_server: Option<&Service>, cidrs: &[ServiceCIDR]) -> Option<String> {
    let setting = if range.first().is_ipv4() { &RANGE } else { &IPV6_PREFIX };
    let remedy = format!(
        "choose one outside of the API server's --service-cluster-ip-range, and {}",
        setting.advice_for_this_node("CIDR")
    );

    let texts = cidrs.iter().filter_map(|found| found.spec.as_ref()?.cidrs.as_ref()).flatten();
    let mut service_ranges = texts.filter_map(|text| text.parse::<Cidr>().ok());
    if let Some(services) = service_ranges.find(|services| services.overlaps(range)) {
        return Some(format!(
            "the range {range} overlaps with the addresses of Services, {services}: {remedy}"
        ));
    }

    let spec = api_server?.spec.as_ref()?;
    let texts = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    let inside =
        texts.filter_map(|text| text.parse::<IpAddr>().ok()).find(|address| range.contains(*address))?;
    Some(format!("the range {range} contains {inside}, the address of the Service `kubernetes`: {remedy}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(address: &str) -> Service {
        serde_json::from_value(json!({ "spec": { "clusterIP": address, "clusterIPs": [address] } })).unwrap()
    }

    fn cidr(texts: &[&str]) -> ServiceCIDR {
        serde_json::from_value(json!({ "spec": { "cidrs": texts } })).unwrap()
    }

    #[test]
    fn range_without_services_is_accepted() {
        let range = "10.32.0.0/12".parse().unwrap();
        assert_eq!(
            overlap(range, Some(&service("10.96.0.1")), &[cidr(&["10.96.0.0/16", "fd00::/108"])]),
            None
        );
        assert_eq!(overlap(range, None, &[]), None);
        assert_eq!(overlap(range, Some(&service("None")), &[cidr(&["nonsense"])]), None);
    }

    #[test]
    fn range_that_contains_a_service_is_refused() {
        let range = "10.96.0.0/12".parse().unwrap();
        let found = overlap(range, Some(&service("10.96.0.1")), &[]).unwrap();
        assert!(found.contains("10.96.0.1") && found.contains("IPALLOC_RANGE"), "{found}");
        for services in ["10.100.0.0/16", "10.0.0.0/8"] {
            assert!(overlap(range, None, &[cidr(&["fd00::/108", services])]).unwrap().contains(services));
        }
        let found = overlap("fd00::a20:0/108".parse().unwrap(), None, &[cidr(&["fd00::/64"])]).unwrap();
        assert!(found.contains("fd00::/64") && found.contains("WEAVE_IPV6_PREFIX"), "{found}");
    }
}
