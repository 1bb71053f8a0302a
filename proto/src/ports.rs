//! The UDP ports of an agent.

/// The port for links between agents, unless the operator sets another. It is the same as in Weave Net.
pub const DEFAULT_PORT: u16 = 6783;
/// The port of the method `sleeve`.
pub const SLEEVE_PORT: u16 = 6785;

/// Returns the port for VXLAN.
#[must_use]
pub fn vxlan_port() -> u16 {
    crate::names::chosen().vxlan_port
}
