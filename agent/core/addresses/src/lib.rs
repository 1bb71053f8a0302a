//! Manages the addresses of the pods: which peer owns which address, and which container has it.
//!
//! No address is ever given to two containers. This follows from three rules:
//!
//! 1. **Every address has one owner.** The [`ring`] says which peer owns which addresses. Only an owner can
//!    change that, and other peers verify its [signature](Notary). The founders agree on the first ring in an
//!    election; [`split`] computes it.
//! 2. **Only the owner gives an address to a container.** It takes the address from its own space and asks no
//!    other peer. So allocation works while the mesh is partitioned, and costs one write to the local disk.
//! 3. **Only the owner gives addresses to another peer**, in a donation. If the owner is gone for good, the
//!    oldest other owners sign a checkpoint of the ring without it. The module `universe` has that vote.
//!
//! The *range* is all addresses that the peers share. Its *first split* gives each founder an equal share,
//! and begins a *universe*. Two meshes that were split separately are two universes, and must never be
//! joined.
//!
//! # Usage
//!
//! [`Ipam`] is a state machine without clock, sockets or disk. Its random numbers come from a seed. Pass
//! each event to a `handle_*` method. Then perform the outputs of [`poll_output`](Ipam::poll_output) *in
//! order* until there are none. An output after an [`Output::Persist`] may be performed only when the changes
//! are on the disk. Call [`handle_timeout`](Ipam::handle_timeout) at the time that
//! [`poll_timeout`](Ipam::poll_timeout) returns. Other methods, such as [`ranges`](Ipam::ranges) and
//! [`status`](Ipam::status), cause no outputs.
//!
//! Peers send their [`state`](Ipam::state), or only new donations. Both may be lost, repeated, reordered, and
//! forwarded. Neighbours regularly compare [`digest`](Ipam::digest)s, and send their states if these differ.
//! The number of free addresses is not part of the state, so an allocation causes no traffic.
//!
//! A crash loses nothing that others rely on: each candidacy, vote, donation, signature and address is stored
//! before it is sent or returned. The next start gets everything that was stored ([`Restored`]). A peer that
//! has lost its store starts with a new name. Donations of other peers do not bind this one, so the caller
//! may pass them on before they are stored.

mod allocations;
mod api;
mod deadline;
mod donation;
mod effects;
mod election;
mod encoder;
mod hash;
mod ipam;
mod paxos;
pub mod reclaim;
mod rejection;
pub mod ring;
mod signature;
mod space;
pub mod split;
mod universe;
mod waiting;

pub use api::{
    Allocation, Answer, ClaimConflict, Config, FreedAddress, LeaveError, Mode, Notice, Output, PortPlan,
    Request, RequestError, RequestId, Restored, StoreOp,
};
pub use hash::{digest, universe_id};
pub use ipam::{Ipam, Membership, REQUEST_TIMEOUT, ReachablePeer};
pub use rejection::{MergedCopy, RejectedUpdate, Rejection, RestoreError, Statement};
pub use signature::Notary;
pub use waiting::WaitingFor;
