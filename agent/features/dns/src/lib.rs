//! Gives containers DNS names, as Weave Net's weaveDNS did.
//!
//! ```text
//!   ADD, DEL, dns-add ──> NameRegistry ──> the records of containers ══ gossip ══> table ──> Zone ─┐
//!   container ── UDP or TCP 53 ──> Server ── a name of the domain ─────────────────────────────────┘
//!                                     └───── any other name ──> the host's resolvers
//! ```
//! Each node answers from its own table of all containers. So a query never waits for another node.
//! The answer depends on the client's networks and its namespace: `scope.rs` has the rule.

mod client;
mod domain;
mod forwarder;
mod health;
mod host;
mod liveness;
mod message;
mod namespaces;
mod node_names;
mod registry;
mod scope;
mod server;
mod service_registry;
mod services;
mod shares;
mod zone;

pub use client::{lookup, resolvers};
pub use domain::{Domain, InvalidDomain, NameError};
pub use host::{EntryChange, HostDns, ROUTING_MARKER, set_resolv_conf_entry};
pub use namespaces::name_in_several_namespaces;
pub use node_names::{NodeNames, node_name, node_names};
pub use registry::NameRegistry;
pub use scope::HOST_NAME_SUFFIX;
pub use server::{Network, Server, ServerInputs};
pub use service_registry::ServiceRegistry;
pub use zone::Zone;

/// The file from which the node's programs get their DNS servers.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The port to which clients send queries, by UDP and TCP. The agent listens at [`ServerInputs::port`].
pub const PORT: u16 = weave_proto::ports::DNS_PORT;
