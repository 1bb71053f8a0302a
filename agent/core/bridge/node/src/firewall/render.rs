//! The rules of both nftables tables.
//!
//! `render/golden.nft` has the same rules in nft's language, as `nft list` shows them. A test loads that file
//! with nft and compares the result in the kernel with the rules of this module. So change a rule in both
//! places.
//!
//! [`routed`] has the rules of the table `inet weave`, and [`guard`] those of `bridge weave`. With
//! `--multicast`, [`multicast`] adds rules to both tables, and with `--migrate-from`, [`old_network`] adds
//! some to the first. So do [`gateway`], [`runtime_bridges`], [`flow_log`] unless the log is off, and [`dns`] if the agent has a DNS server.
//! Without Kubernetes, that table also has [`translations`] and [`own_programs`].
//! [`new_connections`] joins three of its chains.
//! In a mesh with routes through other nodes, [`exits`] adds a few rules, and has a table of its own.

mod common;
mod dns;
pub(crate) mod exits;
mod flow_log;
mod gateway;
mod guard;
mod icmp;
mod inputs;
mod masquerade;
mod multicast;
mod new_connections;
mod old_network;
mod own_programs;
mod refusals;
mod routed;
mod runtime_bridges;
mod translations;

use weave_nftables::{Chain, IpFamily, Table, TableFamily};

pub use self::dns::dns_listen_port;
pub use self::flow_log::{FIRST_CLIENT_PORT, FLOW_REQUESTS};
pub(crate) use self::inputs::SkeletonInputs;
use super::drop_reason::DropReason;
use super::dynamic_sets::DynamicSet;
use super::elements::{Feature, Set, TABLE};

impl SkeletonInputs {
    /// Returns both tables without the elements of their sets.
    pub(crate) fn tables(&self) -> [Table; 2] {
        let has_ipv6 = self.ipv6.is_some();
        let mut guard = self.table(TableFamily::Bridge, guard::chains(self.names, self.mac, has_ipv6));
        guard.sets.extend(DynamicSet::UNCONDITIONAL.map(DynamicSet::description));

        // The order matters: an extension puts its rules before those of earlier ones, and `old_network`
        // changes a chain that `flow_log` adds.
        let mut routed = self.table(TableFamily::Inet, self.routed_chains());
        if self.has_flow_log {
            flow_log::extend(&mut routed, self.names, IpFamily::enabled(has_ipv6));
        }
        if self.has_routes {
            exits::extend(&mut routed);
        }
        if let Some(server) = self.dns_server {
            dns::extend(&mut routed, self.names, server);
        }
        if self.has_translations {
            translations::extend(&mut routed, self);
        }
        runtime_bridges::extend(&mut routed, self);
        gateway::extend(&mut routed, self);
        if self.filters_own_programs {
            own_programs::extend(&mut routed, self);
        }
        if let Some(range) = self.ipv6 {
            icmp::note_narrow_paths(&mut routed, range);
        }

        if let Some(rate) = self.multicast_rate {
            multicast::extend_routed(&mut routed, self);
            multicast::extend_guard(&mut guard, self, rate);
        }
        if let Some(old) = self.old_network {
            old_network::extend(&mut routed, self.names, old, self.mesh_range);
        }
        new_connections::extend(&mut routed, self);

        // In a bridge table, all rules must read the version of IP from the frame's EtherType.
        for rule in guard.chains.iter_mut().flat_map(|chain| &mut chain.rules) {
            *rule = std::mem::take(rule).for_frames();
        }
        [routed, guard]
    }

    /// Returns a table with these chains, and with the counters and sets of its family.
    fn table(&self, table_family: TableFamily, chains: Vec<Chain>) -> Table {
        let mut counters = Vec::new();
        for reason in DropReason::ALL {
            // The rules for these reasons add their counters themselves.
            let is_added_later = matches!(
                reason,
                DropReason::MulticastRate
                    | DropReason::NoGateway
                    | DropReason::GatewayToNode
                    | DropReason::NotExposed
                    | DropReason::UnpublishedPort
            );
            if !is_added_later && reason.table_family() == table_family {
                counters.push(reason.name());
            }
        }

        let mut sets = Vec::new();
        for set in Set::ALL {
            if self.uses(set) && set.table_family() == table_family {
                sets.push(set.description());
            }
        }
        Table { table_family, name: TABLE, counters, sets, chains }
    }

    fn uses(&self, set: Set) -> bool {
        set.needed_features().iter().all(|feature| match feature {
            Feature::Ipv6 => self.ipv6.is_some(),
            Feature::Translations => self.has_translations,
            Feature::OwnPrograms => self.filters_own_programs,
            Feature::NoMasquerade => !self.no_masquerade.is_empty(),
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
