//! Keeps this node's settings in line with those of its mesh and of its earlier starts.

pub mod differences;
pub mod forgotten_options;
pub mod restart;
pub mod shared_settings;
