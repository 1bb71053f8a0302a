//! Converts Kubernetes' Pods, Nodes and NetworkPolicies to the types of [`crate::model`].
//!
//! An invalid field does not reject its policy. It is reported as a `Problem`, and the policy allows less instead. Functions
//! named `v1_*` convert the parts of a NetworkPolicy, whose API version is `networking.k8s.io/v1`.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::annotation::{DOMAINS_ANNOTATION, annotation_error, egress_rules};
use crate::model::{
    Action, IpBlock, NAMESPACE_NAME, NamedPort, Node, Peer, Pod, PodSelector, Policy, PortMatch, Rule, Tier,
    WorkloadRef,
};
use crate::ports::Protocol;
use crate::problem::{FieldError, InField, Problem};
use crate::selector::Selector;
use crate::v1::{self, IntOrString};

/// Annotation of a static pod's object, with the UID of the pod that the kubelet runs. The object's own UID differs.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

impl From<&v1::Pod> for Pod {
    fn from(pod: &v1::Pod) -> Self {
        let metadata = &pod.metadata;
        let name = metadata.name.clone().unwrap_or_default();
        let owner = metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let workload = match owner {
            Some(owner) if owner.kind.is_empty() => WorkloadRef::new(&owner.name, "Pod"),
            Some(owner) => WorkloadRef::new(&owner.name, &owner.kind),
            None => WorkloadRef::new(&name, "Pod"),
        };
        let (spec, status) = (pod.spec.as_ref(), pod.status.as_ref());
        let listed = status.and_then(|status| status.pod_ips.as_ref()).into_iter().flatten();
        let mut addresses: Vec<IpAddr> = listed.filter_map(|address| address.ip.parse().ok()).collect();
        let primary = status.and_then(|status| status.pod_ip.as_deref()?.parse().ok());
        addresses.extend(primary.filter(|primary| !addresses.contains(primary)));
        let mirrored =
            metadata.annotations.as_ref().and_then(|annotations| annotations.get(MIRROR_ANNOTATION));
        Self {
            namespace: metadata.namespace.as_deref().unwrap_or("default").into(),
            name: name.into(),
            workload,
            labels: metadata.labels.iter().flatten().collect(),
            addresses: addresses.into(),
            ports: spec.map(named_ports).unwrap_or_default().into(),
            node: spec.and_then(|spec| spec.node_name.as_deref()).unwrap_or_default().into(),
            host_network: spec.is_some_and(|spec| spec.host_network == Some(true)),
            finished: status
                .is_some_and(|status| matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))),
            uid: mirrored.or(metadata.uid.as_ref()).map(|uid| uid.as_str().into()).unwrap_or_default(),
            created: metadata
                .creation_timestamp
                .as_ref()
                .and_then(|time| time.0.as_second().try_into().ok())
                .unwrap_or(0),
            terminating: metadata.deletion_timestamp.is_some(),
        }
    }
}

/// Returns the named ports of all containers that run as long as the pod.
fn named_ports(spec: &v1::PodSpec) -> Vec<NamedPort> {
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars = sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    let named = ports.filter_map(|port| {
        let protocol = Protocol::from_name(port.protocol.as_deref().unwrap_or("TCP"))?;
        Some(NamedPort { name: port.name.clone()?, protocol, number: port.container_port.try_into().ok()? })
    });
    named.collect()
}

/// Annotation with a Node's address in the pod network, which is missing in its status.
pub const OVERLAY_ANNOTATION: &str = "weave-net/address";

impl From<&v1::Node> for Node {
    fn from(node: &v1::Node) -> Self {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let addresses = addresses.map(|address| &address.address);
        let overlay = node.metadata.annotations.iter().filter_map(|them| them.get(OVERLAY_ANNOTATION));
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            nickname: None,
            labels: node.metadata.labels.iter().flatten().collect(),
            addresses: addresses.chain(overlay).filter_map(|address| address.parse().ok()).collect(),
        }
    }
}

impl Policy {
    /// Makes a policy of a NetworkPolicy. A rule that has a problem matches nothing. If the pod selector has one, the policy
    /// isolates all pods of its namespace.
    pub fn from_network_policy(object: &NetworkPolicy) -> (Self, Vec<Problem>) {
        let metadata = &object.metadata;
        let namespace = metadata.namespace.clone().unwrap_or_else(|| "default".to_owned());
        let own = Selector::from_label(NAMESPACE_NAME, &namespace);
        let empty = NetworkPolicySpec::default();
        let spec = object.spec.as_ref().unwrap_or(&empty);
        let mut errors = Vec::new();
        let mut rule_or_nothing = |rule: Result<Rule, FieldError>| {
            rule.unwrap_or_else(|error| {
                errors.push(error);
                accept(Some(Vec::new()), None)
            })
        };
        let ingress = spec.ingress.iter().flatten().enumerate().map(|(index, rule)| {
            rule_or_nothing(v1_rule(&own, "from", &rule.from, &rule.ports).in_item("spec.ingress", index))
        });
        let ingress = ingress.collect();
        let egress = spec.egress.iter().flatten().enumerate().map(|(index, rule)| {
            rule_or_nothing(v1_rule(&own, "to", &rule.to, &rule.ports).in_item("spec.egress", index))
        });
        let egress = egress.collect();
        let (has_ingress, has_egress) = directions(spec).unwrap_or_else(|error| {
            errors.push(error);
            (true, true)
        });
        let mut policy = Self {
            namespace,
            name: metadata.name.clone().unwrap_or_default(),
            tier: Tier::NetworkPolicy,
            subject: PodSelector { namespaces: own, pods: Selector::default() },
            ingress: has_ingress.then_some(ingress),
            egress: has_egress.then_some(egress),
        };
        if let Some(annotation) = metadata.annotations.as_ref().and_then(|all| all.get(DOMAINS_ANNOTATION)) {
            errors.extend(policy.allow_domains(annotation));
        }
        match select(&spec.pod_selector, "spec.podSelector") {
            Ok(pods) => policy.subject.pods = pods.unwrap_or_default(),
            Err(error) => {
                errors.push(error);
                (policy.ingress, policy.egress) = (Some(Vec::new()), Some(Vec::new()));
            }
        }
        let problems = errors.into_iter().map(|error| error.into_problem(&policy)).collect();
        (policy, problems)
    }

    /// Appends the egress rules of the annotation with domain names, and returns its errors. The policy isolates egress even if
    /// its types do not say so, because a list of allowed names is meant to forbid the others.
    fn allow_domains(&mut self, annotation: &str) -> Vec<FieldError> {
        let (rules, mut errors) = egress_rules(annotation);
        if self.egress.is_none() {
            errors.push(annotation_error("needs Egress in spec.policyTypes".to_owned()));
        }
        self.egress.get_or_insert_default().extend(rules);
        errors
    }
}

fn accept(peers: Option<Vec<Peer>>, ports: Option<Vec<PortMatch>>) -> Rule {
    Rule { name: String::new(), action: Action::Accept, peers, ports }
}

/// Returns whether the policy applies to ingress and to egress.
fn directions(spec: &NetworkPolicySpec) -> Result<(bool, bool), FieldError> {
    let Some(types) = spec.policy_types.as_ref().filter(|types| !types.is_empty()) else {
        return Ok((true, spec.egress.as_ref().is_some_and(|rules| !rules.is_empty())));
    };
    let (mut ingress, mut egress) = (false, false);
    for (index, name) in types.iter().enumerate() {
        match name.as_str() {
            "Ingress" => ingress = true,
            "Egress" => egress = true,
            _ => {
                return Err(FieldError::new(format!("unknown type {name:?}")))
                    .in_item("spec.policyTypes", index);
            }
        }
    }
    Ok((ingress, egress))
}

fn v1_rule(
    own_namespace: &Selector,
    peers_field: &str,
    peers: &Option<Vec<NetworkPolicyPeer>>,
    ports: &Option<Vec<NetworkPolicyPort>>,
) -> Result<Rule, FieldError> {
    let peer = |(index, peer)| v1_peer(own_namespace, peer).in_item(peers_field, index);
    let port = |(index, port)| v1_port(port).in_item("ports", index);
    let peers = peers.as_ref().filter(|peers| !peers.is_empty());
    let ports = ports.as_ref().filter(|ports| !ports.is_empty());
    Ok(accept(
        peers.map(|peers| peers.iter().enumerate().map(peer).collect()).transpose()?,
        ports.map(|ports| ports.iter().enumerate().map(port).collect()).transpose()?,
    ))
}

/// Converts the selector in a field. Returns `None` if the field is missing.
pub(crate) fn select(selector: &Option<LabelSelector>, field: &str) -> Result<Option<Selector>, FieldError> {
    selector.as_ref().map(Selector::from_object).transpose().in_field(field)
}

fn v1_peer(own_namespace: &Selector, peer: &NetworkPolicyPeer) -> Result<Peer, FieldError> {
    let namespaces = select(&peer.namespace_selector, "namespaceSelector")?;
    let pods = select(&peer.pod_selector, "podSelector")?;
    match (&peer.ip_block, namespaces, pods) {
        (Some(block), None, None) => Ok(Peer::Block(ip_block(block).in_field("ipBlock")?)),
        (Some(_), _, _) => Err(FieldError::new("ipBlock cannot be combined with a selector")),
        (None, None, None) => Err(FieldError::new("needs an ipBlock or a selector")),
        (None, namespaces, pods) => {
            let peer = Peer::Pods(PodSelector {
                namespaces: namespaces.unwrap_or_else(|| own_namespace.clone()),
                pods: pods.unwrap_or_default(),
            });
            Ok(peer.as_nodes().unwrap_or(peer))
        }
    }
}

fn ip_block(block: &IPBlock) -> Result<IpBlock, FieldError> {
    let cidr = network(&block.cidr).in_field("cidr")?;
    let except = block.except.iter().flatten().enumerate().map(|(index, text)| {
        let part = network(text).in_item("except", index)?;
        if part.prefix() > cidr.prefix() && cidr.contains(part.network()) {
            return Ok(part);
        }
        Err(FieldError::new(format!("is not a part of {cidr}"))).in_item("except", index)
    });
    Ok(IpBlock { cidr, except: except.collect::<Result<_, _>>()? })
}

/// Parses a range of addresses such as `10.0.0.0/8`.
pub(crate) fn network(text: &str) -> Result<IpNetwork, FieldError> {
    let network = text.split_once('/').and_then(|(address, prefix)| parse_network(address, prefix));
    network.ok_or_else(|| FieldError::new(format!("{text:?} is not a range of addresses such as 10.0.0.0/8")))
}

/// Parses a range as Kubernetes does: `010.032.0.0/12` and `::ffff:10.32.0.0/108` both mean `10.32.0.0/12`.
fn parse_network(address: &str, prefix: &str) -> Option<IpNetwork> {
    // Rust's parser of numbers accepts a sign.
    if address.contains('+') || prefix.contains('+') {
        return None;
    }
    let octets: Option<Vec<u8>> = address.split('.').map(|octet| octet.parse().ok()).collect();
    let address = match octets.and_then(|octets| <[u8; 4]>::try_from(octets).ok()) {
        Some(octets) => IpAddr::from(octets),
        None => address.parse().ok()?,
    };
    let network: IpNetwork = format!("{address}/{prefix}").parse().ok()?;
    // A mapped IPv4 address follows a prefix of 96 bits.
    match (address.to_canonical(), network.prefix().checked_sub(96)) {
        (IpAddr::V4(mapped), Some(prefix)) => IpNetwork::new(mapped.into(), prefix).ok(),
        _ => Some(network),
    }
}

fn v1_port(port: &NetworkPolicyPort) -> Result<PortMatch, FieldError> {
    let name = port.protocol.as_deref().unwrap_or("TCP");
    let protocol = Protocol::from_name(name)
        .ok_or_else(|| FieldError::new(format!("{name:?} is not TCP, UDP or SCTP")))
        .in_field("protocol")?;
    match (&port.port, port.end_port) {
        (None, None) => Ok(PortMatch::Numbers { protocol, first: 1, last: u16::MAX }),
        (Some(IntOrString::Int(first)), last) => numbers(protocol, *first, last.unwrap_or(*first)),
        (Some(IntOrString::String(name)), None) => {
            if name.bytes().any(|byte| byte.is_ascii_alphabetic()) {
                Ok(PortMatch::Name { protocol: Some(protocol), name: name.clone() })
            } else {
                Err(FieldError::new(format!("{name:?} is not a port name; write a number without quotes")))
                    .in_field("port")
            }
        }
        (None | Some(IntOrString::String(_)), Some(_)) => {
            Err(FieldError::new("needs a port with a number")).in_field("endPort")
        }
    }
}

/// Returns a range of ports.
pub(crate) fn numbers(protocol: Protocol, first: i32, last: i32) -> Result<PortMatch, FieldError> {
    match (u16::try_from(first), u16::try_from(last)) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => {
            Ok(PortMatch::Numbers { protocol, first, last })
        }
        _ if first == last => Err(FieldError::new(format!("port {first} is not between 1 and 65535"))),
        _ => Err(FieldError::new(format!("{first}-{last} is not a range of ports"))),
    }
}
