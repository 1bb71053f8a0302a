//! Collects the notifications about single ports of pods, and decides whether they call for a *pass*, which compares all
//! of the node's objects with the desired ones.
//!
//! Each attach and each detach causes a dozen notifications. A pass after them would cost time for every other pod. So they
//! wait until the request has ended, and most of them then need no more than a look at one device.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// How long a notification waits for the request that attaches or detaches its pod.
const REQUEST_DELAY: Duration = Duration::from_millis(250);

/// What a notification is about. The numbers are indices of devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::net) enum PortEvent {
    /// A device with the name of a port.
    Device(u32, String),
    /// The settings of a device that may be a port.
    Settings(u32),
    /// A neighbour or a forwarding entry of a device that may be a port.
    Entry(u32),
    /// A pod's neighbour, on the bridge or on its port.
    Neighbour(IpAddr),
}

/// The notifications that wait.
#[derive(Debug, Default)]
pub(in crate::net) struct PortEvents {
    devices: BTreeMap<u32, ChangedDevice>,
    /// When the neighbour with each address has first changed.
    neighbours: BTreeMap<IpAddr, Instant>,
}

#[derive(Debug)]
pub(in crate::net) struct ChangedDevice {
    since: Instant,
    /// `None` unless the device is known to be a port.
    pub(in crate::net) port: Option<String>,
    pub(in crate::net) has_changed_entry: bool,
}

impl PortEvents {
    pub(in crate::net) fn add(&mut self, event: PortEvent, now: Instant) {
        match event {
            PortEvent::Device(index, name) => self.device(index, now).port = Some(name),
            PortEvent::Settings(index) => _ = self.device(index, now),
            PortEvent::Entry(index) => self.device(index, now).has_changed_entry = true,
            PortEvent::Neighbour(address) => _ = self.neighbours.entry(address).or_insert(now),
        }
    }

    fn device(&mut self, index: u32, now: Instant) -> &mut ChangedDevice {
        self.devices.entry(index).or_insert(ChangedDevice {
            since: now,
            port: None,
            has_changed_entry: false,
        })
    }

    /// Forgets the changes of a pod's entries, because they have just been written.
    pub(in crate::net) fn on_attached(&mut self, index: u32, port: &str, address: IpAddr, now: Instant) {
        let device = ChangedDevice { since: now, port: Some(port.to_owned()), has_changed_entry: false };
        self.devices.insert(index, device);
        self.neighbours.remove(&address);
    }

    /// Returns when the oldest notification has waited long enough.
    pub(in crate::net) fn due(&self) -> Option<Instant> {
        let times = self.devices.values().map(|device| &device.since).chain(self.neighbours.values());
        times.min().map(|&since| since + REQUEST_DELAY)
    }

    /// Removes and returns the devices and the neighbours whose notifications have waited long enough.
    pub(in crate::net) fn take_due(&mut self, now: Instant) -> (Vec<(u32, ChangedDevice)>, Vec<IpAddr>) {
        let devices = self.devices.extract_if(.., |_, device| device.since + REQUEST_DELAY <= now);
        let neighbours = self.neighbours.extract_if(.., |_, since| *since + REQUEST_DELAY <= now);
        (devices.collect(), neighbours.map(|(address, _)| address).collect())
    }
}
