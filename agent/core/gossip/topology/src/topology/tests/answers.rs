//! The peer 9 is behind the neighbour 2, and its advertisement has not arrived.

use weave_proto::peer::SpaceMessage;
use weave_proto::peer::ipam::SpaceNeed;

use super::*;

#[test]
fn answer_to_an_unknown_peer_returns_once_on_the_link_of_its_request() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    for peer in [2, 3] {
        topology.handle_link_up(link_up(peer.into(), Direction::Inbound, peer, 1, 2), start);
        let advertisements = Message::Topology(vec![advertisement(peer, 1, 1, &[1])]);
        topology.handle_message(LinkId(peer.into()), advertisements, start).unwrap();
    }
    let mut forward = |link, src, dst, body| {
        let message = Message::Directed(IpamUnicast { src: name(src), dst: name(dst), hops_left: 5, body });
        topology.handle_message(LinkId(link), message, start).unwrap();
        drain(&mut topology).into_iter().find_map(|output| {
            let Output::Send { link, message: Message::Directed(_) } = output else { return None };
            Some(link.0)
        })
    };
    for token in 0..=256 {
        let request = SpaceMessage::Request { token, universe: UniverseId(1), want: SpaceNeed::Share };
        assert_eq!(forward(2, 9, 3, request), Some(3));
    }
    let mut answer = |dst, token| forward(3, 3, dst, SpaceMessage::Denied { token });
    assert_eq!([answer(8, 7), answer(9, 300)], [None, None], "nobody has asked");
    assert_eq!([answer(9, 7), answer(9, 7)], [Some(2), None]);
    assert_eq!([answer(9, 0), answer(9, 1)], [None, Some(2)], "the oldest request is forgotten");
}
