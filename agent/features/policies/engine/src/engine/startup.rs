//! Decides when the engine knows enough after its start to replace the kernel's rules, to answer an ADD, and
//! to save the policies. An *ADD* is the CNI request that attaches a new pod.

use std::time::Duration;

use tokio::time::Instant;
use weave_policy::{Change, Update};

/// How long the first ADD after a start waits for the API server before the last known policies count.
const LISTS_TIMEOUT: Duration = Duration::from_secs(5);

/// What the engine knows about the policies.
#[derive(Clone, Copy)]
enum Policies {
    Unknown,
    /// Only those of the last run are known.
    Saved {
        /// The kernel still has the rules of the last run. They may be newer than the saved policies.
        has_earlier_rules: bool,
        /// When an ADD stops waiting for the API server. `None` before the first ADD.
        lists_due: Option<Instant>,
    },
    /// The API server has listed them, or an ADD has waited so long that the saved ones count.
    Current,
}

/// What the last run of the agent has left.
#[derive(Debug, Clone, Copy, Default)]
pub struct LastRun {
    /// The disk has policies.
    pub has_saved_policies: bool,
    /// The kernel has the table of policies, which also separates networks.
    pub has_rules: bool,
}

impl LastRun {
    /// Returns whether the kernel has rules whose policies are lost.
    pub const fn has_unknown_rules(self) -> bool {
        self.has_rules && !self.has_saved_policies
    }
}

/// What the engine has learned since its start.
pub(super) struct Startup {
    started: Instant,
    policies: Policies,
    /// The API server has listed the NetworkPolicies. The three lists arrive independently, in any order.
    has_network_list: bool,
    /// It has listed the ClusterNetworkPolicies, or they are unreadable, so that no list is to be expected.
    has_cluster_network_list: bool,
    /// The agent has listed the pods of this node.
    has_pods: bool,
}

impl Startup {
    pub(super) const fn new(last_run: LastRun, now: Instant) -> Self {
        let policies = if last_run.has_saved_policies {
            Policies::Saved { has_earlier_rules: last_run.has_rules, lists_due: None }
        } else {
            Policies::Unknown
        };
        Self {
            started: now,
            policies,
            has_network_list: false,
            has_cluster_network_list: false,
            has_pods: false,
        }
    }

    /// Notes the lists of policies among the API server's changes.
    pub(super) const fn on_change(&mut self, change: &Change) {
        self.has_network_list |= matches!(change, Change::NetworkPolicies(Update::All(_)));
        self.has_cluster_network_list |= matches!(
            change,
            Change::ClusterNetworkPolicies(Update::All(_)) | Change::UnreadableClusterNetworkPolicies
        );
        if self.has_all_lists() {
            self.policies = Policies::Current;
        }
    }

    pub(super) const fn on_pods_listed(&mut self) {
        self.has_pods = true;
    }

    /// Notes that another program has changed the kernel's rules, so that they are no longer those of the
    /// last run.
    pub(super) const fn on_rules_changed(&mut self) {
        if let Policies::Saved { has_earlier_rules, .. } = &mut self.policies {
            *has_earlier_rules = false;
        }
    }

    /// Notes an ADD. The first one limits the wait for the API server, if there are saved policies.
    pub(super) fn on_attach(&mut self, now: Instant) {
        if let Policies::Saved { lists_due, .. } = &mut self.policies {
            lists_due.get_or_insert(now + LISTS_TIMEOUT);
        }
    }

    /// Returns when to call [`Self::fall_back_to_saved`].
    pub(super) const fn lists_due(&self) -> Option<Instant> {
        if let Policies::Saved { lists_due, .. } = self.policies { lists_due } else { None }
    }

    /// Lets the saved policies count if an ADD has waited long enough. Returns whether it did.
    pub(super) fn fall_back_to_saved(&mut self, now: Instant) -> bool {
        let is_due = self.lists_due().is_some_and(|due| due <= now);
        if is_due {
            self.policies = Policies::Current;
        }
        is_due
    }

    /// Returns whether the API server has listed both kinds of policies.
    pub(super) const fn has_all_lists(&self) -> bool {
        self.has_network_list && self.has_cluster_network_list
    }

    /// Returns whether this node's pods are known. Rules that were compiled before that would leave them
    /// unrestricted.
    pub(super) const fn has_pods(&self) -> bool {
        self.has_pods
    }

    /// Returns whether policies are known, from the API server or from the last run.
    pub(super) const fn knows_policies(&self) -> bool {
        !matches!(self.policies, Policies::Unknown)
    }

    /// Returns whether no policies are known although `timeout` has passed since the start.
    pub(super) fn lacks_policies_after(&self, timeout: Duration, now: Instant) -> bool {
        !self.knows_policies() && self.started + timeout <= now
    }

    /// Returns whether the compiled rules may replace those in the kernel.
    pub(super) const fn may_enforce(&self) -> bool {
        self.has_pods
            && matches!(self.policies, Policies::Current | Policies::Saved { has_earlier_rules: false, .. })
    }

    /// Returns whether a new pod may start with the known policies.
    pub(super) const fn may_start_pods(&self) -> bool {
        matches!(self.policies, Policies::Current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_run_needs_both_lists_and_the_pods() {
        let now = Instant::now();
        let mut startup = Startup::new(LastRun { has_saved_policies: false, has_rules: false }, now);
        startup.on_attach(now);
        startup.on_change(&Change::NetworkPolicies(Update::All([].into())));
        assert!(!startup.fall_back_to_saved(now + LISTS_TIMEOUT) && !startup.knows_policies());
        startup.on_change(&Change::UnreadableClusterNetworkPolicies);
        assert!(startup.knows_policies() && !startup.may_enforce());
        startup.on_pods_listed();
        assert!(startup.may_enforce() && startup.may_start_pods());
    }

    #[test]
    fn saved_policies_replace_lost_rules_but_start_no_pod() {
        let mut startup = Startup::new(LastRun { has_saved_policies: true, has_rules: true }, Instant::now());
        startup.on_pods_listed();
        assert!(!startup.may_enforce());
        startup.on_rules_changed();
        assert!(startup.may_enforce() && !startup.may_start_pods());
    }

    #[test]
    fn saved_policies_count_when_the_first_add_has_waited() {
        let now = Instant::now();
        let mut startup = Startup::new(LastRun { has_saved_policies: true, has_rules: true }, now);
        startup.on_attach(now);
        startup.on_attach(now + LISTS_TIMEOUT / 2);
        assert!(!startup.fall_back_to_saved(now + LISTS_TIMEOUT / 2));
        assert!(startup.fall_back_to_saved(now + LISTS_TIMEOUT) && startup.may_start_pods());
        assert_eq!(startup.lists_due(), None);
    }
}
