//! Finds rules that deny an IPv4 network, and that pods bypass by IPv6.
//!
//! A network in a policy applies only to its own family. Its *twin* has the same hosts in IPv6. The twin is
//! known only for all addresses, and for those of pods. Other networks may have no IPv6, so they cause no
//! warning.

use weave_policy::{Action, ClusterState, Peer, PodSelector, Policy, Rule};
use weave_proto::{Cidr, Ipv6Range};

/// Returns a warning about the first denied network whose twin no rule names. `range` has the IPv6 addresses
/// of pods.
pub(super) fn warning(cluster: &ClusterState, range: Ipv6Range) -> Option<String> {
    let rules = cluster_egress_rules(cluster);
    for denial in rules.iter().filter(|egress| egress.rule.action == Action::Deny) {
        for network in networks(denial.rule) {
            let Some(twin) = twin(network, range) else { continue };
            if rules.iter().any(|other| decides(other, denial, twin)) {
                continue;
            }
            let policy = denial.policy;
            return Some(format!(
                "{policy} denies {network}, but pods reach the same hosts by IPv6: add \"{twin}\" to the \
                 networks of that rule"
            ));
        }
    }
    None
}

/// An egress rule, and the policy that has it.
struct EgressRule<'a> {
    policy: &'a Policy,
    rule: &'a Rule,
}

/// Returns the egress rules of ClusterNetworkPolicies. No other policy denies.
fn cluster_egress_rules(cluster: &ClusterState) -> Vec<EgressRule<'_>> {
    let mut rules = Vec::new();
    // These policies have no namespace, so they sort first.
    for policy in cluster.policies.values().take_while(|policy| policy.namespace.is_empty()) {
        let Some(egress) = &policy.egress else { continue };
        rules.extend(egress.iter().map(|rule| EgressRule { policy, rule }));
    }
    rules
}

/// Returns whether a rule decides on `twin` for the pods and ports of `denial`. With Accept or Pass, the
/// operator wants the gap.
fn decides(other: &EgressRule<'_>, denial: &EgressRule<'_>, twin: Cidr) -> bool {
    let subject = &other.policy.subject;
    // The default selector matches all pods, and a rule without ports matches all ports.
    let covers_pods = *subject == denial.policy.subject || *subject == PodSelector::default();
    let covers_ports = other.rule.ports.is_none() || other.rule.ports == denial.rule.ports;
    covers_pods
        && covers_ports
        && networks(other.rule).any(|network| network.contains(twin.first()) && network.contains(twin.last()))
}

fn networks(rule: &Rule) -> impl Iterator<Item = Cidr> {
    rule.peers.iter().flatten().filter_map(|peer| {
        let Peer::Block(block) = peer else { return None };
        Cidr::containing(block.cidr.ip(), block.cidr.prefix())
    })
}

/// Returns the IPv6 network with the same hosts as an IPv4 network. `None` if it is unknown.
fn twin(network: Cidr, range: Ipv6Range) -> Option<Cidr> {
    if network.first().is_ipv6() {
        return None;
    }
    if network.prefix() == 0 {
        return Cidr::containing(range.cidr().first(), 0);
    }

    // `range.part` takes a part of the pods' range. A network around all of it has the whole range as twin.
    let has = |address| range.ipv4(address).is_some_and(|ipv4| network.contains(ipv4.into()));
    if has(range.cidr().first()) && has(range.cidr().last()) {
        Some(range.cidr())
    } else {
        range.part(network)
    }
}

#[cfg(test)]
mod tests {
    use weave_policy::{IpBlock, Tier};
    use weave_proto::ipv6::Ipv6Prefix;

    use super::*;

    fn denying(networks: &str) -> Policy {
        let block = |text: &str| Peer::Block(IpBlock { cidr: text.parse().unwrap(), except: Vec::new() });
        let peers = Some(networks.split(' ').map(block).collect());
        Policy {
            namespace: String::new(),
            name: networks.to_owned(),
            tier: Tier::Admin(1),
            subject: PodSelector::default(),
            ingress: None,
            egress: Some(vec![Rule { name: String::new(), action: Action::Deny, peers, ports: None }]),
        }
    }

    #[test]
    fn twin_is_named_only_if_known_and_not_denied() {
        let prefix: Ipv6Prefix = "fd00:6::/64".parse().unwrap();
        let range = prefix.range("10.32.0.0/12".parse().unwrap(), None).unwrap();
        for (policies, expected) in [
            ("0.0.0.0/0", Some("::/0")),
            ("0.0.0.0/0 fc00::/7", Some("::/0")),
            ("10.0.0.0/8", Some("fd00:6::a20:0/108")),
            ("10.32.0.0/24", Some("fd00:6::a20:0/120")),
            ("0.0.0.0/0 ::/0", None),
            ("0.0.0.0/0,::/0", None),
            ("10.0.0.0/8 fc00::/7", None),
            ("192.0.2.0/24", None),
            ("::/0", None),
        ] {
            let named = policies.split(',').map(denying).map(|policy| (policy.object_name(), policy));
            let found =
                warning(&ClusterState { policies: named.collect(), ..ClusterState::default() }, range);
            assert_eq!(found.as_ref().and_then(|text| text.split('"').nth(1)), expected, "{policies}");
        }
    }
}
