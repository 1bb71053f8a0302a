//! Checks single ports after the kernel has reported changes of them, and finds out whether a *pass* must repair them.

use tokio::time::Instant;
use weave_kernel::names::{MAX_PORTS, PORT_GROUP};

use super::Reconciler;
use crate::net::observe::{self, ObservedDevice, PortFlags};
use crate::net::watch::ChangedDevice;

impl Reconciler {
    /// Handles the notifications about ports that are due. Returns false if attaching and detaching explain them all.
    pub(super) fn do_ports_need_pass(&mut self, now: Instant) -> bool {
        let (devices, neighbours) = self.route_watch.ports.take_due(now);
        if devices.is_empty() && neighbours.is_empty() {
            return false;
        }
        // Only a pass updates the problems in the status.
        let is_bridge_full = self.other_ports + self.pods.max_count() >= MAX_PORTS;
        if is_bridge_full || self.health.is_bridge_full() || !self.health.is_applied() {
            return true;
        }
        let mut pods = neighbours.into_iter().filter_map(|address| self.pods.at(address));
        pods.any(|pod| self.needs_repair(&pod.host_interface, |_| true))
            || devices.iter().any(|(index, changed)| self.is_damaged(*index, changed))
    }

    fn is_damaged(&self, index: u32, changed: &ChangedDevice) -> bool {
        let Some(port) = &changed.port else { return true };
        let options = &self.kernel.options;
        // A pod can be detached and attached again with the same name, and then has another device.
        let differs = |device: &ObservedDevice| {
            (device.index == index && changed.has_changed_entry)
                || Some(device.index) != self.kernel.index(port)
                || !device.up
                || device.group != PORT_GROUP
                || device.master != self.kernel.index(options.names.bridge)
                || device.port_flags != PortFlags::of_pod(options.multicast_rate.is_some())
        };
        // A port without a pod is still being attached, or was detached.
        self.pods.get(port).is_some() && self.needs_repair(port, differs)
    }

    /// Returns whether a port exists and `differs`. A pass cannot repair a deleted one, whose detach follows.
    fn needs_repair(&self, port: &str, differs: impl FnOnce(&ObservedDevice) -> bool) -> bool {
        match observe::device_by_name(&self.kernel.rtnetlink, port) {
            Ok(found) => found.as_ref().is_some_and(differs),
            Err(error) => {
                tracing::debug!(%error, port, "cannot read a changed port, so a pass follows");
                true
            }
        }
    }
}
