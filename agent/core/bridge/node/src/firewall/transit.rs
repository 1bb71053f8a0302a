//! The table `inet weave_transit`, which drops the packets that the node forwards only because the agent has
//! enabled forwarding for pods. `net::transit` decides which those are.
//!
//! *Transit* packets neither come from nor go to a device of the overlay. The table is separate from `inet weave`,
//! because it changes with the devices of other programs.

use std::collections::{BTreeMap, BTreeSet};

use weave_kernel::names::routed_devices;
use weave_kernel::nftables::{Drift, drift, has_table, reconcile, remove_table};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::packet_path::{TRANSIT, TRANSIT_TABLE};
use weave_nftables::uapi::PACKET_HOST;
use weave_nftables::{Field, FilledTable, IpFamily, Rule, Table, TableFamily};
use weave_proto::Names;

use super::elements::device;

/// Which transit packets pass. Devices are matched by name, so that a saved ruleset also loads without them. An
/// unknown name gets nothing through, because a device may be renamed while the agent is stopped.
#[derive(Debug, Default)]
pub(crate) struct TransitFilter {
    /// The only devices whose IPv4 packets pass. `None` if the host itself forwards IPv4.
    pub(crate) ipv4_passed: Option<BTreeSet<String>>,
    /// The only devices whose IPv6 packets pass. `None` unless it is the agent that has enabled IPv6 forwarding.
    pub(crate) ipv6_passed: Option<BTreeSet<String>>,
    /// The bridges of other programs. With `br_netfilter`, frames between their ports pass the hook as well.
    pub(crate) bridges: BTreeSet<String>,
}

impl TransitFilter {
    /// Returns whether the table is needed.
    pub(crate) const fn is_active(&self) -> bool {
        self.ipv4_passed.is_some() || self.ipv6_passed.is_some()
    }

    /// Returns whether the kernel has this filter.
    pub(crate) fn is_installed(&self, netfilter: &Netlink, names: &Names) -> Result<bool, KernelError> {
        if self.is_active() {
            Ok(matches!(drift(netfilter, &self.table(names))?, Drift::None))
        } else {
            Ok(!has_table(netfilter, TableFamily::Inet, TRANSIT_TABLE)?)
        }
    }

    /// Writes or removes the table, unless it is right.
    pub(crate) fn install(&self, netfilter: &Netlink, names: &Names) -> Result<(), KernelError> {
        if self.is_active() {
            reconcile(netfilter, &self.table(names)).map(drop)
        } else {
            remove_table(netfilter, TableFamily::Inet, TRANSIT_TABLE)
        }
    }

    fn table(&self, names: &Names) -> FilledTable {
        let from = |rule: Rule, name: &str| rule.equals(Field::INPUT_NAME, device(name));
        let own = routed_devices(names);
        let mut rules: Vec<_> = own.iter().map(|name| from(Rule::new(), name).accept()).collect();
        rules.push(Rule::new().has_prefix(Field::OUTPUT_NAME, names.port_prefix).accept());
        rules.extend(own.iter().map(|name| Rule::new().equals(Field::OUTPUT_NAME, device(name)).accept()));
        // Multicast routing does not depend on the switches for forwarding.
        rules.push(Rule::new().differs(Field::PACKET_TYPE, [PACKET_HOST]).accept());
        for bridge in &self.bridges {
            rules.push(from(Rule::new(), bridge).equals(Field::OUTPUT_NAME, device(bridge)).accept());
        }
        for (family, passed) in [(IpFamily::V4, &self.ipv4_passed), (IpFamily::V6, &self.ipv6_passed)] {
            if let Some(passed) = passed {
                rules.extend(passed.iter().map(|name| from(Rule::new().ip(family), name).accept()));
                rules.push(Rule::new().ip(family).drop());
            }
        }

        let skeleton = Table {
            table_family: TableFamily::Inet,
            name: TRANSIT_TABLE,
            counters: Vec::new(),
            sets: Vec::new(),
            chains: vec![TRANSIT.chain(rules)],
        };
        FilledTable { skeleton, elements: BTreeMap::new() }
    }
}
