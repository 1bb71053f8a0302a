//! `weave policy`: prints which connections network policies allow, and why.
//!
//! The command line evaluates the policies itself. `check` reads the cluster's objects from manifests, and
//! `why` gets them from the agent. Both answer a `question` about one connection, whose `ends` the operator
//! names. `observed` tries manifests on the flow log, and `suggest` writes policies from it. `bundle` packs
//! policies for a locked mesh, and `preview` compares them with the applied ones. `status` lists the policies of pods.
//!
//! A *workload* is the object that controls pods, such as a Deployment. It is written as `NAME[KIND]`.

mod args;
pub(super) mod bindings;
pub(super) mod bundle;
mod check;
mod domains;
mod ends;
mod exposure;
mod gateways;
mod isolation;
mod lookup;
mod observed;
mod preview;
mod published;
mod question;
mod secondary;
mod secondary_lookup;
mod show;
mod status;
mod suggest;
mod why;

pub(super) use args::{ApplyArgs, PolicyAction};
pub(super) use check::check;
pub(super) use domains::Judgement;
pub(super) use ends::is_kubernetes;
pub(super) use preview::{Comparison, Effects};
pub(super) use published::{Bypass, second_network_note};
pub(super) use secondary_lookup::find_secondary_addresses;
pub(super) use show::show;
pub(super) use status::status;
pub(super) use suggest::suggest;
pub(super) use why::why;
