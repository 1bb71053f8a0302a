//! Kernel settings under `/proc/sys/net`.
//!
//! The agent writes a setting only if its value is wrong. So the agent also works with a read-only `/proc/sys` if the
//! host is configured correctly.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use weave_kernel::names::is_own_device;
use weave_proto::Names;

/// The default directory of kernel settings.
pub(crate) const ROOT: &str = "/proc/sys";

/// The reverse path check for all devices (RFC 3704). The kernel uses the higher one of this value and the device's own.
pub(crate) const ALL_REVERSE_PATH: &str = "net/ipv4/conf/all/rp_filter";
/// The values of `rp_filter`. The strict check, 1, is between the two.
const REVERSE_PATH_OFF: &str = "0";
const REVERSE_PATH_LOOSE: &str = "2";

/// The values of a setting that is a switch.
const DISABLED: &str = "0";
const ENABLED: &str = "1";
/// The values of `accept_ra` with which a device accepts router advertisements.
const ACCEPT_RA_UNLESS_FORWARDING: &str = "1";
const ACCEPT_RA_ALWAYS: &str = "2";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DesiredSetting {
    /// A fixed value.
    Value(&'static str),
    /// The value that keeps the reverse path check of a device from being strict. The strict check drops packets from
    /// pods, because the route to a pod uses its port and not the bridge. It also drops packets if the two directions
    /// use different paths. The check is off if [`ALL_REVERSE_PATH`] is off: the firewall has already checked the
    /// source more exactly. Otherwise it is loose, which overrides strict.
    ReversePathNotStrict,
}

impl DesiredSetting {
    /// Returns the value. `all_reverse_path` is the value of [`ALL_REVERSE_PATH`].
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
const IPV4_DEVICE: [(&str, DesiredSetting); 6] = [
    ("rp_filter", DesiredSetting::ReversePathNotStrict),
    // A new device gets this value from `default`, which can be 0 even if `ip_forward` is 1.
    ("forwarding", ON),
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
    ("forwarding", ON),
];

/// The setting that lets the node forward IPv6. Unlike in IPv4, the setting of a single device is not enough.
const IPV6_FORWARDING: &str = "net/ipv6/conf/all/forwarding";

/// Returns the desired settings for these devices, by their path under the root.
pub(crate) fn desired<'a>(
    bridge: &str,
    devices: impl Iterator<Item = &'a str>,
    has_ipv6: bool,
) -> BTreeMap<String, DesiredSetting> {
    let mut settings = BTreeMap::from([("net/ipv4/ip_forward".to_owned(), ON)]);
    // This lets replies of pods reach 127.0.0.1 on the node, for connections to a hostPort there. The firewall drops all other
    // packets to that address.
    settings.insert(format!("net/ipv4/conf/{bridge}/route_localnet"), ON);
    if has_ipv6 {
        settings.insert(IPV6_FORWARDING.to_owned(), ON);
    }
    let ipv6 = if has_ipv6 { &WITH_IPV6[..] } else { &WITHOUT_IPV6[..] };
    for device in devices {
        for (family, list) in [("ipv4", &IPV4_DEVICE[..]), ("ipv6", ipv6)] {
            for &(name, value) in list {
                settings.insert(format!("net/{family}/conf/{device}/{name}"), value);
            }
        }
    }
    settings
}

/// Returns whether a setting exists only in a kernel with IPv6.
pub(super) fn is_about_ipv6(key: &str) -> bool {
    key.starts_with("net/ipv6/")
}

/// Returns whether a setting switches IPv6 forwarding. Switching it on, even for one device, deletes the default routes that
/// came from router advertisements.
fn is_ipv6_forwarding(key: &str) -> bool {
    is_about_ipv6(key) && key.ends_with("/forwarding")
}

fn ipv6_key(device: &str, setting: &str) -> String {
    format!("net/ipv6/conf/{device}/{setting}")
}

/// Returns the device to which a setting belongs, which can be `all`. `None` for a setting outside `conf`.
pub(super) fn device_of(key: &str) -> Option<&str> {
    let device_setting = key.strip_prefix("net/ipv4/conf/").or_else(|| key.strip_prefix("net/ipv6/conf/"));
    device_setting?.split('/').next()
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

    /// Returns the value of a setting. `None` if the kernel does not have it.
    ///
    /// # Errors
    /// Returns an error if the setting exists but cannot be read.
    pub(crate) fn read(&self, key: &str) -> io::Result<Option<String>> {
        match std::fs::read_to_string(self.root.join(key)) {
            Ok(text) => Ok(Some(text.trim_end().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes a setting. Before it switches IPv6 forwarding, it also changes `accept_ra` on the devices of other
    /// programs: see [`Self::keep_router_advertisements`].
    ///
    /// # Errors
    /// Returns an error if the setting cannot be written. If `/proc/sys` is read-only, the text has the remedy.
    pub(crate) fn write(&self, names: &Names, key: &str, value: &str) -> io::Result<()> {
        if is_ipv6_forwarding(key) {
            self.keep_router_advertisements(names)?;
        }
        self.write_file(key, value)
    }

    fn write_file(&self, key: &str, value: &str) -> io::Result<()> {
        let path = self.root.join(key);
        std::fs::write(&path, value).map_err(|error| {
            if error.kind() != io::ErrorKind::ReadOnlyFilesystem {
                return error;
            }
            let remedy =
                format!("set it on the host, or give the agent a writable {}/net", self.root.display());
            io::Error::new(error.kind(), format!("{error}: {remedy}"))
        })
    }

    /// Lets the devices that accept router advertisements now still accept them when the node forwards. With `accept_ra` 1,
    /// the kernel would delete their default routes. `default` counts as a device: an uplink that appears later gets its values.
    fn keep_router_advertisements(&self, names: &Names) -> io::Result<()> {
        for entry in std::fs::read_dir(self.root.join("net/ipv6/conf"))? {
            let device = entry?.file_name().to_string_lossy().into_owned();
            let is_foreign = !["all", "lo"].contains(&device.as_str()) && !is_own_device(names, &device);
            if is_foreign && self.would_lose_advertisements(&device)? {
                self.write_file(&ipv6_key(&device, "accept_ra"), ACCEPT_RA_ALWAYS)?;
            }
        }
        Ok(())
    }

    /// Returns whether a device accepts router advertisements only because it does not forward.
    fn would_lose_advertisements(&self, device: &str) -> io::Result<bool> {
        Ok(self.has_value(&ipv6_key(device, "accept_ra"), ACCEPT_RA_UNLESS_FORWARDING)?
            && self.has_value(&ipv6_key(device, "forwarding"), DISABLED)?)
    }

    fn has_value(&self, key: &str, value: &str) -> io::Result<bool> {
        Ok(self.read(key)?.is_some_and(|found| found == value))
    }

    /// Returns whether the operator has switched IPv6 off on all devices.
    pub(crate) fn is_ipv6_disabled(&self) -> io::Result<bool> {
        Ok(self.read(&ipv6_key("all", "disable_ipv6"))?.is_some_and(|value| value != DISABLED))
    }

    pub(crate) fn has_ipv6(&self) -> bool {
        self.root.join("net/ipv6").exists()
    }

    /// Returns whether a device has IPv6. The kernel disables it on devices with an MTU below 1280 bytes.
    pub(crate) fn has_device_ipv6(&self, device: &str) -> bool {
        self.root.join("net/ipv6/conf").join(device).exists()
    }
}
