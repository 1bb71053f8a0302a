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
use crate::net::excerpt;
use crate::net::observe::Scope;
use crate::net::plan::plan_update;
use crate::spec::NodeSpec;

impl Reconciler {
    pub(super) fn on_new_spec(&mut self) {
        let newest = self.channels.spec.borrow_and_update().clone();
        let Some(SharedSpec { without_pods: spec, pods }) = newest else { return };
        let has_lost_pods = self.set_listed_pods(&pods);
        self.kernel.options.clone_from(&spec.options);
        self.watch_filter.names = spec.options.names;

        let peers_match = match self.spec.replace(Arc::clone(&spec)) {
            Some(before) => {
                self.release_extra_addresses(&before, &spec);
                let differs_only_in_pods = Arc::ptr_eq(&before, &spec);
                differs_only_in_pods || self.try_update_peers(&before, &spec)
            }
            // This is the first spec of this run.
            None => {
                self.restore_macs();
                false
            }
        };

        if !peers_match {
            self.known.routes = false;
        }
        if !peers_match || has_lost_pods {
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
    fn restore_macs(&mut self) {
        // After an error, the pass that follows reports it, and the pods announce their addresses again.
        let Some(spec) = self.spec_without_peers() else { return };
        let Ok(desired) = desired(&spec) else { return };
        let Ok(observed) = self.kernel.observe(&desired, Scope::Local) else { return };
        self.macs.restore(&desired, &observed, &self.pods.current());
    }

    /// Sets the pods of a new spec. Returns whether a pod is gone or has changed.
    fn set_listed_pods(&mut self, listed: &[PodPort]) -> bool {
        let before = self.pods.current();
        self.pods.set_listed(listed, Instant::now());
        let after = self.pods.current();

        let addresses: BTreeSet<IpAddr> = after.iter().map(|pod| pod.address).collect();
        let released = before.iter().map(|pod| pod.address).filter(|address| !addresses.contains(address));
        self.released_addresses.extend(released);
        if after.len() > before.len() {
            // The ADD of a new pod is about to attach it, and must not wait for a pass.
            self.has_new_pods = true;
            self.schedule.on_route_change(Instant::now());
        }

        !contains_in_order(&after, &before)
    }

    /// Changes the objects of the peers and ranges in which two specs differ, without reading the kernel's
    /// state. Returns false if a complete pass is needed.
    fn try_update_peers(&mut self, before: &NodeSpec, after: &NodeSpec) -> bool {
        self.read_notifications(&[]);
        if self.known.needed_scope() == Scope::Complete {
            return false;
        }

        let Some([old, new]) = excerpt::of_change(before, after, &self.current_pods()) else { return false };
        let Ok(applied) = desired(&old) else { return false };
        let Ok(desired) = desired(&new) else { return false };
        let Some(steps) = plan_update(&applied, &desired) else { return false };

        log_steps(&steps);
        let errors = self.kernel.execute(&steps);
        self.read_notifications(&steps);
        errors.is_empty()
    }
}

/// Returns whether `all` has each pod of `some`. Both lists are sorted, so one walk through `all` is enough.
fn contains_in_order(all: &[PodPort], some: &[PodPort]) -> bool {
    let mut remaining = all.iter();
    some.iter().all(|pod| remaining.any(|other| other == pod))
}
