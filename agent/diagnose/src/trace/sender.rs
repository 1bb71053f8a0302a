//! Decides from where a test packet is sent, and refuses the packets that another member must not request.

use std::net::IpAddr;

use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::{AllocationStatus, Status};
use weave_proto::peer::trace::{PacketContent, TracePacket};

use crate::check::own_address;

/// Where a test packet starts.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sender {
    /// The node itself, with this IPv4 address in the overlay.
    Node(IpAddr),
    /// A pod with this IPv4 address and host interface.
    Pod { address: IpAddr, interface: String },
}

/// Returns the sender of the packet that `asker` has requested.
///
/// # Errors
/// Returns an error if the asker may not request the packet, or if its source is not on this node.
pub(super) fn sender(status: &Status, asker: PeerName, request: &TracePacket) -> Result<Sender, Failure> {
    if asker != status.name {
        ensure_allowed_for_others(status, request)?;
    }
    let Some(from) = request.from else { return Ok(Sender::Node(own_address(status)?.into())) };

    let address = status.node.to_ipv4(from);
    match allocation_at(status, address).and_then(|pod| pod.host_interface.clone()) {
        Some(interface) => Ok(Sender::Pod { address, interface }),
        None => {
            Err(Failure::new(FailureCode::NotFound, format!("its node has no pod with address {address}")))
        }
    }
}

/// Refuses a destination outside the overlay, because another member must not reach it through this node.
/// From the node's own address, it allows only pings.
fn ensure_allowed_for_others(status: &Status, request: &TracePacket) -> Result<(), Failure> {
    if !is_in_overlay(status, status.node.to_ipv4(request.to)) {
        let message = "for other nodes, its agent sends packets only to pods: run `weave trace` on that node";
        return Err(Failure::new(FailureCode::Refused, message));
    }
    if request.from.is_none() && request.content != PacketContent::Ping {
        let message = "for other nodes, its agent only pings: run `weave trace` on that node";
        return Err(Failure::new(FailureCode::Refused, message));
    }
    Ok(())
}

fn is_in_overlay(status: &Status, address: IpAddr) -> bool {
    let is_in_range = status.ipam.as_ref().is_some_and(|ipam| ipam.range.contains(address));
    // Pods with addresses of another IPAM plugin are outside the range.
    is_in_range || allocation_at(status, address).is_some()
}

fn allocation_at(status: &Status, address: IpAddr) -> Option<&AllocationStatus> {
    status.ipam.as_ref()?.allocations.iter().find(|allocation| allocation.address == address)
}
