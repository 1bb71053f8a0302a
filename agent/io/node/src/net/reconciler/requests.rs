//! Handles requests of other modules: attaches and detaches pods, checks their ports, and reads counters.
//!
//! A container runtime waits for each pod. So a request changes only what its pod needs, without reading the
//! kernel's state first. If that fails, the reconciler runs a *pass*: it reads the kernel's state and repairs
//! whatever differs from the *spec*, the desired network. Then the change is tried again.

use std::net::IpAddr;

use tokio::sync::oneshot;
use tokio::time::Instant;
use weave_proto::local::cni::PodPort;

use super::Reconciler;
use crate::firewall::{DroppedPods, dynamic_sets};
use crate::net::channels::{AttachRequest, DetachRequest, Request};
use crate::net::error::{NetError, Problem};
use crate::net::forwarding::FirewallSnapshot;
use crate::net::observe::Scope;
use crate::net::plan::{plan, steps_for_pod};
use crate::net::{desired, pod_packet};

/// Sends a reply. The requester may no longer wait for it.
fn send<T>(reply: oneshot::Sender<T>, result: T) {
    let _not_awaited = reply.send(result);
}

fn as_result(problem: Option<&Problem>) -> Result<(), NetError> {
    match problem {
        Some(problem) => Err(NetError::NotApplied(problem.text.clone())),
        None => Ok(()),
    }
}

fn concerns(problem: &Problem, port: &str) -> bool {
    problem.port.as_deref() == Some(port)
}

impl Reconciler {
    /// Handles requests in order. Consecutive requests to attach, or to detach, are handled together.
    pub(super) fn handle_requests(&mut self, requests: Vec<Request>) {
        // A request may depend on a spec that was set just before it.
        if self.channels.spec.has_changed().unwrap_or(false) {
            self.on_new_spec();
        }

        let mut attach = Vec::new();
        let mut detach = Vec::new();
        for request in requests {
            // A request of another kind ends the group that was collected so far.
            if !matches!(request, Request::Attach(_)) {
                self.attach(std::mem::take(&mut attach));
            }
            if !matches!(request, Request::Detach(_)) {
                self.detach(std::mem::take(&mut detach));
            }
            // The pass for the new pods of a spec is only scheduled. These two requests ask for its result,
            // so it runs now.
            if self.has_new_pods && matches!(request, Request::Check { .. } | Request::WaitApplied { .. }) {
                self.reconcile();
            }

            match request {
                Request::Attach(request) => attach.push(request),
                Request::Detach(request) => detach.push(request),
                Request::Check { pod, reply } => send(reply, self.check_pod(&pod)),
                Request::Pods { reply } => send(reply, self.pods.current()),
                Request::Counters { reply } => send(reply, self.kernel.counters().map_err(Into::into)),
                Request::DroppedPods { reply } => send(reply, self.dropped_pods()),
                Request::VxlanTraffic { reply } => {
                    send(reply, self.kernel.vxlan_traffic().map_err(Into::into))
                }
                Request::SendAsPod { pod, packet, reply } => send(reply, self.send_as_pod(pod, &packet)),
                Request::ProbeFirewalls { reply } => send(reply, self.probe_firewalls()),
                Request::WaitApplied { reply } => send(reply, self.last_pass_result()),
            }
        }
        self.attach(attach);
        self.detach(detach);
    }

    fn last_pass_result(&self) -> Result<(), NetError> {
        if self.spec.is_none() {
            return Err(NetError::NotReady);
        }
        as_result(self.problems.first())
    }

    fn probe_firewalls(&mut self) -> Option<FirewallSnapshot> {
        let spec = self.spec_for_probes()?;
        let snapshot = self.foreign_firewall.snapshot(&mut self.kernel, &spec);
        self.publish_health();
        snapshot
    }

    fn dropped_pods(&self) -> Result<DroppedPods, NetError> {
        let mut dropped = DroppedPods::new();
        for (reason, ports) in dynamic_sets::dropped_ports(&self.kernel.netfilter)? {
            for pod in self.pods.current() {
                if let Some(&claimed) = ports.get(&pod.host_interface) {
                    dropped.entry(reason).or_default().push((pod, claimed));
                }
            }
        }
        Ok(dropped)
    }

    fn attach(&mut self, requests: Vec<AttachRequest>) {
        let mut pods = Vec::new();
        let mut replies = Vec::new();
        for AttachRequest { pod, reply } in requests {
            match self.validate(&pod) {
                Ok(()) => {
                    self.pods.attach(&pod);
                    self.macs.remove(&pod.host_interface);
                    pods.push(pod);
                    replies.push(reply);
                }
                Err(error) => send(reply, Err(error)),
            }
        }
        if pods.is_empty() {
            return;
        }

        // A new pod must not inherit the connections of a former pod with its address.
        if pods.iter().any(|pod| self.released_addresses.contains(&pod.address)) {
            self.delete_connections();
        }

        let mut results = self.configure_ports(&pods);
        self.watch_or_undo(&pods, &results);

        self.configure_external_pods(&pods, &mut results);
        self.schedule.on_attach(Instant::now());
        for (reply, result) in replies.into_iter().zip(results) {
            send(reply, result);
        }
    }

    /// Watches the ports that were configured, and detaches the pods of the others.
    fn watch_or_undo(&mut self, pods: &[PodPort], results: &[Result<(), NetError>]) {
        for (pod, result) in pods.iter().zip(results) {
            if result.is_ok() {
                self.watch_filter.devices.extend(self.kernel.index(&pod.host_interface));
                self.watch_filter.neighbours.insert(pod.address);
            } else {
                self.pods.detach(&pod.host_interface, Instant::now());
            }
        }
        if results.iter().any(Result::is_err) {
            // Removes what was configured for the failed pods.
            self.apply_own_change();
        }
    }

    fn validate(&self, pod: &PodPort) -> Result<(), NetError> {
        let spec = self.spec.as_ref().ok_or(NetError::NotReady)?;
        match desired::pod_problem(spec, pod) {
            Some(reason) => Err(NetError::NotApplied(reason)),
            None => Ok(()),
        }
    }

    /// Adds pods to the guard and configures their ports. Returns one result per pod.
    fn configure_ports(&mut self, pods: &[PodPort]) -> Vec<Result<(), NetError>> {
        let Some(spec) = self.spec.clone() else {
            return pods.iter().map(|_| Err(NetError::NotReady)).collect();
        };

        let mut guarded = self.kernel.add_pod_elements(pods, spec.bridge_mac);
        if guarded.is_err() || self.kernel.index(spec.options.names.bridge).is_none() {
            self.reconcile();
            guarded = self.kernel.add_pod_elements(pods, spec.bridge_mac);
        }
        if let Err(error) = guarded {
            let text = error.to_string();
            return pods.iter().map(|_| Err(NetError::Firewall(text.clone()))).collect();
        }

        let mut results = self.kernel.configure_ports(pods, spec.address);
        if results.iter().any(Result::is_err) {
            self.reconcile();
            results = self.kernel.configure_ports(pods, spec.address);
            for (pod, result) in pods.iter().zip(&mut results).filter(|(_, result)| result.is_err()) {
                // The kernel refuses a route that the pass has already added.
                if self.check_pod(pod).is_ok() {
                    *result = Ok(());
                }
            }
        }
        results.into_iter().map(|result| Ok(result?)).collect()
    }

    /// Runs a pass for external pods, which need more than a port: address translation. They are rare.
    fn configure_external_pods(&mut self, pods: &[PodPort], results: &mut [Result<(), NetError>]) {
        if !self.has_external_pod(pods) {
            return;
        }
        self.apply_own_change();
        for (pod, result) in pods.iter().zip(results).filter(|(_, result)| result.is_ok()) {
            *result = self.check_pod(pod);
            if result.is_err() {
                self.pods.detach(&pod.host_interface, Instant::now());
            }
        }
    }

    fn has_external_pod(&self, pods: &[PodPort]) -> bool {
        let Some(spec) = &self.spec else { return false };
        pods.iter().any(|pod| desired::is_external_pod(spec.mesh_range, pod))
    }

    fn send_as_pod(&mut self, pod: IpAddr, packet: &[u8]) -> Result<Instant, NetError> {
        let gateway = self.spec.as_ref().ok_or(NetError::NotReady)?.bridge_mac;
        if !self.pods.current().iter().any(|attached| attached.address == pod) {
            return Err(NetError::NotApplied(format!("no attached pod has the address {pod}")));
        }
        Ok(pod_packet::send(&mut self.kernel, pod, gateway, packet)?)
    }

    /// Returns an error that names what is missing for a pod.
    fn check_pod(&mut self, pod: &PodPort) -> Result<(), NetError> {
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

    /// Removes the kernel objects of pods. Returns false if a pass is needed for that.
    fn try_remove_pods(&mut self, pods: &[PodPort]) -> bool {
        let Some(spec) = &self.spec else { return false };
        self.kernel.remove_pods(pods, spec.bridge_mac).is_ok()
    }

    fn detach(&mut self, requests: Vec<DetachRequest>) {
        let now = Instant::now();
        let mut gone = Vec::new();
        for request in &requests {
            if let Some(pod) = self.pods.detach(&request.port, now) {
                gone.push(self.macs.with_current_mac(pod));
                self.macs.remove(&request.port);
            }
        }

        // The next check deletes their connections. The requesters need not wait for that.
        self.released_addresses.extend(gone.iter().map(|pod| pod.address));
        let is_removed = gone.is_empty() || self.try_remove_pods(&gone);
        if !is_removed || self.has_external_pod(&gone) {
            self.apply_own_change();
        } else {
            // A pass after the deletion of a pod's device may have reported that the port is incomplete.
            self.problems.retain(|problem| !requests.iter().any(|request| concerns(problem, &request.port)));
        }

        for DetachRequest { port, reply } in requests {
            let problem = self.problems.iter().find(|problem| concerns(problem, &port));
            send(reply, as_result(problem));
        }
    }
}
