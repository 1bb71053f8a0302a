//! Changes the kernel objects of single pods, without reading the kernel's state first.
//!
//! The *guard* is the anti-spoofing filter of the pods' ports. Each pod has elements in its nftables sets.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use weave_kernel::names::Mac;
use weave_kernel::{KernelError, conntrack};
use weave_proto::local::cni::PodPort;

use super::{Kernel, execute_deletion, interpret};
use crate::firewall::{self, Change};
use crate::net::plan;
use crate::net::step::Step;

/// The pod and the step to which a message belongs, so that its error reaches the right requester.
struct PortStep {
    /// The position of the pod in the list.
    pod: usize,
    step: Step,
}

impl Kernel {
    /// Adds pods to the guard in one transaction. `gateway` is the bridge's MAC address.
    pub(in crate::net) fn add_pod_elements(
        &mut self,
        pods: &[PodPort],
        gateway: Mac,
    ) -> Result<(), KernelError> {
        let add = firewall::guard_elements(pods, gateway, self.options.ipv6);
        self.execute_step(&Step::Firewall(Change::Elements { add, remove: BTreeSet::new() }))
    }

    /// Removes pods from the guard in one transaction, and then their routes, neighbours and forwarding
    /// entries.
    pub(in crate::net) fn remove_pods(&mut self, pods: &[PodPort], gateway: Mac) -> Result<(), KernelError> {
        let remove = firewall::guard_elements(pods, gateway, self.options.ipv6);
        self.execute_step(&Step::Firewall(Change::Elements { add: BTreeSet::new(), remove }))?;
        pods.iter().try_for_each(|pod| self.detach_port(pod))
    }

    fn detach_port(&mut self, pod: &PodPort) -> Result<(), KernelError> {
        let port = &pod.host_interface;
        if let Some(device) = self.rtnetlink.device(port)? {
            self.indices.insert(port.clone(), device.header.index);
        } else {
            // Most pods are detached after their interface was deleted. Another device may have its index now.
            self.indices.remove(port);
        }
        for step in plan::detach_port(&self.options, pod) {
            execute_deletion(&self.rtnetlink, &step, &self.indices)?;
        }
        Ok(())
    }

    /// Deletes the connection tracking entries of addresses, in both families.
    pub(in crate::net) fn delete_connections(&self, addresses: &BTreeSet<IpAddr>) {
        let mut addresses = addresses.clone();
        if let Some(range) = self.options.ipv6 {
            let twins: Vec<_> = addresses.iter().filter_map(|&address| range.address(address)).collect();
            addresses.extend(twins.into_iter().map(IpAddr::V6));
        }
        if addresses.is_empty() {
            return;
        }

        match conntrack::delete_entries(&self.netfilter, &addresses) {
            Ok(0) => {}
            Ok(entries) => tracing::debug!(?addresses, entries, "deleted the connections of removed pods"),
            Err(error) => {
                tracing::warn!(?addresses, %error, "cannot delete the connections of removed pods")
            }
        }
    }

    /// Configures the ports of pods with as few system calls as possible. Returns one result per pod, which has
    /// its first error. `source` is the node's address.
    pub(in crate::net) fn configure_ports(
        &mut self,
        pods: &[PodPort],
        source: Option<IpAddr>,
    ) -> Vec<Result<(), KernelError>> {
        let mut results = Vec::with_capacity(pods.len());
        let mut messages = Vec::new();
        let mut steps = Vec::new();
        for (position, pod) in pods.iter().enumerate() {
            match self.port_messages(pod, source) {
                Ok(prepared) => {
                    for (step, message) in prepared {
                        messages.push(message);
                        steps.push(PortStep { pod: position, step });
                    }
                    results.push(Ok(()));
                }
                Err(error) => results.push(Err(error)),
            }
        }

        for (reply, PortStep { pod, step }) in self.send_each(&messages).into_iter().zip(steps) {
            if results[pod].is_ok() {
                results[pod] = interpret(&step, reply);
            }
        }
        results
    }

    /// Returns one result per message. If the socket fails, each gets a copy of that error.
    fn send_each(&self, messages: &[Vec<u8>]) -> Vec<io::Result<()>> {
        match self.rtnetlink.requests(messages) {
            Ok(results) => results,
            Err(error) => {
                messages.iter().map(|_| Err(io::Error::new(error.kind(), error.to_string()))).collect()
            }
        }
    }

    /// Returns the steps that configure a pod's port, each with its message.
    fn port_messages(
        &mut self,
        pod: &PodPort,
        source: Option<IpAddr>,
    ) -> Result<Vec<(Step, Vec<u8>)>, KernelError> {
        self.update_index(&pod.host_interface)?;
        let mut prepared = Vec::new();
        for step in plan::attach_port(&self.options, pod, source) {
            prepared.extend(self.messages(&step)?.into_iter().map(|message| (step.clone(), message)));
        }
        Ok(prepared)
    }
}
