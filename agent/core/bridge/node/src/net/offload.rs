//! Turns the offloads of a VXLAN device off for a faulty NIC, and warns while they are off.
//!
//! The kernel then computes checksums and segments before it encapsulates a packet. The device's alias names
//! the NIC. So the reason lasts exactly as long as the setting, also through a restart of the agent, and
//! `ip link` shows it. A *trial* turns the offloads off before a NIC is blamed. It has its own alias, so that the
//! next agent ends a trial that a restart has interrupted.

use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use weave_kernel::names::{VXLAN, VXLAN6};
use weave_kernel::{Netlink, sys};
use weave_os::task::{self, Task};
use weave_reporting::notes::{Notes, ProblemKind};

use super::messages;

const ALIAS_PREFIX: &str = "no offloads because of ";
const TRIAL_ALIAS: &str = "no offloads during a test";
/// How often the agent checks whether the operator has turned the offloads on again.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

enum Change {
    TurnOff { device: &'static str, alias: String },
    EndTrial,
}

/// Changes the devices in a task, because that waits for the kernel's lock.
pub struct OffloadSwitch {
    changes: mpsc::UnboundedSender<Change>,
    _task: Task,
}

impl OffloadSwitch {
    /// Starts the task. Needs a tokio runtime.
    pub fn start(notes: Notes) -> Self {
        let (changes, receiver) = mpsc::unbounded_channel();
        Self { changes, _task: task::spawn("offload switch", run(receiver, notes)) }
    }

    /// Turns the offloads off, unless they are. `nic` is a phrase such as "the NIC eth0".
    pub fn turn_off(&self, device: &'static str, nic: String) {
        self.send(Change::TurnOff { device, alias: format!("{ALIAS_PREFIX}{nic}") });
    }

    /// Turns the offloads off without a warning, unless they are.
    pub fn begin_trial(&self, device: &'static str) {
        self.send(Change::TurnOff { device, alias: TRIAL_ALIAS.to_owned() });
    }

    /// Reverts [`Self::begin_trial`], if that has changed a device.
    pub fn end_trial(&self) {
        self.send(Change::EndTrial);
    }

    fn send(&self, change: Change) {
        // The task ends before `self` only while the agent stops.
        let _task_has_ended = self.changes.send(change);
    }
}

async fn run(mut changes: mpsc::UnboundedReceiver<Change>, notes: Notes) {
    apply_or_log(Change::EndTrial).await;
    let mut is_off = false;
    loop {
        match run_blocking(refresh_devices).await {
            Ok(disabled) => {
                is_off = disabled.is_some();
                notes.set(ProblemKind::VxlanOffload, disabled.as_ref().map(DisabledOffloads::warning));
            }
            // An earlier warning stays until the devices can be read again.
            Err(error) => tracing::debug!(%error, "cannot read the offloads of the VXLAN devices"),
        }

        let change = tokio::select! {
            change = changes.recv() => change,
            () = tokio::time::sleep(CHECK_INTERVAL), if is_off => continue,
        };
        let Some(change) = change else { return };
        apply_or_log(change).await;
    }
}

async fn apply_or_log(change: Change) {
    if let Err(error) = run_blocking(move || apply(change)).await {
        // The test of the path then fails again, and the status reports that.
        tracing::warn!(%error, "cannot change the offloads of the VXLAN device");
    }
}

/// Runs a function on a thread that may block. A panic or a cancellation becomes an error.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await?
}

fn apply(change: Change) -> io::Result<()> {
    let rtnetlink = Netlink::open_route().map_err(io::Error::other)?;
    match change {
        Change::TurnOff { device, alias } => {
            if sys::has_checksum_offload(rtnetlink.as_fd(), device)? {
                set_alias(&rtnetlink, device, alias)?;
                sys::set_checksum_offload(rtnetlink.as_fd(), device, false)?;
            }
        }
        Change::EndTrial => {
            for device in [VXLAN, VXLAN6] {
                let found = rtnetlink.device(device).map_err(io::Error::other)?;
                if found.as_ref().and_then(alias) == Some(TRIAL_ALIAS) {
                    sys::set_checksum_offload(rtnetlink.as_fd(), device, true)?;
                    set_alias(&rtnetlink, device, String::new())?;
                }
            }
        }
    }
    Ok(())
}

fn set_alias(rtnetlink: &Netlink, device: &str, alias: String) -> io::Result<()> {
    let request = messages::set_alias(sys::device_index(device)?, alias);
    rtnetlink.requests(&[request])?.into_iter().collect()
}

/// A device whose offloads an agent has turned off.
struct DisabledOffloads {
    device: &'static str,
    /// The NIC that was the reason, as a phrase such as "the NIC eth0".
    nic: String,
}

impl DisabledOffloads {
    fn warning(&self) -> String {
        let Self { device, nic } = self;
        format!(
            "{nic} damages VXLAN packets that use its offloads, so the agent has turned checksum and \
             segmentation offload off on {device}, which costs throughput: upgrade the NIC's driver or \
             firmware, and run `ethtool -K {device} tx on`"
        )
    }
}

/// Returns the first device whose offloads an agent has turned off, and removes outdated aliases. Fails if no
/// such device is found, but one could not be read.
fn refresh_devices() -> io::Result<Option<DisabledOffloads>> {
    let rtnetlink = Netlink::open_route().map_err(io::Error::other)?;
    let mut first_error = None;
    for device in [VXLAN, VXLAN6] {
        match refresh_device(&rtnetlink, device) {
            Ok(Some(disabled)) => return Ok(Some(disabled)),
            Ok(None) => {}
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    first_error.map_or(Ok(None), Err)
}

/// Returns `None` unless an agent has turned the offloads off. If they are on again, removes the alias.
fn refresh_device(rtnetlink: &Netlink, device: &'static str) -> io::Result<Option<DisabledOffloads>> {
    // The device is missing until the node is configured, and on most nodes for IPv6.
    let Some(found) = rtnetlink.device(device).map_err(io::Error::other)? else { return Ok(None) };
    let Some(nic) = alias(&found).and_then(|alias| alias.strip_prefix(ALIAS_PREFIX)) else { return Ok(None) };

    if sys::has_checksum_offload(rtnetlink.as_fd(), device)? {
        set_alias(rtnetlink, device, String::new())?;
        return Ok(None);
    }
    Ok(Some(DisabledOffloads { device, nic: nic.to_owned() }))
}

fn alias(device: &LinkMessage) -> Option<&str> {
    device.attributes.iter().find_map(|attribute| {
        let LinkAttribute::IfAlias(alias) = attribute else { return None };
        Some(alias.as_str())
    })
}
