//! Simulates meshes of many peers with one virtual clock.
//!
//! Each peer runs a complete `weave_control_plane`. The network and the clock are those of `weave_simnet`, the disks are
//! simulated, and every message is encoded and decoded. A test is a list of [`Step`]s.
//! After each step, the [`invariants`] must hold.
//!
//! ```text
//!   Step (allocate, free, partition, crash between two outputs, full disk, clone, rmpeer …)
//!      |
//!   World ── links with delay, loss, partitions, 3 s until a dead link is detected
//!      |
//!   Machine ── ControlPlane ── outputs performed one at a time ── Disk (committed changes)
//! ```
//!
//! The same seed gives the same run, down to the last message.

pub mod cluster;
pub mod disk;
pub mod gossip_mesh;
pub mod invariants;
pub mod large_mesh;
pub mod lone_peer;
pub mod world;

pub use disk::Disk;
pub use world::{Fault, Step, TrafficCost, World};
