//! Finds and removes the network devices of pods.
//!
//! Each attachment has a veth pair. The alias of its *host end*, the end on the node, names the attachment,
//! and says when its ADD started ([`DeviceAlias`]). So the agent recognises the pair without any file, and an
//! operator sees the pod in `ip link`.

#![expect(clippy::wildcard_enum_match_arm, reason = "other attributes of kernel objects are ignored")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::LinkUnspec;
use rustix::io::Errno;
use weave_kernel::{ChangeRequest, KernelError, Netlink};
use weave_proto::local::cni::{AttachmentKey, BootTime};

/// Number of names that an attachment's host end can have. Two attachments have the same first name with a
/// probability of 2^-28. So more than two names are needed only if another program uses them.
pub(super) const MAX_NAME_ATTEMPTS: u8 = 8;

/// Longest part of a network's name in an alias. The kernel limits an alias to 255 bytes.
const MAX_NETWORK_LEN: usize = 64;

/// The alias of a host end: `weave NETWORK CONTAINER/INTERFACE NANOSECONDS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DeviceAlias {
    network: String,
    /// Names the attachment: [`AttachmentKey::label`].
    label: String,
    /// When the ADD started, in nanoseconds since boot.
    begun: u64,
}

impl DeviceAlias {
    pub(super) fn new(key: &AttachmentKey, network: &str, begun: &BootTime) -> Self {
        Self { network: shortened(network).to_owned(), label: key.label(), begun: begun.nanoseconds }
    }

    /// Parses an alias. Returns `None` if another program wrote it.
    fn parse(alias: &str) -> Option<Self> {
        let mut words = alias.strip_prefix("weave ")?.split(' ');
        let network = words.next()?.to_owned();
        let label = words.next()?.to_owned();
        let begun = words.next()?.parse().ok()?;
        if words.next().is_some() {
            return None;
        }
        Some(Self { network, label, begun })
    }

    /// Returns the attachment. `None` if its names are too long for an alias.
    pub(super) fn key(&self) -> Option<AttachmentKey> {
        let (container, interface) = self.label.split_once('/')?;
        Some(AttachmentKey { container: container.to_owned(), interface: interface.to_owned() })
    }

    /// Returns the network's name, or its start if it is long.
    pub(super) fn network(&self) -> &str {
        &self.network
    }

    /// Returns true if `labels` contains the attachment's label.
    pub(super) fn is_among(&self, labels: &BTreeSet<String>) -> bool {
        labels.contains(&self.label)
    }

    pub(super) fn is_in_network(&self, network: &str) -> bool {
        self.network == shortened(network)
    }

    /// Returns true if the device's ADD started after `time`. `boot` is the current boot id. Devices do not
    /// survive a reboot, so every device is newer than a time of another boot.
    pub(super) fn is_newer_than(&self, time: &BootTime, boot: &str) -> bool {
        time.boot != boot || self.begun > time.nanoseconds
    }
}

impl fmt::Display for DeviceAlias {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "weave {} {} {}", self.network, self.label, self.begun)
    }
}

/// Cuts a network's name to [`MAX_NETWORK_LEN`]. CNI allows only ASCII there, so the cut splits no character.
fn shortened(network: &str) -> &str {
    network.get(..MAX_NETWORK_LEN).unwrap_or(network)
}

/// A device in the kernel, on the node or in a pod.
#[derive(Debug, Clone, Default)]
pub(super) struct FoundDevice {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Option<[u8; 6]>,
    pub(super) mtu: u32,
    pub(super) is_up: bool,
    pub(super) is_veth: bool,
    /// The index of the bridge whose port this is.
    pub(super) bridge: Option<u32>,
    /// The index of the other end.
    pub(super) peer: Option<u32>,
    /// The ID of the network namespace of the other end. `None` if that is the device's own namespace.
    pub(super) peer_netns: Option<i32>,
    /// `None` if the device has no alias, or one of another program.
    pub(super) alias: Option<DeviceAlias>,
}

impl FoundDevice {
    /// Returns true if this is the attachment's end on the node. Without an alias, the MAC address decides:
    /// the kernel sets the alias a moment after it has created the device.
    pub(super) fn is_host_end_of(&self, key: &AttachmentKey) -> bool {
        match &self.alias {
            Some(alias) => self.is_veth && alias.label == key.label(),
            None => self.is_veth && self.mac == Some(key.host_mac()),
        }
    }
}

/// The node's veth devices, indexed by what [`FoundDevice::is_host_end_of`] compares.
#[derive(Default)]
pub(super) struct HostEnds {
    by_label: BTreeMap<String, FoundDevice>,
    /// Only those without an alias.
    by_mac: BTreeMap<[u8; 6], FoundDevice>,
}

impl HostEnds {
    pub(super) fn new(veths: Vec<FoundDevice>) -> Self {
        let mut ends = Self::default();
        for device in veths {
            if let Some(alias) = &device.alias {
                ends.by_label.entry(alias.label.clone()).or_insert(device);
            } else if let Some(mac) = device.mac {
                ends.by_mac.entry(mac).or_insert(device);
            }
        }
        ends
    }

    pub(super) fn of(&self, key: &AttachmentKey) -> Option<&FoundDevice> {
        self.by_label.get(&key.label()).or_else(|| self.by_mac.get(&key.host_mac()))
    }
}

impl From<&LinkMessage> for FoundDevice {
    fn from(message: &LinkMessage) -> Self {
        let mut device = Self {
            index: message.header.index,
            is_up: message.header.flags.contains(LinkFlags::Up),
            ..Self::default()
        };
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => device.name.clone_from(name),
                LinkAttribute::Address(mac) => device.mac = mac.as_slice().try_into().ok(),
                LinkAttribute::Mtu(mtu) => device.mtu = *mtu,
                LinkAttribute::Controller(bridge) => device.bridge = Some(*bridge),
                LinkAttribute::Link(peer) => device.peer = Some(*peer),
                LinkAttribute::LinkNetNsId(id) => device.peer_netns = Some(*id),
                LinkAttribute::IfAlias(alias) => device.alias = DeviceAlias::parse(alias),
                LinkAttribute::LinkInfo(info) => {
                    device.is_veth = info.contains(&LinkInfo::Kind(InfoKind::Veth));
                }
                _ => {}
            }
        }
        device
    }
}

/// Returns the device with this name. `None` if there is none.
pub(super) fn find_device(netlink: &Netlink, name: &str) -> Result<Option<FoundDevice>, KernelError> {
    Ok(netlink.device(name)?.as_ref().map(FoundDevice::from))
}

/// Returns the veth devices that have a [`DeviceAlias`]. These are the host ends of pods.
pub(super) fn devices_with_alias(host: &Netlink) -> Result<Vec<FoundDevice>, KernelError> {
    Ok(veth_devices(host)?.into_iter().filter(|device| device.alias.is_some()).collect())
}

/// Returns all veth devices, including host ends whose alias another program has replaced.
pub(super) fn veth_devices(host: &Netlink) -> Result<Vec<FoundDevice>, KernelError> {
    let messages = host.list_objects("devices", RouteNetlinkMessage::GetLink(LinkMessage::default()))?;
    let devices = messages.iter().filter_map(|message| match message {
        RouteNetlinkMessage::NewLink(device) => Some(FoundDevice::from(device)),
        _ => None,
    });
    Ok(devices.filter(|device| device.is_veth).collect())
}

/// Removes a device, and so both ends of its pair. Succeeds if it no longer exists.
pub(super) fn remove_device(netlink: &Netlink, device: &FoundDevice) -> Result<(), KernelError> {
    let step = ChangeRequest::modify(
        format!("remove the device {}", device.name),
        RouteNetlinkMessage::DelLink(LinkUnspec::new_with_index(device.index).build()),
    );
    match netlink.apply(vec![step]) {
        Err(error) if error.errno() == Some(Errno::NODEV) => Ok(()),
        result => result,
    }
}

/// Removes the device `name` if it belongs to the attachment.
pub(super) fn remove_host_end(host: &Netlink, name: &str, key: &AttachmentKey) -> Result<(), KernelError> {
    match find_device(host, name)? {
        Some(device) if device.is_host_end_of(key) => remove_device(host, &device),
        Some(_) | None => Ok(()),
    }
}
