//! Turns the offloads of a VXLAN device off for a faulty NIC, and warns while they are off.
//!
//! The kernel then computes checksums and segments before it encapsulates a packet. The device's alias names
//! the NIC. So the reason lasts exactly as long as the setting, also through a restart of the agent, and
//! `ip link` shows it.

use std::io;
use std::os::fd::AsFd as _;
use std::time::Duration;

use netlink_packet_route::link::LinkAttribute;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use weave_kernel::names::{VXLAN, VXLAN6};
use weave_kernel::{Netlink, sys};
use weave_os::task::{self, Task};
use weave_reporting::notes::{Notes, ProblemKind};

use super::messages;

const ALIAS_PREFIX: &str = "no offloads because of ";
/// How often the agent checks whether the operator has turned the offloads on again.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

enum Change {
    TurnOff { device: &'static str, nic: String },
    Revert,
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
        let _ = self.changes.send(Change::TurnOff { device, nic });
    }

    /// Reverts the last [`Self::turn_off`], if that has changed a device.
    pub fn revert(&self) {
        let _ = self.changes.send(Change::Revert);
    }
}

async fn run(mut changes: mpsc::UnboundedReceiver<Change>, notes: Notes) {
    let mut last_changed = None;
    loop {
        let warning = spawn_blocking(|| warning(VXLAN).or_else(|| warning(VXLAN6))).await.unwrap_or_default();
        let is_off = warning.is_some();
        notes.set(ProblemKind::VxlanOffload, warning);

        let change = tokio::select! {
            change = changes.recv() => change,
            () = tokio::time::sleep(CHECK_INTERVAL), if is_off => continue,
        };
        let Some(change) = change else { return };

        let Ok(result) = spawn_blocking(move || apply(change, last_changed)).await else { return };
        last_changed = result.unwrap_or_else(|error| {
            // The test of the path then fails again, and the status reports that.
            tracing::warn!(%error, "cannot change the offloads of the VXLAN device");
            None
        });
    }
}

/// Returns the device whose offloads this call has turned off.
fn apply(change: Change, last_changed: Option<&'static str>) -> io::Result<Option<&'static str>> {
    let route = Netlink::open_route().map_err(io::Error::other)?;
    match (change, last_changed) {
        (Change::TurnOff { device, nic }, _) if sys::has_checksum_offload(route.as_fd(), device)? => {
            set_alias(&route, device, format!("{ALIAS_PREFIX}{nic}"))?;
            sys::set_checksum_offload(route.as_fd(), device, false)?;
            Ok(Some(device))
        }
        (Change::Revert, Some(device)) => {
            sys::set_checksum_offload(route.as_fd(), device, true)?;
            Ok(None)
        }
        (Change::TurnOff { .. } | Change::Revert, _) => Ok(None),
    }
}

fn set_alias(route: &Netlink, device: &str, alias: String) -> io::Result<()> {
    let request = messages::set_alias(sys::device_index(device)?, alias);
    route.requests(&[request])?.into_iter().collect()
}

/// Returns the warning if an agent has turned the device's offloads off. Removes an outdated alias.
///
/// `None` also if the device cannot be read. It is missing before the first pass, and on most nodes for IPv6.
fn warning(device: &str) -> Option<String> {
    let route = Netlink::open_route().ok()?;
    let found = route.device(device).ok()??;
    let nic = found.attributes.iter().find_map(|attribute| {
        let LinkAttribute::IfAlias(alias) = attribute else { return None };
        alias.strip_prefix(ALIAS_PREFIX)
    })?;

    if sys::has_checksum_offload(route.as_fd(), device).ok()? {
        // An alias that stays causes no warning while the offloads are on.
        let _ = set_alias(&route, device, String::new());
        return None;
    }
    Some(format!(
        "{nic} damages VXLAN packets that use its offloads, so the agent has turned checksum and segmentation offload off on {device}, \
         which costs throughput: upgrade the NIC's driver or firmware, and run `ethtool -K {device} tx on`"
    ))
}
