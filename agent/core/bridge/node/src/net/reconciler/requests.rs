//! Answers the requests of other modules to the reconciler. [`super::attach`] handles those that attach or detach pods.

use std::iter::Peekable;
use std::net::IpAddr;
use std::vec::IntoIter;

use tokio::time::Instant;

use super::Reconciler;
use crate::firewall::{DroppedPods, dynamic_sets, refused_sources};
use crate::net::channels::{AttachRequest, DetachRequest, Request, send_reply};
use crate::net::error::NetError;
use crate::net::forwarding::FirewallSnapshot;
use crate::net::pod_packet;

type Queue = Peekable<IntoIter<Request>>;

impl Reconciler {
    /// Handles requests in order. Consecutive requests to attach, or to detach, are handled together.
    pub(super) fn handle_requests(&mut self, requests: Vec<Request>) {
        // A request may depend on a spec that was set just before it. An error means that no further spec comes.
        if self.channels.spec.has_changed().unwrap_or(false) {
            self.on_new_spec();
        }

        let mut queue = requests.into_iter().peekable();
        while let Some(request) = queue.next() {
            match request {
                Request::Attach(first) => self.attach(take_attach_requests(first, &mut queue)),
                Request::Detach(first) => self.detach(take_detach_requests(first, &mut queue)),
                Request::Check { pod, reply } => {
                    self.reconcile_if_pods_are_new();
                    send_reply(reply, self.check_port(&pod));
                }
                Request::Pods { reply } => send_reply(reply, self.pods.current()),
                Request::Counters { reply } => send_reply(reply, self.kernel.counters().map_err(Into::into)),
                Request::DroppedPods { reply } => send_reply(reply, self.dropped_pods()),
                Request::RefusedSources { reply } => {
                    send_reply(reply, refused_sources(&self.kernel.netfilter).map_err(Into::into))
                }
                Request::VxlanTraffic { reply } => {
                    send_reply(reply, self.kernel.vxlan_traffic().map_err(Into::into))
                }
                Request::SendAsPod { pod, packet, reply } => {
                    send_reply(reply, self.send_as_pod(pod, &packet))
                }
                Request::ProbeFirewalls { reply } => send_reply(reply, self.probe_firewalls()),
                Request::ReportDroppedArrival { blockage, reply } => {
                    self.foreign_firewalls.add_dropped_arrival(&blockage);
                    self.publish_health();
                    send_reply(reply, ());
                }
                Request::SetRoutes { spec, reply } => send_reply(reply, self.set_routes(*spec)),
                Request::WaitApplied { reply } => {
                    self.reconcile_if_pods_are_new();
                    send_reply(reply, self.last_pass_result());
                }
            }
        }
    }

    /// Runs the pass that is scheduled for the new pods of a spec now, because a request asks for its result.
    fn reconcile_if_pods_are_new(&mut self) {
        if self.has_new_pods {
            self.reconcile();
        }
    }

    fn last_pass_result(&self) -> Result<(), NetError> {
        if self.spec.is_none() {
            return Err(NetError::NotReady);
        }
        self.health.problems().first().map_or(Ok(()), |problem| Err(problem.to_error()))
    }

    /// Returns `None` if the test packets could not be sent, or if their loss is not confirmed yet.
    fn probe_firewalls(&mut self) -> Result<Option<FirewallSnapshot>, NetError> {
        let spec = self.spec_for_probes().ok_or(NetError::NotReady)?;
        let probed = self.foreign_firewalls.probe_now(&mut self.kernel, &spec);
        self.publish_health();
        Ok(probed?)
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

    fn send_as_pod(&mut self, pod: IpAddr, packet: &[u8]) -> Result<Instant, NetError> {
        let gateway = self.spec.as_ref().ok_or(NetError::NotReady)?.bridge_mac;
        if !self.pods.current().iter().any(|attached| attached.address == pod) {
            return Err(NetError::NotApplied(format!("no attached pod has the address {pod}")));
        }
        Ok(pod_packet::send(&mut self.kernel, pod, gateway, packet)?)
    }
}

/// Returns `first`, and the requests to attach that follow it directly.
fn take_attach_requests(first: AttachRequest, queue: &mut Queue) -> Vec<AttachRequest> {
    let mut requests = vec![first];
    while let Some(Request::Attach(next)) = queue.next_if(|next| matches!(next, Request::Attach(_))) {
        requests.push(next);
    }
    requests
}

/// Returns `first`, and the requests to detach that follow it directly.
fn take_detach_requests(first: DetachRequest, queue: &mut Queue) -> Vec<DetachRequest> {
    let mut requests = vec![first];
    while let Some(Request::Detach(next)) = queue.next_if(|next| matches!(next, Request::Detach(_))) {
        requests.push(next);
    }
    requests
}
