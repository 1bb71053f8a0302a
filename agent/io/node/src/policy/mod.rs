//! Enforces network policies on this node.
//!
//! [`weave_policy`] compiles the policies, [`engine`] decides when, and [`table`] keeps the result in the kernel.

mod denials;
mod engine;
mod gate;
mod saved;
pub mod table;
mod warnings;

pub use denials::denied_by;
pub use engine::{Inputs, PolicyEngine, PolicyHandle};
pub use gate::AttachGate;
pub use saved::{FILE as SAVED_FILE, read as read_saved};
pub use warnings::IPVS_PROBLEM;
