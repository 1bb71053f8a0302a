//! Selects the path that carries a peer's packets, and builds the forwarding table.
//!
//! The kernel forwards the packets; none passes through this crate. A peer's address ranges are routes, and
//! the selected method is the device that they point to. The result is a [`ForwardingTable`], from which the
//! agent makes routes, neighbours and FDB entries.
//!
//! [`Overlay`] selects paths by probes. Three rules apply:
//!
//! * **The data path outlives the control path.** If a peer's agent is down or restarting, the peer keeps its
//!   path, because its pods are most likely still there. So [`PeerInfo`] holds the last known addresses, not
//!   only those of live links.
//! * **No path is better than a wrong one.** If an address is missing, the peer's ranges stay unreachable,
//!   and [`NoPath`] tells the operator what is missing.
//! * **Required encryption comes first.** Unencrypted paths are excluded before any path is preferred.
//!
//! The variants of [`Method`] are ordered from best to worst.

mod encryption_policy;
mod path;
mod reason;
mod select;
mod table;

pub use encryption_policy::{EncryptionMode, EncryptionPolicy};
pub use path::{Method, Path, PathChange, Probe, ProbeReply, Transport, TransportEvent, Via};
pub use reason::NoPath;
pub use select::{Config, Output, Overlay, PathReport};
pub use table::{ForwardingTable, PeerInfo, PeerRoute, QuicRequest, RelayRoute, SavedPath, Vtep};
