//! The UDP ports of an agent.

/// The port for links between agents, unless the operator sets another. It is the same as in Weave Net.
pub const DEFAULT_PORT: u16 = 6783;
/// The port for VXLAN, the same as in Weave Net.
pub const VXLAN_PORT: u16 = 6784;
/// The port of the method `sleeve`.
pub const SLEEVE_PORT: u16 = 6785;
