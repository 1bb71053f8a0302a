//! Tests policies in a cluster of nine pods.

mod cluster;
mod cluster_policy;
mod compile;
mod connectivity;
mod domains;
mod identity;
mod network_policy;
mod pitfalls;
mod problems;
mod properties;
mod separation;
mod sharing;
mod watches;
