//! Gives containers DNS names, as Weave Net's weaveDNS did.
//!
//! ```text
//!   ADD, DEL, dns-add ──> NameRegistry ──> this peer's listing ══ gossip ══> Directory ──> Zone ─┐
//!   container ── UDP or TCP 53 ──> Server ── a name of the domain ───────────────────────────────┘
//!                                     └───── any other name ──> the host's resolvers
//! ```
//! A *listing* is one peer's part of the directory.
//! Each node answers from its own copy of the directory. So a query never waits for another node.

mod client;
mod domain;
mod forwarder;
mod liveness;
mod registry;
mod server;
mod shares;
mod zone;

pub use client::{lookup, resolvers};
pub use domain::{Domain, NameError};
pub use registry::NameRegistry;
pub use server::{Network, Server};
pub use zone::Zone;

/// The port of DNS, for UDP and TCP.
pub const PORT: u16 = weave_proto::ports::DNS_PORT;
