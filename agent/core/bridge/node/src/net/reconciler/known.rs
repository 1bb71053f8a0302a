//! Tracks which kernel objects are known to match the spec, so that the reconciler need not read them again.

use weave_proto::Names;

use crate::net::observe::Scope;
use crate::net::plan::Plan;

/// What is known about the kernel's objects. The default knows nothing.
#[derive(Default)]
pub(super) struct KnownState {
    /// Whether the routes, neighbours and forwarding entries of peers are known to match the spec.
    routes_match: bool,
    /// Whether the agent's nftables tables, with the peers' set elements, are known to match the spec.
    tables_match: bool,
    /// The last reading, unless a change of the agent's tables was reported since.
    generation: Option<Generation>,
}

impl KnownState {
    /// Returns which objects may differ from the spec.
    pub(super) const fn needed_scope(&self) -> Scope {
        if self.routes_match && self.tables_match { Scope::Local } else { Scope::Complete }
    }

    /// Returns what may have changed in nftables between the last reading and the `latest`.
    pub(super) fn table_changes(&self, latest: Generation) -> TableChanges {
        match self.generation {
            Some(last) if !latest.counts_as_change_from(last) => TableChanges::NoneNoticed,
            _ if self.tables_match => TableChanges::ForeignOnly,
            _ => TableChanges::PossiblyOwn,
        }
    }

    pub(super) const fn set_generation(&mut self, latest: Generation) {
        self.generation = Some(latest);
    }

    pub(super) const fn forget_routes(&mut self) {
        self.routes_match = false;
    }

    /// Makes [`Self::table_changes`] ask for a comparison of the agent's tables, whatever is read next.
    pub(super) const fn forget_tables(&mut self) {
        self.tables_match = false;
        self.generation = None;
    }

    pub(super) const fn confirm_tables(&mut self) {
        self.tables_match = true;
    }

    /// Notes the start of a complete pass. If it fails, no object is known to match.
    pub(super) const fn on_complete_pass(&mut self) {
        self.routes_match = false;
        self.tables_match = false;
    }

    /// Notes the end of a pass whose last plan is `remaining`. The peers' objects are right if no device is
    /// unusable, and only steps for pods' ports are left.
    pub(super) fn on_pass_finished(&mut self, remaining: &Plan, names: &Names) {
        let only_ports_differ = remaining.steps.iter().all(|step| step.port(names).is_some());
        let peers_match = remaining.conflicts.is_empty() && only_ports_differ;
        self.routes_match = peers_match;
        self.tables_match = peers_match;
    }
}

/// A reading of the number of the last nftables transaction.
#[derive(Clone, Copy)]
pub(super) enum Generation {
    Read(u32),
    Unreadable,
}

impl Generation {
    const fn counts_as_change_from(self, earlier: Self) -> bool {
        match (earlier, self) {
            (Self::Read(before), Self::Read(after)) => before != after,
            // The failed reading may hide a transaction.
            (Self::Read(_), Self::Unreadable) | (Self::Unreadable, Self::Read(_)) => true,
            // Otherwise a lasting failure would make each check list the chains. Notifications and the
            // periodic passes still find changes.
            (Self::Unreadable, Self::Unreadable) => false,
        }
    }
}

/// Which nftables tables may have changed between two readings of the [`Generation`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TableChanges {
    NoneNoticed,
    /// Those of other programs. The agent's tables still match the spec.
    ForeignOnly,
    /// Also those of the agent, so they need to be compared with the spec.
    PossiblyOwn,
}
