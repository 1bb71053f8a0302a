//! Runs the flow cache's thread: answers the reports of the BPF programs, and does the periodic work.
//!
//! A *report* names a busy flow or a busy peer. [`crate::admission`] decides about flows, and
//! [`crate::shortcut`] about peers. Both answer with a *permit*, which lets the programs forward packets for
//! ten seconds. An error does not end the thread, unless it can no longer wait. The status shows the error.

use std::collections::BTreeMap;
use std::io::{self, PipeReader};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::watch;
use weave_kernel::names::VXLAN;
use weave_proto::Names;

use crate::PERMIT_LIFETIME;
use crate::admission::{Admission, device_towards};
use crate::devices::{Device, Devices, TUNNELS, has_pod};
use crate::error::{Error, Result, describe, first_error};
use crate::layout::Report;
use crate::permits::Permits;
use crate::programs::{Program, Programs};
use crate::published::Published;
use crate::shortcut::Shortcut;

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

/// The state of the thread after the programs are loaded.
pub(crate) struct Worker<'a> {
    names: &'static Names,
    programs: Programs,
    devices: Devices,
    published: &'a watch::Sender<Published>,
    permits: Permits,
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

impl<'a> Worker<'a> {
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
            published,
            permits: Permits::open(published.clone())?,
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
                Wake::Stop => return self.permits.publish_and_end(|_| true, &mut self.programs),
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
        let has_work = self.permits.count() > 0 || has_peer_permits || self.report_count > 0;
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
        // The files are in the order in which they were added above.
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
            status.flows = self.permits.count();
            let is_new = status.reason.as_ref() != reason;
            if is_new && let Some(reason) = reason {
                tracing::info!(reason, "some flows are not cached");
            }
            status.reason = reason.cloned();
            is_new
        });
    }

    /// Does the periodic work. Each step runs even if an earlier one has failed.
    fn tick(&mut self, now: Instant) -> Result<()> {
        self.report_count = 0;
        self.flow_reports.clear();
        let prepared = self.prepare_node(now);
        let ended_peers = self.tick_shortcut(now);
        let ended_flows = self.permits.publish_and_end(|permit| permit.expires_at <= now, &mut self.programs);
        self.programs.detach_unused(now);
        first_error([prepared, ended_peers, ended_flows])
    }

    /// Checks the uplinks, publishes the shortcut's status, and ends the expired permits of peers.
    fn tick_shortcut(&mut self, now: Instant) -> Result<()> {
        let Some(shortcut) = &mut self.shortcut else { return Ok(()) };
        let refreshed = shortcut.refresh(&mut self.devices, &mut self.programs, now);

        let mut status = shortcut.status();
        if status.reason.is_none() && self.permits.has_ipv6_underlay() {
            status.reason = Some("VXLAN to a peer uses IPv6".to_owned());
        }
        self.published.send_if_modified(|published| {
            let has_new_reason =
                published.status.shortcut.as_ref().is_none_or(|old| old.reason != status.reason);
            published.status.shortcut = Some(status);
            has_new_reason
        });
        let ended = shortcut.end_permits(&mut self.programs, now);
        first_error([refreshed, ended])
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
            self.permits.end_leftover_gaps(|address| {
                device_towards(address, &self.devices).is_some_and(|device| device.is_port)
            })?;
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
                let Self { programs, devices, permits, bridge, .. } = self;
                Admission { programs, devices, permits, bridge: *bridge }.admit(flow, now)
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

/// Blocks until a file is ready or the timeout has passed. Returns the number of ready files.
pub(crate) fn poll_for(files: &mut [PollFd<'_>], timeout: Duration) -> io::Result<usize> {
    let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
    Ok(rustix::io::retry_on_intr(|| poll(files, Some(&timeout)))?)
}
