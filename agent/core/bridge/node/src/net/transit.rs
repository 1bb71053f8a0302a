//! Lets a host that is no router forward the packets of pods, and no others.
//!
//! The kernel forwards a reply to a pod only if forwarding is on for the device at which it arrives, and then it
//! forwards all other packets from that device, too. So the agent first installs a [`TransitFilter`], and then sets
//! the switches that are off to [`FOR_PODS`]:
//!
//! | family | switches | other programs enable forwarding by |
//! |---|---|---|
//! | IPv4 | those of single devices. `ip_forward` stays 0 | setting `ip_forward` or a device's switch to 1 |
//! | IPv6 | that of `all`, because those of devices do not decide | setting it, or a device's `force_forwarding`, to 1 |
//!
//! The kernel treats all values but 0 alike. So the switches themselves record which of them the agent has set, for a
//! restarted agent and for `weave reset`. A program that writes 1 takes a switch over, and the filter then spares its
//! packets. docs/adr/0035 has the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use weave_kernel::KernelError;
use weave_kernel::names::is_own_device;
use weave_nftables::IpFamily;
use weave_proto::Names;

use super::kernel::Kernel;
use super::observe::{self, ObservedDevice, Shape};
use super::router_advertisements;
use super::sysctl::{ALL_DEVICES, DISABLED, FORWARDING, SysctlKey, Sysctls};
use crate::firewall::transit::TransitFilter;

/// The value of a switch that the agent has set. It is also the protocol number of its routes. It must not begin with
/// 1, because Docker reads only the first digit.
const FOR_PODS: &str = "87";
/// The setting with which a single device forwards IPv6, since Linux 6.17.
const FORCE_FORWARDING: &str = "force_forwarding";

/// The state of a switch for forwarding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Switch {
    Off,
    /// The agent has set it.
    ForPods,
    /// The operator or another program has set it.
    On,
    /// The kernel lacks it, or its device is gone.
    Missing,
}

/// Keeps the switches and the filter right.
#[derive(Debug, Default)]
pub(super) struct Transit {
    /// The filter of the last update.
    filter: TransitFilter,
    /// The devices that may get router advertisements, while the agent has enabled IPv6 forwarding.
    ipv6_uplinks: Vec<String>,
}

impl Transit {
    /// Returns whether the devices and settings of other programs matter.
    pub(super) const fn is_limited(&self) -> bool {
        self.filter.is_active()
    }

    /// Returns whether another program has changed the switch of a whole family whose packets are filtered. The kernel
    /// does not report that for IPv6, if forwarding stays on. It reports no change of `accept_ra` either.
    pub(super) fn has_switch_changed(&self, sysctls: &Sysctls) -> bool {
        let differs = |family, expected| read(sysctls, &node_key(family)).ok() != Some(expected);
        (self.filter.ipv4_passed.is_some() && differs(IpFamily::V4, Switch::Off))
            || (self.filter.ipv6_passed.is_some() && differs(IpFamily::V6, Switch::ForPods))
            || self.deaf_uplinks(sysctls).next().is_some()
    }

    /// Returns the devices that ignore router advertisements only because the agent has enabled forwarding. `ifup`
    /// sets `accept_ra` back to 1.
    fn deaf_uplinks(&self, sysctls: &Sysctls) -> impl Iterator<Item = &String> {
        self.ipv6_uplinks.iter().filter(move |device| {
            router_advertisements::depends_on_forwarding(sysctls, device, FOR_PODS).unwrap_or(false)
        })
    }

    /// Returns whether another program may have changed, deleted or created the filter.
    pub(super) fn has_filter_changed(&self, kernel: &Kernel) -> bool {
        !self.filter.is_installed(&kernel.netfilter, kernel.options.names).unwrap_or(false)
    }

    /// Updates the filter, and then sets the switches that pods need.
    pub(super) fn update(&mut self, kernel: &Kernel) -> Result<(), KernelError> {
        let Kernel { sysctls, options, .. } = kernel;
        let may_set = !options.forwards_all;
        let limits_ipv4 = may_set && read(sysctls, &node_key(IpFamily::V4))? == Switch::Off;
        if options.ipv6.is_none() {
            restore_ipv6(sysctls)?;
        }
        let ipv6 = read(sysctls, &node_key(IpFamily::V6))?;
        let enables_ipv6 = may_set && options.ipv6.is_some() && ipv6 == Switch::Off;
        let limits_ipv6 = enables_ipv6 || ipv6 == Switch::ForPods;

        let mut devices = BTreeMap::new();
        if limits_ipv4 || limits_ipv6 {
            devices = observe::devices(&kernel.rtnetlink)?;
            devices.retain(|name, _| is_foreign(options.names, name));
        }
        let switched_on = |family, name| devices_switched_on(sysctls, &devices, family, name);
        let bridges = devices.iter().filter(|(_, device)| matches!(device.shape, Shape::Bridge { .. }));
        self.filter = TransitFilter {
            ipv4_passed: limits_ipv4.then(|| switched_on(IpFamily::V4, FORWARDING)).transpose()?,
            ipv6_passed: limits_ipv6.then(|| switched_on(IpFamily::V6, FORCE_FORWARDING)).transpose()?,
            bridges: bridges.map(|(name, _)| name.clone()).collect(),
        };
        self.filter.install(&kernel.netfilter, options.names)?;

        if limits_ipv4 {
            // The packets of a port arrive by its bridge or bond. A device that is down receives none.
            for (name, _) in devices.iter().filter(|(_, device)| device.up && device.master.is_none()) {
                enable(sysctls, &device_key(IpFamily::V4, name))?;
            }
        }
        if enables_ipv6 {
            enable_ipv6(sysctls, options.names)?;
        }
        let uplinks = devices.into_iter().filter(|(_, device)| limits_ipv6 && device.master.is_none());
        self.ipv6_uplinks = uplinks.map(|(name, _)| name).collect();
        for device in self.deaf_uplinks(sysctls) {
            router_advertisements::accept_always(sysctls, device).map_err(accept_ra_error)?;
        }
        Ok(())
    }
}

/// Switches off what the agent has set, and returns those keys.
pub(super) fn restore(sysctls: &Sysctls) -> Result<Vec<SysctlKey>, KernelError> {
    let mut restored = Vec::new();
    if read(sysctls, &node_key(IpFamily::V4))? == Switch::Off {
        for device in sysctls.devices(IpFamily::V4).map_err(read_error)? {
            let key = device_key(IpFamily::V4, &device);
            if read(sysctls, &key)? == Switch::ForPods {
                write(sysctls, &key, DISABLED)?;
                restored.push(key);
            }
        }
    }
    restored.extend(restore_ipv6(sysctls)?);
    Ok(restored)
}

/// Switches IPv6 forwarding off if the agent has enabled it, and then returns its key.
fn restore_ipv6(sysctls: &Sysctls) -> Result<Option<SysctlKey>, KernelError> {
    let key = node_key(IpFamily::V6);
    if read(sysctls, &key)? != Switch::ForPods {
        return Ok(None);
    }
    keeping_ipv6_devices(sysctls, || write(sysctls, &key, DISABLED))?;
    Ok(Some(key))
}

fn is_foreign(names: &Names, device: &str) -> bool {
    device != "lo" && !is_own_device(names, device)
}

/// Returns the devices for which the operator or another program has set the switch `name`.
fn devices_switched_on(
    sysctls: &Sysctls,
    devices: &BTreeMap<String, ObservedDevice>,
    family: IpFamily,
    name: &'static str,
) -> Result<BTreeSet<String>, KernelError> {
    let mut found = BTreeSet::new();
    for device in devices.keys() {
        if read(sysctls, &SysctlKey::for_device(family, device, name))? == Switch::On {
            found.insert(device.clone());
        }
    }
    Ok(found)
}

fn enable_ipv6(sysctls: &Sysctls, names: &Names) -> Result<(), KernelError> {
    router_advertisements::keep_on_foreign_devices(sysctls, names).map_err(accept_ra_error)?;
    keeping_ipv6_devices(sysctls, || enable(sysctls, &node_key(IpFamily::V6)))
}

fn accept_ra_error(error: io::Error) -> KernelError {
    KernelError::Step { step: "set accept_ra to 2".to_owned(), error }
}

/// Runs a change of the IPv6 switch of `all`, and then restores the settings of single devices that it overwrites.
fn keeping_ipv6_devices(
    sysctls: &Sysctls,
    change: impl FnOnce() -> Result<(), KernelError>,
) -> Result<(), KernelError> {
    let mut kept = Vec::new();
    for device in sysctls.devices(IpFamily::V6).map_err(read_error)? {
        for name in [FORWARDING, FORCE_FORWARDING] {
            let key = SysctlKey::for_device(IpFamily::V6, &device, name);
            let value = sysctls.read(key.path()).map_err(read_error)?;
            if device != ALL_DEVICES && classify(value.as_deref()) == Switch::On {
                kept.extend(value.map(|value| (key, value)));
            }
        }
    }
    change()?;
    kept.iter().try_for_each(|(key, value)| write(sysctls, key, value))
}

/// Sets a switch, unless another program has done so since it was last read.
fn enable(sysctls: &Sysctls, key: &SysctlKey) -> Result<(), KernelError> {
    if read(sysctls, key)? != Switch::Off {
        return Ok(());
    }
    tracing::info!(setting = %key, "enabling forwarding for the packets of pods only");
    write(sysctls, key, FOR_PODS)
}

fn node_key(family: IpFamily) -> SysctlKey {
    match family {
        IpFamily::V4 => SysctlKey::ipv4_forwarding(),
        IpFamily::V6 => device_key(family, ALL_DEVICES),
    }
}

fn device_key(family: IpFamily, device: &str) -> SysctlKey {
    SysctlKey::for_device(family, device, FORWARDING)
}

fn classify(value: Option<&str>) -> Switch {
    match value {
        None => Switch::Missing,
        Some(DISABLED) => Switch::Off,
        Some(FOR_PODS) => Switch::ForPods,
        Some(_) => Switch::On,
    }
}

fn read(sysctls: &Sysctls, key: &SysctlKey) -> Result<Switch, KernelError> {
    Ok(classify(sysctls.read(key.path()).map_err(read_error)?.as_deref()))
}

const fn read_error(error: io::Error) -> KernelError {
    KernelError::Observe { what: "kernel settings", error }
}

fn write(sysctls: &Sysctls, key: &SysctlKey, value: &str) -> Result<(), KernelError> {
    match sysctls.write(key, value) {
        // Another program has removed the device meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if value == FOR_PODS => Err(KernelError::Step {
            step: format!("set {key} to {value}, which is needed while {} is 0", node_key(key.family())),
            error,
        }),
        result => result.map_err(|error| KernelError::Step { step: format!("set {key} to {value}"), error }),
    }
}
