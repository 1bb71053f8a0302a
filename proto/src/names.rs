//! The device names and port numbers that weave has in common with its predecessor, Weave Net.
//!
//! An agent that runs next to Weave Net on one node needs a second set of them.
//!
//! The command line chooses [`USUAL`] or [`SECOND`], and passes the choice on. All agents of a mesh must make
//! the same one.

use std::ops::RangeInclusive;

use crate::ports::{DEFAULT_PORT, SLEEVE_PORT};

/// One choice of names and ports.
#[derive(Debug, PartialEq, Eq)]
pub struct Names {
    /// The bridge. Pods are its ports, and it has the node's own overlay address.
    pub bridge: &'static str,
    /// The prefix of the names of all devices on the bridge.
    pub port_prefix: &'static str,
    /// The prefix of the devices that lead to pods. It begins with `port_prefix`.
    pub host_interface_prefix: &'static str,
    /// The device on the bridge from which the agent sends test packets. Its name begins with `port_prefix`.
    pub probe_port: &'static str,
    /// The CNI plugin.
    pub plugin: &'static str,
    /// The UDP port for links between agents, unless the operator sets another.
    pub control_port: u16,
    /// The UDP port for VXLAN. By default, the HTTP server for the status listens on the TCP port with the
    /// same number.
    pub vxlan_port: u16,
    /// The TCP port for metrics, unless the operator sets another.
    pub metrics_port: u16,
}

/// The same names as in Weave Net.
pub const USUAL: Names = Names {
    bridge: "weave",
    port_prefix: "vethwe",
    host_interface_prefix: "vethwepl",
    probe_port: "vethweprobe",
    plugin: "weave-net",
    control_port: DEFAULT_PORT,
    vxlan_port: 6784,
    metrics_port: 6782,
};

/// The names of `--second-names`.
pub const SECOND: Names = Names {
    bridge: "weave2",
    port_prefix: "vethw2",
    host_interface_prefix: "vethw2pl",
    probe_port: "vethw2probe",
    plugin: "weave-net2",
    control_port: 6787,
    vxlan_port: 6786,
    metrics_port: 6788,
};

impl Names {
    /// Returns whether these are the [`SECOND`] names. Then the usual ones may belong to Weave Net.
    pub fn are_second(&self) -> bool {
        *self == SECOND
    }

    /// Returns whether a device has the name of a port of the bridge.
    pub fn is_port(&self, device: &str) -> bool {
        device.starts_with(self.port_prefix)
    }

    /// Returns the three UDP ports that must be open between nodes: for links, for VXLAN and for `sleeve`,
    /// the tunnel in user space.
    pub fn udp_ports(&self) -> RangeInclusive<u16> {
        // Both sets share `SLEEVE_PORT`. In each, `vxlan_port` is the one port between it and `control_port`.
        self.control_port.min(SLEEVE_PORT)..=self.control_port.max(SLEEVE_PORT)
    }

    /// Translates a port of [`USUAL`] to its counterpart in this set, such as 6783 to 6787. Returns other
    /// ports unchanged.
    pub const fn in_place_of(&self, port: u16) -> u16 {
        if port == USUAL.control_port {
            self.control_port
        } else if port == USUAL.vxlan_port {
            self.vxlan_port
        } else if port == USUAL.metrics_port {
            self.metrics_port
        } else {
            port
        }
    }
}

impl Default for &Names {
    fn default() -> Self {
        &USUAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_names_replace_only_the_usual_ports() {
        assert_eq!([6782, 6783, 6784, 7000].map(|port| SECOND.in_place_of(port)), [6788, 6787, 6786, 7000]);
        assert_eq!((USUAL.udp_ports(), SECOND.udp_ports()), (6783..=6785, 6785..=6787));
    }
}
