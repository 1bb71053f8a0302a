//! Says by which means each option can be changed, and how its value is typed.

use std::borrow::Cow;

use crate::OptionSpec;
use crate::table::{OUTSIDE_CLUSTER, POLICY_DIR, RANGE, SECOND_NAMES, Setting, Sharing};

/// The list of peers on the command line.
const PEERS: &str = "peers";

/// The options that a mesh keeps from its start.
const FIXED_IN_MESH: [&str; 2] = [RANGE.name, SECOND_NAMES.name];

/// The options that the DaemonSet decides, or that an agent in Kubernetes refuses.
const FIXED_IN_KUBERNETES: &[&str] = &[
    "kubernetes",
    "handover",
    "node-name",
    "proc-sys",
    PEERS,
    "token",
    "token-file",
    OptionSpec::LOCKED.name,
    "open-to-anyone",
    OUTSIDE_CLUSTER.name,
    POLICY_DIR.name,
    OptionSpec::NO_POLICIES.name,
];

/// What advice has in the place of a value that the operator chooses.
pub(super) const PLACEHOLDER: &str = "VALUE";

/// Quotes a value for a shell, if it needs that.
pub(super) fn shell_word(value: &str) -> Cow<'_, str> {
    // A value with a NUL byte cannot be typed into a shell, so the operator must choose another.
    shlex::try_quote(value).unwrap_or_else(|_| PLACEHOLDER.into())
}

/// How an option can be changed.
#[derive(Clone, Copy)]
pub(super) enum OptionRule {
    /// Only with a new mesh.
    FixedInMesh,
    /// Not in this deployment.
    FixedInKubernetes,
    /// By the commands that lock and unlock the mesh.
    Lock,
    /// By the commands that add and remove targets.
    Peers,
    /// On the admin node if the mesh is locked, and otherwise on this node.
    Shared(&'static Setting),
    /// On this node.
    Own,
}

impl OptionRule {
    pub(super) fn of(name: &str, is_in_kubernetes: bool) -> Self {
        if FIXED_IN_MESH.contains(&name) {
            return Self::FixedInMesh;
        }
        if is_in_kubernetes && FIXED_IN_KUBERNETES.contains(&name) {
            return Self::FixedInKubernetes;
        }
        if name == OptionSpec::LOCKED.name {
            return Self::Lock;
        }
        if name == PEERS {
            return Self::Peers;
        }
        match Setting::named(name) {
            Some(setting) if setting.sharing != Sharing::Never => Self::Shared(setting),
            Some(_) | None => Self::Own,
        }
    }
}
