//! Finds out whether the node of an unreachable peer still works, before `weave rmpeer` cuts it off.
//!
//! The kernel forwards VXLAN packets while the agent is stopped, so only a ping shows that.

use std::io;
use std::net::IpAddr;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rustix::io::Errno;
use weave_control_plane::PeerContainers;
use weave_diagnose::check::ping::{Pinger, SMALL, TestPacket};
use weave_proto::PeerName;
use weave_proto::containers::Item;
use weave_proto::local::status::Status;

/// The most containers that are pinged. Each needs a socket. They matter if the node's firewall drops pings to
/// the node itself.
const MAX_CONTAINERS: usize = 8;
/// How the kernel refuses a destination with no route, or with one of the type unreachable, blackhole or
/// prohibit.
const NO_PATH: [Errno; 4] = [Errno::NETUNREACH, Errno::HOSTUNREACH, Errno::INVAL, Errno::ACCESS];

/// Pings the node of a peer, and some of the containers that it has listed. Returns the first address that
/// replies.
pub(super) async fn find_replying_address(
    status: &Status,
    listed: Option<&PeerContainers>,
    peer: PeerName,
) -> io::Result<Option<IpAddr>> {
    // The former address of a peer that owns none may belong to another node by now.
    let is_owner = status.ipam.iter().flat_map(|ipam| &ipam.shares).any(|share| share.peer == peer);
    let Some(own) = status.node.address.filter(|_| is_owner) else { return Ok(None) };

    let node = status.router.peers.iter().find(|known| known.name == peer).and_then(|known| known.overlay);
    let mut containers = Vec::new();
    for item in listed.map(PeerContainers::items).unwrap_or_default() {
        if let Item::Container(record) = item.item() {
            containers.extend(record.addresses.iter().map(|own| IpAddr::V4(own.address)));
        }
    }
    containers.retain(|&address| listed.is_some_and(|listed| listed.owns(address)));
    containers.truncate(MAX_CONTAINERS);
    let mut pings: FuturesUnordered<_> = node.into_iter().chain(containers).map(|to| ping(own, to)).collect();
    while let Some(result) = pings.next().await {
        if let Some(address) = result? {
            return Ok(Some(address));
        }
    }
    Ok(None)
}

/// Returns `to` if it replies.
async fn ping(from: IpAddr, to: IpAddr) -> io::Result<Option<IpAddr>> {
    let pinger = match Pinger::open(from, to) {
        Ok(pinger) => pinger,
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| NO_PATH.contains(&errno)) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    Ok(pinger.ping(&TestPacket::random(), 0, SMALL).await.then_some(to))
}
