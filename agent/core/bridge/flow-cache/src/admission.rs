//! Decides which flows the flow cache may forward. A *flow* is one direction of a TCP or UDP connection.
//!
//! The cache has three BPF programs (`bpf/cache.c`), and two more for the [shortcut](crate::shortcut):
//!
//! - `Notice` runs on the bridge. It finds busy pods whose ports have no program yet.
//! - `Repeat` runs where packets arrive. It sends the agent a *report* about each busy flow, and forwards the
//!   cached flows.
//! - `Witness` runs where packets leave. If a packet has passed the firewall and the routes as expected, it
//!   gives the flow a *lease*: for 100 ms, `Repeat` forwards the next packets directly.
//!
//! A flow gets leases only while it has a *permit*: an entry in the programs' map, for ten seconds. This
//! module answers a report with a permit after it has checked what `Witness` cannot see:
//!
//! - The flow arrives by the device of the route to its source. Otherwise a forged packet could get the lease
//!   of a true one.
//! - That device has no qdisc for arriving packets.
//! - The flow leaves to a pod, or to a peer.
//! - No other program has marked or labelled the connection, or translates its content.
//! - The connection is not DNS, whose answers the agent must see for policies with domain names.
//!
//! Cached packets to a pod also skip its port, unless the port has a qdisc, or another BPF program for them.

use std::net::IpAddr;
use std::time::Instant;

use weave_kernel::conntrack::{Connection, Tuple};
use weave_kernel::names::VXLAN6;

use crate::PERMIT_LIFETIME;
use crate::devices::{Device, Devices, Qdiscs};
use crate::error::{Error, Result, describe};
use crate::layout::{Entry, Flow};
use crate::permits::{Permit, Permits};
use crate::programs::{Program, Programs};
use crate::published::Origin;

/// The size of the programs' map of flows. Further flows are not cached.
pub(crate) const MAX_FLOWS: usize = 8192;
const DNS_PORT: u16 = 53;

/// How the packets of a flow that may be cached pass the node.
struct Passage {
    connection: Connection,
    /// The addresses and ports with which the packets leave, after NAT.
    translated: Tuple,
    output: Device,
}

/// What a decision about a flow reads and changes.
pub(crate) struct Admission<'a> {
    pub(crate) programs: &'a mut Programs,
    pub(crate) devices: &'a mut Devices,
    pub(crate) permits: &'a mut Permits,
    /// The index of the bridge. `None` while the node has no pods.
    pub(crate) bridge: Option<u32>,
}

impl Admission<'_> {
    /// Gives a busy flow a permit if it meets the requirements.
    pub(crate) fn admit(&mut self, flow: Flow, now: Instant) -> Result<()> {
        let Some(input) = device_towards(flow.tuple().source, self.devices) else { return Ok(()) };
        if self.devices.qdiscs_of(&input)? == Qdiscs::Ingress {
            return Ok(());
        }
        // `Notice` has found a busy pod. Its port gets `Repeat` now, which reports the flow again.
        if Some(flow.device) == self.bridge && input.is_port {
            return self.programs.attach(Program::Repeat, &input, now);
        }
        // The flow does not arrive by the route to its source, so it may be forged.
        if flow.device != input.index {
            return Ok(());
        }

        let has_room = self.permits.contains(flow) || self.permits.count() < MAX_FLOWS;
        if !has_room {
            return Err(Error::TooManyFlows);
        }
        let Some(passage) = self.find_passage(flow)? else { return Ok(()) };
        self.prepare_passage(&input, &passage, now)?;

        let state = self.permits.publish_traffic(flow, self.programs)?;
        if state.is_cached() {
            return Ok(());
        }
        self.grant_permit(flow, &input, &passage, now)
    }

    /// Returns `None` if the flow must not be cached, because of its connection or its destination.
    fn find_passage(&self, flow: Flow) -> Result<Option<Passage>> {
        let Some(connection) = self.permits.connection_of(flow)? else { return Ok(None) };
        if !connection.is_plain || connection.original.destination_port == DNS_PORT {
            return Ok(None);
        }
        let translated = connection.translate(flow.tuple());
        let output = device_towards(translated.destination, self.devices);
        Ok(output.map(|output| Passage { connection, translated, output }))
    }

    /// Gives both devices their programs, and relaxes the checks of connection tracking.
    fn prepare_passage(&mut self, input: &Device, passage: &Passage, now: Instant) -> Result<()> {
        self.programs.attach(Program::Repeat, input, now)?;
        self.programs.attach(Program::Witness, &passage.output, now)?;
        self.permits.tolerate_gaps(&passage.connection)
    }

    /// Returns whether cached packets may go directly into the pod, because nothing else on its port needs to
    /// see them.
    fn may_skip_port(&mut self, output: &Device) -> Result<bool> {
        if !output.is_port || self.devices.qdiscs_of(output)? != Qdiscs::Default {
            return Ok(false);
        }
        // That one program is `Witness`. A later one could drop packets that `Witness` has seen as delivered.
        Ok(output.has_one_egress_program().unwrap_or_else(|error| {
            tracing::debug!(error = describe(&error), "cached packets do not skip the port");
            false
        }))
    }

    /// Gives the flow a permit, with the translation and the device of its passage.
    fn grant_permit(&mut self, flow: Flow, input: &Device, passage: &Passage, now: Instant) -> Result<()> {
        let Passage { translated, output, .. } = passage;
        let skips_port = self.may_skip_port(output)?;
        let entry = Entry::new(*translated, skips_port.then_some(output.index));
        let permit = Permit {
            expires_at: now + PERMIT_LIFETIME,
            origin: if input.is_vxlan() { Origin::Vxlan(flow.peer()) } else { Origin::Other },
            has_ipv6_underlay: input.name == VXLAN6 || output.name == VXLAN6,
            last_read: entry,
        };
        self.permits.insert(flow, permit, self.programs)
    }
}

/// Returns the pod's port or the tunnel that leads to an address. `None` if none is found.
///
/// A failed lookup stays out of the status: the sender of a packet chooses the address, which may have any
/// route of the host, or a family that the host lacks.
pub(crate) fn device_towards(address: IpAddr, devices: &Devices) -> Option<Device> {
    devices.towards(address).unwrap_or_else(|error| {
        tracing::debug!(%address, error = describe(&error), "cannot find the device of a flow");
        None
    })
}
