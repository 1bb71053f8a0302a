//! Translates the policies that apply to a pod into chains, for one direction at a time.
//!
//! Policies of the tier Admin make a first chain. If none of its rules decides, it continues with a second
//! chain. That one has the pod's NetworkPolicies or, if there are none, the tier Baseline. After
//! Baseline, a last chain separates networks. A *peer* is here the other end of a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnetwork::IpNetwork;

use super::sets::{PortNames, PortRanges, SetKey, hashed_name};
use crate::model::{
    Action, Direction, IpBlock, NamedPort, Peer, PodSelector, Policy, PortMatch, Rule, Separation, Tier,
};
use crate::node_peers::PEER_LABEL;
use crate::ports::{PortRange, Ports};
use crate::ruleset::{Chain, ChainRule, ChainVerdict, Condition};
use crate::selector::Selector;

/// Chains, and the sets to which they refer, by name. Each method that returns a rule or a condition also adds
/// the sets that it names.
#[derive(Debug, Default)]
pub(super) struct Chains {
    pub(super) chains: BTreeMap<String, Arc<Chain>>,
    pub(super) sets: BTreeMap<String, SetKey>,
}

/// One direction of a pod's connections.
#[derive(Debug, Clone, Copy)]
pub(super) struct Side<'a> {
    pub(super) direction: Direction,
    /// The pod's named ports.
    pub(super) ports: &'a [NamedPort],
    /// See [`crate::ClusterState::container_ranges`].
    pub(super) container_ranges: Option<&'a BTreeSet<IpNetwork>>,
}

/// The destination ports of a rule.
#[derive(Debug, Default)]
struct RulePorts {
    numbers: PortRanges,
    /// The port names of an egress rule. Each destination pod has its own numbers for them.
    names: PortNames,
}

impl Chains {
    /// Adds the chain for a pod to which these policies apply, and returns its name.
    ///
    /// The policies are in the order in which they decide. [`crate::evaluate()`] specifies their effect.
    /// `networks` is the chain from [`Self::add_networks`], if the pod has one.
    pub(super) fn add_pod(&mut self, side: Side<'_>, policies: &[&Policy], networks: Option<&str>) -> String {
        let mut admin = Vec::new();
        let mut namespaced = Vec::new();
        let mut baseline = Vec::new();
        for &policy in policies {
            match policy.tier {
                Tier::Admin(_) => admin.push(policy),
                Tier::NetworkPolicy => namespaced.push(policy),
                Tier::Baseline(_) => baseline.push(policy),
            }
        }

        // A NetworkPolicy isolates the pod, so no connection reaches the tier Baseline then.
        let mut lower_rules = Vec::new();
        if namespaced.is_empty() {
            // Baseline is the last tier, so its Pass leaves the connection to the networks.
            let pass = networks.map(|chain| ChainVerdict::Goto(chain.to_owned()));
            lower_rules.extend(self.compile_rules(
                side,
                &baseline,
                pass.as_ref().unwrap_or(&ChainVerdict::Allow),
            ));
            lower_rules.extend(pass.map(|verdict| ChainRule { conditions: Vec::new(), verdict }));
        } else {
            lower_rules.push(ChainRule { conditions: vec![Condition::Itself], verdict: ChainVerdict::Allow });
            lower_rules.extend(self.compile_rules(side, &namespaced, &ChainVerdict::Allow));
            lower_rules.push(ChainRule { conditions: Vec::new(), verdict: ChainVerdict::Deny });
        }
        let lower_chain = self.add_chain(side.direction, lower_rules);
        if admin.is_empty() {
            return lower_chain;
        }

        let pass = ChainVerdict::Goto(lower_chain);
        let mut admin_rules = self.compile_rules(side, &admin, &pass);
        admin_rules.push(ChainRule { conditions: Vec::new(), verdict: pass });
        self.add_chain(side.direction, admin_rules)
    }

    /// Adds the chain that separates a member of `networks` from the others, and returns its name. Only a
    /// container of internal networks needs one for egress.
    pub(super) fn add_networks(
        &mut self,
        direction: Direction,
        networks: BTreeSet<String>,
        separation: &Separation,
    ) -> String {
        let allow = |conditions| ChainRule { conditions, verdict: ChainVerdict::Allow };
        let deny = |conditions| ChainRule { conditions, verdict: ChainVerdict::Deny };
        let is_no_node = Condition::OtherPeer(self.add_set(SetKey::Nodes(Selector::default())));
        let mut rules = vec![allow(vec![Condition::Peer(self.add_set(SetKey::Members(networks)))])];
        match direction {
            Direction::Ingress => {
                let separated = self.add_set(SetKey::Blocks(separation.separated.clone()));
                rules.push(allow(vec![Condition::Published]));
                rules.push(deny(vec![is_no_node, Condition::PeerAndPort(separated)]));
            }
            Direction::Egress => {
                let own_node =
                    SetKey::Nodes(Selector::from_label(PEER_LABEL, &separation.node.replace(':', "-")));
                let shared = separation.shared.iter().map(|&cidr| IpBlock { cidr, except: Vec::new() });
                let shared = self.add_set(SetKey::Blocks(shared.collect()));
                rules.push(allow(vec![Condition::Peer(self.add_set(own_node))]));
                rules.push(allow(vec![is_no_node, Condition::PeerAndPort(shared)]));
                rules.push(deny(Vec::new()));
            }
        }
        self.add_chain(direction, rules)
    }

    /// Adds the chain that denies the `ranges` to a [withheld](crate::Withheld) address, and returns its name. Other
    /// connections continue in the chain `next`.
    pub(super) fn add_withheld(
        &mut self,
        direction: Direction,
        ranges: BTreeSet<IpBlock>,
        next: Option<String>,
    ) -> String {
        let conditions = vec![Condition::PeerAndPort(self.add_set(SetKey::Blocks(ranges)))];
        let mut rules = vec![ChainRule { conditions, verdict: ChainVerdict::Deny }];
        rules.extend(
            next.map(|chain| ChainRule { conditions: Vec::new(), verdict: ChainVerdict::Goto(chain) }),
        );
        self.add_chain(direction, rules)
    }

    /// Adds the chain for a pod whose labels are not known yet, although policies may apply to it.
    pub(super) fn add_isolation(&mut self, direction: Direction) -> String {
        self.add_chain(direction, vec![ChainRule { conditions: Vec::new(), verdict: ChainVerdict::Deny }])
    }

    fn add_chain(&mut self, direction: Direction, rules: Vec<ChainRule>) -> String {
        let chain = Chain { direction, rules };
        let kind = match direction {
            Direction::Ingress => "to",
            Direction::Egress => "from",
        };
        let name = hashed_name(kind, &chain);
        self.chains.entry(name.clone()).or_insert_with(|| Arc::new(chain));
        name
    }

    /// Returns the rules of some policies, and adds their sets. `pass` is the verdict for the action Pass.
    fn compile_rules(&mut self, side: Side<'_>, policies: &[&Policy], pass: &ChainVerdict) -> Vec<ChainRule> {
        let mut rules = Vec::new();
        for rule in policies.iter().flat_map(|policy| policy.rules(side.direction).unwrap_or_default()) {
            let verdict = match rule.action {
                Action::Accept => &ChainVerdict::Allow,
                Action::Deny => &ChainVerdict::Deny,
                Action::Pass => pass,
            };
            // Even a Pass denies these containers: without labels, it is unknown which tier decides on them.
            if let Some(conditions) = self.unlabelled_conditions(side, rule) {
                rules.push(ChainRule { conditions, verdict: ChainVerdict::Deny });
            }
            for conditions in self.alternatives(side, rule) {
                rules.push(ChainRule { conditions, verdict: verdict.clone() });
            }
        }
        rules
    }

    /// Returns the conditions for the containers that would escape a Deny or Pass rule, because their labels
    /// have not arrived. `None` if there can be none.
    fn unlabelled_conditions(&mut self, side: Side<'_>, rule: &Rule) -> Option<Vec<Condition>> {
        let ranges = side.container_ranges?;
        if ranges.is_empty() || !rule.restricts_pods() {
            return None;
        }

        let blocks = ranges.iter().map(|&cidr| IpBlock { cidr, except: Vec::new() }).collect();
        // The peer is neither a known pod nor a node, but is in a range of containers. An empty selector
        // selects all.
        let mut conditions = vec![
            Condition::OtherPeer(self.add_set(SetKey::Pods(PodSelector::default()))),
            Condition::OtherPeer(self.add_set(SetKey::Nodes(Selector::default()))),
            Condition::PeerAndPort(self.add_set(SetKey::Blocks(blocks))),
        ];
        if let Some(ports) = &rule.ports {
            // An unknown destination has no named ports, so only the numbered ones can match.
            conditions.push(self.port_condition(&RulePorts::new(side, ports).numbers)?);
        }
        Some(conditions)
    }

    /// Returns the conditions of a rule. A connection matches if it meets all conditions of one of these
    /// lists.
    fn alternatives(&mut self, side: Side<'_>, rule: &Rule) -> Vec<Vec<Condition>> {
        let ports = rule.ports.as_ref().map(|ports| RulePorts::new(side, ports));
        let Some(peers) = &rule.peers else {
            // Without peers and ports, the rule matches everything: it has one alternative without conditions.
            let Some(ports) = ports else { return vec![Vec::new()] };
            return self.port_alternatives(&ports).into_iter().map(|condition| vec![condition]).collect();
        };

        let mut found = Vec::new();
        let mut blocks = BTreeSet::new();
        for peer in peers {
            match peer {
                Peer::Pods(selector) => found.extend(self.pod_alternatives(selector, ports.as_ref())),
                Peer::Nodes(selector) => {
                    found.extend(self.peer_conditions(SetKey::Nodes(selector.clone()), ports.as_ref()));
                }
                Peer::Block(block) => {
                    blocks.insert(block.clone());
                }
                // `domain_conditions` handles all names of the rule together.
                Peer::Domain(_) => {}
            }
        }

        found.extend(self.domain_conditions(rule, ports.as_ref()));
        if let Some(translated) = rule.translated_dns_rule(side.direction) {
            found.extend(self.alternatives(side, &translated));
        }
        found.extend(self.block_alternatives(blocks, ports.as_ref()));
        found
    }

    /// Returns the alternatives for selected pods: one for numbered ports or all ports, and one for named ports.
    fn pod_alternatives(&mut self, selector: &PodSelector, ports: Option<&RulePorts>) -> Vec<Vec<Condition>> {
        let mut found = Vec::from_iter(self.peer_conditions(SetKey::Pods(selector.clone()), ports));
        // A set of named ports includes the pods' addresses, so one condition is enough.
        if let Some(ports) = ports {
            found.extend(self.name_condition(Some(selector), &ports.names).map(|named| vec![named]));
        }
        found
    }

    /// Returns the conditions for a set of addresses and the numbered ports of a rule. `None` if the rule has
    /// ports, but none with a number.
    fn peer_conditions(&mut self, addresses: SetKey, ports: Option<&RulePorts>) -> Option<Vec<Condition>> {
        let Some(ports) = ports else { return Some(vec![Condition::Peer(self.add_set(addresses))]) };
        let numbers = self.port_condition(&ports.numbers)?;
        Some(vec![Condition::Peer(self.add_set(addresses)), numbers])
    }

    /// Returns the alternatives for the blocks of a rule, which share one set.
    fn block_alternatives(
        &mut self,
        blocks: BTreeSet<IpBlock>,
        ports: Option<&RulePorts>,
    ) -> Vec<Vec<Condition>> {
        if blocks.is_empty() {
            return Vec::new();
        }

        // The elements of a set of blocks include all ports, so this condition restricts only the address.
        let block = Condition::PeerAndPort(self.add_set(SetKey::Blocks(blocks)));
        let Some(ports) = ports else { return vec![vec![block]] };
        self.port_alternatives(ports).into_iter().map(|port| vec![block.clone(), port]).collect()
    }

    /// Returns the conditions for the domain names of a rule, which share one set. `None` if they can match
    /// nothing.
    fn domain_conditions(&mut self, rule: &Rule, ports: Option<&RulePorts>) -> Option<Vec<Condition>> {
        let patterns: BTreeSet<_> = rule.domains().cloned().collect();
        if patterns.is_empty() {
            return None;
        }
        let mut conditions = vec![Condition::Domain(self.add_set(SetKey::Domains(Arc::new(patterns))))];
        if let Some(ports) = ports {
            // Only pods give names to their ports.
            conditions.push(self.port_condition(&ports.numbers)?);
        }
        Some(conditions)
    }

    /// Returns one condition for the numbered ports, and one for the named ports of any pod, if there are
    /// such ports.
    fn port_alternatives(&mut self, ports: &RulePorts) -> Vec<Condition> {
        let mut conditions = Vec::new();
        conditions.extend(self.port_condition(&ports.numbers));
        conditions.extend(self.name_condition(None, &ports.names));
        conditions
    }

    fn port_condition(&mut self, numbers: &PortRanges) -> Option<Condition> {
        if numbers.is_empty() {
            return None;
        }
        Some(Condition::Port(self.add_set(SetKey::Ports(numbers.clone()))))
    }

    fn name_condition(&mut self, selector: Option<&PodSelector>, names: &PortNames) -> Option<Condition> {
        if names.is_empty() {
            return None;
        }
        let set = SetKey::NamedPorts(selector.cloned(), names.clone());
        Some(Condition::PeerAndPort(self.add_set(set)))
    }

    fn add_set(&mut self, key: SetKey) -> String {
        let name = key.name();
        self.sets.entry(name.clone()).or_insert(key);
        name
    }
}

impl RulePorts {
    /// Resolves the names of ingress rules at once, because they mean the ports of the pod itself.
    fn new(side: Side<'_>, ports: &[PortMatch]) -> Self {
        let mut names = BTreeSet::new();
        let mut numbers = Vec::new();
        for port in ports {
            match (port, side.direction) {
                (&PortMatch::Numbers { protocol, first, last }, _) => {
                    numbers.push(PortRange { protocol, first, last })
                }
                (PortMatch::Name { protocol, name }, Direction::Egress) => {
                    names.insert((*protocol, name.clone()));
                }
                (PortMatch::Name { protocol, name }, Direction::Ingress) => {
                    let named = side.ports.iter().filter(|port| port.is_named(name, *protocol));
                    numbers.extend(named.map(|port| PortRange::single(port.protocol, port.number)));
                }
            }
        }

        let mut merged = Ports::default();
        merged.extend(numbers);
        Self { numbers: merged.ranges().collect(), names }
    }
}
