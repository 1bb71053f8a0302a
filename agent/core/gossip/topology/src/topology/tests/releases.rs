//! The refusal of an agent whose release is too old, and what both ends show of it.

use weave_proto::peer::{Refusal, RefusalCode};

use super::*;
use crate::{Reason, SavedPeer};

/// The features of an agent that is too old.
const OLD_FEATURES: Features = Features(Features::REQUIRED.0 & !Features::ROUTES.0);

fn started(config: Config, now: Instant) -> Topology {
    Topology::new(config, 1, now)
}

/// Returns a connection with the peer 2. An outbound one answers the pending dial.
fn connection(topology: &mut Topology, direction: Direction) -> LinkUp {
    let dial = drain(topology)
        .into_iter()
        .find_map(|output| if let Output::Dial { dial, .. } = output { Some(dial) } else { None });
    assert_eq!(dial.is_some(), direction == Direction::Outbound);
    LinkUp { dial, ..link_up(1, direction, 2, 1, 2) }
}

/// Connects with an old agent. Returns the refusal that it receives.
fn refuse(topology: &mut Topology, direction: Direction, now: Instant) -> Refusal {
    let mut up = connection(topology, direction);
    up.hello.features = OLD_FEATURES;
    topology.handle_link_up(up, now);
    let refusal = drain(topology)
        .into_iter()
        .find_map(|output| if let Output::Close { refusal, .. } = output { Some(refusal) } else { None });
    refusal.expect("the link is refused")
}

fn assert_status_says_why(topology: &Topology, now: Instant) {
    let connections = topology.connections(now);
    let [connection] = &connections[..] else { panic!("{connections:?}") };
    assert_eq!(connection.address, addr(2));
    for part in ["(host2) runs a release of weave before 0.6.0", "upgrade all nodes to 0.6.0 first"] {
        assert!(connection.info.contains(part), "{connection:?}");
    }
}

#[test]
fn status_says_why_an_old_agent_is_refused() {
    let now = now();
    for (direction, targets) in [(Direction::Inbound, vec![]), (Direction::Outbound, vec![target(2)])] {
        let mut topology = started(Config { targets, ..config() }, now);
        assert_eq!(refuse(&mut topology, direction, now).code, RefusalCode::Version);
        assert_status_says_why(&topology, now);
    }
}

/// The old agent accepts the hello of a newer one, so it learns of the refusal from the end of its link.
#[test]
fn dialer_shows_the_refusal_that_ends_its_pending_link() {
    let now = now();
    let refusal = refuse(&mut started(config(), now), Direction::Inbound, now);

    let mut dialer = started(Config { targets: vec![target(2)], ..config() }, now);
    let up = connection(&mut dialer, Direction::Outbound);
    dialer.handle_link_up(up, now);
    dialer.handle_link_down(LinkId(1), Reason::from(&refusal), now);
    assert_status_says_why(&dialer, now);
}

#[test]
fn peer_that_is_stored_with_old_features_links_after_its_upgrade() {
    let now = now();
    let stored = SavedPeer {
        name: name(2),
        key: key(2),
        nickname: Nickname::lossy("host2"),
        features: OLD_FEATURES,
        overlay: None,
        underlay: Some(addr(2)),
    };
    let mut topology = started(Config { known: vec![stored], ..config() }, now);
    topology.handle_link_up(link_up(1, Direction::Inbound, 2, 1, 2), now);
    topology.handle_message(LinkId(1), Message::Topology(vec![advertisement(2, 1, 1, &[1])]), now).unwrap();
    assert_eq!(topology.link_to(name(2)), Some((LinkId(1), addr(2))));
}
