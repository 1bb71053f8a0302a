//! Handles a new spec (the desired network of the node) with the least work that makes the kernel match it.
//!
//! Changed peers and ranges are applied without reading the kernel's state, if that state is known. Anything
//! else needs a *pass*, which compares the kernel's state with the spec. For added pods, the pass is only
//! scheduled. Otherwise it runs at once.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::time::Instant;
use weave_proto::local::cni::PodPort;

use super::Reconciler;
use super::health::log_steps;
use crate::net::channels::SharedSpec;
use crate::net::desired::desired;
use crate::net::error::{NetError, Problem};
use crate::net::excerpt;
use crate::net::observe::Scope;
use crate::net::plan::plan_update;
use crate::spec::{NodeSpec, RoutesSpec};

/// Why the change between two specs needs a pass that reads all objects.
#[derive(Debug, thiserror::Error)]
enum NeedsPass {
    #[error("this is the first spec")]
    FirstSpec,
    #[error("the objects of peers may differ from the last spec")]
    UnknownState,
    #[error("more than the objects of peers and ranges has changed")]
    OtherChanges,
    #[error(transparent)]
    InvalidSpec(#[from] NetError),
    #[error("{}", .0.text)]
    StepFailed(Problem),
}

impl Reconciler {
    pub(super) fn on_new_spec(&mut self) {
        let newest = self.channels.spec.borrow_and_update().clone();
        let Some(SharedSpec { without_pods: mut spec, pods }) = newest else { return };
        if self.exits.has_routes() {
            Arc::make_mut(&mut spec).options.has_routes = true;
        }
        let old_pods = self.pods.current();
        self.pods.set_listed(&pods, Instant::now());
        let new_pods = self.pods.current();
        self.release_pod_addresses(&old_pods, &new_pods);
        self.schedule_pass_for_added_pods(&old_pods, &new_pods);
        let has_lost_pods = !contains_in_order(&new_pods, &old_pods);

        self.kernel.options.clone_from(&spec.options);
        self.watch_filter.names = spec.options.names;

        let updated = match self.spec.replace(Arc::clone(&spec)) {
            // Specs that differ only in their pods share this part.
            Some(before) if Arc::ptr_eq(&before, &spec) => Ok(()),
            Some(before) => {
                self.release_extra_addresses(&before, &spec);
                self.update_peers(&before, &spec)
            }
            None => {
                if let Err(error) = self.restore_macs() {
                    // The pods announce their addresses again.
                    tracing::debug!(%error, "cannot restore the MAC addresses that pods have chosen");
                }
                Err(NeedsPass::FirstSpec)
            }
        };

        if let Err(reason) = updated {
            tracing::debug!(%reason, "a new spec needs a complete pass");
            self.known.forget_routes();
            self.apply_own_change();
        } else if has_lost_pods {
            self.apply_own_change();
        }
    }

    /// Notes the extra addresses that the node no longer has, so that their connections are deleted.
    fn release_extra_addresses(&mut self, before: &NodeSpec, after: &NodeSpec) {
        let removed =
            before.extra_addresses.iter().filter(|address| !after.extra_addresses.contains(address));
        self.released_addresses.extend(removed);
    }

    /// Takes over the MAC addresses that pods have chosen during the agent's last run.
    fn restore_macs(&mut self) -> Result<(), NetError> {
        let spec = self.spec_without_peers().ok_or(NetError::NotReady)?;
        let desired = desired(&spec)?;
        let observed = self.kernel.observe(&desired, Scope::Local)?;
        self.macs.restore(&desired, &observed, &self.pods.current());
        Ok(())
    }

    /// Notes the addresses that no pod has any longer, so that their connections are deleted.
    fn release_pod_addresses(&mut self, before: &[PodPort], after: &[PodPort]) {
        let addresses: BTreeSet<IpAddr> = after.iter().map(|pod| pod.address).collect();
        let released = before.iter().map(|pod| pod.address).filter(|address| !addresses.contains(address));
        self.release_addresses(released);
    }

    fn schedule_pass_for_added_pods(&mut self, before: &[PodPort], after: &[PodPort]) {
        // The lengths miss a pod that replaces another. But then one is gone, and the caller runs a pass anyway.
        if after.len() > before.len() {
            // The request to attach the new pod follows, and must not wait for a pass.
            self.has_new_pods = true;
            self.schedule.request_pass(Instant::now());
        }
    }

    /// Changes the objects of the peers and ranges in which two specs differ, without reading the kernel's
    /// state.
    fn update_peers(&mut self, before: &NodeSpec, after: &NodeSpec) -> Result<(), NeedsPass> {
        self.read_notifications(&[]);
        if self.known.needed_scope() == Scope::Complete {
            return Err(NeedsPass::UnknownState);
        }

        let [old, new] =
            excerpt::of_change(before, after, &self.current_pods()).ok_or(NeedsPass::OtherChanges)?;
        let steps = plan_update(&desired(&old)?, &desired(&new)?).ok_or(NeedsPass::OtherChanges)?;

        log_steps(&steps);
        let errors = self.kernel.execute(&steps);
        self.read_notifications(&steps);
        match errors.into_iter().next() {
            Some(problem) => Err(NeedsPass::StepFailed(problem)),
            // The path to an exit node may have changed.
            None => Ok(self.update_exits()?),
        }
    }

    pub(super) fn set_routes(&mut self, routes: RoutesSpec) -> Result<(), NetError> {
        let had_routes = self.exits.has_routes();
        self.exits.set_spec(routes);
        if self.exits.has_routes() != had_routes {
            self.on_new_spec();
        }
        // The pass shows the error in the status.
        self.update_exits().inspect_err(|_| self.schedule.request_pass(Instant::now()))
    }
}

/// Returns whether `all` has each pod of `some`. Both lists are sorted, so one walk through `all` is enough.
fn contains_in_order(all: &[PodPort], some: &[PodPort]) -> bool {
    let mut remaining = all.iter();
    some.iter().all(|pod| remaining.any(|other| other == pod))
}
