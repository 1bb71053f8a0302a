//! Makes the node not ready while all new pods fail for a reason that no other check knows, such as a missing
//! kernel module.
//!
//! Only a further pod can show that such a fault has ended. So the CNI verb STATUS ignores this state, and
//! the runtime goes on trying.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use weave_proto::local::cni::{CniError, ErrorCode};
use weave_reporting::notes::ProblemKind;

use super::{AddressAllocator, Cni, PortManager};

/// The fewest different pods that must fail. One pod's own settings must not make its node not ready.
const MIN_PODS: usize = 3;
/// The shortest time from the first failure to the last. Pods that are deleted together during their start
/// fail within a moment.
const MIN_DURATION: Duration = Duration::from_secs(5);
/// Failures are forgotten after this time without a further one. It is longer than the delay of the alert
/// `WeaveNotReady`.
const FAILURES_LIFETIME: Duration = Duration::from_secs(600);

/// The failures since the last pod that was attached.
#[derive(Debug, Default)]
pub(super) struct FailureSeries {
    began: Option<Instant>,
    /// The first [`MIN_PODS`] pods.
    pods: BTreeSet<String>,
}

impl FailureSeries {
    fn add(&mut self, pod: &str, now: Instant) {
        if self.pods.len() < MIN_PODS {
            self.pods.insert(pod.to_owned());
        }
        self.began.get_or_insert(now);
    }

    /// Returns whether so many pods have failed for so long that the node must be the cause.
    fn shows_node_fault(&self, now: Instant) -> bool {
        self.pods.len() == MIN_PODS && self.began.is_some_and(|began| now >= began + MIN_DURATION)
    }
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Notes that a pod was not attached. Ignores errors of the request, and those that the status explains
    /// already.
    pub(super) fn note_failure(&self, pod: &str, error: &CniError) {
        if !matches!(error.code, ErrorCode::Kernel | ErrorCode::Io) || self.addresses.ready().is_err() {
            return;
        }
        self.failures.send_modify(|series| {
            let now = Instant::now();
            series.add(pod, now);
            if series.shows_node_fault(now) {
                let reason = format!(
                    "all recent pods have failed, the last with: {error}; remove the cause, and start a pod"
                );
                self.notes.set(ProblemKind::FailingPods, Some(reason));
            }
        });
    }

    pub(super) fn forget_failures(&self) {
        self.failures.send_modify(|series| {
            *series = FailureSeries::default();
            self.notes.set(ProblemKind::FailingPods, None);
        });
    }

    /// Forgets the failures whenever their lifetime has ended. Never returns.
    pub(super) async fn expire_failures(&self) {
        let mut changes = self.failures.subscribe();
        loop {
            if timeout(FAILURES_LIFETIME, changes.changed()).await.is_err() {
                self.forget_failures();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_failures_of_several_pods_show_a_fault() {
        let shows_fault = |failures: [(&str, u64); 4]| {
            let (mut series, start) = (FailureSeries::default(), Instant::now());
            failures.map(|(pod, seconds)| {
                let now = start + Duration::from_secs(seconds);
                series.add(pod, now);
                series.shows_node_fault(now)
            })
        };
        assert_eq!(shows_fault([("a", 0), ("b", 10), ("a", 20), ("c", 30)]), [false, false, false, true]);
        assert_eq!(shows_fault([("a", 0), ("b", 0), ("c", 1), ("d", 5)]), [false, false, false, true]);
    }
}
