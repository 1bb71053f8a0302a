//! Status documents of large meshes.

use std::net::Ipv4Addr;

use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, MethodName, MethodStatus, PeerLinkStatus, PeerStatus, PeerTraffic,
    RejectedMethod, RingEntryStatus, ShareStatus, Status, TargetStatus,
};
use weave_proto::{AddressRange, Nickname, PeerName, PeerUid};

use super::{connection, sample};

/// Returns the name of a peer of [`mesh`].
pub fn name(number: u16) -> PeerName {
    let [high, low] = number.to_be_bytes();
    PeerName::from_bits([2, 0, 0, 0, high, low])
}

fn member(number: u16, nodes: u16) -> PeerStatus {
    let link = |step: u16| PeerLinkStatus {
        peer: name((number + step) % nodes),
        nickname: None,
        address: "192.168.100.100:6783".parse().unwrap(),
        outbound: true,
        established: true,
    };
    let rejected = ["sleeve", "quic"].map(|name| RejectedMethod {
        name: name.to_owned(),
        reason: "the peers have no direct link".to_owned(),
        is_silent: false,
    });
    let method = connection(2, ConnectionState::Established, "").method.map(|method| MethodStatus {
        reason: "direct, encryption not required".to_owned(),
        round_trip_us: Some(200 + u64::from(number)),
        rejected: rejected.to_vec(),
        ..method
    });
    PeerStatus {
        name: name(number),
        nickname: Nickname::lossy(&format!("node{number}")),
        uid: PeerUid(4),
        version: 9,
        overlay: Some(Ipv4Addr::from_bits(0x0a20_0001 + 64 * u32::from(number)).into()),
        reachable: true,
        links: (1..=8).map(link).collect(),
        method: method.filter(|_| number > 0),
    }
}

/// Returns the status of peer 0 in a healthy mesh. Each peer has 8 links and 3 ranges. The peers 1 to 8 have a link with this one,
/// and each tenth peer has sent as many packets as its number.
pub fn mesh(nodes: u16) -> Status {
    let mut status = Status { name: name(0), problems: Vec::new(), ..sample() };
    let peers: Vec<_> = (0..nodes).map(|number| member(number, nodes)).collect();
    let linked = peers[1..=8].iter().map(|peer| ConnectionStatus {
        peer: Some(peer.name),
        ..connection(2, ConnectionState::Established, "")
    });
    status.router.connections = linked.collect();
    let target = TargetStatus { target: "192.168.100.100:6783".to_owned(), problem: None };
    status.router.targets = vec![target; peers.len()];
    let ipam = status.ipam.as_mut().unwrap();
    let share = |peer: &PeerStatus| ShareStatus {
        peer: peer.name,
        nickname: Some(peer.nickname.clone()),
        addresses: 192,
        active: None,
        free: Some(160),
        reachable: true,
        outside: false,
        key_unproved: false,
        node_deleted: false,
    };
    ipam.shares = peers.iter().map(share).collect();
    let entry = |number: u32| {
        let address = |offset: u32| Ipv4Addr::from_bits(0x0a20_0000 + 64 * number + offset).into();
        let owner = peers[number as usize % peers.len()].name;
        RingEntryStatus { span: AddressRange::new(address(0), address(63)).unwrap(), owner, version: 1 }
    };
    ipam.entries = (0..3 * u32::from(nodes)).map(entry).collect();
    let traffic = |number: u16| {
        let received_packets = if number.is_multiple_of(10) { number.into() } else { 0 };
        let received_bytes = 100 * received_packets;
        (name(number), PeerTraffic { received_packets, received_bytes, ..PeerTraffic::default() })
    };
    status.node.vxlan_peers = (1..nodes).map(traffic).collect();
    status.router.peers = peers;
    status
}

/// Returns a mesh of 5,000 in which the peers from 1,000, 2,000 and 3,000 on are unreachable, have no path, and have a slow one:
/// 100, 20 and 500 of them.
pub fn mesh_with_faults() -> Status {
    let mut status = mesh(5000);
    for number in 1000..1100 {
        status.router.peers[number].reachable = false;
        status.ipam.as_mut().unwrap().shares[number].reachable = false;
    }
    for peer in &mut status.router.peers[2000..2020] {
        peer.method.as_mut().unwrap().name = MethodName::None;
    }
    for peer in &mut status.router.peers[3000..3500] {
        let method = peer.method.as_mut().unwrap();
        (method.name, method.blocked) = (MethodName::Sleeve, vec![MethodName::FastDp]);
    }
    status
}
