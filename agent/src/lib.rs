//! The agent: it connects the pure crates to the kernel, the disk and the network.
//!
//! The crates under `agent/crates` decide, and `weave_router` joins them. They do no I/O. The modules here carry out what the
//! router decides, and report events to it.
//!
//! | module | task |
//! |---|---|
//! | `cli`, `config`, `render` | command line, settings, status as text |
//! | `problems` | finds what is wrong in a status |
//! | `launch` | starts and stops the agent's tasks |
//! | `event_loop` | passes events to the router and carries out its outputs |
//! | `peer` | QUIC connections between agents |
//! | `dataplane` | encrypted tunnels in user space |
//! | `net`, `firewall` | the node's links, routes and nftables rules |
//! | `policy` | network policies in the kernel |
//! | `queries` | answers to questions from any node of the mesh |
//! | `check` | tests of the paths to other nodes |
//! | `cni` | requests of the CNI plugin |
//! | `store`, `identity` | state that survives a reboot, and the peer's key |
//! | `kube` | peers, secret and conditions in Kubernetes |
//! | `control`, `http` | the operator's socket; status and metrics over HTTP |
//! | `doctor` | checks of the node that also work without the agent |
//! | `legacy` | what Weave Net left on the node |
//! | `recorder` | counts and measures events for the metrics |
//! | `text` | decodes the files and values that operators write |
//! | `task`, `listen` | helpers for tasks and listening sockets |

pub mod check;
pub mod cli;
pub mod config;
pub mod control;
pub mod doctor;
pub mod event_loop;
pub mod http;
pub mod kube;
pub mod launch;
pub mod legacy;
pub mod problems;
pub mod queries;
#[cfg(test)]
#[path = "../../tests/releases/mod.rs"]
mod releases;
pub mod render;
pub mod store;
pub mod trace;

/// Receives the newest status document. The event loop publishes it.
pub type StatusReceiver = tokio::sync::watch::Receiver<std::sync::Arc<weave_proto::local::status::Status>>;
