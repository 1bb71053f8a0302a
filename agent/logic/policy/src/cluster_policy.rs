//! Converts a `ClusterNetworkPolicy` of `policy.networking.k8s.io/v1alpha2` into this crate's `Policy`.
//!
//! The structs mirror the API's JSON. As in that API, the *subject* is the pods to which the policy applies. A *peer* is the
//! other end of a connection, not an agent.
//!
//! A newer version of the API may have fields that this program does not know. They are kept as `unknown`. A rule with such a
//! field fails closed, as the API demands: an Accept rule matches nothing, and any other rule denies everything.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::domain::InvalidDomain;
use crate::model::{Action, Direction, IpBlock, Peer, PodSelector, Policy, PortMatch, Rule, Tier};
use crate::objects::{network, numbers, select};
use crate::ports::Protocol;
use crate::problem::{FieldError, InField, Problem};
use crate::selector::Selector;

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
    /// Makes a policy of a ClusterNetworkPolicy. A rule that has a problem fails closed. If the tier or the priority has one, the
    /// policy denies everything to its pods. If the subject has one, the policy has no pods.
    pub fn from_cluster_network_policy(object: &ClusterNetworkPolicy) -> (Self, Vec<Problem>) {
        let spec = &object.spec;
        let mut errors = Vec::new();
        let mut rules = |objects: &Option<Vec<RuleObject>>, direction, field| {
            let objects = objects.as_ref().filter(|rules| !rules.is_empty())?;
            let rules = objects.iter().enumerate().map(|(index, object)| {
                object.to_rule(direction).in_item(field, index).unwrap_or_else(|error| {
                    errors.push(error);
                    object.fail_closed()
                })
            });
            Some(rules.collect())
        };
        let mut policy = Self {
            namespace: String::new(),
            name: object.metadata.name.clone().unwrap_or_default(),
            tier: Tier::Admin(0),
            subject: PodSelector { namespaces: Selector::nothing(), pods: Selector::default() },
            ingress: rules(&spec.ingress, Direction::Ingress, "spec.ingress"),
            egress: rules(&spec.egress, Direction::Egress, "spec.egress"),
        };
        match spec.tier() {
            Ok(tier) => policy.tier = tier,
            Err(error) => {
                errors.push(error);
                policy.ingress = Some(vec![deny_all()]);
                policy.egress = Some(vec![deny_all()]);
            }
        }
        match spec.subject.to_peers().in_field("spec.subject").map(|mut peers| peers.pop()) {
            Ok(Some(Peer::Pods(subject))) => policy.subject = subject,
            Ok(_) => errors
                .push(FieldError { path: "spec.subject".to_owned(), reason: "must select pods".to_owned() }),
            Err(error) => errors.push(error),
        }
        let problems = errors.into_iter().map(|error| error.into_problem(&policy)).collect();
        (policy, problems)
    }
}

fn deny_all() -> Rule {
    Rule { name: String::new(), action: Action::Deny, peers: None, ports: None }
}

/// Returns an error if the object has fields that this program does not know.
fn refuse(unknown: &Unknown) -> Result<(), FieldError> {
    match unknown.keys().next() {
        Some(name) => Err(FieldError::new("unknown field")).in_field(name),
        None => Ok(()),
    }
}

impl Spec {
    fn tier(&self) -> Result<Tier, FieldError> {
        refuse(&self.unknown).in_field("spec")?;
        let Ok(priority @ 0..=1000) = u16::try_from(self.priority) else {
            return Err(FieldError::new("must be between 0 and 1000")).in_field("spec.priority");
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
        refuse(&self.unknown)?;
        let action = match self.action.as_str() {
            "Accept" => Action::Accept,
            "Deny" => Action::Deny,
            "Pass" => Action::Pass,
            other => {
                return Err(FieldError::new(format!("{other:?} is not Accept, Deny or Pass")))
                    .in_field("action");
            }
        };
        let (field, objects, other) = match direction {
            Direction::Ingress => ("from", &self.from, &self.to),
            Direction::Egress => ("to", &self.to, &self.from),
        };
        let mut peers = Vec::new();
        for (index, object) in objects.iter().flatten().enumerate() {
            let found = object.to_peers().in_item(field, index)?;
            if direction == Direction::Ingress && !matches!(found[..], [Peer::Pods(_)]) {
                return Err(FieldError::new("must select pods")).in_item(field, index);
            }
            if object.domain_names.is_some() && action != Action::Accept {
                return Err(FieldError::new("is supported only in Accept rules"))
                    .in_field("domainNames")
                    .in_item(field, index);
            }
            match found.first().and_then(Peer::as_nodes) {
                Some(nodes) if action == Action::Accept => peers.push(nodes),
                // Older agents would select nothing, and so admit more.
                Some(_) => {
                    return Err(FieldError::new("the namespace of nodes is supported only in Accept rules"))
                        .in_item(field, index);
                }
                None => peers.extend(found),
            }
        }
        if peers.is_empty() || other.is_some() {
            return Err(FieldError::new("must be the only list of peers, and not empty")).in_field(field);
        }
        // A saved rule has its domain names last. With the same order here, a restart finds the rule unchanged.
        peers.sort_by_key(|peer| matches!(peer, Peer::Domain(_)));
        let ports = self.protocols.iter().flatten().enumerate();
        let ports: Vec<_> = ports
            .map(|(index, object)| object.to_port().in_item("protocols", index))
            .collect::<Result<_, _>>()?;
        Ok(Rule {
            name: self.name.clone().unwrap_or_default(),
            action,
            peers: Some(peers),
            ports: self.protocols.is_some().then_some(ports),
        })
    }

    fn fail_closed(&self) -> Rule {
        let name = self.name.clone().unwrap_or_default();
        match self.action.as_str() {
            "Accept" => Rule { name, action: Action::Accept, peers: Some(Vec::new()), ports: None },
            _ => Rule { name, ..deny_all() },
        }
    }
}

impl PeerObject {
    fn to_peers(&self) -> Result<Vec<Peer>, FieldError> {
        refuse(&self.unknown)?;
        let Self { namespaces, pods, nodes, networks, domain_names, unknown: _ } = self;
        let is_set = [
            namespaces.is_some(),
            pods.is_some(),
            nodes.is_some(),
            networks.is_some(),
            domain_names.is_some(),
        ];
        if is_set.into_iter().filter(|&is_set| is_set).count() != 1 {
            return Err(FieldError::new(
                "needs exactly one of namespaces, pods, nodes, networks and domainNames",
            ));
        }
        if let Some(pods) = pods {
            refuse(&pods.unknown).in_field("pods")?;
            let namespaces = select(&pods.namespace_selector, "pods.namespaceSelector")?.unwrap_or_default();
            let pods = select(&pods.pod_selector, "pods.podSelector")?.unwrap_or_default();
            return Ok(vec![Peer::Pods(PodSelector { namespaces, pods })]);
        }
        if let Some(namespaces) = select(namespaces, "namespaces")? {
            return Ok(vec![Peer::Pods(PodSelector { namespaces, pods: Selector::default() })]);
        }
        if let Some(nodes) = select(nodes, "nodes")? {
            return Ok(vec![Peer::Nodes(nodes)]);
        }
        if let Some(names) = domain_names {
            let patterns = names.iter().enumerate().map(|(index, text)| {
                let pattern = text.parse().map_err(|error: InvalidDomain| FieldError::new(error.to_string()));
                pattern.map(Peer::Domain).in_item("domainNames", index)
            });
            return patterns.collect();
        }
        let blocks = networks.iter().flatten().enumerate().map(|(index, text)| {
            let cidr = network(text).in_item("networks", index)?;
            Ok(Peer::Block(IpBlock { cidr, except: Vec::new() }))
        });
        blocks.collect()
    }
}

impl ProtocolObject {
    fn to_port(&self) -> Result<PortMatch, FieldError> {
        refuse(&self.unknown)?;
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
        refuse(&object.unknown).in_field(field)?;
        let Some(port) = &object.destination_port else { return numbers(protocol, 1, i32::from(u16::MAX)) };
        let ports = match (port.number, &port.range) {
            (Some(number), None) => numbers(protocol, number, number),
            (None, Some(range)) => numbers(protocol, range.start, range.end),
            _ => Err(FieldError::new("needs either number or range")),
        };
        refuse(&port.unknown).and(ports).in_field("destinationPort").in_field(field)
    }
}
