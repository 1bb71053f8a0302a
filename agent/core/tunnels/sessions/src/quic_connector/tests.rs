use std::time::Duration;

use super::peer::{
    DIAL_DELAY, MAX_PER_PEER, RETIRED_LIFETIME, STABLE_AFTER, UNLINKED_LIFETIME, UNUSED_LIFETIME,
};
use super::*;

const PEER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 7]);
const LINK: LinkId = LinkId(1);
const OTHER: LinkId = LinkId(2);

fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn link(role: Role, since: Instant) -> ControlLink {
    let addr = SocketAddr::from(([192, 0, 2, 1], 6783));
    ControlLink { addr, key: PeerKey([7; 32]), role, since }
}

/// Returns a connector with a link that this peer dialled, and whose peer needs a connection.
fn wanting() -> (QuicConnector<u32>, Instant) {
    let (mut connector, now) = (QuicConnector::default(), Instant::now());
    connector.link_up(LINK, PEER, link(Role::Initiator, now));
    connector.set_wanted(&BTreeMap::from([(PEER, Urgency::Immediate)]), now);
    (connector, now)
}

fn dials(actions: &[QuicAction<u32>]) -> usize {
    actions.iter().filter(|action| matches!(action, QuicAction::Dial(..))).count()
}

fn closed(actions: &[QuicAction<u32>]) -> Vec<u32> {
    let to_close = |action: &QuicAction<u32>| match action {
        QuicAction::Close(connection, _) => Some(*connection),
        QuicAction::Dial(..) => None,
    };
    actions.iter().filter_map(to_close).collect()
}

#[test]
fn connection_is_dialled_only_after_waiting_for_a_better_path() {
    let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
    connector.link_up(LINK, PEER, link(Role::Initiator, now));
    assert_eq!(connector.poll_actions(now + secs(100)), []);
    connector.set_wanted(&BTreeMap::from([(PEER, Urgency::Delayed)]), now);
    assert_eq!(connector.poll_actions(now), []);
    assert!(connector.unavailable_reason(PEER).to_string().contains("waits for the probes"));
    assert_eq!(dials(&connector.poll_actions(now + DIAL_DELAY)), 1);
    assert!(connector.unavailable_reason(PEER).to_string().contains("is being opened"));
    // One attempt at a time.
    assert_eq!(connector.poll_actions(now + secs(100)), []);
}

#[test]
fn dial_delay_starts_when_wanted_and_parallel_dials_are_limited() {
    let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
    let peers: Vec<PeerName> = (0..10).map(|last| PeerName::from_bits([2, 0, 0, 0, 0, last])).collect();
    for (&peer, id) in peers.iter().zip(10..) {
        connector.link_up(LinkId(id), peer, link(Role::Initiator, now));
    }
    // The delay starts when the connection is wanted, not when the link comes up.
    let missed = now + secs(100);
    let wanted: BTreeMap<PeerName, Urgency> = peers.iter().map(|&peer| (peer, Urgency::Delayed)).collect();
    connector.set_wanted(&wanted, missed);
    assert_eq!(connector.poll_actions(missed), []);
    connector.set_wanted(&wanted, missed + secs(1));
    assert_eq!(dials(&connector.poll_actions(missed + DIAL_DELAY)), MAX_DIALS);
    assert_eq!(dials(&connector.poll_actions(missed + DIAL_DELAY)), 0);
    connector.on_opened(peers[0], Role::Initiator, 1, missed + DIAL_DELAY);
    connector.on_dial_failed(peers[1], "no answer".to_owned(), missed + DIAL_DELAY);
    assert_eq!(dials(&connector.poll_actions(missed + DIAL_DELAY)), 2);
}

#[test]
fn only_the_peer_that_dialled_the_link_dials_the_connection() {
    let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
    connector.link_up(LINK, PEER, link(Role::Responder, now));
    connector.set_wanted(&BTreeMap::from([(PEER, Urgency::Immediate)]), now);
    assert_eq!(connector.poll_actions(now + secs(100)), []);
    connector.on_opened(PEER, Role::Responder, 1, now);
    assert_eq!(connector.connection_to(PEER), Some(&1));
    // The peer that dialled the connection closes it.
    connector.set_wanted(&BTreeMap::new(), now);
    assert_eq!(connector.poll_actions(now + UNUSED_LIFETIME * 2), []);
    assert_eq!(connector.connection_to(PEER), Some(&1));
}

#[test]
fn unwanted_connection_is_closed_after_its_lifetime() {
    let (mut connector, now) = wanting();
    connector.poll_actions(now);
    connector.on_opened(PEER, Role::Initiator, 1, now);
    connector.set_wanted(&BTreeMap::new(), now);
    assert_eq!(connector.poll_actions(now + UNUSED_LIFETIME - secs(1)), []);
    connector.set_wanted(&BTreeMap::from([(PEER, Urgency::Delayed)]), now + UNUSED_LIFETIME - secs(1));
    connector.set_wanted(&BTreeMap::new(), now + UNUSED_LIFETIME);
    assert_eq!(connector.poll_actions(now + UNUSED_LIFETIME + secs(1)), []);
    assert_eq!(closed(&connector.poll_actions(now + UNUSED_LIFETIME * 2)), [1]);
    assert_eq!(connector.connection_to(PEER), None);
}

#[test]
fn backoff_doubles_per_failure_and_a_stable_connection_resets_it() {
    let (mut connector, mut now) = wanting();
    let mut pauses = Vec::new();
    for _ in 0..9 {
        let failed = now;
        while dials(&connector.poll_actions(now)) == 0 {
            now += secs(1);
        }
        pauses.push((now - failed).as_secs());
        connector.on_dial_failed(PEER, "no answer".to_owned(), now);
    }
    assert_eq!(pauses, [0, 1, 2, 4, 8, 16, 32, 60, 60]);
    assert!(connector.unavailable_reason(PEER).to_string().contains("no answer"));
    now += secs(60);
    assert_eq!(dials(&connector.poll_actions(now)), 1);
    connector.on_opened(PEER, Role::Initiator, 1, now);
    connector.on_lost(|&connection| connection == 1, "silence", now + STABLE_AFTER);
    assert_eq!(connector.connection_to(PEER), None);
    assert_eq!(dials(&connector.poll_actions(now + STABLE_AFTER + secs(1))), 1);
}

#[test]
fn connection_is_replaced_with_a_new_link_and_closed_without_links() {
    let (mut connector, now) = wanting();
    connector.poll_actions(now);
    connector.on_opened(PEER, Role::Initiator, 1, now);
    connector.link_down(LINK, LinkEnd::Closed, now);
    assert_eq!(connector.poll_actions(now + secs(1)), []);
    connector.link_up(OTHER, PEER, link(Role::Initiator, now + secs(2)));
    assert_eq!(dials(&connector.poll_actions(now + secs(2))), 1);
    assert_eq!(connector.connection_to(PEER), Some(&1));
    connector.on_opened(PEER, Role::Initiator, 2, now + secs(3));
    assert_eq!(closed(&connector.poll_actions(now + RETIRED_LIFETIME)), [1]);
    assert_eq!(connector.poll_actions(now + secs(100)), []);
    connector.link_down(OTHER, LinkEnd::Closed, now + secs(100));
    assert_eq!(closed(&connector.poll_actions(now + secs(100) + UNLINKED_LIFETIME)), [2]);
}

#[test]
fn connection_that_precedes_its_link_belongs_to_it() {
    let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
    connector.on_opened(PEER, Role::Responder, 1, now);
    connector.link_up(LINK, PEER, link(Role::Responder, now));
    connector.link_up(OTHER, PEER, link(Role::Responder, now));
    assert_eq!(connector.poll_actions(now + secs(100)), []);
    connector.link_down(LINK, LinkEnd::Closed, now + secs(100));
    assert_eq!(closed(&connector.poll_actions(now + secs(100) + RETIRED_LIFETIME)), [1]);
}

#[test]
fn connection_without_link_is_closed_soon() {
    let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
    connector.on_opened(PEER, Role::Responder, 1, now);
    assert_eq!(closed(&connector.poll_actions(now + UNLINKED_LIFETIME)), [1]);
}

#[test]
fn withdrawn_secret_replaces_the_connection() {
    let (mut connector, now) = wanting();
    connector.poll_actions(now);
    connector.on_opened(PEER, Role::Initiator, 1, now);
    connector.link_up(OTHER, PEER, link(Role::Initiator, now));
    connector.link_down(LINK, LinkEnd::SecretWithdrawn, now);
    assert_eq!(dials(&connector.poll_actions(now)), 1);
    assert_eq!(connector.connection_to(PEER), Some(&1));
    connector.on_opened(PEER, Role::Initiator, 2, now + secs(1));
    assert_eq!(connector.connection_to(PEER), Some(&2));
    assert_eq!(closed(&connector.poll_actions(now + RETIRED_LIFETIME)), [1]);
    assert_eq!(connector.connection_to(PEER), Some(&2));
}

#[test]
fn number_of_connections_per_peer_is_limited() {
    let (mut connector, now) = (QuicConnector::default(), Instant::now());
    connector.link_up(LINK, PEER, link(Role::Responder, now));
    (0..20).for_each(|connection| connector.on_opened(PEER, Role::Responder, connection, now));
    assert_eq!(closed(&connector.poll_actions(now)).len(), 20 - MAX_PER_PEER);
    assert_eq!(connector.connection_to(PEER), Some(&19));
}
