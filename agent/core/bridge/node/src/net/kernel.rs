//! Reads the kernel's state and executes steps, for the reconciler.
//!
//! A *step* is one change of the kernel's state, such as adding a route. `plan` decides which steps are
//! needed. [`pods`] changes the ports of single pods without a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use rustix::io::Errno;
use weave_kernel::{KernelError, Netlink, conntrack, errno};
use weave_proto::local::status::PeerTraffic;
use weave_proto::{Names, PeerName};

use super::error::Problem;
use super::gates::{self, Gates, NoGates};
use super::messages::{self, EncodeError, Indices};
use super::observe::{self, ObservedState, Scope};
use super::router_advertisements;
use super::state::{DesiredState, Route, RouteKey};
use super::step::Step;
use super::sysctl::{SysctlKey, Sysctls};
use crate::firewall::render::SkeletonInputs;
use crate::firewall::{self, Change, Counters, Ruleset, VxlanTraffic, elements};
use crate::spec::HostOptions;

mod pods;

/// Access to the network namespace in which it was opened.
pub(super) struct Kernel {
    pub(super) rtnetlink: Netlink,
    pub(super) netfilter: Netlink,
    pub(super) sysctls: Sysctls,
    /// Once the kernel has refused a part of the gates, the node does without them.
    pub(super) gates: Result<Gates, NoGates>,
    indices: Indices,
    /// The values of the counters when their tables were last replaced. A new table counts from zero, so
    /// these are added.
    earlier_counters: Counters,
    received: VxlanTraffic,
    /// The settings of the newest spec. Nothing is changed before the first spec.
    pub(super) options: HostOptions,
}

/// The failed steps of a plan on which later steps depend.
#[derive(Default)]
struct Failures {
    /// Whether the *guard*, the anti-spoofing filter of the pods' ports, may be incomplete.
    lacks_guard: bool,
    missing_devices: BTreeSet<&'static str>,
}

impl Failures {
    fn note(&mut self, failed: &Step) {
        if let Step::Firewall(_) = failed {
            self.lacks_guard = true;
        } else if let Step::CreateDevice { name, .. } = failed {
            self.missing_devices.insert(*name);
        }
    }

    /// Returns whether a step depends on one that has failed.
    fn must_skip(&self, names: &Names, step: &Step) -> bool {
        let lacks_device = step.device(names).is_some_and(|device| self.missing_devices.contains(device));
        lacks_device || (self.lacks_guard && step.enables_port())
    }
}

impl Kernel {
    pub(super) fn open(sysctls: Sysctls) -> Result<Self, KernelError> {
        Ok(Self {
            rtnetlink: Netlink::open_route()?,
            netfilter: Netlink::open_netfilter()?,
            sysctls,
            gates: Gates::load(),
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
        let mut observed =
            observe::observe(&self.rtnetlink, &self.sysctls, desired, scope, self.gates.is_ok())?;
        observed.firewall = match scope {
            Scope::Local => firewall::observe::observe_assuming_peers(&self.netfilter, &desired.firewall)?,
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
        let results = self.rtnetlink.requests(&requests).map_err(failed)?;
        results.into_iter().collect::<io::Result<()>>().map_err(failed)?;
        self.update_index(name)?;
        self.update_index(peer)
    }

    /// Deletes a device if it exists.
    pub(super) fn delete_device(&mut self, name: &str) -> Result<(), KernelError> {
        let Some(device) = self.rtnetlink.device(name)? else { return Ok(()) };
        self.indices.insert(name.to_owned(), device.header.index);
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
        let mut failures = Failures::default();
        for step in steps {
            if failures.must_skip(self.options.names, step) {
                continue;
            }
            if let Err(error) = self.execute_step(step) {
                failures.note(step);
                errors.push(step.problem(self.options.names, error.to_string()));
            }
        }
        errors
    }

    pub(super) fn execute_step(&mut self, step: &Step) -> Result<(), KernelError> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the other steps are only netlink messages")]
        match step {
            Step::Sysctl { key, value } => {
                self.prepare_and_write_sysctl(key, value).map_err(|error| step_error(step, error))
            }
            Step::Firewall(Change::Elements { add, remove }) => self
                .netfilter
                .transaction(&elements::transaction(add, remove))
                .map_err(|error| step_error(step, error)),
            Step::Firewall(Change::Replace { desired, .. }) => self.replace_tables(step, desired),
            Step::CreateDevice { name, .. } => {
                self.send(step).map_err(|error| self.explain_taken_port(name, error))?;
                self.update_index(name)
            }
            Step::AttachGate { bridge } => self.attach_gate(step, bridge),
            Step::AddRoute { key, route } | Step::ReplaceRoute { key, route, .. } => {
                self.put_route(step, *key, route)
            }
            _ => self.send(step),
        }
    }

    fn attach_gate(&mut self, step: &Step, bridge: &str) -> Result<(), KernelError> {
        let Ok(gates) = &self.gates else { return Ok(()) };
        let index = self.index(bridge).ok_or_else(|| step_error(step, Errno::NODEV.into()))?;
        match gates.attach(&self.rtnetlink, index) {
            Err(error) if matches!(error.errno(), Some(Errno::NOENT | Errno::OPNOTSUPP)) => {
                self.gates = Err(NoGates::Filter(error));
                Ok(())
            }
            result => result,
        }
    }

    fn put_route(&mut self, step: &Step, key: RouteKey, route: &Route) -> Result<(), KernelError> {
        let has_gate = self.gates.is_ok() && gates::belongs_on(self.options.names, key, route);
        match self.send(step) {
            Err(error) if has_gate && error.errno() == Some(Errno::OPNOTSUPP) => {
                self.gates = Err(NoGates::Routes);
                self.send(step)
            }
            result => result,
        }
    }

    /// Writes a setting. Before IPv6 forwarding, protects the default routes that the kernel would delete.
    fn prepare_and_write_sysctl(&self, key: &SysctlKey, value: &str) -> io::Result<()> {
        if key.is_ipv6_forwarding() {
            router_advertisements::keep_on_foreign_devices(&self.sysctls, self.options.names)?;
        }
        self.sysctls.write(key, value)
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
        send_messages(&self.rtnetlink, step, &self.messages(step)?)
    }

    fn messages(&self, step: &Step) -> Result<Vec<Vec<u8>>, KernelError> {
        let has_ipv6 = |device: &str| self.sysctls.has_device_ipv6(device);
        messages::encode_step(self.options.names, step, &self.indices, self.gates.as_ref().ok(), has_ipv6)
            .map_err(|error| step_error(step, error.into()))
    }

    /// Looks up the index of a device, and notes it for later messages. A missing device is an error.
    fn update_index(&mut self, name: &str) -> Result<(), KernelError> {
        let Some(device) = self.rtnetlink.device(name)? else {
            return Err(KernelError::Step {
                step: format!("find the device {name}"),
                error: Errno::NODEV.into(),
            });
        };
        self.indices.insert(name.to_owned(), device.header.index);
        Ok(())
    }

    /// Replaces the nftables tables, and carries their counters over.
    fn replace_tables(&mut self, step: &Step, desired: &Ruleset) -> Result<(), KernelError> {
        let observed = firewall::observe::observe(&self.netfilter)?;
        if let Some(messages) = desired.transaction_for_routes(&observed) {
            return self.netfilter.transaction(&messages).map_err(|error| step_error(step, error));
        }
        let counters = self.counters()?;
        self.netfilter.transaction(&desired.transaction()).map_err(|error| step_error(step, error))?;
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
}

/// Executes a step that deletes an object. Succeeds if the object or its device is already gone.
pub(super) fn execute_deletion(
    rtnetlink: &Netlink,
    step: &Step,
    indices: &Indices,
) -> Result<(), KernelError> {
    match messages::encode_deletion(step, indices) {
        Ok(message) => send_messages(rtnetlink, step, &[message]),
        // Without its device, the object is already gone.
        Err(EncodeError::NoSuchDevice(_)) => Ok(()),
        Err(error) => Err(step_error(step, error.into())),
    }
}

fn send_messages(rtnetlink: &Netlink, step: &Step, messages: &[Vec<u8>]) -> Result<(), KernelError> {
    let results = rtnetlink.requests(messages).map_err(|error| step_error(step, error))?;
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
