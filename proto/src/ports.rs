//! The ports of an agent, and the address of its DNS server. [`crate::names`] has the ports that differ next
//! to Weave Net.

use std::net::Ipv4Addr;

/// The port for links between agents, unless the operator sets another. It is the same as in Weave Net.
pub const DEFAULT_PORT: u16 = 6783;
/// The port of the method `sleeve`.
pub const SLEEVE_PORT: u16 = 6785;
/// The port of DNS, for UDP and TCP.
pub const DNS_PORT: u16 = 53;
/// The address at which a node and its containers reach the node's DNS server. It is the same on all nodes.
///
/// It is link-local, so no pod has it and no router forwards it. It differs from the link-local addresses of
/// the clouds' metadata and resolvers, and from those of node-local DNS. Its last two numbers spell
/// [`DEFAULT_PORT`].
pub const DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 67, 83);
