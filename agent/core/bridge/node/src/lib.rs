//! Everything that decides a packet's way through this node's kernel. Each module uses only those after it:
//!
//! * [`host_ports`]: the nftables table that leads ports of the node to pods;
//! * [`net`]: devices, addresses, routes and neighbours, and the thread that keeps them and the firewall as desired;
//! * [`firewall`]: the nftables tables for the overlay, and the guard at the pods' ports;
//! * [`spec`]: the desired network, as the rest of the agent describes it.

pub mod firewall;
pub mod host_ports;
pub mod net;
pub mod spec;
