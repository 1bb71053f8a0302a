//! Lists the node's devices, and finds the kinds of devices that the kernel lacks.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::InfoKind;
use rtnetlink::{LinkMessageBuilder, LinkUnspec};
use rustix::io::Errno;
use weave_kernel::{ChangeRequest, KernelError, Netlink};

use super::observe;

/// The kinds of devices without which no pod can be attached or reached.
const KINDS: [(&str, InfoKind); 3] =
    [("bridge", InfoKind::Bridge), ("veth", InfoKind::Veth), ("vxlan", InfoKind::Vxlan)];

/// Returns the names of all devices of the node.
pub fn device_names() -> Result<Vec<String>, KernelError> {
    Ok(observe::devices(&Netlink::open_route()?)?.into_keys().collect())
}

/// Returns the needed kinds of devices that the kernel does not have. Loads their modules, but creates no device.
pub fn missing_devices() -> Result<Vec<&'static str>, KernelError> {
    let route = Netlink::open_route()?;
    let mut missing = Vec::new();
    for (name, kind) in KINDS {
        // This MAC address of one byte makes the request fail, so no device is created. The error shows whether the kernel
        // knows the kind: EINVAL if it does, EOPNOTSUPP if not.
        let message = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(kind)
            .name("weavedoctor")
            .address(vec![0])
            .build();
        let step = format!("ask the kernel for devices of the kind {name}");
        match route.apply(vec![ChangeRequest::create(step, RouteNetlinkMessage::NewLink(message))]) {
            Err(error) if error.errno() == Some(Errno::OPNOTSUPP) => missing.push(name),
            Err(error) if error.errno() == Some(Errno::INVAL) => {}
            other => other?,
        }
    }
    Ok(missing)
}
