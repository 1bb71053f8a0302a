//! Keeps the node's network in the state that the control plane and the operator want.

pub mod diverted_port;
pub mod exposure;
pub mod ipv6;
pub(crate) mod ipv6_history;
pub mod lost_replies;
pub mod node_sync;
pub mod own_subnets;
pub mod shared_limits;
