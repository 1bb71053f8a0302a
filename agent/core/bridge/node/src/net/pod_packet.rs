//! Sends a packet as if it came from a pod, for `weave trace`.
//!
//! ```text
//!   packet socket ─ weaveprobe ══ vethweprobe ─ weave ─ firewalls, policies, routes, tunnels ──> destination
//!                                         the pod's port <────────────────────────────────────── answer
//! ```
//! The agent cannot enter the pod's namespace. So a temporary port of the bridge takes the place of the pod's
//! port. The *guard*, the agent's anti-spoofing filter, accepts the pod's address there, too. The temporary
//! port has another MAC address, so the pod still gets all its packets. The veth pair is the one that
//! [`super::forward_probe`] uses.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use rustix::net::SendFlags;
use tokio::time::Instant;
use weave_kernel::names::Mac;
use weave_kernel::{KernelError, sys};
use weave_nftables::Element;

use super::forward_probe::{MAC, SENDING_END, stand_in_pod};
use super::kernel::Kernel;
use super::step::Step;
use crate::firewall::elements::{IPV4, IPV6, Set};
use crate::firewall::{self, Change};

/// Sends `packet`, whose source is the address `pod` or its IPv6 twin. `gateway` is the bridge's MAC address.
/// Returns the time at which the packet was sent.
pub(super) fn send(
    kernel: &mut Kernel,
    pod: IpAddr,
    gateway: Mac,
    packet: &[u8],
) -> Result<Instant, KernelError> {
    let names = kernel.options.names;
    let mut elements = firewall::guard_elements(&[stand_in_pod(names, pod)], gateway, kernel.options.ipv6);
    // The element of the set `OwnQuotes` names no port, so the real pod has the same one. Removing it below
    // would take it from that pod.
    elements.retain(|(set, _)| *set != Set::OwnQuotes);

    let sent = connect_and_send(kernel, elements.clone(), pod, gateway, packet);

    log_cleanup_error(kernel.delete_device(names.probe_port));
    let removal = Change::Elements { add: BTreeSet::new(), remove: elements };
    log_cleanup_error(kernel.execute_step(&Step::Firewall(removal)));
    sent
}

/// Creates the temporary port with these elements of the guard, and sends the packet. The caller removes
/// both.
fn connect_and_send(
    kernel: &mut Kernel,
    elements: BTreeSet<(Set, Element)>,
    pod: IpAddr,
    gateway: Mac,
    packet: &[u8],
) -> Result<Instant, KernelError> {
    let names = kernel.options.names;
    let port = names.probe_port;
    kernel.create_veth(port, SENDING_END)?;
    kernel.execute_step(&Step::Firewall(Change::Elements { add: elements, remove: BTreeSet::new() }))?;
    kernel.execute_step(&Step::EnslavePort { port: port.to_owned(), bridge: names.bridge })?;
    kernel.execute_step(&Step::SetPortFlags { port: port.to_owned(), has_multicast: false })?;

    // The first four bits of a packet are its IP version.
    let kind = if packet.first().is_some_and(|byte| byte >> 4 == 6) { IPV6 } else { IPV4 };
    let frame = [&gateway.0[..], &MAC.0, &kind, packet].concat();
    send_frame(&frame).map_err(|error| KernelError::Step { step: format!("send a packet of {pod}"), error })
}

fn log_cleanup_error(result: Result<(), KernelError>) {
    if let Err(error) = result {
        tracing::debug!(%error, "cannot clean up after a test packet");
    }
}

fn send_frame(frame: &[u8]) -> io::Result<Instant> {
    let socket = sys::sending_packet_socket(sys::device_index(SENDING_END)?)?;
    let now = Instant::now();
    rustix::net::send(&socket, frame, SendFlags::empty())?;
    Ok(now)
}
