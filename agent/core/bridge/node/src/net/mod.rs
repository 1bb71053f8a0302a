//! Configures the node's network in the kernel: the bridge, the VXLAN devices, addresses, routes, neighbours,
//! forwarding entries, kernel settings, and (with [`crate::firewall`]) the nftables tables.
//!
//! ```text
//!   NodeSpec ── desired ──▶ DesiredState ──┐
//!                                          ├── plan ──▶ [ Step ] ── messages ──▶ netlink ──▶ kernel
//!   kernel ──── observe ──▶ ObservedState ─┘
//! ```
//! A `NodeSpec`, or *spec*, describes the desired network. The [`reconciler`] repeats the steps above until
//! the plan is empty, which is called a *pass*. It runs a pass at each start, after a change of its settings,
//! and when another program has changed something.
//!
//! Two kinds of changes are made without reading the kernel's state first. One is [`NodeNetwork::attach`] and
//! [`NodeNetwork::detach`], because a container runtime waits for them. The other is a change of peers,
//! because those of a large mesh change often, but few at a time ([`excerpt`]).
//!
//! # The agent's objects
//!
//! The agent changes and removes only its own objects. It recognises devices and tables by their names, and
//! routes and routing rules by the protocol number [`weave_kernel::names::ROUTE_PROTOCOL`]. Addresses in the
//! mesh's range, permanent neighbours and forwarding entries belong to the agent if they are on its devices.
//! If an object of another program prevents a step, the agent reports it.
//!
//! # No packet bypasses the overlay
//!
//! The agent first adds an `unreachable` route for the mesh's range with a very high metric, and only
//! `weave reset` removes it. Whichever other route is missing, a packet for a pod matches this route before
//! the default route. The firewall drops such packets as well ([`crate::firewall::render`]).
//!
//! # Threads
//!
//! One thread, `weave-net`, makes all changes, because netlink requests block. When it ends, the kernel's
//! state stays as it is, and pods keep their connections.

pub mod damaged_packets;
pub mod exits;
pub mod ipv6;
#[cfg(any(test, feature = "testing"))]
pub mod lab;
pub mod mtu;
pub mod observe;
pub mod offload;
pub mod overlap;
pub mod own;
pub mod reset;
pub mod send_rates;
pub mod shared_limits;

mod bridge;
mod channels;
mod desired;
mod devices;
mod error;
mod excerpt;
mod forward_probe;
mod forwarding;
mod gates;
mod kernel;
mod link_messages;
mod listings;
mod macs;
mod messages;
mod node;
mod plan;
mod pod_packet;
mod pods;
mod policy_routing;
mod proc_net;
mod raw;
mod reconciler;
mod router_advertisements;
mod routes;
mod rules;
mod runtime_bridges;
mod state;
mod step;
mod sysctl;
mod transit;
mod validate;
mod vxlan_usage;
mod watch;

pub use channels::{BridgeState, NodeHealth};
pub use devices::{device_names, missing_devices};
pub use error::{NetError, Problem};
pub use forwarding::{FirewallSnapshot, LOSS_CONFIRMATION_DELAY};
pub use gates::PolicyNeed;
pub use link_messages::no_ipv6_addresses;
pub use messages::{tunnel, vxlan};
pub use node::{NodeNetwork, NodeSettings};
pub use pods::Pods;
pub use policy_routing::remove_obsolete_rules;
pub use runtime_bridges::is_on_closed_bridge;
pub use vxlan_usage::VxlanUsage;
pub use watch::UnderlayWatch;
pub use watch::{FirewallWatch, GroupWatch};

#[cfg(test)]
mod tests;
