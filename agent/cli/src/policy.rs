//! `weave policy`: prints which connections network policies allow, and why.
//!
//! The command line evaluates the policies itself. `check` reads the cluster's objects from manifests, and `live` gets them from
//! the agent. Both answer a `question` about one connection, whose `ends` the operator names. `observed` tries manifests on the
//! flow log, and `suggest` writes policies from it. `apply` gives policies to a locked mesh.
//!
//! A *workload* is the object that controls pods, such as a Deployment. It is written as `NAME[KIND]`.

mod apply;
mod args;
mod bindings;
mod check;
mod domains;
mod ends;
mod gateways;
mod isolation;
mod live;
mod observed;
mod published;
mod question;
mod suggest;

pub(super) use apply::{apply, show};
pub(super) use args::PolicyAction;
pub(super) use check::check;
pub(super) use domains::{Judgement, judge};
pub(super) use ends::is_kubernetes;
pub(super) use live::{status, why};
pub(super) use published::Bypass;
pub(super) use suggest::suggest;
