//! Tests in real network namespaces. They check the result with `ip`, `bridge` and `nft`.

mod all_features;
mod apply;
mod foreign;
mod guard;
mod held_packets;
mod icmp;
mod idle;
pub(crate) mod lab;
mod maintenance;
mod many_peers;
mod overlay;
mod repair;
mod services;
mod tables;
