//! Reports the engine's counters and warnings in the status.

use std::collections::BTreeSet;

use tokio::time::Instant;
use weave_os::sync::lock;
use weave_proto::local::status::PolicyStatus;
use weave_reporting::notes::ProblemKind;

use super::PolicyEngine;
use super::handle::ATTACH_TIMEOUT;
use crate::denials::full_list_warning;
use crate::ipv6_gaps;

impl PolicyEngine {
    /// Reads the kernel's lists of denied connections, and updates the counters and the warnings about them.
    pub(super) fn read_denials(&mut self) {
        let denials = lock(&self.table).denials();
        match denials {
            Ok(denials) => {
                let warning = full_list_warning(&denials, &self.compiler);
                self.inputs.notes.set(ProblemKind::DeniedConnections, warning);
                self.domains.handle_denials(&denials, &self.compiler);
                self.denials.update(denials, &self.compiler);
            }
            Err(error) => tracing::debug!(%error, "cannot read the denied connections"),
        }
    }

    /// Sets or clears each of the engine's warnings that need no reading of the kernel's lists.
    pub(super) fn update_warnings(&mut self, now: Instant) {
        let notes = &self.inputs.notes;
        notes.set(ProblemKind::MissingPolicies, self.missing_policies_warning(now));

        // This warning is about objects that the API server lacks.
        let is_kubernetes = self.container_names.is_none();
        if is_kubernetes {
            let warning = self.unknown_pods.update(self.compiler.unknown_pods(), now);
            notes.set(ProblemKind::UnknownPods, warning);
        }

        notes.set(ProblemKind::DomainNames, self.domains.warning(&self.compiler));
        notes.set(ProblemKind::PolicyEnforcement, self.enforcement.warning(now));

        let ipv6 = self.compiler.compile().ipv6;
        let warning = ipv6.and_then(|range| ipv6_gaps::warning(self.compiler.cluster(), range));
        notes.set(ProblemKind::Ipv6Gaps, warning);
    }

    /// Returns a warning once the policies have been missing for so long that a new pod would have given up.
    fn missing_policies_warning(&self, now: Instant) -> Option<String> {
        if !self.has_api_server || !self.startup.lacks_policies_after(ATTACH_TIMEOUT, now) {
            return None;
        }
        Some("no pod can start, because the API server has not listed the network policies yet".to_owned())
    }

    /// Publishes the status. Its receivers are notified only of a change.
    pub(super) fn publish(&mut self) {
        let ruleset = self.compiler.compile();
        let restricted_pods: BTreeSet<_> = ruleset.egress.keys().chain(ruleset.ingress.keys()).collect();
        let status = PolicyStatus {
            pods: restricted_pods.len(),
            policies: self.compiler.cluster().policies.len(),
            errors: self.errors,
            denied: self.denials.counts(),
        };
        let status = self.needs_table().then_some(status);
        self.status.send_if_modified(|published| {
            let is_new = *published != status;
            *published = status;
            is_new
        });
    }
}
