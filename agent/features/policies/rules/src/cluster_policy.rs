//! Converts a `ClusterNetworkPolicy` of `policy.networking.k8s.io/v1alpha2` into this crate's `Policy`.
//!
//! The structs mirror the API's JSON. As in that API, the *subject* is the pods to which the policy applies.
//! A *peer* is the other end of a connection, not an agent.
//!
//! A newer version of the API may have fields that this program does not know. They are kept as `unknown`. A
//! rule with such a field fails closed, as the API demands: an Accept rule matches nothing, and any other
//! rule denies everything.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::domain::InvalidDomain;
use crate::fields::{parse_cidr, parse_selector, port_range};
use crate::model::{Action, Direction, IpBlock, Peer, PodSelector, Policy, PortMatch, Rule, Tier};
use crate::ports::Protocol;
use crate::problem::{FieldError, InField, Problem};
use crate::selector::Selector;

/// The largest `priority` that the API allows. Policies with lower numbers decide first.
const MAX_PRIORITY: u16 = 1000;

/// The fields of an object that this program does not know.
type Unknown = BTreeMap<String, Value>;

/// A ClusterNetworkPolicy as the API server stores it.
#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
pub struct ClusterNetworkPolicy {
    /// Its name.
    pub metadata: ObjectMeta,
    spec: Spec,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
struct Spec {
    tier: String,
    priority: i32,
    subject: PeerObject,
    ingress: Option<Vec<RuleObject>>,
    egress: Option<Vec<RuleObject>>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
struct RuleObject {
    name: Option<String>,
    action: String,
    from: Option<Vec<PeerObject>>,
    to: Option<Vec<PeerObject>>,
    protocols: Option<Vec<ProtocolObject>>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
struct PeerObject {
    namespaces: Option<LabelSelector>,
    pods: Option<NamespacedPod>,
    nodes: Option<LabelSelector>,
    networks: Option<Vec<String>>,
    #[serde(rename = "domainNames")]
    domain_names: Option<Vec<String>>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct NamespacedPod {
    namespace_selector: Option<LabelSelector>,
    pod_selector: Option<LabelSelector>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct ProtocolObject {
    tcp: Option<PortObject>,
    udp: Option<PortObject>,
    sctp: Option<PortObject>,
    destination_named_port: Option<String>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct PortObject {
    destination_port: Option<PortNumbers>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
struct PortNumbers {
    number: Option<i32>,
    range: Option<PortRange>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Debug, Clone, PartialEq, Deserialize, Serialize)]
struct PortRange {
    start: i32,
    end: i32,
}

impl Policy {
    /// Makes a policy of a ClusterNetworkPolicy. A rule that has a problem fails closed. If the tier or the
    /// priority has one, or `spec` has an unknown field, the policy denies everything to its pods. If the
    /// subject has a problem, the policy has no pods.
    pub fn from_cluster_network_policy(object: &ClusterNetworkPolicy) -> (Self, Vec<Problem>) {
        let spec = &object.spec;
        let ingress = spec.rules(Direction::Ingress);
        let egress = spec.rules(Direction::Egress);
        let mut errors = ingress.errors;
        errors.extend(egress.errors);

        // This policy denies everything, in the earliest tier, but has no pods. The valid parts of the object
        // replace these values.
        let mut policy = Self {
            namespace: String::new(),
            name: object.metadata.name.clone().unwrap_or_default(),
            tier: Tier::Admin(0),
            subject: PodSelector { namespaces: Selector::nothing(), pods: Selector::default() },
            ingress: Some(vec![deny_all()]),
            egress: Some(vec![deny_all()]),
        };
        let known_fields = refuse_unknown(&spec.unknown).in_field("spec");
        match known_fields.and_then(|()| spec.tier()) {
            Ok(tier) => {
                policy.tier = tier;
                policy.ingress = ingress.rules;
                policy.egress = egress.rules;
            }
            Err(error) => errors.push(error),
        }
        match spec.subject().in_field("spec.subject") {
            Ok(subject) => policy.subject = subject,
            Err(error) => errors.push(error),
        }

        let problems = errors.into_iter().map(|error| error.into_problem(&policy)).collect();
        (policy, problems)
    }

    /// Returns a problem for each rule with `protocols: []`. Such a rule matches nothing, and the API server
    /// refuses it.
    ///
    /// [`Self::from_cluster_network_policy`] accepts it, because agents read stored manifests again at each
    /// start. Those must mean the same in every release.
    pub fn empty_protocol_lists(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (field, rules) in [("spec.ingress", &self.ingress), ("spec.egress", &self.egress)] {
            for (index, rule) in rules.iter().flatten().enumerate() {
                if rule.ports.as_ref().is_some_and(Vec::is_empty) {
                    problems.push(Problem {
                        object: self.to_string(),
                        field: format!("{field}[{index}].protocols"),
                        reason: "is empty, so the rule matches nothing: omit it to match all ports"
                            .to_owned(),
                    });
                }
            }
        }
        problems
    }
}

fn deny_all() -> Rule {
    Rule { name: String::new(), action: Action::Deny, peers: None, ports: None }
}

/// Returns an error if the object has fields that this program does not know.
fn refuse_unknown(unknown: &Unknown) -> Result<(), FieldError> {
    match unknown.keys().next() {
        Some(name) => Err(FieldError::new("unknown field")).in_field(name),
        None => Ok(()),
    }
}

/// The rules of one direction, and the errors of the invalid ones.
#[derive(Default)]
struct ConvertedRules {
    /// `None` if the list is missing or empty.
    rules: Option<Vec<Rule>>,
    errors: Vec<FieldError>,
}

impl Spec {
    /// Converts the rules of a direction. An invalid one fails closed.
    fn rules(&self, direction: Direction) -> ConvertedRules {
        let (field, objects) = match direction {
            Direction::Ingress => ("spec.ingress", self.ingress.as_deref().unwrap_or_default()),
            Direction::Egress => ("spec.egress", self.egress.as_deref().unwrap_or_default()),
        };
        if objects.is_empty() {
            return ConvertedRules::default();
        }

        let mut rules = Vec::with_capacity(objects.len());
        let mut errors = Vec::new();
        for (index, object) in objects.iter().enumerate() {
            match object.to_rule(direction).in_item(field, index) {
                Ok(rule) => rules.push(rule),
                Err(error) => {
                    errors.push(error);
                    rules.push(object.fail_closed());
                }
            }
        }
        ConvertedRules { rules: Some(rules), errors }
    }

    fn subject(&self) -> Result<PodSelector, FieldError> {
        let Some(Peer::Pods(selector)) = self.subject.to_peers()?.pop() else {
            return Err(FieldError::new("must select pods"));
        };
        Ok(selector)
    }

    fn tier(&self) -> Result<Tier, FieldError> {
        let Ok(priority @ 0..=MAX_PRIORITY) = u16::try_from(self.priority) else {
            return Err(FieldError::new(format!("must be between 0 and {MAX_PRIORITY}")))
                .in_field("spec.priority");
        };
        match self.tier.as_str() {
            "Admin" => Ok(Tier::Admin(priority)),
            "Baseline" => Ok(Tier::Baseline(priority)),
            other => {
                Err(FieldError::new(format!("{other:?} is not Admin or Baseline"))).in_field("spec.tier")
            }
        }
    }
}

impl RuleObject {
    fn to_rule(&self, direction: Direction) -> Result<Rule, FieldError> {
        refuse_unknown(&self.unknown)?;
        let action = self.action().in_field("action")?;
        Ok(Rule {
            name: self.name.clone().unwrap_or_default(),
            action,
            peers: Some(self.peers(direction, action)?),
            ports: self.ports()?,
        })
    }

    fn action(&self) -> Result<Action, FieldError> {
        match self.action.as_str() {
            "Accept" => Ok(Action::Accept),
            "Deny" => Ok(Action::Deny),
            "Pass" => Ok(Action::Pass),
            other => Err(FieldError::new(format!("{other:?} is not Accept, Deny or Pass"))),
        }
    }

    fn peers(&self, direction: Direction, action: Action) -> Result<Vec<Peer>, FieldError> {
        let (field, objects) = match direction {
            Direction::Ingress => ("from", &self.from),
            Direction::Egress => ("to", &self.to),
        };

        let mut peers = Vec::new();
        for (index, object) in objects.iter().flatten().enumerate() {
            peers.extend(object.to_peers_of_rule(direction, action).in_item(field, index)?);
        }
        let has_both_lists = self.from.is_some() && self.to.is_some();
        if peers.is_empty() || has_both_lists {
            return Err(FieldError::new("must be the only list of peers, and not empty")).in_field(field);
        }

        // A saved rule has its domain names last. With the same order here, a restart finds the rule
        // unchanged.
        peers.sort_by_key(|peer| matches!(peer, Peer::Domain(_)));
        Ok(peers)
    }

    /// Returns `None` if the rule applies to all ports.
    fn ports(&self) -> Result<Option<Vec<PortMatch>>, FieldError> {
        let Some(protocols) = &self.protocols else { return Ok(None) };
        let mut ports = Vec::new();
        for (index, object) in protocols.iter().enumerate() {
            ports.push(object.to_port().in_item("protocols", index)?);
        }
        Ok(Some(ports))
    }

    /// Returns the replacement for a rule that [`Self::to_rule`] has refused. An unknown action may be a
    /// denial.
    fn fail_closed(&self) -> Rule {
        let name = self.name.clone().unwrap_or_default();
        match self.action() {
            Ok(Action::Accept) => Rule { name, action: Action::Accept, peers: Some(Vec::new()), ports: None },
            Ok(Action::Deny | Action::Pass) | Err(_) => Rule { name, ..deny_all() },
        }
    }
}

impl PeerObject {
    /// Like [`Self::to_peers`], but refuses the kinds of peers that such a rule cannot have.
    fn to_peers_of_rule(&self, direction: Direction, action: Action) -> Result<Vec<Peer>, FieldError> {
        let peers = self.to_peers()?;
        if direction == Direction::Ingress && !matches!(peers[..], [Peer::Pods(_)]) {
            return Err(FieldError::new("must select pods"));
        }
        if self.domain_names.is_some() && action != Action::Accept {
            return Err(FieldError::new("is supported only in Accept rules")).in_field("domainNames");
        }

        // Only a selector can stand for nodes, and it is always the only peer of its object.
        match peers.first().and_then(Peer::as_nodes) {
            Some(nodes) if action == Action::Accept => Ok(vec![nodes]),
            // Another network plugin takes it for an empty namespace. It would skip the Deny or Pass, and so
            // admit more.
            Some(_) => Err(FieldError::new("the namespace of nodes is supported only in Accept rules")),
            None => Ok(peers),
        }
    }

    fn to_peers(&self) -> Result<Vec<Peer>, FieldError> {
        refuse_unknown(&self.unknown)?;
        let Self { namespaces, pods, nodes, networks, domain_names, unknown: _ } = self;
        match (namespaces, pods, nodes, networks, domain_names) {
            (Some(namespaces), None, None, None, None) => {
                let namespaces = Selector::from_object(namespaces).in_field("namespaces")?;
                Ok(vec![Peer::Pods(PodSelector { namespaces, pods: Selector::default() })])
            }
            (None, Some(pods), None, None, None) => Ok(vec![Peer::Pods(pods.to_selector()?)]),
            (None, None, Some(nodes), None, None) => {
                Ok(vec![Peer::Nodes(Selector::from_object(nodes).in_field("nodes")?)])
            }
            (None, None, None, Some(networks), None) => network_peers(networks),
            (None, None, None, None, Some(names)) => domain_peers(names),
            _ => {
                Err(FieldError::new("needs exactly one of namespaces, pods, nodes, networks and domainNames"))
            }
        }
    }
}

fn network_peers(networks: &[String]) -> Result<Vec<Peer>, FieldError> {
    let mut peers = Vec::new();
    for (index, text) in networks.iter().enumerate() {
        let cidr = parse_cidr(text).in_item("networks", index)?;
        peers.push(Peer::Block(IpBlock { cidr, except: Vec::new() }));
    }
    Ok(peers)
}

fn domain_peers(names: &[String]) -> Result<Vec<Peer>, FieldError> {
    let mut peers = Vec::new();
    for (index, text) in names.iter().enumerate() {
        let pattern = text.parse().map_err(|error: InvalidDomain| FieldError::new(error.to_string()));
        peers.push(Peer::Domain(pattern.in_item("domainNames", index)?));
    }
    Ok(peers)
}

impl NamespacedPod {
    fn to_selector(&self) -> Result<PodSelector, FieldError> {
        refuse_unknown(&self.unknown).in_field("pods")?;
        let namespaces = parse_selector(&self.namespace_selector, "pods.namespaceSelector")?;
        let pods = parse_selector(&self.pod_selector, "pods.podSelector")?;
        Ok(PodSelector { namespaces: namespaces.unwrap_or_default(), pods: pods.unwrap_or_default() })
    }
}

impl ProtocolObject {
    fn to_port(&self) -> Result<PortMatch, FieldError> {
        refuse_unknown(&self.unknown)?;
        let (field, protocol, object) = match (&self.tcp, &self.udp, &self.sctp, &self.destination_named_port)
        {
            (Some(object), None, None, None) => ("tcp", Protocol::Tcp, object),
            (None, Some(object), None, None) => ("udp", Protocol::Udp, object),
            (None, None, Some(object), None) => ("sctp", Protocol::Sctp, object),
            (None, None, None, Some(name)) => {
                return Ok(PortMatch::Name { protocol: None, name: name.clone() });
            }
            _ => return Err(FieldError::new("needs exactly one of tcp, udp, sctp and destinationNamedPort")),
        };
        object.to_port(protocol).in_field(field)
    }
}

impl PortObject {
    fn to_port(&self, protocol: Protocol) -> Result<PortMatch, FieldError> {
        refuse_unknown(&self.unknown)?;
        match &self.destination_port {
            Some(port) => port.to_port(protocol).in_field("destinationPort"),
            None => Ok(PortMatch::Numbers { protocol, first: 1, last: u16::MAX }),
        }
    }
}

impl PortNumbers {
    fn to_port(&self, protocol: Protocol) -> Result<PortMatch, FieldError> {
        refuse_unknown(&self.unknown)?;
        match (self.number, &self.range) {
            (Some(number), None) => port_range(protocol, number, number),
            (None, Some(range)) => port_range(protocol, range.start, range.end),
            _ => Err(FieldError::new("needs either number or range")),
        }
    }
}
