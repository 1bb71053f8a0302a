//! What the simulations of `topology`, `ipam` and `tests/sim` share: the [`Network`] with its virtual clock, a signer and a disk.
//!
//! The unit tests of `weave-ipam` cannot use [`IpamDisk`]. They compile a second copy of that crate, whose types differ from those
//! that this crate knows.

mod ipam_disk;
mod network;
mod seeds;
mod signer;

pub use ipam_disk::IpamDisk;
pub use network::{Conditions, Disturbance, Due, Network, NodeIndex, Stream};
pub use seeds::seeds;
pub use signer::Named;
