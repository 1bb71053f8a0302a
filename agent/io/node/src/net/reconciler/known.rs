//! Tracks whether the kernel objects of peers are known to be right, so that a pass can skip them.

use weave_proto::Names;

use crate::net::observe::Scope;
use crate::net::plan::Plan;

/// Which objects of peers are known to match the spec.
#[derive(Clone, Copy)]
pub(super) struct KnownPeerObjects {
    /// Their routes, neighbours and forwarding entries.
    pub(super) routes: bool,
    /// Their elements of nftables sets.
    pub(super) elements: bool,
}

impl KnownPeerObjects {
    pub(super) const NONE: Self = Self { routes: false, elements: false };
    pub(super) const ALL: Self = Self { routes: true, elements: true };

    /// Returns what is known after a pass whose last plan is `remaining`. The peers' objects are right if no
    /// device is unusable, and only steps for pods' ports are left.
    pub(super) fn after_pass(remaining: &Plan, names: &Names) -> Self {
        let only_ports_differ = remaining.steps.iter().all(|step| step.port(names).is_some());
        if remaining.conflicts.is_empty() && only_ports_differ { Self::ALL } else { Self::NONE }
    }

    /// Returns which objects may differ from the spec.
    pub(super) const fn needed_scope(self) -> Scope {
        if self.routes && self.elements { Scope::Local } else { Scope::Complete }
    }
}
