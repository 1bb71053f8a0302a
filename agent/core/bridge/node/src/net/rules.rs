//! Keeps other programs' routing rules from taking packets to pods away.
//!
//! A VPN or a second uplink adds a rule that leads to a table with a default route. The agent then puts the
//! rule `to RANGE lookup main` for the mesh's range before the first such rule.
//!
//! No fixed priority would stay first, because the kernel puts a new rule without a priority before all
//! others. So the priority follows the rules that other programs have now. A node without rules of other programs gets no rule from the agent, because rules slow down every
//! route lookup.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel adds messages and attributes")]

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use rustix::io::Errno;
use weave_kernel::names::ROUTE_PROTOCOL;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_nftables::packet_path::{LOWEST_RULE_PRIORITY, RuleGroup};
use weave_proto::Cidr;

use super::listings::{LOCAL_TABLE, address_family};
use super::step::Step;

/// The priority of the kernel's rule for the main table.
const MAIN_PRIORITY: u32 = 32_766;

/// The node's routing rules of one family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RoutingRules {
    own: Vec<OwnRule>,
    /// The rules of the agent's [groups](RuleGroup) with their priorities, in the kernel's order.
    marked: Vec<(u32, MarkRule)>,
    /// The priority of the first rule for the local table. It must apply before the agent's, for the node's
    /// own address.
    local: Option<u32>,
    /// The priorities of the other rules.
    foreign: Vec<u32>,
}

/// A rule `to DESTINATION lookup main` of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OwnRule {
    pub(super) destination: Cidr,
    pub(super) priority: u32,
}

/// A rule of a [`RuleGroup`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MarkRule {
    /// The name of the input device. The node's own packets have `lo`.
    pub(super) input: Option<String>,
    /// An address and the length of its prefix. The kernel ignores the other bits.
    pub(super) from: Option<(IpAddr, u8)>,
    pub(super) to: Option<(IpAddr, u8)>,
    /// The value that the bits of `mask` must have in the packet's mark.
    pub(super) mark: u32,
    pub(super) mask: u32,
    pub(super) table: u32,
}

impl OwnRule {
    const fn deletion(&self) -> Step {
        Step::DeleteRule { destination: self.destination, priority: self.priority }
    }
}

impl RoutingRules {
    pub(super) fn observe(rtnetlink: &Netlink, family: IpFamily) -> Result<Self, KernelError> {
        let mut request = RuleMessage::default();
        request.header.family = address_family(family);
        let replies = match rtnetlink.list_objects("routing rules", RouteNetlinkMessage::GetRule(request)) {
            // The kernel was built without policy routing.
            Err(error) if matches!(error.errno(), Some(Errno::OPNOTSUPP | Errno::AFNOSUPPORT)) => Vec::new(),
            replies => replies?,
        };

        let mut rules = Self::default();
        for reply in replies {
            if let RouteNetlinkMessage::NewRule(message) = reply {
                rules.add(&message);
            }
        }
        Ok(rules)
    }

    /// Returns the agent's rules.
    pub(super) fn own(&self) -> &[OwnRule] {
        &self.own
    }

    /// Returns the rules of a group with their priorities, in the kernel's order.
    pub(super) fn of_group(&self, group: &RuleGroup) -> impl Iterator<Item = (u32, &MarkRule)> {
        let rules = self.marked.iter().map(|(priority, rule)| (*priority, rule));
        rules.filter(|(_, rule)| rule.mask & group.mask != 0)
    }

    /// Returns the priority that the agent's rules must have: just before those of other programs, or the main table.
    pub(super) fn priority(&self) -> u32 {
        self.first_foreign().unwrap_or(MAIN_PRIORITY) - 1
    }

    /// Returns the priority of the first rule of another program that the agent's can precede, if it applies before the
    /// main table. Lower numbers apply first.
    fn first_foreign(&self) -> Option<u32> {
        // The rule for the local table must apply before the agent's.
        let lowest = self.local.unwrap_or(0).max(LOWEST_RULE_PRIORITY);
        self.foreign.iter().copied().filter(|&other| lowest < other && other < MAIN_PRIORITY).min()
    }

    /// Returns whether the kernel has policy routing. It then has rules of its own.
    pub(super) const fn are_supported(&self) -> bool {
        self.local.is_some() || !self.foreign.is_empty()
    }

    fn add(&mut self, message: &RuleMessage) {
        // The kernel leaves the attribute out for priority 0.
        let mut priority = 0;
        let mut is_own = false;
        let mut rule = MarkRule { table: message.header.table.into(), ..MarkRule::default() };
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Iifname(name) => rule.input = Some(name.clone()),
                RuleAttribute::Source(address) => rule.from = Some((*address, message.header.src_len)),
                RuleAttribute::Destination(address) => rule.to = Some((*address, message.header.dst_len)),
                RuleAttribute::FwMark(found) => rule.mark = *found,
                RuleAttribute::FwMask(found) => rule.mask = *found,
                RuleAttribute::Table(found) => rule.table = *found,
                RuleAttribute::Priority(found) => priority = *found,
                RuleAttribute::Protocol(protocol) => {
                    is_own = *protocol == RouteProtocol::Other(ROUTE_PROTOCOL)
                }
                _ => {}
            }
        }

        if is_own && rule.mask != 0 {
            self.marked.push((priority, rule));
        } else if is_own
            && let Some(destination) = rule.to.and_then(|(first, bits)| Cidr::new(first, bits).ok())
        {
            self.own.push(OwnRule { destination, priority });
        } else if rule.table == LOCAL_TABLE {
            self.local.get_or_insert(priority);
        } else {
            self.foreign.push(priority);
        }
    }

    /// Returns the steps after which the agent has exactly one rule, before those of other programs. Without such rules, the
    /// steps remove the agent's.
    pub(super) fn steps(&self, mesh_range: Cidr) -> Vec<Step> {
        let wanted =
            self.first_foreign().map(|_| OwnRule { destination: mesh_range, priority: self.priority() });
        let missing = wanted.filter(|rule| !self.own.contains(rule));
        let addition =
            missing.map(|OwnRule { destination, priority }| Step::AddRule { destination, priority });
        let obsolete = self.own.iter().filter(|&&rule| Some(rule) != wanted);
        addition.into_iter().chain(obsolete.map(OwnRule::deletion)).collect()
    }

    /// Returns the steps that delete the agent's rules.
    pub(super) fn removals(&self) -> impl Iterator<Item = Step> {
        self.own.iter().map(OwnRule::deletion)
    }
}
