//! Changes the *configuration* of a locked mesh: its settings, its routes and its policies.
//!
//! Each command only builds an edit, and `submit` takes all edits through the same steps:
//!
//! 1. The agent checks the edit, and returns the configuration before and after it.
//! 2. `preview` shows the `difference`, its `openings`, and the flows that it denies or sends another way
//!    (`rerouting`). `weave set` and `weave route` do not ask, so they show that only in a dry run.
//! 3. The agent commits the edit, unless a part that it names has changed since the command read it.
//! 4. The command waits for the nodes.
//!
//! `apply` builds its edit from a directory, which `export` writes. `document` parses the directory's `mesh.yaml`,
//! `names` finds the members in it, and `desired` derives the stored values.

pub(super) mod apply;
mod desired;
mod difference;
mod document;
pub(super) mod export;
mod names;
mod openings;
mod policies;
mod preview;
mod rerouting;
mod submit;

pub(super) use desired::{namespace, parse_exception};
pub(super) use difference::{path, shared_settings, shown_value, with_host_names};
pub(super) use policies::replace_policies;
pub(super) use submit::{Mesh, Scope};
