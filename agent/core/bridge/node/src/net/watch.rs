//! Waits for changes of the kernel's state.
//!
//! The kernel sends notifications to netlink multicast groups. [`RouteWatch`] waits for those about the
//! agent's devices, addresses, routes, neighbours, forwarding entries and settings. [`FirewallWatch`] waits
//! for those about the agent's nftables tables. Both ignore all others, of which there are many. For example,
//! neighbours on the underlay change every few seconds, and kube-proxy changes nftables often. If the socket
//! overflows and notifications are lost, the watch reports a change.
//!
//! [`ForeignRuleWatch`] reports changed rules of other programs' firewalls.
//! `UnderlayWatch` waits for changes of MTUs and addresses, `UplinkWatch` for those of other programs' routing,
//! and `GroupWatch` for those of multicast groups.

mod firewall;
mod groups;
mod ports;
mod routes;
mod subscription;
mod underlay;
mod uplinks;

pub use self::firewall::FirewallWatch;
pub(super) use self::firewall::ForeignRuleWatch;
pub use self::groups::GroupWatch;
pub(super) use self::ports::{ChangedDevice, PortEvents};
pub(super) use self::routes::{Changed, RouteWatch, WatchFilter};
pub use self::underlay::UnderlayWatch;
pub use self::uplinks::{UplinkChange, UplinkWatch};

#[cfg(test)]
mod tests;
