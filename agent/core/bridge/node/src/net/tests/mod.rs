//! Tests in real network namespaces. They check the result with `ip`, `bridge` and `nft`.

mod apply;
mod foreign;
mod gates;
mod guard;
mod icmp;
mod idle;
mod maintenance;
mod many_peers;
mod overlay;
mod repair;
mod services;
mod tables;
