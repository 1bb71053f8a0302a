//! Keeps packets from bypassing network policies and a closed node while the agent's nftables tables are missing.
//!
//! `nft flush ruleset` deletes the tables, but no routing rule. So the chain that admits a packet sets a bit in its mark,
//! routing rules discard the packets without that bit, and the first chain after routing clears it again:
//!
//! ```text
//!   prerouting: all programs ─▶ verdict, set the bit ─▶ routing rules ─┬─ bit: clear it ─▶ forward: all programs
//!                                                                      └─ no bit: blackhole
//! ```
//! Each [`Protection`] has its own bit, because its table is restored separately. A node that has neither has no rule.
//!
//! Three kinds of packets need no bit:
//!
//! - The node's own packets, so that it always reaches its pods.
//! - Packets for the node itself, because the kernel's rule for the local table comes first.
//! - Packets from or to other networks that another program has marked. A further bit would change which of its rules match.
//!
//! docs/adr/0016-routing-rules-outlive-a-flush.md has the reasons.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use weave_kernel::uapi::RT_TABLE_MAIN;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_nftables::packet_path::{CLOSED_NODE_RULES, FOREIGN_MARKS, POLICY_RULES, RuleGroup};
use weave_os::sync::lock;
use weave_proto::addr::position;
use weave_proto::{AddressRange, Cidr, Names};

use super::policy_routing::{PolicyRouting, Target, observe_routes};
use super::rules::MarkRule;
use super::sysctl::{self, Sysctls};

/// What must stay in force without its table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protection {
    /// The pods to which a policy applies are cut off in both directions.
    Policies,
    /// No packet from another network reaches the pod CIDR.
    ClosedNode,
}

impl Protection {
    const fn group(self) -> &'static RuleGroup {
        match self {
            Self::Policies => &POLICY_RULES,
            Self::ClosedNode => &CLOSED_NODE_RULES,
        }
    }
}

/// The addresses to which a [`Protection`] applies. The default has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protected {
    /// The names of the bridge and its ports.
    pub names: &'static Names,
    /// One for each family that pods have.
    pub pod_cidrs: Vec<Cidr>,
    /// Single pods for policies, and the pod CIDRs for a closed node.
    pub addresses: BTreeSet<Cidr>,
}

/// The routing rules and tables of one [`Protection`]. Its copies share them.
///
/// A rule must never ask for a bit that the table does not set. So the table's owner calls [`Self::narrow`] before it
/// changes the table, and [`Self::set`] afterwards. The reconciler calls [`Self::repair`], which also reports their errors.
#[derive(Debug, Clone)]
pub struct FailClosed(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    protection: Protection,
    rtnetlink: Netlink,
    families: &'static [IpFamily],
    /// `None` until the table is known. The rules of the last run stay meanwhile.
    desired: Option<Protected>,
    /// Whether the agent's devices have `src_valid_mark`. Without it, `rp_filter` would meet the rules without the bit.
    may_add_rules: bool,
    /// Whether the kernel had the desired objects at the last attempt.
    is_applied: bool,
}

impl FailClosed {
    /// Opens a socket in the network namespace of the calling thread. No rule is added before the first [`Self::repair`].
    pub(crate) fn open(protection: Protection) -> Result<Self, KernelError> {
        Ok(Self(Arc::new(Mutex::new(State {
            protection,
            rtnetlink: Netlink::open_route()?,
            families: IpFamily::enabled(Sysctls::new(sysctl::ROOT.as_ref()).has_ipv6()),
            desired: None,
            may_add_rules: false,
            is_applied: true,
        }))))
    }

    /// Like `open`, for network policies.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be opened.
    pub fn for_policies() -> Result<Self, KernelError> {
        Self::open(Protection::Policies)
    }

    /// Returns the port number of the socket that changes the rules.
    pub(super) fn port(&self) -> Result<u32, KernelError> {
        lock(&self.0).rtnetlink.port()
    }

    /// Stops protecting the addresses that `next` lacks.
    pub fn narrow(&self, next: &Protected) {
        let mut state = lock(&self.0);
        if state.desired.as_ref().is_some_and(|desired| desired.addresses.is_subset(&next.addresses)) {
            return;
        }
        let kept = state.in_kernel(&next.addresses).unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot read which addresses routing rules protect");
            BTreeSet::new()
        });
        state.desired = Some(Protected { addresses: kept, ..next.clone() });
        state.apply_or_log();
    }

    /// Protects exactly these addresses.
    pub fn set(&self, protected: Protected) {
        let mut state = lock(&self.0);
        if state.desired.as_ref() != Some(&protected) {
            state.desired = Some(protected);
            state.is_applied = false;
            if state.may_add_rules {
                state.apply_or_log();
            }
        }
    }

    /// Completes the last change. With `may_have_changed`, also undoes those of other programs, and moves the rules before
    /// theirs.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses a rule or a route.
    pub fn repair(&self, may_have_changed: bool) -> Result<(), KernelError> {
        let mut state = lock(&self.0);
        state.may_add_rules = true;
        let has_rules = state.desired.as_ref().is_some_and(|desired| !desired.addresses.is_empty());
        if !state.is_applied || (has_rules && may_have_changed) { state.apply() } else { Ok(()) }
    }
}

impl State {
    /// Returns those of the `addresses` that the kernel protects now.
    fn in_kernel(&self, addresses: &BTreeSet<Cidr>) -> Result<BTreeSet<Cidr>, KernelError> {
        let group = self.protection.group();
        let mut blocks = observe_routes(&self.rtnetlink, group, self.families)?;
        blocks.retain(|&(table, _), _| table == group.tables.start);
        let is_covered = |address: &Cidr| {
            blocks.keys().any(|(_, block)| block.contains(address.first()) && block.contains(address.last()))
        };
        Ok(addresses.iter().copied().filter(is_covered).collect())
    }

    fn apply(&mut self) -> Result<(), KernelError> {
        let Some(desired) = &self.desired else { return Ok(()) };
        let result = routing(self.protection, desired).install(&self.rtnetlink, self.families);
        self.is_applied = result.is_ok();
        result.map(drop)
    }

    fn apply_or_log(&mut self) {
        if let Err(error) = self.apply() {
            tracing::debug!(%error, "cannot change routing rules, so the next pass tries again");
        }
    }
}

/// Returns the rules and routes. The group's first table discards packets to the protected addresses, and its second one
/// all packets.
fn routing(protection: Protection, protected: &Protected) -> PolicyRouting {
    let group = protection.group();
    let mut routing = PolicyRouting::new(group);
    for family in [IpFamily::V4, IpFamily::V6] {
        let is_in_family = |block: &Cidr| IpFamily::of(block.first()) == family;
        let blocks = merged(protected.addresses.iter().copied().filter(is_in_family));
        if blocks.is_empty() {
            continue;
        }
        let pod_cidr = protected.pod_cidrs.iter().copied().find(is_in_family);
        let rules = Rules { group, bridge: protected.names.bridge, pod_cidr, blocks: &blocks };
        let (rules, target) = match (protection, family) {
            (Protection::Policies, IpFamily::V4) => (rules.for_policies(), Target::Martian),
            (Protection::Policies, IpFamily::V6) => {
                routing.add_default_route(rules.table_for_all(), family, Target::Blackhole);
                ([rules.for_policies(), rules.by_source()].concat(), Target::Blackhole)
            }
            (Protection::ClosedNode, _) => (rules.for_closed_node(), Target::Blackhole),
        };
        for rule in rules {
            routing.add_rule(family, rule);
        }
        for block in blocks {
            routing.add_route(group.tables.start, block, target);
        }
    }
    routing
}

/// Builds the rules of one family. They match only packets without the group's bit.
struct Rules<'a> {
    group: &'static RuleGroup,
    bridge: &'static str,
    pod_cidr: Option<Cidr>,
    /// The protected addresses.
    blocks: &'a [Cidr],
}

impl Rules<'_> {
    fn for_policies(&self) -> Vec<MarkRule> {
        let mut rules = self.for_node();
        rules.extend(self.between_pods(self.group.tables.start));
        rules.push(self.unmarked(self.group.tables.start));
        rules
    }

    /// Returns the rules that discard packets from the protected addresses. Only IPv6 needs them, because the kernel looks
    /// up no route to its sources. The first rule spares the allowed packets between pods all others.
    fn by_source(&self) -> Vec<MarkRule> {
        let allowed =
            self.between_pods(RT_TABLE_MAIN.into()).map(|rule| MarkRule { mark: rule.mask, ..rule });
        let mut rules = Vec::from_iter(allowed);
        for &block in self.blocks {
            let from_block =
                |rule| MarkRule { input: Some(self.bridge.to_owned()), from: Some(prefix(block)), ..rule };
            if self.is_in_pod_cidr(block) {
                rules.extend(self.between_pods(self.table_for_all()).map(from_block));
            }
            rules.push(from_block(self.unmarked(self.table_for_all())));
        }
        rules
    }

    fn for_closed_node(&self) -> Vec<MarkRule> {
        let mut rules = self.for_node();
        rules.extend(self.between_pods(RT_TABLE_MAIN.into()));
        rules.push(MarkRule { to: self.pod_cidr.map(destination), ..self.unmarked(self.group.tables.start) });
        rules
    }

    /// Returns the rules that let the node's own packets reach the protected addresses.
    fn for_node(&self) -> Vec<MarkRule> {
        let external = self.blocks.iter().copied().filter(|&block| !self.is_in_pod_cidr(block));
        let rule = MarkRule { input: Some("lo".to_owned()), ..self.without_bit(RT_TABLE_MAIN.into()) };
        let destinations = self.pod_cidr.into_iter().chain(external);
        destinations.map(|block| MarkRule { to: Some(destination(block)), ..rule.clone() }).collect()
    }

    /// Matches packets within the pod CIDR, whatever other programs have done to their mark.
    fn between_pods(&self, table: u32) -> Option<MarkRule> {
        let pod_cidr = self.pod_cidr?;
        Some(MarkRule {
            from: Some(prefix(pod_cidr)),
            to: Some(destination(pod_cidr)),
            ..self.without_bit(table)
        })
    }

    /// Matches packets that no other program has marked.
    fn unmarked(&self, table: u32) -> MarkRule {
        MarkRule { mask: self.group.mark.mask | FOREIGN_MARKS, table, ..MarkRule::default() }
    }

    fn without_bit(&self, table: u32) -> MarkRule {
        MarkRule { mask: self.group.mark.mask, table, ..MarkRule::default() }
    }

    const fn table_for_all(&self) -> u32 {
        self.group.tables.start + 1
    }

    fn is_in_pod_cidr(&self, block: Cidr) -> bool {
        self.pod_cidr
            .is_some_and(|pod_cidr| pod_cidr.contains(block.first()) && pod_cidr.contains(block.last()))
    }
}

pub(super) const fn prefix(block: Cidr) -> (IpAddr, u8) {
    (block.first(), block.prefix())
}

/// Names a block by its last address, which matches the same packets. A deletion takes the first rule that has the given
/// attributes, whatever else it has. So deleting `to POD_CIDR lookup main` could otherwise take a group's rule of that priority.
pub(super) fn destination(block: Cidr) -> (IpAddr, u8) {
    (block.last(), block.prefix())
}

/// Joins adjacent blocks of one family, because the kernel tries the rules for IPv6 one by one. `sorted` must not overlap.
pub(super) fn merged(sorted: impl Iterator<Item = Cidr>) -> Vec<Cidr> {
    let mut runs: Vec<(IpAddr, IpAddr)> = Vec::new();
    for block in sorted {
        match runs.last_mut() {
            Some((_, last)) if position(*last) + 1 == position(block.first()) => *last = block.last(),
            Some(_) | None => runs.push((block.first(), block.last())),
        }
    }
    runs.into_iter()
        .filter_map(|(first, last)| AddressRange::new(first, last))
        .flat_map(AddressRange::cidrs)
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merged_blocks_cover_exactly_the_same_addresses(hosts in prop::collection::btree_set(0..64_u8, 0..64)) {
            let address = |host| IpAddr::from([10, 32, 0, host]);
            let blocks = merged(hosts.iter().map(|&host| Cidr::host(address(host))));
            for host in 0..=u8::MAX {
                prop_assert_eq!(blocks.iter().any(|block| block.contains(address(host))), hosts.contains(&host));
            }
        }
    }

    #[test]
    fn thousand_adjacent_pods_need_few_rules() {
        let first = u32::from_be_bytes([10, 32, 0, 2]);
        let pods = (first..first + 1000).map(|address| Cidr::host(address.to_be_bytes().into()));
        assert_eq!(merged(pods).len(), 14);
    }
}
