//! Waits until packets pass between the bridge and a new pod.
//!
//! After the pod's end is up, work queues of the kernel do the rest, one step after the other. The end on the
//! node gets its carrier and may send. The bridge then enables the port. If this is the only port, the bridge
//! itself gets its carrier. This usually takes a millisecond, and much longer on a busy machine. If ADD
//! returned earlier, the pod's first packets would be lost.
//!
//! The kernel may enable a port before it has noticed that it has no carrier, and disable it again. So the
//! port's state counts only if the port may send.
//!
//! A work queue also adds the local route of a new IPv6 address. Until then, the pod can send from that address,
//! but drops the replies.

use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_route::link::{
    BridgePortState, InfoBridgePort, InfoPortData, LinkAttribute, LinkInfo, LinkMessage, State,
};
use weave_kernel::{KernelError, Netlink};

/// Delays between two checks in milliseconds. They last one second in total, because the kernel's work queue
/// runs at least once per second.
const CHECK_DELAYS_MS: [u64; 11] = [0, 1, 1, 2, 4, 8, 16, 32, 64, 256, 640];

/// The index of `lo` in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// How a wait has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Forwarding {
    Started,
    TimedOut,
}

/// Blocks the thread until packets pass in both directions between a bridge and its port, for about a second
/// at most.
pub(super) fn wait_for_forwarding(
    host: &Netlink,
    bridge: &str,
    port: &str,
) -> Result<Forwarding, KernelError> {
    for delay in CHECK_DELAYS_MS {
        std::thread::sleep(Duration::from_millis(delay));
        // The port comes first, because the bridge is ready only after its port.
        if host.device(port)?.is_some_and(|device| may_send(&device) && is_enabled_port(&device))
            && host.device(bridge)?.is_some_and(|device| may_send(&device))
        {
            return Ok(Forwarding::Started);
        }
    }
    Ok(Forwarding::TimedOut)
}

/// Blocks the thread until the pod accepts packets to its IPv6 address, for about a second at most. The pod's
/// interface must be ready.
pub(super) fn wait_for_local_route(pod: &Netlink, address: IpAddr) -> Forwarding {
    for delay in CHECK_DELAYS_MS {
        std::thread::sleep(Duration::from_millis(delay));
        // The lookup fails while no route at all leads to the address.
        if matches!(pod.output_index(None, address), Ok(Some(LOOPBACK_INDEX))) {
            return Forwarding::Started;
        }
    }
    Forwarding::TimedOut
}

/// Returns true if the kernel has processed the device's carrier.
fn may_send(device: &LinkMessage) -> bool {
    device.attributes.contains(&LinkAttribute::OperState(State::Up))
}

/// Returns true if the device is a port that its bridge has enabled.
fn is_enabled_port(device: &LinkMessage) -> bool {
    for attribute in &device.attributes {
        let LinkAttribute::LinkInfo(infos) = attribute else { continue };
        for info in infos {
            if let LinkInfo::PortData(InfoPortData::BridgePort(port)) = info {
                return port.contains(&InfoBridgePort::State(BridgePortState::Forwarding));
            }
        }
    }
    false
}
