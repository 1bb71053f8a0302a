//! `weave policy`: prints which connections network policies allow, and why.
//!
//! The command line evaluates the policies itself. `check` reads the cluster's objects from manifests, and
//! `why` gets them from the agent. Both answer a `question` about one connection, whose `ends` the operator
//! names. `observed` tries manifests on the flow log, and `suggest` writes policies from it. `apply` gives
//! policies to a locked mesh. `status` lists the policies of pods.
//!
//! A *workload* is the object that controls pods, such as a Deployment. It is written as `NAME[KIND]`.

mod apply;
mod args;
mod bindings;
mod bundle;
mod check;
mod domains;
mod ends;
mod exposure;
mod gateways;
mod isolation;
mod lookup;
mod observed;
mod published;
mod question;
mod secondary;
mod secondary_lookup;
mod status;
mod suggest;
mod why;

pub(super) use apply::{apply, show};
pub(super) use args::PolicyAction;
pub(super) use check::check;
pub(super) use domains::Judgement;
pub(super) use ends::is_kubernetes;
pub(super) use published::{Bypass, second_network_note};
pub(super) use secondary_lookup::find_secondary_addresses;
pub(super) use status::status;
pub(super) use suggest::suggest;
pub(super) use why::why;
