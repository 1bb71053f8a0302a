//! Reports the engine's counters and warnings in the status.

use std::collections::BTreeSet;

use tokio::time::Instant;
use weave_os::sync::lock;
use weave_proto::local::status::PolicyStatus;
use weave_reporting::notes::ProblemKind;

use super::PolicyEngine;
use super::handle::ATTACH_TIMEOUT;
use crate::net::own;
use crate::policy::denials::full_list_warning;
use crate::policy::ipv6_gaps;
use crate::policy::warnings::IPVS_DEVICE;

impl PolicyEngine {
    /// Reads the kernel's lists of denied connections, and updates the counters and the warnings about them.
    pub(super) fn read_denials(&mut self) {
        let denials = lock(&self.table).denials();
        match denials {
            Ok(denials) => {
                self.inputs
                    .notes
                    .set(ProblemKind::DeniedConnections, full_list_warning(&denials, &self.compiler));
                self.domains.handle_denials(&denials, &self.compiler);
                self.denials.update(denials, &self.compiler);
            }
            Err(error) => tracing::debug!(%error, "cannot read the denied connections"),
        }
    }

    pub(super) fn update_warnings(&mut self, now: Instant) {
        let notes = &self.inputs.notes;
        let is_overdue = self.startup.lacks_policies_after(ATTACH_TIMEOUT, now);
        let missing = "no pod can start, because the API server has not listed the network policies yet";
        notes.set(ProblemKind::MissingPolicies, if is_overdue { Some(missing.to_owned()) } else { None });

        if self.container_names.is_none() {
            notes.set(ProblemKind::UnknownPods, self.unknown_pods.update(self.compiler.unknown_pods(), now));
        }

        self.enforcement.has_ipvs = self.has_any_policy() && own::has_device(IPVS_DEVICE);
        notes.set(ProblemKind::DomainNames, self.domains.warning(&self.compiler));
        notes.set(ProblemKind::PolicyEnforcement, self.enforcement.warning(now));

        let ipv6 = self.compiler.ruleset().ipv6;
        notes.set(
            ProblemKind::Ipv6Gaps,
            ipv6.and_then(|range| ipv6_gaps::warning(self.compiler.cluster(), range)),
        );
    }

    /// Publishes the status. Its receivers are notified only of a change.
    pub(super) fn publish(&mut self) {
        let ruleset = self.compiler.ruleset();
        let pods = ruleset.egress.keys().chain(ruleset.ingress.keys()).collect::<BTreeSet<_>>().len();
        let policies = self.compiler.cluster().policies.len();
        let status = PolicyStatus { policies, pods, errors: self.errors, denied: self.denials.counts() };
        self.status.send_if_modified(|old| std::mem::replace(old, status.clone()) != status);
    }
}
