//! Enforces network policies on this node.
//!
//! [`weave_policy`] compiles the policies, [`engine`] decides when, and [`table`] keeps the result in the kernel. [`domains`] adds the
//! addresses that pods get for the domain names in their policies.

mod containers;
mod cut;
mod denials;
mod domains;
mod engine;
mod gate;
mod hold;
mod ipv6_gaps;
mod saved;
pub mod table;
mod warnings;

pub use containers::{ContainerNames, RemovedContainers};
pub use denials::denied_by;
pub use domains::DomainOptions;
pub use engine::{EnforceError, Inputs, LastRun, PolicyEngine, PolicyHandle};
pub use gate::AttachGate;
pub use hold::PacketHold;
pub use table::Ipv6Transition;

#[cfg(test)]
mod tests;
