//! Starts the agent's modules, runs them, and stops them.
//!
//! 1. Open the store (one agent per data directory, see `handover`), decide the settings (`plan`), and open the operator's socket.
//! 2. In a new node of a Kubernetes cluster, wait for the pod CIDR, the secret and the first split from the API server.
//! 3. Elsewhere, find the cluster secret or create one, and likewise the member list of a locked mesh.
//! 4. Start the tasks (`wiring`). `Agent` owns them.
//! 5. Run until a signal, a request to stop, or the failure of a task.
//! 6. Close the links, and leave the pods' packets to the kernel, whose state stays.
//!
//! `start` has steps 1 to 4. `lifecycle` has the rest, and decides whether the process then ends or executes itself again.
//!
//! Tasks can be cancelled at any `await`, because a request is answered only after its changes are on the disk.

mod agent;
mod derived;
mod exit;
mod handover;
mod join_cluster;
mod lifecycle;
mod plan;
mod start;
mod systemd;
mod tcp_port;
mod wiring;

pub use lifecycle::launch;
pub use lifecycle::node_report::{ReportEnd, begin_node_report};
pub use plan::check;
