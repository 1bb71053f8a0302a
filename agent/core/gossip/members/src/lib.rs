//! Decides who is a member of a locked mesh (docs/adr/0032).
//!
//! The admin node signs one *member list*, and every agent stores it. A restored or second admin node can
//! sign a list that lacks changes of another one. So an agent keeps each signed list that no other one
//! covers, and acts on their merge.
//!
//! * [`Lists`] has the signed lists of one agent. It verifies received lists, and signs the changes of an
//!   [`Admin`].
//! * [`sign_request`] and [`check_request`] make and judge the requests to join, to name a successor and to
//!   leave.
//! * [`configuration`] applies the operator's edits of settings, routes and policies.
//! * [`Gate`] exchanges lists, policies and requests with other agents, and decides about the connections of
//!   unlisted keys.

mod admin;
mod change_log;
mod changes;
pub mod configuration;
mod differences;
mod error;
mod gate;
mod journal;
mod lists;
mod merge;
mod requests;
mod stamps;

pub use admin::Admin;
pub use error::{ChangeError, ListError};
pub use gate::{
    ConnectionId, Dismissal, Gate, GateOutput, LocalPeer, MembersCommand, MembersConfig, MembersView,
    MeshState, Proposal,
};
pub use journal::Journal;
pub use lists::{Lists, MAX_LISTS, Received, StoredLists, policy_hash};
pub use requests::{RequestState, check_request, denial_for, sign_request};

#[cfg(test)]
mod tests;
