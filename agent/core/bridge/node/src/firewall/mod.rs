//! The agent's nftables tables: `inet weave` for routed packets, and `bridge weave`, the guard at the pods'
//! ports.
//!
//! This module reads and writes only these two tables, with the exceptions in `accept_rules`, `transit`,
//! `hook_counters` and `temporary_tables`. Network policies have their own table, in `weave-policy-engine`.
//!
//! # Skeleton and elements
//!
//! The *skeleton* is all of a table except the elements of its sets: chains, rules, counters and sets. It
//! changes only with the node's address and the operator's settings. [`render`] has its rules. It is replaced
//! as a whole in one transaction.
//!
//! The *elements* describe pods, peers and their ranges, and change often. [`mod@desired`] derives them from
//! the `NodeSpec`, the desired network of this node. One transaction adds and removes single elements.
//!
//! The agent sends both as netlink messages ([`weave_nftables`]). It does not use the program `nft`, because
//! old versions cannot read tables of newer ones (docs/adr/0012).
//!
//! # Changes by other programs
//!
//! The kernel reports each change of the tables, and when reports were lost. Then the agent compares the
//! kernel's objects with the desired ones, attribute by attribute ([`observe`]). A restarted agent does the
//! same, and changes nothing if they are equal.

pub(crate) mod accept_rules;
pub mod advice;
pub mod arrival_probe;
pub(crate) mod denial;
pub(crate) mod dynamic_sets;
pub mod elements;
pub mod exit_probe;
pub mod foreign;
pub(crate) mod hook_counters;
pub(crate) mod narrow_paths;
pub(crate) mod observe;
pub(crate) mod programs;
pub(crate) mod render;
pub(crate) mod tags;
pub mod temporary_tables;
pub(crate) mod transit;

mod desired;
mod drop_reason;
mod iptables;
mod iptables_legacy;
mod listed_rule;
mod port_probe;
mod received;
mod refusal;
mod ruleset;
mod sources;

pub(crate) use desired::{desired, external_pod_element, guard_elements};
pub use drop_reason::{Counters, DropReason, DroppedPods};
pub use hook_counters::Verdict;
pub use port_probe::probe_ports;
pub(crate) use received::VxlanTraffic;
pub(crate) use refusal::refused_sources;
pub use refusal::{Refusal, RefusedSources};
pub use render::{FIRST_CLIENT_PORT, FLOW_REQUESTS, dns_listen_port};
pub(crate) use ruleset::{
    Change, ObservedRuleset, Ruleset, element_additions, element_removals, removals_unless_replaced,
    replacement_or_additions,
};

#[cfg(test)]
mod tests;
