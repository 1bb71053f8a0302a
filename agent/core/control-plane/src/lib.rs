//! Joins the topology, the allocator and the overlay into one state machine: the [`ControlPlane`].
//!
//! ```text
//!   links, messages ──> topology ──reachable peers──> ipam ──ranges──> overlay ──> Publish
//!   requests ───────────────────────────────────────> │
//!                          ^──── gossip, requests ─────│
//! ```
//!
//! The *topology* knows the peers (`weave_topology`), the *allocator* their addresses (`weave_ipam`), and the *overlay*
//! selects the path to each of them (`weave_paths`).
//!
//! Each of the three has the same interface: `handle_*` methods for events, and a queue of outputs. The
//! control plane translates the outputs of one into events of another, and puts all others into one queue. The agent
//! performs this queue in order:
//!
//! > An output after an [`Output::Persist`] may be performed only when the changes are on the disk.
//!
//! So an address is stored before it is returned, and a vote before it is sent. The simulator in `tests/sim`
//! checks this by crashing peers between any two outputs. Changes that only describe other peers wait until
//! an output depends on them (`unstored`). `publish` turns the state of all three into a [`NodeSnapshot`] for
//! the kernel and the data plane.
//!
//! The control plane itself only requests the node's own address ([`node`]), limits the gossip of the allocator
//! (`ipam_gossip`), replicates names and multicast groups (`directory`), passes on queries of the operator
//! (`queries`), and tracks the machines outside a cluster (`outside`) and the peers with a withdrawn secret
//! (`lockout`). In a locked mesh, it passes the member list to the topology and the allocator (`members`).
//! All other protocol rules belong to the other crates.

mod api;
mod control_plane;
mod node;

pub use api::{Config, Notice, Output, OutsideMachines, QueryId, QueryResult, SavedTrust, StoreOp};
pub use control_plane::{ControlPlane, PeerContainers, Question, Roster, RosterStep};
pub use node::{NodeSnapshot, UnlinkedPeer};
pub use weave_members::{MembersConfig, MembersView};
