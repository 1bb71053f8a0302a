//! Converts a NetworkPolicy of `networking.k8s.io/v1` into this crate's `Policy`.
//!
//! An invalid field does not reject its policy. It is reported as a `Problem`, and the policy allows less
//! instead.

use k8s_openapi::api::networking::v1::{
    IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};

use crate::annotation::{self, DOMAINS_ANNOTATION, annotation_error};
use crate::fields::{parse_cidr, parse_selector, port_range};
use crate::model::{Action, IpBlock, NAMESPACE_NAME, Peer, PodSelector, Policy, PortMatch, Rule, Tier};
use crate::ports::Protocol;
use crate::problem::{FieldError, InField, Problem};
use crate::selector::Selector;
use crate::v1::IntOrString;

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

        let ingress = ConvertedRules::ingress(spec, &own);
        let egress = ConvertedRules::egress(spec, &own);
        let mut errors = ingress.errors;
        errors.extend(egress.errors);
        let types = match policy_types(spec) {
            Ok(types) => types,
            Err(error) => {
                errors.push(error);
                // Either direction may be meant, so both are isolated.
                PolicyTypes { ingress: true, egress: true }
            }
        };

        let mut policy = Self {
            namespace,
            name: metadata.name.clone().unwrap_or_default(),
            tier: Tier::NetworkPolicy,
            subject: PodSelector { namespaces: own, pods: Selector::default() },
            ingress: types.ingress.then_some(ingress.rules),
            egress: types.egress.then_some(egress.rules),
        };
        if let Some(annotation) = metadata.annotations.as_ref().and_then(|all| all.get(DOMAINS_ANNOTATION)) {
            errors.extend(policy.allow_domains(annotation));
        }
        match parse_selector(&spec.pod_selector, "spec.podSelector") {
            Ok(pods) => policy.subject.pods = pods.unwrap_or_default(),
            Err(error) => {
                errors.push(error);
                // The subject still selects the whole namespace. Without rules, it isolates all these pods.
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
        let (rules, mut errors) = annotation::egress_rules(annotation);
        if self.egress.is_none() {
            errors.push(annotation_error("needs Egress in spec.policyTypes".to_owned()));
        }
        self.egress.get_or_insert_default().extend(rules);
        errors
    }
}

/// The rules of one direction, and the errors of the invalid ones.
#[derive(Default)]
struct ConvertedRules {
    rules: Vec<Rule>,
    errors: Vec<FieldError>,
}

impl ConvertedRules {
    fn ingress(spec: &NetworkPolicySpec, own_namespace: &Selector) -> Self {
        let mut converted = Self::default();
        for (index, object) in spec.ingress.iter().flatten().enumerate() {
            let rule = convert_rule(own_namespace, "from", &object.from, &object.ports);
            converted.push(rule.in_item("spec.ingress", index));
        }
        converted
    }

    fn egress(spec: &NetworkPolicySpec, own_namespace: &Selector) -> Self {
        let mut converted = Self::default();
        for (index, object) in spec.egress.iter().flatten().enumerate() {
            let rule = convert_rule(own_namespace, "to", &object.to, &object.ports);
            converted.push(rule.in_item("spec.egress", index));
        }
        converted
    }

    /// Appends a rule. An invalid one becomes a rule that matches nothing, so later rules keep their indices.
    fn push(&mut self, rule: Result<Rule, FieldError>) {
        match rule {
            Ok(rule) => self.rules.push(rule),
            Err(error) => {
                self.errors.push(error);
                self.rules.push(Rule { peers: Some(Vec::new()), ..accept_all() });
            }
        }
    }
}

fn accept_all() -> Rule {
    Rule { name: String::new(), action: Action::Accept, peers: None, ports: None }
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
    let mut rule = accept_all();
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

fn convert_peer(own_namespace: &Selector, peer: &NetworkPolicyPeer) -> Result<Peer, FieldError> {
    let namespaces = parse_selector(&peer.namespace_selector, "namespaceSelector")?;
    let pods = parse_selector(&peer.pod_selector, "podSelector")?;
    match (&peer.ip_block, namespaces, pods) {
        (Some(block), None, None) => Ok(Peer::Block(ip_block(block).in_field("ipBlock")?)),
        (Some(_), _, _) => Err(FieldError::new("ipBlock cannot be combined with a selector")),
        (None, None, None) => Err(FieldError::new("needs an ipBlock or a selector")),
        (None, namespaces, pods) => {
            let peer = Peer::Pods(PodSelector {
                namespaces: namespaces.unwrap_or_else(|| own_namespace.clone()),
                pods: pods.unwrap_or_default(),
            });
            // The pods of `crate::NODES_NAMESPACE` stand for nodes.
            Ok(peer.as_nodes().unwrap_or(peer))
        }
    }
}

fn ip_block(block: &IPBlock) -> Result<IpBlock, FieldError> {
    let cidr = parse_cidr(&block.cidr).in_field("cidr")?;
    let mut except = Vec::new();
    for (index, text) in block.except.iter().flatten().enumerate() {
        let part = parse_cidr(text).in_item("except", index)?;
        if part.prefix() <= cidr.prefix() || !cidr.contains(part.network()) {
            return Err(FieldError::new(format!("is not a part of {cidr}"))).in_item("except", index);
        }
        except.push(part);
    }
    Ok(IpBlock { cidr, except })
}

fn convert_port(port: &NetworkPolicyPort) -> Result<PortMatch, FieldError> {
    let name = port.protocol.as_deref().unwrap_or("TCP");
    let protocol = Protocol::from_name(name)
        .ok_or_else(|| FieldError::new(format!("{name:?} is not TCP, UDP or SCTP")))
        .in_field("protocol")?;
    match (&port.port, port.end_port) {
        (None, None) => Ok(PortMatch::Numbers { protocol, first: 1, last: u16::MAX }),
        (Some(IntOrString::Int(first)), last) => port_range(protocol, *first, last.unwrap_or(*first)),
        (Some(IntOrString::String(name)), None) => {
            // A port's name has at least one letter (RFC 6335, section 5.1).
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
