//! Keeps the IPv6 default routes of a node when it begins to forward, and while it forwards only for pods.
//!
//! Switching IPv6 forwarding on, even for one device, deletes the default routes that came from router
//! advertisements. The kernel spares only the devices whose setting `accept_ra` is 2.

use std::io;

use weave_kernel::names::is_own_device;
use weave_nftables::IpFamily;
use weave_proto::Names;

use super::sysctl::{ALL_DEVICES, DISABLED, FORWARDING, SysctlKey, Sysctls};

const ACCEPT_RA: &str = "accept_ra";
/// The values of `accept_ra` with which a device accepts router advertisements.
const ACCEPT_UNLESS_FORWARDING: &str = "1";
const ACCEPT_ALWAYS: &str = "2";
const LOOPBACK: &str = "lo";

/// Lets the devices of other programs that accept router advertisements now still accept them when the node
/// forwards. `default` counts as a device, because an uplink that appears later gets its values.
pub(super) fn keep_on_foreign_devices(sysctls: &Sysctls, names: &Names) -> io::Result<()> {
    for device in sysctls.devices(IpFamily::V6)? {
        let is_foreign = device != ALL_DEVICES && device != LOOPBACK && !is_own_device(names, &device);
        if is_foreign && depends_on_forwarding(sysctls, &device, DISABLED)? {
            accept_always(sysctls, &device)?;
        }
    }
    Ok(())
}

/// Returns whether a device accepts router advertisements only while it does not forward, and its switch for
/// forwarding has this value.
pub(super) fn depends_on_forwarding(sysctls: &Sysctls, device: &str, switch: &str) -> io::Result<bool> {
    let accept_ra = sysctls.read(SysctlKey::for_device(IpFamily::V6, device, ACCEPT_RA).path())?;
    if accept_ra.as_deref() != Some(ACCEPT_UNLESS_FORWARDING) {
        return Ok(false);
    }
    let forwarding = sysctls.read(SysctlKey::for_device(IpFamily::V6, device, FORWARDING).path())?;
    Ok(forwarding.as_deref() == Some(switch))
}

pub(super) fn accept_always(sysctls: &Sysctls, device: &str) -> io::Result<()> {
    match sysctls.write(&SysctlKey::for_device(IpFamily::V6, device, ACCEPT_RA), ACCEPT_ALWAYS) {
        // Another program has removed the device meanwhile, so it has no routes to lose.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weave_proto::names::USUAL;

    use super::*;

    #[test]
    fn only_foreign_devices_that_would_lose_advertisements_are_changed() {
        let root = tempfile::tempdir().unwrap();
        let devices = root.path().join("net/ipv6/conf");
        // The device, its `accept_ra` and `forwarding`, and its `accept_ra` afterwards.
        let cases = [
            ("eth0", "1", "0", "2"),
            ("default", "1", "0", "2"),
            ("eth1", "0", "0", "0"),
            ("eth2", "1", "1", "1"),
            ("all", "1", "0", "1"),
            ("lo", "1", "0", "1"),
            (USUAL.bridge, "1", "0", "1"),
        ];
        for (device, accept_ra, forwarding, _) in cases {
            let directory = devices.join(device);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(ACCEPT_RA), accept_ra).unwrap();
            fs::write(directory.join(FORWARDING), forwarding).unwrap();
        }

        keep_on_foreign_devices(&Sysctls::new(root.path()), &USUAL).unwrap();
        for (device, _, _, expected) in cases {
            let found = fs::read_to_string(devices.join(device).join(ACCEPT_RA)).unwrap();
            assert_eq!(found, expected, "{device}");
        }
    }

    #[test]
    fn device_that_vanishes_before_the_write_is_no_error() {
        let root = tempfile::tempdir().unwrap();
        accept_always(&Sysctls::new(root.path()), "eth0").unwrap();
    }
}
