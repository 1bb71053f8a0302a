//! Reads the pod CIDR from the configurations of kube-proxy and kubeadm.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use serde_json::Value;
use weave_diagnose::doctor::kube_proxy;
use weave_proto::Cidr;

use crate::Cluster;
use crate::api::{self, ApiError, ApiErrorKind};

const KUBE_PROXY_DOCUMENT: ConfigMapDocument = ConfigMapDocument { name: "kube-proxy", key: "config.conf" };
const KUBEADM_DOCUMENT: ConfigMapDocument =
    ConfigMapDocument { name: "kubeadm-config", key: "ClusterConfiguration" };

/// The pod CIDR for IPv4 that one source states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StatedCidr {
    pub(super) source: &'static str,
    pub(super) cidr: Cidr,
}

/// A YAML document under a key of a ConfigMap in kube-system.
#[derive(Clone, Copy)]
struct ConfigMapDocument {
    name: &'static str,
    key: &'static str,
}

impl Cluster {
    /// Returns what kube-proxy and kubeadm state, the most important source first.
    pub(crate) async fn stated_pod_cidrs(&self) -> Result<Vec<StatedCidr>, ApiError> {
        let running = kube_proxy::running_configuration().await;
        let configured = self.read_configuration(KUBE_PROXY_DOCUMENT).await?;
        let kubeadm = self.read_configuration(KUBEADM_DOCUMENT).await?;

        // A cluster need not have any of these sources.
        let sources = [
            ("kube-proxy", running.as_ref().and_then(cidr_of_kube_proxy)),
            ("the ConfigMap kube-proxy", configured.as_ref().and_then(cidr_of_kube_proxy)),
            ("the ConfigMap kubeadm-config", kubeadm.as_ref().and_then(cidr_of_kubeadm)),
        ];
        let mut stated = Vec::new();
        for (source, cidr) in sources {
            if let Some(cidr) = cidr {
                stated.push(StatedCidr { source, cidr });
            }
        }
        Ok(stated)
    }

    /// Reads a document. `None` if the cluster has none, the agent may not read it, or it is invalid. The
    /// other sources then decide.
    async fn read_configuration(&self, document: ConfigMapDocument) -> Result<Option<Value>, ApiError> {
        let ConfigMapDocument { name, key } = document;
        let objects: Api<ConfigMap> = Api::namespaced(self.client.clone(), "kube-system");
        let object = match api::request(&format!("read the ConfigMap {name}"), objects.get_opt(name)).await {
            Ok(object) => object,
            // An older manifest does not grant this right.
            Err(error) if error.kind == ApiErrorKind::Forbidden => None,
            Err(error) => return Err(error),
        };
        let Some(text) = object.and_then(|object| object.data?.remove(key)) else { return Ok(None) };
        match weave_manifests::first_document(&text) {
            Ok(document) => Ok(document),
            Err(error) => {
                tracing::debug!(name, key, %error, "ignoring a ConfigMap without a valid YAML document");
                Ok(None)
            }
        }
    }
}

pub(super) fn cidr_of_kube_proxy(configuration: &Value) -> Option<Cidr> {
    kube_proxy::cluster_cidrs(configuration).into_iter().find_map(parse_ipv4)
}

fn cidr_of_kubeadm(configuration: &Value) -> Option<Cidr> {
    configuration["networking"]["podSubnet"].as_str()?.split(',').find_map(parse_ipv4)
}

/// Parses a CIDR as Kubernetes does, which ignores the bits behind the prefix.
pub(super) fn parse_ipv4(text: &str) -> Option<Cidr> {
    let (address, prefix) = text.trim().split_once('/')?;
    Cidr::containing(IpAddr::V4(address.parse().ok()?), prefix.parse().ok()?)
}
