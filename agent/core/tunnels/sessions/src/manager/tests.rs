//! Simulates the sessions of two agents for hours: with traffic and without, with loss, outages and restarts.

#![expect(clippy::disallowed_methods, reason = "the simulated time needs a start")]

mod tls;
mod world;

use rand::Rng as _;
use weave_proto::PeerUid;
use weave_simnet::seeds;

use self::world::{Conditions, Control, NAMES, World};
use super::*;
use crate::sessions::{MAX_PACKET_AGE, MAX_SESSION_AGE};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const CONTROLS: [Control; 2] = [Control::Link, Control::Mesh];
const BUSY: Conditions = Conditions {
    sends: [true; 2],
    probe_interval: Some(1),
    lost_messages: 0.0,
    lost_records: 0.0,
    max_delay_ms: 100,
};

impl World {
    fn assert_forward_secrecy(&self) {
        let findings = &self.findings;
        assert!(findings.revealed_past > Duration::ZERO, "the attacker reads nothing");
        assert!(findings.revealed_past <= MAX_PACKET_AGE, "{findings:?}");
        assert!(findings.revealed_future <= MAX_SESSION_AGE, "{findings:?}");
    }

    /// Checks that packets pass in both directions.
    fn assert_packets_pass(&mut self) {
        self.conditions = BUSY;
        self.run(SECOND);
        let (delivered, dropped) = (self.findings.delivered, self.findings.dropped);
        self.run(2 * SECOND);
        assert!(
            self.findings.delivered >= delivered + 18 && self.findings.dropped == dropped,
            "{:?}",
            self.findings
        );
    }

    fn overdue(&self, at: usize) -> Option<Overdue> {
        self.managers[at].overdue_keys(self.now).remove(&NAMES[1 - at])
    }

    fn change_secrets(&mut self, at: usize, secrets: &[u8]) {
        self.nodes[at].secrets = secrets.to_vec();
        self.input(at, |manager, node, now| manager.handle_secrets_changed(|_| false, node, now));
    }
}

#[test]
fn busy_pair_renews_once_per_hour_without_losing_a_packet() {
    for control in CONTROLS {
        let mut world = World::connected(1, control);
        world.conditions = BUSY;
        world.run(125 * MINUTE);
        world.assert_forward_secrecy();
        assert_eq!((world.opened(), world.open_now(), world.findings.dropped), ([3, 3], [1, 1], 0));
        assert_eq!((world.findings.messages, world.overdue(0)), (12, None), "four flights each");
    }
}

#[test]
fn peer_without_tunnels_gets_no_handshake() {
    let mut world = World::connected(1, Control::Link);
    let sent = world.findings.messages;
    world.conditions = BUSY;
    world.connect(Control::LinkWithoutTunnels);
    world.run(70 * MINUTE);
    assert_eq!((world.opened(), world.findings.messages), ([1, 1], sent));
    assert_eq!(world.overdue(0).unwrap().reason, NoRenewal::NoTunnels);
}

#[test]
fn idle_pair_renews_in_time_for_its_next_packet() {
    for control in CONTROLS {
        let mut world = World::connected(2, control);
        world.run(170 * MINUTE);
        assert_eq!((world.opened(), world.open_now()), ([4, 4], [1, 1]));
        world.assert_packets_pass();
        world.assert_forward_secrecy();
    }
}

#[test]
fn keep_alives_erase_the_last_packets_without_a_handshake() {
    for burst in (10..130).step_by(17) {
        let mut world = World::connected(3, Control::Link);
        world.conditions = BUSY;
        world.run(burst * SECOND);
        world.conditions = Conditions { sends: [false; 2], probe_interval: Some(28), ..BUSY };
        world.run(10 * MINUTE);
        world.assert_forward_secrecy();
        assert_eq!(world.opened(), [1, 1], "after {burst} s");
    }
}

#[test]
fn silent_pair_erases_its_last_packets_by_one_handshake() {
    // If both have sent packets, both want a renewal at the same time.
    for sends in [[true, false], [false, true], [true, true]] {
        for control in CONTROLS {
            let mut world = World::connected(4, control);
            world.conditions = Conditions { sends, ..BUSY };
            world.run(30 * SECOND);
            world.conditions = Conditions { max_delay_ms: 100, ..Conditions::default() };
            world.run(20 * MINUTE);
            world.assert_forward_secrecy();
            assert_eq!((world.opened(), world.open_now()), ([2, 2], [1, 1]), "{sends:?}, {control:?}");
        }
    }
}

#[test]
fn keys_age_while_the_machine_is_suspended() {
    for at in [0, 1] {
        let mut world = World::connected(5, Control::Link);
        world.conditions = BUSY;
        world.run(MINUTE);
        world.input(at, |manager, _, _| manager.handle_suspension(120 * MINUTE));
        assert_eq!(world.overdue(at).map(|overdue| overdue.age.as_secs() / 60), Some(121));

        world.run(MINUTE);
        assert_eq!((world.overdue(at), world.opened()), (None, [2, 2]));
    }
}

#[test]
fn packets_pass_while_keys_are_overdue_and_the_status_says_why() {
    for is_noticed in [false, true] {
        let mut world = World::connected(5, Control::Link);
        world.conditions = Conditions { lost_messages: 1.0, ..BUSY };
        if is_noticed {
            world.disconnect();
        }
        world.run(59 * MINUTE);
        assert_eq!(world.overdue(0), None);
        world.run(31 * MINUTE);
        let reason = if is_noticed { NoRenewal::Unreachable } else { NoRenewal::NoAnswer };
        for at in [0, 1] {
            let overdue = world.overdue(at).unwrap();
            assert_eq!((overdue.age.as_secs() / 60, &overdue.reason), (90, &reason));
        }
        assert!(world.findings.revealed_past <= MAX_PACKET_AGE, "epochs need no control message");

        world.conditions = BUSY;
        if is_noticed {
            world.connect(Control::Link);
        }
        world.run(2 * MINUTE);
        assert_eq!((world.overdue(0), world.overdue(1), world.open_now()), (None, None, [1, 1]));
        assert_eq!(world.findings.dropped, 0);
    }
}

#[test]
fn responder_keeps_the_old_session_if_the_last_flight_is_lost() {
    let mut world = World::connected(6, Control::Mesh);
    // After the first three flights of the renewal, no message arrives for a long time.
    world.lose_next = !0b111;
    world.run(57 * MINUTE);
    assert_eq!(world.opened(), [1, 2]);
    world.conditions.lost_messages = 1.0;
    world.run(10 * MINUTE);
    world.conditions = Conditions { lost_messages: 1.0, ..BUSY };
    world.run(10 * SECOND);
    assert!(world.findings.delivered > 90 && world.findings.dropped == 0, "{:?}", world.findings);
    assert_eq!(world.overdue(1).unwrap().reason, NoRenewal::Unconfirmed);
}

#[test]
fn keys_of_a_dead_path_are_overdue_until_it_works_again() {
    let mut world = World::connected(7, Control::Link);
    world.conditions = BUSY;
    world.run(10 * SECOND);
    world.conditions = Conditions { lost_records: 1.0, ..BUSY };
    world.run(6 * MINUTE);
    assert_eq!(world.overdue(0).unwrap().reason, NoRenewal::Unconfirmed);
    world.conditions = BUSY;
    world.run(30 * SECOND);
    assert_eq!((world.overdue(0), world.open_now(), world.findings.dropped), (None, [1, 1], 0));
}

#[test]
fn lossy_network_keeps_forward_secrecy_and_every_packet_decrypts() {
    for seed in seeds(6) {
        let mut world = World::connected(seed, CONTROLS[seed as usize % 2]);
        let end = world.now + 65 * MINUTE;
        while world.now < end {
            let sends = [world.rng.random_bool(0.4), world.rng.random_bool(0.4)];
            let idle_probes = world.rng.random_bool(0.5).then_some(28);
            let probe_interval = if sends == [false; 2] { idle_probes } else { Some(1) };
            world.conditions = Conditions {
                sends,
                probe_interval,
                lost_messages: 0.05,
                lost_records: 0.2,
                max_delay_ms: 400,
            };
            let seconds = world.rng.random_range(1..400);
            world.run(seconds * SECOND);
        }
        world.assert_forward_secrecy();
        assert!(world.opened()[0] > 1 && world.findings.dropped == 0, "seed {seed}: {:?}", world.findings);
    }
}

#[test]
fn packets_pass_soon_after_restarts_and_changes_of_links() {
    for seed in seeds(100) {
        let mut control = CONTROLS[seed as usize % 2];
        let mut world = World::connected(seed, control);
        world.conditions = Conditions { lost_messages: 0.3, lost_records: 0.3, max_delay_ms: 400, ..BUSY };
        for _ in 0..12 {
            let at = world.rng.random_range(0..2);
            match world.rng.random_range(0..3) {
                0 => world.restart(at, control),
                1 => world.lose_device(at),
                _ => {
                    control = CONTROLS[world.rng.random_range(0..2)];
                    world.connect(control);
                }
            }
            let millis = world.rng.random_range(0..4000);
            world.run(Duration::from_millis(millis));
        }
        world.conditions = BUSY;
        world.run(2 * MINUTE);
        assert_eq!(world.open_now(), [1, 1], "seed {seed}");
        world.assert_packets_pass();
    }
}

#[test]
fn handshake_completes_after_any_lost_messages() {
    for control in CONTROLS {
        for (arriving, lost) in (0..4).flat_map(|arriving| (0..6).map(move |lost| (arriving, lost))) {
            let mut world = World::new(8);
            world.lose_next = ((1 << lost) - 1) << arriving;
            world.connect(control);
            world.run(4 * MINUTE);
            world.assert_packets_pass();
        }
    }
}

#[test]
fn slow_link_needs_only_one_attempt() {
    let mut world = World::new(9);
    world.conditions.max_delay_ms = 1200;
    world.connect(Control::Link);
    world.run(MINUTE);
    assert_eq!((world.opened(), world.findings.messages), ([1, 1], 4));
}

#[test]
fn peer_that_has_lost_its_keys_gets_new_ones_soon() {
    for control in CONTROLS {
        for at in [0, 1] {
            let mut world = World::connected(10, control);
            world.lose_device(at);
            world.run(SECOND);
            assert_eq!(world.opened(), [2, 2]);
            world.assert_packets_pass();
        }
    }
}

#[test]
fn distant_peers_get_keys_at_once_and_after_a_restart() {
    for at in [0, 1] {
        let mut world = World::new(11);
        world.list_unlinked(0, Some(PeerUid(1)));
        world.list_unlinked(1, Some(PeerUid(1)));
        world.run(5 * SECOND);
        assert_eq!((world.opened(), world.findings.messages), ([1, 1], 5), "four flights and a request");
        world.list_unlinked(at, Some(PeerUid(1)));
        world.run(SECOND);
        assert_eq!(world.opened(), [1, 1]);
        world.list_unlinked(at, Some(PeerUid(2)));
        world.run(SECOND / 4);
        assert_eq!(world.opened(), [2, 2]);
    }
}

#[test]
fn waiting_packets_repeat_the_handshake_at_a_limited_rate() {
    for at in [0, 1] {
        let mut world = World::connected(12, Control::Mesh);
        for _ in 0..55 {
            world.input(at, |manager, _, now| manager.handle_demand(NAMES[1 - at], now));
            world.run(SECOND);
        }
        assert_eq!(world.opened(), [5, 5]);
    }
}

#[test]
fn silent_session_carries_no_packets_to_an_on_demand_peer() {
    let mut world = World::connected(13, Control::Mesh);
    world.run(MINUTE);
    let (manager, now) = (&mut world.managers[0], world.now);
    assert!(manager.session_for_packets(NAMES[1], true, now).is_none());
    let (index, _) = manager.session_for_packets(NAMES[1], false, now).unwrap();
    assert!(!manager.handle_probe(index, false, now) && manager.handle_probe(index, true, now));
    assert!(manager.session_for_packets(NAMES[1], true, now).is_some());
}

#[test]
fn new_vxlan_source_address_is_sent_in_one_new_handshake() {
    for at in [0, 1] {
        let mut world = World::connected(14, Control::Mesh);
        world.input(at, SessionManager::handle_underlay);
        world.run(SECOND);
        assert_eq!(world.opened(), [1, 1], "the address has not changed");
        world.nodes[at].source = 77;
        world.input(at, SessionManager::handle_underlay);
        world.input(at, SessionManager::handle_underlay);
        world.run(5 * SECOND);
        assert_eq!((world.opened(), world.nodes[1 - at].peer_source), ([2, 2], Some([192, 0, 2, 77].into())));
    }
}

#[test]
fn withdrawn_secret_starts_a_new_handshake_and_ends_the_old_session() {
    for at in [0, 1] {
        let mut world = World::connected(15, Control::Mesh);
        world.conditions = BUSY;
        world.change_secrets(0, &[2, 1]);
        world.change_secrets(1, &[2, 1]);
        world.run(SECOND);
        assert_eq!(world.opened(), [1, 1], "both secrets are valid");
        world.change_secrets(at, &[2]);
        world.run(15 * SECOND);
        assert_eq!((world.opened(), world.open_now(), world.findings.dropped), ([2, 2], [1, 1], 0));
    }
}

#[test]
fn peer_with_only_a_withdrawn_secret_loses_its_session_despite_traffic() {
    for control in CONTROLS {
        let mut world = World::connected(16, control);
        world.conditions = BUSY;
        world.change_secrets(0, &[2]);
        world.run(2 * MINUTE);
        assert!(world.managers[0].session_for(NAMES[1]).is_none());
        assert!(world.findings.messages < 50, "{:?}", world.findings);
    }
}

#[test]
fn peer_with_another_secret_or_key_gets_no_session_and_a_reason() {
    for control in CONTROLS {
        for reason in [tls::OTHER_SECRET, tls::OTHER_KEY] {
            let mut world = World::new(17);
            match reason {
                tls::OTHER_SECRET => world.nodes[0].secrets = vec![2, 1],
                _ => world.nodes[0].key = 9,
            }
            world.connect(control);
            world.run(MINUTE);
            assert_eq!(world.opened()[1], 0);
            assert_eq!(world.managers[1].no_session_reason(NAMES[0]).to_string(), reason);
        }
    }
}

#[test]
fn rate_of_answered_handshakes_is_limited_and_unknown_peers_are_ignored() {
    let mut world = World::connected(18, Control::Mesh);
    for _ in 0..100 {
        world.lose_device(0);
    }
    let sent = world.findings.messages;
    world.run(SECOND / 5);
    assert_eq!(world.findings.messages - sent, 2, "one answer, and a request for the attempts that got none");
    world.run(SECOND);
    world.assert_packets_pass();

    world.input(1, |manager, node, now| manager.handle_unlinked_peers(Vec::new(), node, now));
    world.lose_device(0);
    let sent = world.findings.messages;
    world.run(SECOND / 2);
    assert_eq!(world.findings.messages, sent);
}

#[test]
fn renewed_session_names_its_predecessor() {
    let mut world = World::connected(19, Control::Link);
    let (index, session) = world.managers[0].session_for(NAMES[1]).unwrap();
    let (sessions, remote) = (world.managers[0].open_sessions(), session.remote);
    assert_eq!(sessions.predecessor(Channel::Link(LinkId(1)), remote), Some(index));
    assert_eq!(sessions.predecessor(Channel::Link(LinkId(1)), remote.with_port(None)), None);
    assert_eq!(sessions.predecessor(Channel::Link(LinkId(2)), remote), None);
    world.input(0, |manager, _, _| manager.handle_peer_removed(NAMES[1]));
    assert_eq!(world.open_now(), [0, 1]);
}
