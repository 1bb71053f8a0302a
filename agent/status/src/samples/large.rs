//! Status documents of large meshes.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, MethodName, MethodStatus, PeerLinkStatus, PeerStatus, PeerTraffic,
    RejectedMethod, RingEntryStatus, ShareStatus, Status, TargetStatus,
};
use weave_proto::{AddressRange, Nickname, PeerName, PeerUid};

use super::{connection, sample};

const LINKS_PER_PEER: u16 = 8;
const RANGES_PER_PEER: u32 = 3;
/// The number of addresses in each range of the ring.
const RANGE_LEN: u32 = 64;
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 0);
/// The underlay address of all links and targets.
const UNDERLAY: &str = "192.168.100.100:6783";

/// The size of [`mesh_with_faults`], and the numbers of its peers with each fault.
const FAULTY_MESH_NODES: u16 = 5000;
const UNREACHABLE: Range<usize> = 1000..1100;
const WITHOUT_PATH: Range<usize> = 2000..2020;
const WITH_SLOW_PATH: Range<usize> = 3000..3500;

/// Returns the name of a peer of [`mesh`].
pub fn name(number: u16) -> PeerName {
    let [high, low] = number.to_be_bytes();
    PeerName::from_bits([2, 0, 0, 0, high, low])
}

/// Returns the status of peer 0 in a healthy mesh. Each peer has 8 links and 3 ranges. The peers 1 to 8 have a
/// link with this one, and each tenth peer has sent as many packets as its number.
pub fn mesh(nodes: u16) -> Status {
    let peers: Vec<PeerStatus> = (0..nodes).map(|number| peer_status(number, nodes)).collect();
    let mut status = sample();
    status.name = name(0);
    status.nickname = peers[0].nickname.clone();
    status.problems.clear();

    let ipam = status.ipam.as_mut().unwrap();
    ipam.shares = peers.iter().map(share).collect();
    ipam.entries = ring_entries(nodes);

    let target = TargetStatus { target: UNDERLAY.to_owned(), problem: None };
    status.router.targets = vec![target; peers.len()];
    status.router.connections = (1..=LINKS_PER_PEER).map(connection_to).collect();
    status.router.peers = peers;
    status.node.vxlan_peers = (1..nodes).map(|number| (name(number), traffic(number))).collect();
    status
}

/// Returns a mesh of 5,000 peers. 100 of them are unreachable, 20 have no path, and 500 have a slow one.
pub fn mesh_with_faults() -> Status {
    let mut status = mesh(FAULTY_MESH_NODES);
    for number in UNREACHABLE {
        status.router.peers[number].reachable = false;
        status.ipam.as_mut().unwrap().shares[number].reachable = false;
    }
    for peer in &mut status.router.peers[WITHOUT_PATH] {
        peer.method.as_mut().unwrap().name = MethodName::None;
    }
    for peer in &mut status.router.peers[WITH_SLOW_PATH] {
        let method = peer.method.as_mut().unwrap();
        method.name = MethodName::Sleeve;
        method.blocked = vec![MethodName::FastDp];
    }
    status
}

/// Returns a peer that has links to the next ones, in a circle of all `nodes`.
fn peer_status(number: u16, nodes: u16) -> PeerStatus {
    let links = (1..=LINKS_PER_PEER).map(|step| link_to((number + step) % nodes));
    let is_this_node = number == 0;
    PeerStatus {
        name: name(number),
        nickname: Nickname::lossy(&format!("node{number}")),
        uid: PeerUid(4),
        version: 9,
        overlay: Some(address_in_range(number.into(), 1)),
        reachable: true,
        links: links.collect(),
        method: if is_this_node { None } else { Some(direct_method(number)) },
    }
}

fn link_to(number: u16) -> PeerLinkStatus {
    PeerLinkStatus {
        peer: name(number),
        nickname: None,
        address: UNDERLAY.parse().unwrap(),
        outbound: true,
        established: true,
    }
}

fn connection_to(number: u16) -> ConnectionStatus {
    let mut connection = connection(2, ConnectionState::Established, "");
    connection.peer = Some(name(number));
    connection
}

/// Returns a path by VXLAN. Each peer has another latency.
fn direct_method(number: u16) -> MethodStatus {
    let mut method = connection_to(number).method.unwrap();
    method.reason = "direct, encryption not required".to_owned();
    method.round_trip_us = Some(200 + u64::from(number));
    for name in ["sleeve", "quic"] {
        method.rejected.push(RejectedMethod {
            name: name.to_owned(),
            reason: "the peers have no direct link".to_owned(),
            is_silent: false,
        });
    }
    method
}

fn share(peer: &PeerStatus) -> ShareStatus {
    ShareStatus {
        peer: peer.name,
        nickname: Some(peer.nickname.clone()),
        addresses: u64::from(RANGES_PER_PEER * RANGE_LEN),
        active: None,
        free: Some(160),
        reachable: true,
        outside: false,
        key_unproved: false,
        node_deleted: false,
    }
}

/// Deals consecutive ranges to the peers in turn.
fn ring_entries(nodes: u16) -> Vec<RingEntryStatus> {
    let owners = (0..nodes).map(name).cycle();
    let mut entries = Vec::new();
    for (range, owner) in (0..RANGES_PER_PEER * u32::from(nodes)).zip(owners) {
        let span =
            AddressRange::new(address_in_range(range, 0), address_in_range(range, RANGE_LEN - 1)).unwrap();
        entries.push(RingEntryStatus { span, owner, version: 1 });
    }
    entries
}

fn address_in_range(range: u32, offset: u32) -> IpAddr {
    Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + range * RANGE_LEN + offset).into()
}

fn traffic(number: u16) -> PeerTraffic {
    let received_packets = if number.is_multiple_of(10) { number.into() } else { 0 };
    PeerTraffic { received_packets, received_bytes: 100 * received_packets, ..PeerTraffic::default() }
}
