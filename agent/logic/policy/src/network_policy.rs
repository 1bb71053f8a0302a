//! Converts a NetworkPolicy of `networking.k8s.io/v1` into this crate's `Policy`.
//!
//! An invalid field does not reject its policy. It is reported as a `Problem`, and the policy allows less
//! instead.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::annotation::{DOMAINS_ANNOTATION, annotation_error, egress_rules};
use crate::model::{Action, IpBlock, NAMESPACE_NAME, Peer, PodSelector, Policy, PortMatch, Rule, Tier};
use crate::ports::Protocol;
use crate::problem::{FieldError, InField, Problem};
use crate::selector::Selector;
use crate::v1::IntOrString;

/// The length of the prefix `::ffff:0:0/96`, which an IPv4-mapped address has (RFC 4291).
const MAPPED_PREFIX_LEN: u8 = 96;

/// The directions to which a policy applies.
#[derive(Default)]
struct PolicyTypes {
    ingress: bool,
    egress: bool,
}

impl Policy {
    /// Makes a policy of a NetworkPolicy. A rule that has a problem matches nothing. If the pod selector has
    /// one, the policy isolates all pods of its namespace.
    pub fn from_network_policy(object: &NetworkPolicy) -> (Self, Vec<Problem>) {
        let metadata = &object.metadata;
        let namespace = metadata.namespace.clone().unwrap_or_else(|| "default".to_owned());
        let own = Selector::from_label(NAMESPACE_NAME, &namespace);
        let empty = NetworkPolicySpec::default();
        let spec = object.spec.as_ref().unwrap_or(&empty);

        let mut errors = Vec::new();
        let mut ingress = Vec::new();
        for (index, rule) in spec.ingress.iter().flatten().enumerate() {
            let rule = convert_rule(&own, "from", &rule.from, &rule.ports).in_item("spec.ingress", index);
            ingress.push(rule_or_nothing(rule, &mut errors));
        }
        let mut egress = Vec::new();
        for (index, rule) in spec.egress.iter().flatten().enumerate() {
            let rule = convert_rule(&own, "to", &rule.to, &rule.ports).in_item("spec.egress", index);
            egress.push(rule_or_nothing(rule, &mut errors));
        }
        let types = match policy_types(spec) {
            Ok(types) => types,
            Err(error) => {
                errors.push(error);
                PolicyTypes { ingress: true, egress: true }
            }
        };

        let mut policy = Self {
            namespace,
            name: metadata.name.clone().unwrap_or_default(),
            tier: Tier::NetworkPolicy,
            subject: PodSelector { namespaces: own, pods: Selector::default() },
            ingress: types.ingress.then_some(ingress),
            egress: types.egress.then_some(egress),
        };
        if let Some(annotation) = metadata.annotations.as_ref().and_then(|all| all.get(DOMAINS_ANNOTATION)) {
            errors.extend(policy.allow_domains(annotation));
        }
        match select(&spec.pod_selector, "spec.podSelector") {
            Ok(pods) => policy.subject.pods = pods.unwrap_or_default(),
            Err(error) => {
                errors.push(error);
                policy.ingress = Some(Vec::new());
                policy.egress = Some(Vec::new());
            }
        }

        let problems = errors.into_iter().map(|error| error.into_problem(&policy)).collect();
        (policy, problems)
    }

    /// Appends the egress rules of the annotation with domain names, and returns its errors. The policy
    /// isolates egress even if its types do not say so, because a list of allowed names is meant to forbid
    /// the others.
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

/// Returns a valid rule. For an invalid one, adds its error to `errors` and returns a rule that matches
/// nothing.
fn rule_or_nothing(rule: Result<Rule, FieldError>, errors: &mut Vec<FieldError>) -> Rule {
    match rule {
        Ok(rule) => rule,
        Err(error) => {
            errors.push(error);
            accept(Some(Vec::new()), None)
        }
    }
}

/// Reads `spec.policyTypes`, with the default of Kubernetes.
fn policy_types(spec: &NetworkPolicySpec) -> Result<PolicyTypes, FieldError> {
    let names = spec.policy_types.as_deref().unwrap_or_default();
    if names.is_empty() {
        let egress = spec.egress.as_ref().is_some_and(|rules| !rules.is_empty());
        return Ok(PolicyTypes { ingress: true, egress });
    }

    let mut types = PolicyTypes::default();
    for (index, name) in names.iter().enumerate() {
        match name.as_str() {
            "Ingress" => types.ingress = true,
            "Egress" => types.egress = true,
            _ => {
                return Err(FieldError::new(format!("unknown type {name:?}")))
                    .in_item("spec.policyTypes", index);
            }
        }
    }
    Ok(types)
}

fn convert_rule(
    own_namespace: &Selector,
    peers_field: &str,
    peers: &Option<Vec<NetworkPolicyPeer>>,
    ports: &Option<Vec<NetworkPolicyPort>>,
) -> Result<Rule, FieldError> {
    let mut rule = accept(None, None);
    // An empty list matches everything, like a missing one.
    for (index, peer) in peers.iter().flatten().enumerate() {
        let peer = convert_peer(own_namespace, peer).in_item(peers_field, index)?;
        rule.peers.get_or_insert_default().push(peer);
    }
    for (index, port) in ports.iter().flatten().enumerate() {
        let port = convert_port(port).in_item("ports", index)?;
        rule.ports.get_or_insert_default().push(port);
    }
    Ok(rule)
}

/// Converts the selector in a field. Returns `None` if the field is missing.
pub(crate) fn select(selector: &Option<LabelSelector>, field: &str) -> Result<Option<Selector>, FieldError> {
    selector.as_ref().map(Selector::from_object).transpose().in_field(field)
}

fn convert_peer(own_namespace: &Selector, peer: &NetworkPolicyPeer) -> Result<Peer, FieldError> {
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
    let mut except = Vec::new();
    for (index, text) in block.except.iter().flatten().enumerate() {
        let part = network(text).in_item("except", index)?;
        if part.prefix() <= cidr.prefix() || !cidr.contains(part.network()) {
            return Err(FieldError::new(format!("is not a part of {cidr}"))).in_item("except", index);
        }
        except.push(part);
    }
    Ok(IpBlock { cidr, except })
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

    match (address.to_canonical(), network.prefix().checked_sub(MAPPED_PREFIX_LEN)) {
        (IpAddr::V4(mapped), Some(prefix)) => IpNetwork::new(mapped.into(), prefix).ok(),
        _ => Some(network),
    }
}

fn convert_port(port: &NetworkPolicyPort) -> Result<PortMatch, FieldError> {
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
