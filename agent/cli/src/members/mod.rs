//! The commands of a locked mesh: `weave lock`, `unlock`, `invite`, `revoke` and `admin`.
//!
//! A command checks that it runs on the right node (`checks`), shows what it will do, and requests the change
//! from the agent. It then asks the other nodes whether the change has reached them (`rollout`).

pub(super) mod admin;
mod backup;
mod checks;
mod consequences;
pub(super) mod invite;
pub(super) mod lock;
mod outcome;
mod restore;
pub(super) mod revoke;
mod risks;
mod rollout;

pub(super) use checks::{admin_status, ensure_standalone, locked_status};
pub(super) use consequences::consequences;
pub(super) use outcome::{
    AffectedContainer, Change, Details, Findings, Outcome, PolicyWithoutContainers, RemovedObjects,
    ReroutedFlow, UnselectedContainer, report,
};
pub(super) use rollout::{Goal, Wait, wait};
