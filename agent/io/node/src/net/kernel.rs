//! Reads the kernel's state and executes steps, for the reconciler.
//!
//! A *step* is one change of the kernel's state, such as adding a route. `plan` decides which steps are
//! needed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use rustix::io::Errno;
use weave_kernel::names::Mac;
use weave_kernel::{KernelError, Netlink, conntrack, errno};
use weave_proto::PeerName;
use weave_proto::local::cni::PodPort;
use weave_proto::local::status::PeerTraffic;
use weave_proto::names::USUAL;

use super::error::Problem;
use super::messages::{self, Indices};
use super::observe::{self, ObservedState, Scope};
use super::plan;
use super::state::DesiredState;
use super::step::Step;
use super::sysctl::Sysctls;
use crate::firewall::render::SkeletonInputs;
use crate::firewall::{self, Change, Counters, VxlanTraffic, elements};
use crate::spec::HostOptions;

/// Access to the network namespace in which it was opened.
pub(super) struct Kernel {
    pub(super) route: Netlink,
    pub(super) netfilter: Netlink,
    sysctls: Sysctls,
    indices: Indices,
    /// The values of the counters when their tables were last replaced. A new table counts from zero, so
    /// these are added.
    earlier_counters: Counters,
    received: VxlanTraffic,
    /// The settings of the newest spec. Nothing is changed before the first spec.
    pub(super) options: HostOptions,
}

impl Kernel {
    pub(super) fn open(sysctls: Sysctls) -> Result<Self, KernelError> {
        Ok(Self {
            route: Netlink::open_route()?,
            netfilter: Netlink::open_netfilter()?,
            sysctls,
            indices: Indices::new(),
            earlier_counters: Counters::new(),
            received: VxlanTraffic::default(),
            options: HostOptions::default(),
        })
    }

    /// Reads everything that the desired state is compared with. Objects outside the scope count as desired.
    pub(super) fn observe(
        &mut self,
        desired: &DesiredState,
        scope: Scope,
    ) -> Result<ObservedState, KernelError> {
        let mut observed = observe::observe(&self.route, &self.sysctls, desired, scope)?;
        observed.firewall = match scope {
            Scope::Local => firewall::observe::observe_local(&self.netfilter, &desired.firewall)?,
            Scope::Complete => firewall::observe::observe(&self.netfilter)?,
        };
        self.indices = observed.indices();
        Ok(observed)
    }

    /// Returns the counters of dropped packets since the agent started.
    pub(super) fn counters(&self) -> Result<Counters, KernelError> {
        let mut counters = firewall::observe::counters(&self.netfilter)?;
        for (&reason, earlier) in &self.earlier_counters {
            let count = counters.entry(reason).or_default();
            count.packets += earlier.packets;
            count.bytes += earlier.bytes;
        }
        Ok(counters)
    }

    /// Lets the node learn the MTUs of IPv6 paths that routers have reported to pods.
    pub(super) fn learn_narrow_paths(&self) {
        if self.options.ipv6.is_some()
            && let Err(error) = firewall::narrow_paths::learn(&self.netfilter)
        {
            tracing::debug!(%error, "cannot read the MTUs that routers have reported to pods");
        }
    }

    /// Returns the counts of the packets that were received by VXLAN, by peer.
    pub(super) fn vxlan_traffic(&mut self) -> Result<BTreeMap<PeerName, PeerTraffic>, KernelError> {
        self.received.read(&self.netfilter)
    }

    /// Returns a device's index, as last observed.
    pub(super) fn index(&self, device: &str) -> Option<u32> {
        self.indices.get(device).copied()
    }

    /// Creates a veth pair and sets both ends up. Replaces one that an agent left when it was killed.
    pub(super) fn create_veth(&mut self, name: &'static str, peer: &'static str) -> Result<(), KernelError> {
        self.delete_device(name)?;
        let failed =
            |error| KernelError::Step { step: format!("create the devices {name} and {peer}"), error };
        let requests = messages::create_veth(name, peer, self.sysctls.has_ipv6());
        let results = self.route.requests(&requests).map_err(failed)?;
        results.into_iter().collect::<io::Result<()>>().map_err(failed)?;
        self.update_index(name)?;
        self.update_index(peer)
    }

    /// Deletes a device if it exists.
    pub(super) fn delete_device(&mut self, name: &str) -> Result<(), KernelError> {
        // A failed lookup counts as a missing device. If it does exist, the next `create_veth` replaces or
        // reports it.
        let exists = self.update_index(name).is_ok();
        if !exists {
            return Ok(());
        }
        let result =
            self.send(&Step::DeleteDevice { name: name.to_owned(), reason: "no longer needed".to_owned() });
        self.indices.remove(name);
        result
    }

    /// Executes steps in order and returns the errors. An error does not stop the other steps, with two
    /// exceptions. Without a guard, no port is enabled. Steps for a device that could not be created are
    /// skipped.
    pub(super) fn execute(&mut self, steps: &[Step]) -> Vec<Problem> {
        let mut errors = Vec::new();
        let mut is_guarded = true;
        let mut missing_devices = BTreeSet::new();
        for step in steps {
            let lacks_device =
                step.device(self.options.names).is_some_and(|device| missing_devices.contains(device));
            if (step.enables_port() && !is_guarded) || lacks_device {
                continue;
            }

            if let Err(error) = self.execute_step(step) {
                if let Step::Firewall(_) = step {
                    is_guarded = false;
                } else if let Step::CreateDevice { name, .. } = step {
                    missing_devices.insert(*name);
                }
                errors.push(step.problem(self.options.names, error.to_string()));
            }
        }
        errors
    }

    pub(super) fn execute_step(&mut self, step: &Step) -> Result<(), KernelError> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other steps are only netlink messages")]
        match step {
            Step::Sysctl { key, value } => {
                self.sysctls.write(self.options.names, key, value).map_err(|error| step_error(step, error))
            }
            Step::Firewall(change) => self.change_firewall(step, change),
            Step::CreateDevice { name, .. } => {
                self.send(step).map_err(|error| self.explain_taken_port(name, error))?;
                self.update_index(name)
            }
            _ => self.send(step),
        }
    }

    /// Adds the remedy to an error if a VXLAN device could not be created because its UDP port is taken.
    fn explain_taken_port(&self, device: &str, error: KernelError) -> KernelError {
        if error.errno() != Some(Errno::ADDRINUSE) {
            return error;
        }
        KernelError::Foreign {
            object: format!("another user of UDP {}", self.options.names.vxlan_port),
            reason: format!(
                "{device} needs this port; find the user with `ip -d link show type vxlan` and `ss -lunp` (`weave reset \
                 --weave-net` removes the device of Weave Net)"
            ),
        }
    }

    fn send(&self, step: &Step) -> Result<(), KernelError> {
        send_messages(&self.route, step, &self.messages(step)?)
    }

    fn messages(&self, step: &Step) -> Result<Vec<Vec<u8>>, KernelError> {
        let port_has_ipv6 =
            matches!(step, Step::EnslavePort { port, .. } if self.sysctls.has_device_ipv6(port));
        messages::messages(self.options.names, step, &self.indices, port_has_ipv6).map_err(|missing| {
            let text = format!("there is no device {}", missing.0);
            step_error(step, io::Error::new(io::ErrorKind::NotFound, text))
        })
    }

    /// Asks the kernel for the index of a device, and notes it for later messages.
    fn update_index(&mut self, name: &str) -> Result<(), KernelError> {
        let missing =
            || KernelError::Step { step: format!("find the device {name}"), error: Errno::NODEV.into() };
        let index = self.route.device(name)?.ok_or_else(missing)?.header.index;
        self.indices.insert(name.to_owned(), index);
        Ok(())
    }

    fn change_firewall(&mut self, step: &Step, change: &Change) -> Result<(), KernelError> {
        let failed = |error| step_error(step, error);
        let desired = match change {
            Change::Elements { add, remove } => {
                return self.netfilter.transaction(&elements::transaction(add, remove)).map_err(failed);
            }
            Change::Replace { desired, .. } => desired,
        };

        let counters = self.counters()?;
        self.netfilter.transaction(&desired.transaction()).map_err(failed)?;
        self.earlier_counters = counters;

        // Skip this without pods, because the kernel searches all connections.
        if desired.has_pods()
            && let Err(error) = self.delete_connections_without_rules(&desired.inputs)
        {
            tracing::warn!(%error, "cannot delete connections that are older than the rules");
        }
        Ok(())
    }

    /// Deletes connections that began while the rules were missing, because NAT chains see only the first
    /// packet. These are connections of pods to the agents' ports, and those that enter or leave the overlay
    /// with an address that gets no reply.
    fn delete_connections_without_rules(&self, inputs: &SkeletonInputs) -> io::Result<()> {
        conntrack::delete_udp_entries(&self.netfilter, &inputs.agent_ports())?;
        conntrack::delete_untranslated(&self.netfilter, |client, server| {
            inputs.is_in_mesh(client) != inputs.is_in_mesh(server)
        })
    }

    /// Adds pods to the guard in one transaction. `gateway` is the bridge's MAC address.
    pub(super) fn add_pod_elements(&mut self, pods: &[PodPort], gateway: Mac) -> Result<(), KernelError> {
        let add = firewall::guard_elements(pods, gateway, self.options.ipv6);
        self.execute_step(&Step::Firewall(Change::Elements { add, remove: BTreeSet::new() }))
    }

    /// Removes pods from the guard in one transaction, and then their routes, neighbours and forwarding
    /// entries.
    pub(super) fn remove_pods(&mut self, pods: &[PodPort], gateway: Mac) -> Result<(), KernelError> {
        let remove = firewall::guard_elements(pods, gateway, self.options.ipv6);
        self.execute_step(&Step::Firewall(Change::Elements { add: BTreeSet::new(), remove }))?;

        for pod in pods {
            // Most pods are detached after their interface was deleted. Another device may have its index
            // now.
            if self.update_index(&pod.host_interface).is_err() {
                self.indices.remove(&pod.host_interface);
            }
            for step in plan::detach_port(&self.options, pod) {
                // A step for a missing device has no messages, and is not needed.
                if let Ok(messages) = self.messages(&step) {
                    send_messages(&self.route, &step, &messages)?;
                }
            }
        }
        Ok(())
    }

    /// Deletes the connection tracking entries of addresses, in both families.
    pub(super) fn delete_connections(&self, addresses: &BTreeSet<IpAddr>) {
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

    /// Configures the ports of pods with as few system calls as possible. Returns one result per pod.
    /// `source` is the node's address.
    pub(super) fn configure_ports(
        &mut self,
        pods: &[PodPort],
        source: Option<IpAddr>,
    ) -> Vec<Result<(), KernelError>> {
        // For each message, `origins` has the position of its pod, and its step.
        let mut messages = Vec::new();
        let mut origins = Vec::new();
        let mut results: Vec<_> = pods.iter().map(|_| Ok(())).collect();
        for (position, pod) in pods.iter().enumerate() {
            match self.port_messages(pod, source) {
                Ok(prepared) => {
                    for (step, message) in prepared {
                        messages.push(message);
                        origins.push((position, step));
                    }
                }
                Err(error) => results[position] = Err(error),
            }
        }

        let replies = self.route.requests(&messages).unwrap_or_else(|error| {
            let copy = || Err(io::Error::new(error.kind(), error.to_string()));
            messages.iter().map(|_| copy()).collect()
        });
        for (reply, (position, step)) in replies.into_iter().zip(origins) {
            if results[position].is_ok() {
                results[position] = interpret(&step, reply);
            }
        }
        results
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

/// Executes a step that deletes an object, without a [`Kernel`]. Its messages do not depend on `Names`, so
/// `USUAL` will do.
pub(super) fn delete_alone(route: &Netlink, step: &Step, indices: &Indices) -> Result<(), KernelError> {
    send_messages(route, step, &messages::messages(&USUAL, step, indices, false).unwrap_or_default())
}

fn send_messages(route: &Netlink, step: &Step, messages: &[Vec<u8>]) -> Result<(), KernelError> {
    let results = route.requests(messages).map_err(|error| step_error(step, error))?;
    results.into_iter().try_for_each(|result| interpret(step, result))
}

/// Interprets the kernel's result of a step. An object to delete may already be gone. A route that exists,
/// but was not observed as the agent's, belongs to another program.
fn interpret(step: &Step, result: io::Result<()>) -> Result<(), KernelError> {
    let Err(error) = result else { return Ok(()) };
    match (errno(&error), step) {
        (Some(Errno::NOENT | Errno::SRCH | Errno::NODEV | Errno::ADDRNOTAVAIL), _) if step.is_deletion() => Ok(()),
        (Some(Errno::EXIST), Step::AddRoute { key, .. }) => Err(KernelError::Foreign {
            object: format!("a route to {key}"),
            reason: "another program's route has the same destination and metric: remove it, or choose another range \
                     for the overlay"
                .to_owned(),
        }),
        _ => Err(step_error(step, error)),
    }
}

fn step_error(step: &Step, error: io::Error) -> KernelError {
    KernelError::Step { step: step.to_string(), error }
}
