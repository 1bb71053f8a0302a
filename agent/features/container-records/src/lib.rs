//! Owns the [record](weave_proto::containers) of each container of a host. It has no I/O and no clock.
//!
//! ```text
//!   the drivers' calls, by the store and the files ──┐               ┌─▶ the listing for other nodes
//!   the DNS names ───────────────────────────────────┼─▶ Records ────┼─▶ the table, for DNS and policies
//!   the events of Docker and podman ─────────────────┘       ▲       └─▶ the interfaces, for routes and the flow log
//!                                                         History
//! ```
//!
//! The inputs of [`Records`] may come in any order, or be lost. **What is unknown is closed, and never replaces what was
//! known.** So a container never has more rights than all inputs together would give it.
//!
//! | module | decides |
//! |---|---|
//! | `records` | the record that follows from all interfaces of a container |
//! | `rules` | its identity, from what its runtime has reported |
//! | `history` | which nodes may still take a reused address for an earlier container |
//! | `declarations` | whether nodes have set up a network in different ways |

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

mod declarations;
mod history;
mod interface;
mod local;
mod records;
pub mod rules;
#[cfg(any(test, feature = "testing"))]
pub mod samples;

pub use declarations::disagreement_warning;
pub use history::{History, HistoryTime};
pub use interface::AttachedContainer;
pub use local::LocalContainer;
pub use records::{HealthReport, Input, InterfaceNames, Records, Refusal, Start, Update};
pub use rules::to_pod;
