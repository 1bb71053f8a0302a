//! Recognises the bridges of Docker and podman, which the firewall closes to pods.
//!
//! A host's uplink can be a bridge too, and can have any name. So a bridge counts only while all its ports are veth devices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use rustix::io::Errno;
use weave_kernel::{KernelError, Netlink, errno};

use super::observe::{self, ObservedDevice, Shape};

/// Returns whether the node routes an address to one of these bridges.
///
/// # Errors
/// Returns an error if the kernel's state cannot be read.
pub fn is_on_closed_bridge(address: IpAddr) -> Result<bool, KernelError> {
    // The kernel's answers without a route, and for those of the types unreachable, prohibit and blackhole.
    const NO_ROUTE: [Errno; 4] = [Errno::NETUNREACH, Errno::HOSTUNREACH, Errno::ACCESS, Errno::INVAL];
    let rtnetlink = Netlink::open_route()?;
    let output = match rtnetlink.output_index(None, address) {
        Ok(output) => output,
        Err(error) if errno(&error).is_some_and(|code| NO_ROUTE.contains(&code)) => return Ok(false),
        Err(error) => {
            return Err(KernelError::Step { step: format!("look up the route to {address}"), error });
        }
    };
    let devices = observe::devices(&rtnetlink)?;
    Ok(find(&devices).iter().filter_map(|name| devices.get(name)).any(|bridge| Some(bridge.index) == output))
}

/// Returns the names of the bridges that lead only to containers of Docker or podman.
pub(super) fn find(devices: &BTreeMap<String, ObservedDevice>) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (name, bridge) in devices.iter().filter(|(_, device)| matches!(device.shape, Shape::Bridge { .. })) {
        let ports = || devices.iter().filter(|(_, device)| device.master == Some(bridge.index));
        // The operator can name a bridge, but the runtime names its ports. Names like those of podman also occur in
        // hand-made networks, so all ports must match.
        let is_of_docker = ports().any(|(port, _)| is_docker_port(port));
        let is_of_podman = ports().next().is_some() && ports().all(|(name, port)| is_podman_port(name, port));
        let is_of_runtime = is_default_name(name) || is_of_docker || is_of_podman;
        if is_of_runtime && ports().all(|(_, port)| port.kind == "veth") {
            found.insert(name.clone());
        }
    }
    found
}

/// Returns whether Docker or podman gives a bridge this name by itself.
pub(super) fn is_default_name(name: &str) -> bool {
    let is_numbered = |prefix| name.strip_prefix(prefix).is_some_and(|rest| rest.parse::<u32>().is_ok());
    matches!(name, "docker0" | "docker_gwbridge")
        || has_hex_suffix(name, "br-", 12)
        || is_numbered("podman")
        || is_numbered("cni-podman")
}

/// CNI plugins and LXD use eight digits.
fn is_docker_port(name: &str) -> bool {
    has_hex_suffix(name, "veth", 7)
}

/// netavark leaves the name to the kernel, which takes the lowest free number.
fn is_podman_port(name: &str, port: &ObservedDevice) -> bool {
    let is_number = |text: &str| text.parse::<u16>().is_ok_and(|number| number.to_string() == text);
    port.crosses_namespaces && name.strip_prefix("veth").is_some_and(is_number)
}

fn has_hex_suffix(name: &str, prefix: &str, digits: usize) -> bool {
    name.strip_prefix(prefix)
        .is_some_and(|rest| rest.len() == digits && rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A port whose other end is on the node too, for example in the bridge of its uplink.
    const LOCAL_VETH: &str = "veth9";

    fn is_closed(bridge: &str, ports: &[&str]) -> bool {
        let shape = Shape::Bridge { plain: true, filters_vlans: false };
        let mut devices = BTreeMap::from([(
            bridge.to_owned(),
            ObservedDevice { index: 1, shape, ..ObservedDevice::default() },
        )]);
        for &name in ports {
            let kind = if name.starts_with("veth") { "veth" } else { "" }.to_owned();
            devices.insert(
                name.to_owned(),
                ObservedDevice {
                    kind,
                    master: Some(1),
                    crosses_namespaces: name != LOCAL_VETH,
                    ..ObservedDevice::default()
                },
            );
        }
        find(&devices).contains(bridge)
    }

    #[test]
    fn bridges_of_runtimes_are_found_by_their_name_or_their_ports() {
        for name in ["docker0", "docker_gwbridge", "br-0123456789ab", "podman1", "cni-podman0"] {
            assert!(is_closed(name, &[]) && is_closed(name, &["veth0"]), "{name}");
        }
        assert!(is_closed("shop", &["veth12ab34c"]));
        assert!(is_closed("shop", &["veth0", "veth12"]));
    }

    #[test]
    fn uplinks_and_bridges_of_other_programs_stay_open() {
        assert!(!is_closed("docker0", &["veth12ab34c", "eth0"]));
        assert!(!is_closed("br-lan", &[]));
        assert!(!is_closed("cni0", &["veth12ab34cd"]));
        assert!(!is_closed("cni0", &["veth00012345"]));
        assert!(!is_closed("br-lan", &["veth0", "veth-uplink"]));
        assert!(!is_closed("br-lan", &["veth0", LOCAL_VETH]));
        assert!(!is_closed("weave", &["vethwepl1234567"]));
    }
}
