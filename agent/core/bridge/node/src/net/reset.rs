//! Removes all kernel objects of the agent.
//!
//! The nftables tables and the `unreachable` routes keep the packets of pods from bypassing the overlay. So
//! they are removed last, and only if all devices are gone. No other failure stops a later step.

use std::collections::BTreeMap;
use std::io;

use weave_kernel::names::{MULTICAST_VXLAN, TUN, VXLAN, VXLAN6};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::packet_path::{
    CHECK_TABLE, DOCTOR_TABLE, EXIT_RULES, GATES_TABLE, HOLD_TABLE, OBSOLETE_RULES, POLICY_TABLE,
    PORTS_TABLE, PROBE_TABLE, ROUTES_TABLE, TABLE, TRANSIT_TABLE,
};
use weave_nftables::{Batch, IpFamily, TableFamily};
use weave_proto::Names;

use super::kernel::execute_deletion;
use super::messages::Indices;
use super::observe::{self, ObservedDevice};
use super::policy_routing::PolicyRouting;
use super::rules::{OwnRule, RoutingRules};
use super::state::{Route, RouteKey};
use super::step::Step;
use super::sysctl::{self, Sysctls};
use super::transit;
use crate::firewall;
use crate::firewall::elements::TABLE_FAMILIES;

/// The result of a reset.
#[derive(Debug, Default)]
pub struct ResetReport {
    /// The removed objects, as text for the operator.
    pub removed: Vec<String>,
    /// Why other objects could not be removed.
    pub errors: Vec<KernelError>,
}

/// Removes the agent's objects from the network namespace of the calling thread. Switches off the forwarding
/// that only pods needed. Other kernel settings stay, because other programs may rely on them. The agent must not run, or it restores everything.
///
/// # Errors
/// Returns an error if a socket cannot be opened or the devices cannot be listed. Then nothing was removed.
pub fn reset(names: &Names) -> Result<ResetReport, KernelError> {
    let rtnetlink = Netlink::open_route()?;
    let netfilter = Netlink::open_netfilter()?;
    let devices = observe::devices(&rtnetlink)?;
    let indices = devices.iter().map(|(name, device)| (name.clone(), device.index)).collect();
    let mut remover = Remover { rtnetlink, netfilter, names, indices, report: ResetReport::default() };

    for name in own_devices(names, &devices) {
        remover.remove_device(name);
    }
    let are_devices_gone = remover.report.errors.is_empty();

    let mut unreachable = Vec::new();
    let families = IpFamily::enabled(Sysctls::new(sysctl::ROOT.as_ref()).has_ipv6());
    for &family in families {
        unreachable.extend(remover.remove_routes_except_unreachable(family));
        remover.remove_routing_rules(family);
    }

    if are_devices_gone {
        remover.remove_rule_groups(families);
        remover.remove_tables();
        for key in unreachable {
            remover.remove_route(key, Route::Unreachable);
        }
    } else {
        remover.report.errors.push(KernelError::Step {
            step: "remove the nftables tables and the unreachable routes".to_owned(),
            error: io::Error::other("they protect the remaining devices; run `weave reset` again"),
        });
    }
    remover.remove_accept_rules();
    remover.restore_forwarding();
    Ok(remover.report)
}

/// Removes objects, and records each success and each failure in its report.
struct Remover<'a> {
    rtnetlink: Netlink,
    netfilter: Netlink,
    names: &'a Names,
    indices: Indices,
    report: ResetReport,
}

impl Remover<'_> {
    fn remove_device(&mut self, name: &str) {
        let kind = if name == self.names.bridge { "bridge" } else { "device" };
        self.remove(&device_deletion(name), format!("{kind} {name}"));
    }

    /// Returns the keys of the `unreachable` routes, which stay.
    fn remove_routes_except_unreachable(&mut self, family: IpFamily) -> Vec<RouteKey> {
        let by_index = self.indices.iter().map(|(name, &index)| (index, name.clone())).collect();
        let routes = match observe::own_routes(&self.rtnetlink, &by_index, &[], family, None) {
            Ok(routes) => routes,
            Err(error) => {
                self.report.errors.push(error);
                return Vec::new();
            }
        };

        let mut unreachable = Vec::new();
        for (key, route) in routes {
            if route == Route::Unreachable {
                unreachable.push(key);
            } else {
                self.remove_route(key, route);
            }
        }
        unreachable
    }

    fn remove_route(&mut self, key: RouteKey, route: Route) {
        let object = format!("route {key} {route}");
        self.remove(&Step::DeleteRoute { key, route }, object);
    }

    fn remove_routing_rules(&mut self, family: IpFamily) {
        let rules = match RoutingRules::observe(&self.rtnetlink, family) {
            Ok(rules) => rules,
            Err(error) => {
                self.report.errors.push(error);
                return;
            }
        };
        for &OwnRule { destination, priority } in rules.own() {
            let object = format!("routing rule {priority} to {destination}");
            self.remove(&Step::DeleteRule { destination, priority }, object);
        }
    }

    fn remove_rule_groups(&mut self, families: &[IpFamily]) {
        for group in [&EXIT_RULES, &OBSOLETE_RULES] {
            match PolicyRouting::new(group).install(&self.rtnetlink, families) {
                Ok(true) => {
                    self.report.removed.push(format!("routing rules and tables from {}", group.tables.start))
                }
                Ok(false) => {}
                Err(error) => self.report.errors.push(error),
            }
        }
    }

    fn remove_tables(&mut self) {
        self.remove_table(TableFamily::Inet, ROUTES_TABLE);
        for name in [
            GATES_TABLE,
            TABLE,
            POLICY_TABLE,
            HOLD_TABLE,
            PORTS_TABLE,
            PROBE_TABLE,
            CHECK_TABLE,
            DOCTOR_TABLE,
        ] {
            for table_family in TABLE_FAMILIES {
                self.remove_table(table_family, name);
            }
        }
    }

    fn remove_table(&mut self, table_family: TableFamily, name: &str) {
        let object = format!("nftables table {} {name}", table_family.name());
        let mut batch = Batch::new();
        batch.delete_table(table_family, name);
        match self.netfilter.transaction(&batch.finish()) {
            Ok(()) => self.report.removed.push(object),
            Err(error) if weave_kernel::errno(&error) == Some(rustix::io::Errno::NOENT) => {}
            Err(error) => {
                let step = format!("remove the {object}");
                self.report.errors.push(KernelError::Step { step, error });
            }
        }
    }

    /// Switches off the forwarding that only pods needed. Its filter stays unless that succeeds.
    fn restore_forwarding(&mut self) {
        match transit::restore(&Sysctls::new(sysctl::ROOT.as_ref())) {
            Ok(keys) => {
                self.report.removed.extend(keys.iter().map(|key| format!("setting {key}")));
                self.remove_table(TableFamily::Inet, TRANSIT_TABLE);
            }
            Err(error) => self.report.errors.push(error),
        }
    }

    fn remove_accept_rules(&mut self) {
        let removal = firewall::accept_rules::remove_accepts(&self.netfilter);
        self.report.removed.extend(removal.removed);
        if let Some(error) = removal.first_error {
            let step = "remove the rules from FORWARD".to_owned();
            self.report.errors.push(KernelError::Step { step, error });
        }
    }

    /// Executes a step. `object` names what it deletes, for the operator.
    fn remove(&mut self, step: &Step, object: String) {
        match execute_deletion(&self.rtnetlink, step, &self.indices) {
            Ok(()) => self.report.removed.push(object),
            Err(error) => self.report.errors.push(error),
        }
    }
}

/// Returns the names of the agent's devices in the order of their removal: ports first, and the bridge last.
fn own_devices<'a>(names: &Names, devices: &'a BTreeMap<String, ObservedDevice>) -> Vec<&'a str> {
    let mut own = Vec::new();
    if let Some(bridge) = devices.get(names.bridge) {
        for (name, device) in devices {
            if names.is_port(name) && device.master == Some(bridge.index) {
                own.push(name.as_str());
            }
        }
    }
    for name in [MULTICAST_VXLAN, TUN, VXLAN, VXLAN6, names.bridge] {
        if devices.contains_key(name) {
            own.push(name);
        }
    }
    own
}

/// Deletes a device. Succeeds if it does not exist.
pub fn delete_device(name: &str, index: u32) -> Result<(), KernelError> {
    let rtnetlink = Netlink::open_route()?;
    execute_deletion(&rtnetlink, &device_deletion(name), &Indices::from([(name.to_owned(), index)]))
}

fn device_deletion(name: &str) -> Step {
    Step::DeleteDevice { name: name.to_owned(), reason: "reset".to_owned() }
}
