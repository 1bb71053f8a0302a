//! Attaches pods to the bridge, checks their ports, and detaches them.
//!
//! A container runtime waits for each pod. So a request changes only what its pod needs, without reading the
//! kernel's state first. If that fails, the reconciler runs a *pass*: it reads the kernel's state and repairs
//! whatever differs from the *spec*, the desired network. Then the change is tried again.
//!
//! The *guard* is the anti-spoofing filter of the pods' ports. An *external* pod has its address from another
//! IPAM plugin, outside the overlay's range.

use std::sync::Arc;

use tokio::time::Instant;
use weave_kernel::KernelError;
use weave_proto::local::cni::PodPort;

use super::Reconciler;
use crate::net::channels::{AttachRequest, DetachRequest, send_reply};
use crate::net::error::NetError;
use crate::net::observe::Scope;
use crate::net::plan::{plan, steps_for_pod};
use crate::net::{desired, validate};
use crate::spec::NodeSpec;

impl Reconciler {
    /// Attaches pods, and answers each request.
    pub(super) fn attach(&mut self, requests: Vec<AttachRequest>) {
        let Some(spec) = self.spec.clone() else {
            for request in requests {
                send_reply(request.reply, Err(NetError::NotReady));
            }
            return;
        };
        let requests = self.admit(&spec, requests);
        let pods: Vec<_> = requests.iter().map(|request| request.pod.clone()).collect();
        if pods.is_empty() {
            return;
        }

        // A new pod must not inherit the connections of a former pod with its address.
        if pods.iter().any(|pod| self.released_addresses.contains(&pod.address)) {
            self.delete_connections();
        }

        let results = self.connect(&spec, &pods);
        self.read_notifications(&[]);
        for (pod, _) in pods.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
            self.watch_filter.pod_addresses.insert(pod.address);
            if let Some(index) = self.kernel.index(&pod.host_interface) {
                self.watch_filter.devices.insert(index);
                self.route_watch.ports.on_attached(index, &pod.host_interface, pod.address, Instant::now());
            }
        }
        let mut attached = self.undo_failed(requests, results);

        // External pods also need address translation, which only a pass sets up. They are rare.
        if self.has_external_pod(&pods) {
            self.apply_own_change();
            let results = attached.iter().map(|request| self.check_port(&request.pod)).collect();
            attached = self.undo_failed(attached, results);
        }

        self.schedule.on_attach(Instant::now());
        for request in attached {
            send_reply(request.reply, Ok(()));
        }
    }

    /// Adds the valid pods to those of the node, and returns their requests. Refuses the other requests.
    fn admit(&mut self, spec: &NodeSpec, requests: Vec<AttachRequest>) -> Vec<AttachRequest> {
        let mut admitted = Vec::new();
        for request in requests {
            match validate::check_pod(spec, &request.pod) {
                Ok(()) => {
                    self.pods.attach(&request.pod);
                    self.macs.remove(&request.pod.host_interface);
                    admitted.push(request);
                }
                Err(error) => send_reply(request.reply, Err(error.into())),
            }
        }
        admitted
    }

    /// Removes what was configured for the failed requests, and then answers them. Returns the other requests.
    /// `results` has one entry per request.
    fn undo_failed(
        &mut self,
        requests: Vec<AttachRequest>,
        results: Vec<Result<(), NetError>>,
    ) -> Vec<AttachRequest> {
        let mut succeeded = Vec::new();
        let mut failed = Vec::new();
        for (request, result) in requests.into_iter().zip(results) {
            match result {
                Ok(()) => succeeded.push(request),
                Err(error) => {
                    self.pods.detach(&request.pod.host_interface, Instant::now());
                    failed.push((request.reply, error));
                }
            }
        }

        if !failed.is_empty() {
            self.apply_own_change();
        }
        for (reply, error) in failed {
            send_reply(reply, Err(error));
        }
        succeeded
    }

    /// Adds pods to the guard and configures their ports. Returns one result per pod.
    fn connect(&mut self, spec: &NodeSpec, pods: &[PodPort]) -> Vec<Result<(), NetError>> {
        if let Err(error) = self.add_to_guard(spec, pods) {
            let error = Arc::new(error);
            return pods.iter().map(|_| Err(NetError::Firewall(Arc::clone(&error)))).collect();
        }
        self.configure_ports(spec, pods).into_iter().map(|result| result.map_err(NetError::Kernel)).collect()
    }

    /// Adds pods to the guard's sets. If that fails or the bridge is missing, tries again after a pass.
    fn add_to_guard(&mut self, spec: &NodeSpec, pods: &[PodPort]) -> Result<(), KernelError> {
        let added = self.kernel.add_pod_elements(pods, spec.bridge_mac);
        let has_bridge = self.kernel.index(spec.options.names.bridge).is_some();
        match added {
            Ok(()) if has_bridge => return Ok(()),
            Ok(()) => {}
            Err(error) => tracing::debug!(%error, "cannot add pods to the guard without a pass"),
        }
        self.reconcile();
        self.kernel.add_pod_elements(pods, spec.bridge_mac)
    }

    /// Configures the ports of pods. If that fails for one, tries again after a pass. Returns one result per pod.
    fn configure_ports(&mut self, spec: &NodeSpec, pods: &[PodPort]) -> Vec<Result<(), KernelError>> {
        let results = self.kernel.configure_ports(pods, spec.address);
        if results.iter().all(Result::is_ok) {
            return results;
        }

        self.reconcile();
        let mut results = self.kernel.configure_ports(pods, spec.address);
        for (pod, result) in pods.iter().zip(&mut results).filter(|(_, result)| result.is_err()) {
            // The kernel refuses a route that the pass has already added.
            let is_complete = self.check_port(pod).is_ok();
            if is_complete {
                *result = Ok(());
            }
        }
        results
    }

    fn has_external_pod(&self, pods: &[PodPort]) -> bool {
        let Some(spec) = &self.spec else { return false };
        pods.iter().any(|pod| validate::is_external_pod(spec.mesh_range, pod))
    }

    /// Returns an error that names what is missing for a pod.
    pub(super) fn check_port(&mut self, pod: &PodPort) -> Result<(), NetError> {
        let pod = &self.macs.with_current_mac(pod.clone());
        let mut spec = self.spec_without_peers().ok_or(NetError::NotReady)?;
        spec.pods.retain(|other| other.host_interface != pod.host_interface);
        spec.pods.push(pod.clone());
        let desired = desired::desired(&spec)?;
        let observed = self.kernel.observe(&desired, Scope::Local)?;

        let incomplete = |missing| NetError::PortIncomplete { port: pod.host_interface.clone(), missing };
        if !observed.devices.contains_key(&pod.host_interface) {
            return Err(incomplete("the interface does not exist".to_owned()));
        }

        let steps = plan(&desired, &observed).steps;
        let missing = steps_for_pod(&steps, pod, spec.bridge_mac, spec.options.ipv6);
        if missing.is_empty() {
            return Ok(());
        }
        let missing: Vec<String> = missing.into_iter().map(ToString::to_string).collect();
        Err(incomplete(format!("still to do: {}", missing.join(", "))))
    }

    /// Removes the kernel objects of pods.
    fn remove_pods(&mut self, pods: &[PodPort]) -> Result<(), NetError> {
        if pods.is_empty() {
            return Ok(());
        }
        let spec = self.spec.as_ref().ok_or(NetError::NotReady)?;
        Ok(self.kernel.remove_pods(pods, spec.bridge_mac)?)
    }

    pub(super) fn detach(&mut self, requests: Vec<DetachRequest>) {
        let now = Instant::now();
        let mut gone = Vec::new();
        for request in &requests {
            if let Some(pod) = self.pods.detach(&request.port, now) {
                gone.push(self.macs.with_current_mac(pod));
                self.macs.remove(&request.port);
            }
        }

        self.release_addresses(gone.iter().map(|pod| pod.address));
        if let Err(error) = self.remove_pods(&gone) {
            tracing::debug!(%error, "cannot remove pods without a pass");
            self.apply_own_change();
        } else if self.has_external_pod(&gone) {
            self.apply_own_change();
        } else {
            // A pass after the deletion of a pod's device may have reported that the port is incomplete.
            for request in &requests {
                self.health.remove_problems_of(&request.port);
            }
        }

        for DetachRequest { port, reply } in requests {
            let problem = self.health.problems().iter().find(|problem| problem.concerns(&port));
            send_reply(reply, problem.map_or(Ok(()), |problem| Err(problem.to_error())));
        }
    }
}
