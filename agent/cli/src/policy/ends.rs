//! Finds the ends of a connection by what the operator has written: an address, a pod, a workload, a Service
//! or a domain name.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weave_policy::v1::{IntOrString, Service, ServicePort};
use weave_policy::{ClusterState, Connection, DomainName, Endpoint, Pod, Protocol, WorkloadRef};
use weave_settings::values::{PortArg, did_you_mean};
use weave_status::answers::policies::Resolved;
use weave_status::containers::{Match, best_matches, match_pod, split_name};

use super::domains::{Judgement, judge};
use super::secondary::SecondaryAddresses;
use crate::error::{CommandError, CommandResult};
use crate::family::Family;
use crate::resolver::{Resolver, ambiguous};

/// The objects from which a question is answered: those in manifests, or those of the agent.
pub(super) struct Objects<'a> {
    pub(super) cluster: &'a ClusterState,
    pub(super) origin: Origin<'a>,
}

/// Where the objects come from, with what only that origin knows.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    Manifests { services: &'a [Service] },
    Agent { resolved: &'a Resolved, resolver: &'a Resolver<'a>, secondary: &'a SecondaryAddresses },
}

impl<'a> Objects<'a> {
    pub(super) fn judge(&self, connection: &Connection<'_>) -> Judgement<'a> {
        match self.origin {
            Origin::Manifests { .. } => judge(self.cluster, &Resolved::new(), connection),
            Origin::Agent { resolved, secondary, .. } => secondary.judge(self.cluster, resolved, connection),
        }
    }

    /// Returns the ends that the source of a question names. An error if there is none.
    pub(super) fn sources(&self, name: &str, port: PortArg) -> CommandResult<Vec<End<'a>>> {
        let found = ends(self.cluster, name, port)?;
        if found.is_empty() { Err(self.no_workload(name)) } else { Ok(found) }
    }

    /// Returns the ends that the destination of a question names. Unlike the source, it may be a Service, or
    /// else `domain`. The list is empty if nothing matches: see [`Self::no_destination`].
    pub(super) fn destinations(
        &self,
        name: &str,
        domain: Option<&'a DomainName>,
        port: PortArg,
    ) -> CommandResult<Vec<End<'a>>> {
        // Only the exact name of a workload wins over that of a Service.
        let is_exact = |pod: &Arc<Pod>| !pod.finished && match_pod(pod, name) == Some(Match::Exact);
        let mut found = pods_of_service(self, name, port);
        if found.is_empty() || self.cluster.pods.values().any(is_exact) {
            found = ends(self.cluster, name, port)?;
        }
        if found.is_empty()
            && let Some(domain) = domain
        {
            let endpoint = Endpoint { names: std::slice::from_ref(domain), ..Endpoint::default() };
            found.push(End { name: domain.to_string(), endpoint, port: port.number });
        }
        Ok(found)
    }

    fn service(&self, name: &str) -> Option<&'a Service> {
        let Origin::Manifests { services } = self.origin else { return None };
        let (namespace, name) = split_name(name);
        let reference = WorkloadRef::from(name);
        let name = if reference.kind() == Some("Service") { reference.name() } else { name };
        services.iter().find(|Service { metadata, .. }| {
            metadata.name.as_deref() == Some(name)
                && metadata.namespace.as_deref().unwrap_or("default") == namespace
        })
    }

    /// Returns the error for an unknown name. It adds the nearest name to `message`, if there is one.
    fn unknown_name_error(&self, message: String, name: &str) -> CommandError {
        let names =
            self.cluster.pods.values().map(|pod| format!("{}/{}", pod.namespace, pod.workload.name()));
        match self.origin {
            Origin::Agent { resolver, .. } => resolver.unknown_name_error(message, name, names),
            Origin::Manifests { .. } => CommandError::usage(message + &did_you_mean(name, names)),
        }
    }

    /// Returns the error for a name that no pod or workload has.
    fn no_workload(&self, name: &str) -> CommandError {
        let message = match self.origin {
            Origin::Manifests { .. } => format!("the manifests have no workload {name:?}"),
            Origin::Agent { .. } if !is_kubernetes(self.cluster) => format!(
                "no container or service of Compose is known as {name:?}; write NAMESPACE/NAME or an address. \
                 `weave status policy` lists the containers of a node"
            ),
            Origin::Agent { .. } => {
                format!("Kubernetes has no pod or workload {name:?}; write NAMESPACE/NAME or an address")
            }
        };
        self.unknown_name_error(message, name)
    }

    /// Returns the error for a destination that does not exist.
    pub(super) fn no_destination(
        &self,
        name: &str,
        PortArg { protocol, number, .. }: PortArg,
    ) -> CommandError {
        let ports = self.service(name).and_then(|service| service.spec.as_ref()?.ports.as_ref());
        if ports.into_iter().flatten().any(|port| is_port(port, protocol, number)) {
            return CommandError::usage(format!(
                "the Service {name:?} leads to no pod of the manifests: if an operator creates its pods, add a Pod with their labels and ports"
            ));
        }

        let message = match self.origin {
            Origin::Manifests { .. } => format!(
                "the manifests have no workload {name:?}, and no Service of that name with port {number}/{protocol}"
            ),
            // Without Kubernetes, there are no Services.
            Origin::Agent { .. } if !is_kubernetes(self.cluster) => return self.no_workload(name),
            Origin::Agent { .. } => {
                let (namespace, short_name) = split_name(name);
                format!(
                    "Kubernetes has no pod or workload {name:?}; write NAMESPACE/NAME or an address. For a Service \
                     of Kubernetes, use the address and port of one of its pods: kubectl -n {namespace} get endpointslices \
                     -l kubernetes.io/service-name={short_name}"
                )
            }
        };
        self.unknown_name_error(message, name)
    }
}

/// One end of a connection.
pub(super) struct End<'a> {
    pub(super) name: String,
    pub(super) endpoint: Endpoint<'a>,
    /// The port to connect to. A Service translates the port that was asked for.
    pub(super) port: u16,
}

impl<'a> End<'a> {
    /// Returns the name for people. Unlike the released JSON, it calls a container as the other commands do.
    pub(super) fn display_name(&self) -> String {
        match self.endpoint.pod {
            Some(pod) if pod.workload.is_of_containers() => pod.object_name().to_string(),
            Some(_) | None => self.name.clone(),
        }
    }

    /// Returns the end with its pod's address of one family. `None` if it has no such address.
    pub(super) fn in_family(&self, family: Family) -> Option<Endpoint<'a>> {
        let of_pod = self.endpoint.pod.into_iter().flat_map(|pod| pod.addresses.iter());
        let address =
            self.endpoint.address.iter().chain(of_pod).find(|&&address| Family::from(address) == family)?;
        Some(Endpoint { address: Some(*address), ..self.endpoint })
    }
}

/// Returns the address with this text, or the pods with this name.
fn ends<'a>(cluster: &'a ClusterState, name: &str, port: PortArg) -> CommandResult<Vec<End<'a>>> {
    if let Ok(address) = name.parse::<IpAddr>() {
        let endpoint = cluster.endpoint(address);
        let name = endpoint.pod.map_or_else(|| name.to_owned(), Pod::to_string);
        return Ok(vec![End { name, endpoint, port: port.number }]);
    }
    let pods = named_pods(cluster, name)?.into_iter();
    Ok(pods.map(|pod| End { name: pod.to_string(), endpoint: pod.into(), port: port.number }).collect())
}

/// Returns the running pods that match a name best. An error if they are in several namespaces.
pub(super) fn named_pods<'a>(cluster: &'a ClusterState, name: &str) -> CommandResult<Vec<&'a Pod>> {
    let running = cluster.pods.values().map(Arc::as_ref).filter(|pod| !pod.finished);
    let pods = best_matches(running, |pod| match_pod(pod, name));
    if let Some(first) = pods.first()
        && pods.iter().any(|pod| pod.namespace != first.namespace)
    {
        let candidates: BTreeSet<_> = pods.iter().map(|pod| pod.object_name().to_string()).collect();
        return Err(CommandError::usage(ambiguous(name, &candidates)));
    }
    Ok(pods)
}

fn is_port(port: &ServicePort, protocol: Protocol, number: u16) -> bool {
    port.port == i32::from(number)
        && Protocol::from_name(port.protocol.as_deref().unwrap_or("TCP")) == Some(protocol)
}

/// Returns the pods behind a Service, with the ports to which it translates `port`.
fn pods_of_service<'a>(objects: &Objects<'a>, name: &str, port: PortArg) -> Vec<End<'a>> {
    let (namespace, _) = split_name(name);
    let Some(spec) = objects.service(name).and_then(|service| service.spec.as_ref()) else {
        return Vec::new();
    };
    let is_asked = |candidate: &&ServicePort| is_port(candidate, port.protocol, port.number);
    let (Some(selector), Some(service_port)) = (&spec.selector, spec.ports.iter().flatten().find(is_asked))
    else {
        return Vec::new();
    };
    // Kubernetes treats a Service's empty selector as a missing one.
    if selector.is_empty() {
        return Vec::new();
    }

    let mut ends = Vec::new();
    for pod in objects.cluster.pods.values().map(Arc::as_ref) {
        let is_selected = &*pod.namespace == namespace
            && !pod.finished
            && selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value.as_str()));
        if is_selected && let Some(number) = target_port(service_port, port, pod) {
            ends.push(End { name: pod.to_string(), endpoint: pod.into(), port: number });
        }
    }
    ends
}

/// Returns the port of `pod` to which a Service translates `port`. `None` if the pod has no such port.
fn target_port(service_port: &ServicePort, port: PortArg, pod: &Pod) -> Option<u16> {
    match &service_port.target_port {
        None => Some(port.number),
        Some(IntOrString::Int(number)) => u16::try_from(*number).ok(),
        Some(IntOrString::String(name)) => {
            let named =
                pod.ports.iter().find(|named| named.name == *name && named.protocol == port.protocol)?;
            Some(named.number)
        }
    }
}

/// Returns whether an agent has these objects from Kubernetes, and not from `--policy-dir`. Only the latter
/// come with the address ranges of containers.
pub(crate) const fn is_kubernetes(cluster: &ClusterState) -> bool {
    cluster.container_ranges.is_none()
}
