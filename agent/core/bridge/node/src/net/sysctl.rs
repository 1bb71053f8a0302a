//! Kernel settings under `/proc/sys/net`.
//!
//! The agent writes a setting only if its value is wrong. So the agent also works with a read-only `/proc/sys` if the
//! host is configured correctly.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use weave_nftables::IpFamily;

use crate::spec::HostOptions;

/// The default directory of kernel settings.
pub(crate) const ROOT: &str = "/proc/sys";

/// The entry next to those of the devices whose settings apply to all of them.
pub(super) const ALL_DEVICES: &str = "all";
/// The name of the setting that lets a device forward packets.
pub(super) const FORWARDING: &str = "forwarding";

/// The values of `rp_filter`. The strict check, 1, is between the two.
const REVERSE_PATH_OFF: &str = "0";
const REVERSE_PATH_LOOSE: &str = "2";

/// The values of a setting that is a switch.
pub(super) const DISABLED: &str = "0";
const ENABLED: &str = "1";

/// Identifies a setting of IPv4 or IPv6. Keys are ordered by their paths, and are written in that order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SysctlKey {
    path: String,
    family: IpFamily,
    device: Option<String>,
    name: &'static str,
}

impl SysctlKey {
    /// Returns the key that lets the node forward IPv4.
    pub(super) fn ipv4_forwarding() -> Self {
        let name = "ip_forward";
        Self { path: format!("net/ipv4/{name}"), family: IpFamily::V4, device: None, name }
    }

    /// Returns the key of the reverse path check for all devices (RFC 3704). The kernel uses the higher one
    /// of this value and the device's own.
    pub(super) fn all_reverse_path() -> Self {
        Self::for_device(IpFamily::V4, ALL_DEVICES, "rp_filter")
    }

    /// Returns the key of a device's setting. `device` can be [`ALL_DEVICES`].
    pub(super) fn for_device(family: IpFamily, device: &str, name: &'static str) -> Self {
        let path = format!("{}/{device}/{name}", devices_directory(family));
        Self { path, family, device: Some(device.to_owned()), name }
    }

    /// Returns the path under the root.
    pub(super) fn path(&self) -> &str {
        &self.path
    }

    pub(super) const fn family(&self) -> IpFamily {
        self.family
    }

    /// Returns the device, which can be [`ALL_DEVICES`]. `None` for a setting of the whole node.
    pub(super) fn device(&self) -> Option<&str> {
        self.device.as_deref()
    }

    /// Returns whether the setting switches IPv6 forwarding, for one device or for all.
    pub(super) fn is_ipv6_forwarding(&self) -> bool {
        self.family == IpFamily::V6 && self.name == FORWARDING
    }
}

impl fmt::Display for SysctlKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)
    }
}

/// Returns the directory under the root that has a subdirectory for each device.
const fn devices_directory(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "net/ipv4/conf",
        IpFamily::V6 => "net/ipv6/conf",
    }
}

/// The value that a setting must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DesiredSetting {
    /// A fixed value.
    Value(&'static str),
    /// The value that keeps the reverse path check of a device from being strict. The strict check drops packets from
    /// pods, because the route to a pod uses its port and not the bridge. It also drops packets if the two directions
    /// use different paths. The check is off if it is off for all devices: the firewall has already checked
    /// the source more exactly. Otherwise it is loose, which overrides strict.
    ReversePathNotStrict,
}

impl DesiredSetting {
    /// Returns the value. `all_reverse_path` is the value of [`SysctlKey::all_reverse_path`].
    pub(crate) fn value(self, all_reverse_path: Option<&str>) -> &'static str {
        match self {
            Self::Value(value) => value,
            Self::ReversePathNotStrict if all_reverse_path == Some(REVERSE_PATH_OFF) => REVERSE_PATH_OFF,
            Self::ReversePathNotStrict => REVERSE_PATH_LOOSE,
        }
    }
}

const ON: DesiredSetting = DesiredSetting::Value(ENABLED);
const OFF: DesiredSetting = DesiredSetting::Value(DISABLED);
/// `arp_ignore`: reply only for the addresses of the device that has received the request.
const ARP_FOR_OWN_ADDRESSES: DesiredSetting = DesiredSetting::Value("1");
/// `addr_gen_mode`: generate no link-local address.
const NO_GENERATED_ADDRESS: DesiredSetting = DesiredSetting::Value("1");

/// Settings of each of the agent's devices, under `net/ipv4/conf/DEVICE/`.
const IPV4_DEVICE: [(&str, DesiredSetting); 7] = [
    ("rp_filter", DesiredSetting::ReversePathNotStrict),
    // The check of the reverse path meets the agent's routing rules, which need the packet's mark.
    ("src_valid_mark", ON),
    // A new device gets this value from `default`, which can be 0 even if `ip_forward` is 1.
    (FORWARDING, ON),
    // Packets between pods of one node pass the bridge's address. A redirect would make a pod send directly to the
    // other pod, and the guard drops such packets. If this setting is on for `all` devices, it is on here. So the
    // firewall drops redirects as well.
    ("send_redirects", OFF),
    ("accept_redirects", OFF),
    ("proxy_arp", OFF),
    // Pods need ARP only for the bridge's address.
    ("arp_ignore", ARP_FOR_OWN_ADDRESSES),
];
/// Settings under `net/ipv6/conf/DEVICE/` if pods have no IPv6.
const WITHOUT_IPV6: [(&str, DesiredSetting); 2] = [("accept_ra", OFF), ("disable_ipv6", ON)];
/// Settings under `net/ipv6/conf/DEVICE/` if pods have IPv6.
const WITH_IPV6: [(&str, DesiredSetting); 5] = [
    ("accept_ra", OFF),
    ("accept_redirects", OFF),
    ("addr_gen_mode", NO_GENERATED_ADDRESS),
    ("disable_ipv6", OFF),
    (FORWARDING, ON),
];

/// Returns the desired settings of the node and of the agent's `devices`. Without
/// [`HostOptions::forwards_all`], [`super::transit`] sets the switches for forwarding outside these devices.
pub(crate) fn desired<'a>(
    options: &HostOptions,
    devices: impl Iterator<Item = &'a str>,
) -> BTreeMap<SysctlKey, DesiredSetting> {
    let mut settings = BTreeMap::new();
    if options.forwards_all {
        settings.insert(SysctlKey::ipv4_forwarding(), ON);
    }
    // This lets replies of pods reach 127.0.0.1 on the node, for connections to a hostPort there. The
    // firewall drops all other packets to that address.
    settings.insert(SysctlKey::for_device(IpFamily::V4, options.names.bridge, "route_localnet"), ON);

    let has_ipv6 = options.ipv6.is_some();
    if has_ipv6 && options.forwards_all {
        // Unlike in IPv4, the setting of a single device is not enough.
        settings.insert(SysctlKey::for_device(IpFamily::V6, ALL_DEVICES, FORWARDING), ON);
    }

    let ipv6_device = if has_ipv6 { &WITH_IPV6[..] } else { &WITHOUT_IPV6[..] };
    for device in devices {
        for (name, value) in IPV4_DEVICE {
            settings.insert(SysctlKey::for_device(IpFamily::V4, device, name), value);
        }
        for &(name, value) in ipv6_device {
            settings.insert(SysctlKey::for_device(IpFamily::V6, device, name), value);
        }
    }
    settings
}

/// Reads and writes settings.
#[derive(Debug, Clone)]
pub(crate) struct Sysctls {
    root: PathBuf,
}

impl Sysctls {
    /// `root` is the directory with the settings.
    pub(crate) fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Returns the value of the setting with this path under the root. `None` if the kernel does not have it.
    ///
    /// # Errors
    /// Returns an error if the setting exists but cannot be read.
    pub(crate) fn read(&self, path: &str) -> io::Result<Option<String>> {
        match std::fs::read_to_string(self.root.join(path)) {
            Ok(text) => Ok(Some(text.trim_end().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes a setting.
    ///
    /// # Errors
    /// Returns an error if the setting cannot be written. If `/proc/sys` is read-only, the text has the remedy.
    pub(crate) fn write(&self, key: &SysctlKey, value: &str) -> io::Result<()> {
        std::fs::write(self.root.join(key.path()), value).map_err(|error| {
            if error.kind() != io::ErrorKind::ReadOnlyFilesystem {
                return error;
            }
            let remedy =
                format!("set it on the host, or give the agent a writable {}/net", self.root.display());
            io::Error::new(error.kind(), format!("{error}: {remedy}"))
        })
    }

    /// Lists the devices that have settings of this family, and the entries [`ALL_DEVICES`] and `default`.
    pub(super) fn devices(&self, family: IpFamily) -> io::Result<Vec<String>> {
        let mut devices = Vec::new();
        for entry in std::fs::read_dir(self.root.join(devices_directory(family)))? {
            devices.push(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(devices)
    }

    /// Returns whether the operator has switched IPv6 off on all devices.
    pub(crate) fn is_ipv6_disabled(&self) -> io::Result<bool> {
        let key = SysctlKey::for_device(IpFamily::V6, ALL_DEVICES, "disable_ipv6");
        Ok(self.read(key.path())?.is_some_and(|value| value != DISABLED))
    }

    pub(crate) fn has_ipv6(&self) -> bool {
        self.root.join("net/ipv6").exists()
    }

    /// Returns whether a device has IPv6. The kernel disables it on devices with an MTU below 1280 bytes.
    pub(crate) fn has_device_ipv6(&self, device: &str) -> bool {
        self.root.join(devices_directory(IpFamily::V6)).join(device).exists()
    }
}
