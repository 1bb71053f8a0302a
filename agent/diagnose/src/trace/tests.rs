use std::net::{IpAddr, Ipv4Addr};

use weave_status::samples::{peer, sample};

use super::*;

const POD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 32, 0, 2));
const OTHER_POD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 40, 0, 9));
const OUTSIDE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));

fn status() -> Status {
    let mut status = sample();
    let ipam = status.ipam.as_mut().unwrap();
    let pod = ipam.allocations.iter_mut().find(|it| it.address == POD).unwrap();
    pod.host_interface = Some("vethwe1".to_owned());
    status
}

#[test]
fn other_members_can_test_only_the_way_to_pods() {
    let status = status();
    let (own, other) = (status.name, peer(2));
    let sender_for = |asker, from, to, content| {
        sender(&status, asker, &TracePacket { from, to, content, flow: None }).map_err(|failure| failure.code)
    };
    let pod = Ok(Sender::Pod { address: POD, interface: "vethwe1".to_owned() });
    let node = Ok(Sender::Node(IpAddr::V4(Ipv4Addr::new(10, 32, 0, 1))));
    let (tcp, ping) = (PacketContent::Tcp(80), PacketContent::Ping);
    assert_eq!(sender_for(own, Some(POD), OUTSIDE, tcp), pod);
    assert_eq!(sender_for(own, None, OUTSIDE, tcp), node);
    assert_eq!(sender_for(other, Some(POD), OTHER_POD, tcp), pod);
    assert_eq!(sender_for(other, None, OTHER_POD, ping), node);
    assert_eq!(sender_for(other, Some(POD), OUTSIDE, tcp), Err(FailureCode::Refused));
    assert_eq!(sender_for(other, None, OTHER_POD, tcp), Err(FailureCode::Refused));
}

#[test]
fn packets_come_only_from_pods_of_this_node() {
    let status = status();
    let request = TracePacket { from: Some(OTHER_POD), to: POD, content: PacketContent::Ping, flow: None };
    assert_eq!(sender(&status, status.name, &request).unwrap_err().code, FailureCode::NotFound);
}

#[test]
fn other_members_reach_only_pods_by_ipv6_too() {
    let mut status = status();
    status.node.ipv6_range = "fd00::a20:0/108".parse().ok();
    let sender_for = |to: &str| {
        let request = TracePacket {
            from: "fd00::a20:2".parse().ok(),
            to: to.parse().unwrap(),
            content: PacketContent::Ping,
            flow: None,
        };
        sender(&status, peer(2), &request).map_err(|failure| failure.code)
    };
    assert_eq!(sender_for("fd00::a28:9"), Ok(Sender::Pod { address: POD, interface: "vethwe1".to_owned() }));
    assert_eq!(sender_for("2001:db8::a28:9"), Err(FailureCode::Refused));
}
