//! Keeps this node's settings in line with those of its mesh and of its earlier starts.

pub mod differences;
pub mod follower;
pub mod published;
pub mod restart;
mod saved;
pub mod start;
