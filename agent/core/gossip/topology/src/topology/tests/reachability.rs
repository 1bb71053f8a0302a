//! The neighbour 2 sees this peer at its own address, `addr(1)`.

use weave_proto::codec::encode_routed;
use weave_proto::local::status::Obstacle;
use weave_proto::peer::{FrameUnicast, Reachability, RoutedBody};

use super::*;
use crate::PortState;

const OTHER_SUBNET: &str = "198.51.100.2:6783";

/// Returns this peer with a link to the neighbour. Both have these features.
fn linked_at(remote: &str, features: Features, now: &mut Instant) -> Topology {
    let features = features.with(Features::REQUIRED);
    let mut topology = Topology::new(Config { features, ..config() }, 1, *now);
    let up = link_up(2, Direction::Outbound, 2, 1, 2);
    topology.handle_link_up(LinkUp { addr: remote.parse().unwrap(), local: Some(addr(1)), ..up }, *now);
    let theirs = signed(Advertisement { features, ..advertisement(2, 1, 1, &[1]) }, 2);
    topology.handle_message(LinkId(2), Message::Topology(vec![theirs]), *now).unwrap();
    let end = *now + Duration::from_secs(1);
    run_until(&mut topology, now, end);
    topology
}

fn receive(topology: &mut Topology, src: u8, report: Reachability, now: Instant) {
    let body = encode_routed(RoutedBody::Reachability(report)).unwrap();
    let message = Message::Routed(FrameUnicast { src: name(src), dst: name(1), hops_left: 5, body });
    topology.handle_message(LinkId(2), message, now).unwrap();
}

#[test]
fn only_an_open_neighbour_in_another_subnet_shows_a_firewall() {
    for (remote, state, src, expected) in [
        (OTHER_SUBNET, PortState::Open, 2, Some(Obstacle::Nat)),
        (OTHER_SUBNET, PortState::Closed, 2, None),
        (OTHER_SUBNET, PortState::Open, 3, None),
        ("192.0.2.2:6783", PortState::Open, 2, None),
    ] {
        let mut now = now();
        let mut topology = linked_at(remote, Features::default(), &mut now);
        topology.handle_port_test(LinkId(2), state, now);
        receive(&mut topology, src, Reachability::PortClosed, now);
        assert_eq!(topology.obstacle(name(2)), expected, "{remote}, {state:?}, {src}");
        assert_eq!(topology.has_feature(name(1), Features::BEHIND_FIREWALL), expected.is_some());

        receive(&mut topology, 2, Reachability::PortOpen, now);
        assert!(!topology.is_quiet(name(2)) && !topology.has_feature(name(1), Features::BEHIND_FIREWALL));
    }
}

#[test]
fn link_across_the_internet_is_quiet_except_in_a_cluster() {
    let site = Features::ENCRYPT.with(Features::MEMBERS);
    for (remote, features, is_quiet) in [
        (OTHER_SUBNET, site, true),
        (OTHER_SUBNET, Features::ENCRYPT.with(Features::OUTSIDE), true),
        (OTHER_SUBNET, Features::ENCRYPT, false),
        (OTHER_SUBNET, Features::MEMBERS, false),
        ("192.0.2.2:6783", site, false),
        ("10.1.0.2:6783", site, false),
    ] {
        let topology = linked_at(remote, features, &mut now());
        assert_eq!(topology.is_quiet(name(2)), is_quiet, "{remote}, {features:?}");
    }
}
