//! The peer 2 has several connections. Each end sends its VXLAN source address only once on each.

use std::net::IpAddr;

use weave_proto::peer::VxlanSource;

use super::*;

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
