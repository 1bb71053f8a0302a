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
//! Connection tracking misses the cached packets, and so sees *gaps* in TCP's sequence numbers. Its checks
//! are relaxed when a permit starts ([`Connection::tolerate_gaps`]), and its state is corrected at the end
//! ([`Connection::end_gaps`]). With relaxed checks, it accepts a FIN or a reset with any sequence number. So
//! the programs check that number. If it was wrong, the agent marks the connection as established again
//! ([`Connection::keep_open`]).
//!
//! Cached packets to a pod also skip its port, unless the port has a qdisc, or another BPF program for them.

use std::collections::BTreeMap;
use std::io::{self, PipeReader};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::watch;
use weave_kernel::Netlink;
use weave_kernel::conntrack::{Connection, Tuple};
use weave_kernel::names::{VXLAN, VXLAN6};
use weave_proto::Names;

use crate::PERMIT_LIFETIME;
use crate::devices::{Device, Devices, Qdiscs, TUNNELS, has_pod};
use crate::error::{Error, Result, describe};
use crate::layout::{Entry, Flow, Report, State};
use crate::programs::{Program, Programs};
use crate::published::{Origin, Published};
use crate::shortcut::Shortcut;

/// The size of the programs' map of flows. Further flows are not cached.
pub(crate) const MAX_FLOWS: usize = 8192;
/// The interval between two *ticks*, at which permits end, counters are read, and new devices get their
/// programs.
pub(crate) const TICK: Duration = Duration::from_secs(1);
/// The interval between two ticks while there are no permits.
const IDLE_TICK: Duration = Duration::from_secs(5);
/// The most reports of one device that are examined per tick. With this limit, a pod has less than a third of
/// all permits.
const MAX_REPORTS_PER_DEVICE: usize = 250;
/// The most reports of all devices per tick, so that pods cannot keep the agent busy. Further ones wait, or
/// are lost.
const MAX_REPORTS: usize = 4000;
const DNS_PORT: u16 = 53;

struct Permit {
    expires_at: Instant,
    origin: Origin,
    /// Whether the flow arrives or leaves by VXLAN over IPv6, which has no shortcut.
    has_ipv6_underlay: bool,
    /// The entry as it was last read.
    last_read: Entry,
}

/// The last error of the thread. The status shows it for a while, although later steps succeed.
struct RecentError {
    reason: String,
    shown_until: Instant,
}

impl RecentError {
    fn new(error: &Error, now: Instant) -> Self {
        Self { reason: describe(error), shown_until: now + PERMIT_LIFETIME }
    }
}

/// Why the thread has stopped waiting.
enum Wake {
    Stop,
    Tick,
    /// The policies of IPsec have changed.
    Ipsec,
    /// A report may have arrived.
    Report,
}

/// How the packets of a flow that may be cached pass the node.
struct Passage {
    connection: Connection,
    /// The addresses and ports with which the packets leave, after NAT.
    translated: Tuple,
    output: Device,
}

pub(crate) struct Admission<'a> {
    names: &'static Names,
    programs: Programs,
    devices: Devices,
    conntrack: Netlink,
    published: &'a watch::Sender<Published>,
    permits: BTreeMap<Flow, Permit>,
    /// The index of the bridge. `None` while the node has no pods.
    bridge: Option<u32>,
    /// `None` if the operator has switched it off.
    shortcut: Option<Shortcut>,
    /// The number of reports since the last tick.
    report_count: usize,
    /// Those of them that are about flows, by device.
    flow_reports: BTreeMap<u32, usize>,
    /// Whether `end_leftover_gaps` has succeeded. It is needed only once.
    has_ended_leftover_gaps: bool,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(
        names: &'static Names,
        programs: Programs,
        shortcut: Option<Shortcut>,
        published: &'a watch::Sender<Published>,
    ) -> Result<Self> {
        Ok(Self {
            names,
            programs,
            devices: Devices::open(names)?,
            conntrack: Netlink::open_netfilter()?,
            published,
            permits: BTreeMap::new(),
            bridge: None,
            shortcut,
            report_count: 0,
            flow_reports: BTreeMap::new(),
            has_ended_leftover_gaps: false,
        })
    }

    /// Runs until the other end of `stop_pipe` is closed, and then ends all permits.
    pub(crate) fn run(mut self, stop_pipe: &PipeReader) -> Result<()> {
        let mut ticked_at = Instant::now();
        let mut recent_error: Option<RecentError> = None;
        loop {
            let result = match self.wait(stop_pipe, ticked_at)? {
                Wake::Stop => return self.count_and_end_permits(|_| true),
                Wake::Tick => {
                    ticked_at = Instant::now();
                    self.tick(ticked_at)
                }
                Wake::Ipsec => match &self.shortcut {
                    Some(shortcut) => shortcut.suspend(&mut self.programs),
                    None => Ok(()),
                },
                Wake::Report => self.read_report(Instant::now()),
            };
            recent_error = match result {
                Ok(()) => recent_error.filter(|error| Instant::now() < error.shown_until),
                Err(error) => Some(RecentError::new(&error, Instant::now())),
            };
            self.publish(recent_error.as_ref());
        }
    }

    /// Returns the time from the last tick to the next.
    fn tick_interval(&self) -> Duration {
        let has_peer_permits = self.shortcut.as_ref().is_some_and(Shortcut::has_permits);
        let has_work = !self.permits.is_empty() || has_peer_permits || self.report_count > 0;
        // The first pod's packets need programs on the bridge soon.
        let awaits_first_pod = self.bridge.is_none();
        if has_work || awaits_first_pod { TICK } else { IDLE_TICK }
    }

    /// Blocks until there is something to do. Ignores reports while this tick's limit is reached.
    fn wait(&self, stop_pipe: &PipeReader, ticked_at: Instant) -> Result<Wake> {
        let next_tick = ticked_at + self.tick_interval();
        let until_tick = next_tick.saturating_duration_since(Instant::now());
        let takes_reports = self.report_count < MAX_REPORTS;

        let mut files = vec![PollFd::new(stop_pipe, PollFlags::IN)];
        let ipsec = self.shortcut.as_ref().and_then(Shortcut::ipsec_changes);
        if let Some(ipsec) = ipsec {
            files.push(PollFd::new(ipsec, PollFlags::IN));
        }
        if takes_reports {
            files.push(PollFd::new(&self.programs.reports, PollFlags::IN));
        }

        let ready_files = poll_for(&mut files, until_tick).map_err(Error::Poll)?;
        let mut are_ready = files.iter().map(|file| !file.revents().is_empty());
        let is_stopped = are_ready.next() == Some(true);
        let has_ipsec_changed = ipsec.is_some() && are_ready.next() == Some(true);
        let is_tick_due = until_tick.is_zero() || ready_files == 0;
        Ok(if is_stopped {
            Wake::Stop
        } else if has_ipsec_changed {
            Wake::Ipsec
        } else if is_tick_due {
            Wake::Tick
        } else {
            Wake::Report
        })
    }

    /// Publishes the number of permits and the error. Only a changed error wakes the receivers.
    fn publish(&self, error: Option<&RecentError>) {
        let reason = error.map(|error| &error.reason);
        self.published.send_if_modified(|Published { status, .. }| {
            status.flows = self.permits.len();
            let is_new = status.reason.as_ref() != reason;
            if is_new && let Some(reason) = reason {
                tracing::info!(reason, "some flows are not cached");
            }
            status.reason = reason.cloned();
            is_new
        });
    }

    /// Publishes the traffic of each permit. Ends those of closed connections, and those that `is_due`
    /// selects.
    fn count_and_end_permits(&mut self, is_due: impl Fn(&Permit) -> bool) -> Result<()> {
        let mut result = Ok(());
        let flows: Vec<_> = self.permits.iter().map(|(&flow, permit)| (flow, is_due(permit))).collect();
        for (flow, must_end) in flows {
            let state = match self.refresh_flow(flow) {
                Ok(state) => state,
                // A flow that cannot be observed must not stay cached.
                Err(error) => {
                    result = result.and(Err(error));
                    State::Closed
                }
            };
            if !state.is_cached() || must_end {
                let ended = self.end_permit(flow, state);
                result = result.and(ended);
            }
        }
        result
    }

    /// Corrects the tracked state of connections that still had a permit when an earlier agent was killed.
    fn end_leftover_gaps(&self) -> Result<()> {
        let is_pod = |address| self.device_towards(address).is_some_and(|device| device.is_port);
        for connection in Connection::with_gaps(&self.conntrack).map_err(Error::ListConnections)? {
            if is_pod(connection.original.source) || is_pod(connection.replies.source) {
                connection.end_gaps(&self.conntrack).map_err(Error::ChangeConnection)?;
            }
        }
        Ok(())
    }

    fn tick(&mut self, now: Instant) -> Result<()> {
        self.report_count = 0;
        self.flow_reports.clear();
        let prepared = self.prepare_node(now);
        let ended_peers = self.tick_shortcut(now);
        let ended_flows = self.count_and_end_permits(|permit| permit.expires_at <= now);
        self.programs.detach_unused(now);
        prepared.and(ended_peers).and(ended_flows)
    }

    /// Checks the uplinks, publishes the shortcut's status, and ends the expired permits of peers.
    fn tick_shortcut(&mut self, now: Instant) -> Result<()> {
        let Some(shortcut) = &mut self.shortcut else { return Ok(()) };
        let refreshed = shortcut.refresh(&mut self.devices, &mut self.programs, now);

        let mut status = shortcut.status();
        if status.reason.is_none() && self.permits.values().any(|permit| permit.has_ipv6_underlay) {
            status.reason = Some("VXLAN to a peer uses IPv6".to_owned());
        }
        self.published.send_if_modified(|published| {
            let has_new_reason =
                published.status.shortcut.as_ref().is_none_or(|old| old.reason != status.reason);
            published.status.shortcut = Some(status);
            has_new_reason
        });
        let ended = shortcut.end_permits(&mut self.programs, now);
        refreshed.and(ended)
    }

    /// While the node has pods, keeps its programs attached, and cleans up once after an earlier agent.
    ///
    /// Attaching a program delays all changes of devices. So a node without pods attaches none, and joins the
    /// mesh sooner.
    fn prepare_node(&mut self, now: Instant) -> Result<()> {
        self.bridge = None;
        if !has_pod(self.names).map_err(Error::ListDevices)? {
            return Ok(());
        }
        self.attach_to_bridge_and_tunnels(now)?;
        if !self.has_ended_leftover_gaps {
            self.end_leftover_gaps()?;
            self.has_ended_leftover_gaps = true;
        }
        Ok(())
    }

    fn attach_to_bridge_and_tunnels(&mut self, now: Instant) -> Result<()> {
        if let Some(bridge) = Device::named(self.names.bridge)? {
            self.bridge = Some(bridge.index);
            self.programs.attach(Program::Notice, &bridge, now)?;
        }
        for name in TUNNELS {
            let Some(tunnel) = Device::named(name)? else { continue };
            self.programs.attach(Program::Repeat, &tunnel, now)?;
            if let Some(shortcut) = &self.shortcut
                && tunnel.name == VXLAN
            {
                shortcut.watch(&tunnel, &mut self.programs, now)?;
            }
        }
        Ok(())
    }

    /// Reads the next report, if there is one, and answers it.
    fn read_report(&mut self, now: Instant) -> Result<()> {
        let Some(report) = self.programs.next_report() else { return Ok(()) };
        self.report_count += 1;
        match (report, &mut self.shortcut) {
            (Report::Flow(flow), _) => {
                self.count_flow_report(flow.device)?;
                self.admit(flow, now)
            }
            (Report::Peer(peer), Some(shortcut)) => {
                shortcut.admit(peer, &mut self.devices, &mut self.programs, now)
            }
            (Report::Peer(_), None) => Ok(()),
        }
    }

    /// Returns an error if the device has exceeded its share of this tick's reports.
    fn count_flow_report(&mut self, device: u32) -> Result<()> {
        let reports = self.flow_reports.entry(device).or_default();
        *reports += 1;
        if *reports > MAX_REPORTS_PER_DEVICE {
            return Err(Error::TooManyFlows);
        }
        Ok(())
    }

    /// Gives a busy flow a permit if it meets the requirements.
    fn admit(&mut self, flow: Flow, now: Instant) -> Result<()> {
        let Some(input) = self.device_towards(flow.tuple().source) else { return Ok(()) };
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

        let has_room = self.permits.contains_key(&flow) || self.permits.len() < MAX_FLOWS;
        if !has_room {
            return Err(Error::TooManyFlows);
        }
        let Some(passage) = self.find_passage(flow)? else { return Ok(()) };
        self.prepare_passage(&input, &passage, now)?;

        let state = self.refresh_flow(flow)?;
        if state.is_cached() {
            return Ok(());
        }
        self.grant_permit(flow, &input, &passage, now)
    }

    /// Returns `None` if the flow must not be cached, because of its connection or its destination.
    fn find_passage(&self, flow: Flow) -> Result<Option<Passage>> {
        let Some(connection) = self.connection_of(flow)? else { return Ok(None) };
        if !connection.is_plain || connection.original.destination_port == DNS_PORT {
            return Ok(None);
        }
        let translated = connection.translate(flow.tuple());
        let output = self.device_towards(translated.destination);
        Ok(output.map(|output| Passage { connection, translated, output }))
    }

    /// Returns the pod's port or the tunnel that leads to an address. `None` if none is found.
    ///
    /// A failed lookup stays out of the status: the sender of a packet chooses the address, which may have
    /// any route of the host, or a family that the host lacks.
    fn device_towards(&self, address: IpAddr) -> Option<Device> {
        self.devices.towards(address).unwrap_or_else(|error| {
            tracing::debug!(%address, error = describe(&error), "cannot find the device of a flow");
            None
        })
    }

    /// Gives both devices their programs, and relaxes the checks of connection tracking.
    fn prepare_passage(&mut self, input: &Device, passage: &Passage, now: Instant) -> Result<()> {
        self.programs.attach(Program::Repeat, input, now)?;
        self.programs.attach(Program::Witness, &passage.output, now)?;
        passage.connection.tolerate_gaps(&self.conntrack).map_err(Error::ChangeConnection)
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

    /// Writes the flow's entry into the programs' map. Replaces an earlier permit.
    fn grant_permit(&mut self, flow: Flow, input: &Device, passage: &Passage, now: Instant) -> Result<()> {
        let Passage { translated, output, .. } = passage;
        let skips_port = self.may_skip_port(output)?;
        let entry = Entry::new(*translated, skips_port.then_some(output.index));
        self.programs.insert(flow, entry)?;

        let permit = Permit {
            expires_at: now + PERMIT_LIFETIME,
            origin: if input.is_vxlan() { Origin::Vxlan(flow.peer()) } else { Origin::Other },
            has_ipv6_underlay: input.name == VXLAN6 || output.name == VXLAN6,
            last_read: entry,
        };
        self.permits.insert(flow, permit);
        Ok(())
    }

    fn connection_of(&self, flow: Flow) -> Result<Option<Connection>> {
        Connection::find(&self.conntrack, flow.tuple()).map_err(Error::ReadConnection)
    }

    fn end_permit(&mut self, flow: Flow, state: State) -> Result<()> {
        self.permits.remove(&flow);
        self.programs.remove(flow)?;
        let Some(connection) = self.connection_of(flow)? else { return Ok(()) };
        let corrected = match state {
            State::Reset => connection.end_after_reset(&self.conntrack),
            State::Stray => connection.keep_open(&self.conntrack),
            State::New | State::Open | State::Closed => connection.end_gaps(&self.conntrack),
        };
        corrected.map_err(Error::ChangeConnection)
    }

    /// Adds the packets that a flow's entry has counted since the last call to the published sums.
    /// Returns the flow's state, which is `Closed` without a permit or an entry.
    fn refresh_flow(&mut self, flow: Flow) -> Result<State> {
        let Some(permit) = self.permits.get_mut(&flow) else { return Ok(State::Closed) };
        let Some(entry) = self.programs.entry(flow)? else { return Ok(State::Closed) };
        let before = std::mem::replace(&mut permit.last_read, entry);
        self.published.send_if_modified(|published| {
            published.add_traffic(permit.origin, &before, &entry);
            // New counts wake no receiver.
            false
        });
        Ok(entry.state())
    }
}

/// Blocks until a file is ready or the timeout has passed. Returns the number of ready files.
pub(crate) fn poll_for(files: &mut [PollFd<'_>], timeout: Duration) -> io::Result<usize> {
    let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
    Ok(rustix::io::retry_on_intr(|| poll(files, Some(&timeout)))?)
}
