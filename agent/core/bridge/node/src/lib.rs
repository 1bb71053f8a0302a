//! Everything that decides a packet's way through this node's kernel. Each module uses only those after it:
//!
//! * [`host_ports`]: the nftables table that leads ports of the node to pods;
//! * [`multicast`]: the groups of pods, and the nodes that get a copy of their packets;
//! * [`policy`]: the nftables table for network policies;
//! * [`net`]: devices, addresses, routes and neighbours, and the thread that keeps them and the firewall as desired;
//! * [`firewall`]: the nftables tables for the overlay, and the guard at the pods' ports;
//! * [`spec`]: the desired network, as the rest of the agent describes it.

pub mod firewall;
pub mod host_ports;
pub mod multicast;
pub mod net;
pub mod policy;
pub mod spec;
