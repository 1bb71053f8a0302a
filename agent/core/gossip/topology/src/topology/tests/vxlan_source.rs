//! The peer 2 has several connections. Each end sends its VXLAN source address only once on each.

use std::net::IpAddr;

use weave_proto::peer::VxlanSource;

use super::*;
use crate::testing::hello;

fn source(number: u8) -> Message {
    Message::VxlanSource(VxlanSource { addr: addr(number).ip() })
}

fn last_reported(outputs: &[Output]) -> Option<IpAddr> {
    let reported =
        |output: &Output| if let Output::VxlanSource { addr, .. } = output { Some(*addr) } else { None };
    outputs.iter().rev().find_map(reported)
}

#[test]
fn source_of_the_link_in_use_counts_in_any_order() {
    for order in [[10, 20], [20, 10]] {
        let now = now();
        let mut topology = Topology::new(config(), 1, now);
        for number in order {
            let id = u64::from(number);
            topology.handle_link_up(link_up(id, Direction::Inbound, 2, 0, id), now);
            topology.handle_message(LinkId(id), source(number), now).unwrap();
        }
        assert_eq!(last_reported(&drain(&mut topology)), Some(addr(10).ip()));

        topology.handle_link_down(LinkId(10), Reason::from("silent"), now);
        assert_eq!(last_reported(&drain(&mut topology)), Some(addr(20).ip()));
    }
}

#[test]
fn sources_are_exchanged_when_a_contender_becomes_a_link() {
    let now = now();
    let mut topology = Topology::new(config(), 1, now);
    topology.handle_link_up(link_up(1, Direction::Inbound, 2, 0, 1), now);
    let restarted =
        LinkUp { addr: addr(9), hello: hello(2, 2, 2), ..link_up(2, Direction::Inbound, 2, 0, 2) };
    topology.handle_link_up(restarted, now);
    topology.send_when_admitted(LinkId(2), source(10));
    topology.handle_message(LinkId(2), source(20), now).unwrap();
    drain(&mut topology);

    topology.handle_link_down(LinkId(1), Reason::from("silent"), now);

    let outputs = drain(&mut topology);
    assert_eq!(last_reported(&outputs), Some(addr(20).ip()));
    assert!(
        outputs
            .iter()
            .any(|it| matches!(it, Output::Send { link: LinkId(2), message } if *message == source(10)))
    );
}
