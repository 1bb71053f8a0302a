//! The names and the ports that Weave Net uses, too. An agent that runs next to it needs second ones.
//!
//! A program chooses once, before it starts other threads. All agents of a mesh must make the same choice.

use std::sync::atomic::{AtomicBool, Ordering};

/// One choice of names.
#[derive(Debug, PartialEq, Eq)]
pub struct Names {
    /// The bridge.
    pub bridge: &'static str,
    /// The prefix of the bridge's ports.
    pub port_prefix: &'static str,
    /// The prefix of the ports that lead to pods. It begins with `port_prefix`.
    pub host_interface_prefix: &'static str,
    /// The port with which the agent sends test packets. It begins with `port_prefix`.
    pub probe_port: &'static str,
    /// The UDP port for VXLAN.
    pub vxlan_port: u16,
    /// The CNI plugin.
    pub plugin: &'static str,
}

/// The same names as in Weave Net.
pub const USUAL: Names = Names {
    bridge: "weave",
    port_prefix: "vethwe",
    host_interface_prefix: "vethwepl",
    probe_port: "vethweprobe",
    vxlan_port: 6784,
    plugin: "weave-net",
};

/// The names of `--second-names`.
pub const SECOND: Names = Names {
    bridge: "weave2",
    port_prefix: "vethw2",
    host_interface_prefix: "vethw2pl",
    probe_port: "vethw2probe",
    vxlan_port: 6786,
    plugin: "weave-net2",
};

static HAS_SECOND_NAMES: AtomicBool = AtomicBool::new(false);

/// Makes this program use [`SECOND`].
pub fn use_second_names() {
    HAS_SECOND_NAMES.store(true, Ordering::Relaxed);
}

/// Returns whether this program uses [`SECOND`].
#[must_use]
pub fn has_second_names() -> bool {
    HAS_SECOND_NAMES.load(Ordering::Relaxed)
}

/// The usual ports for metrics, for links, and for VXLAN and the status. Each is followed by its second one.
const PORTS: [(u16, u16); 3] = [(6782, 6788), (6783, 6787), (USUAL.vxlan_port, SECOND.vxlan_port)];

/// Returns the port that this program uses in place of a usual one.
#[must_use]
pub fn port(usual: u16) -> u16 {
    PORTS.iter().find(|it| it.0 == usual && has_second_names()).map_or(usual, |it| it.1)
}

/// Returns an advice that names usual ports, with those of this program.
#[must_use]
pub fn with_ports(advice: &str) -> String {
    let advice =
        advice.replace("6783 to 6785", if has_second_names() { "6785 to 6787" } else { "6783 to 6785" });
    PORTS.iter().fold(advice, |text, &(usual, _)| text.replace(&usual.to_string(), &port(usual).to_string()))
}

/// Returns the names that this program uses.
#[must_use]
pub fn chosen() -> &'static Names {
    if has_second_names() { &SECOND } else { &USUAL }
}
