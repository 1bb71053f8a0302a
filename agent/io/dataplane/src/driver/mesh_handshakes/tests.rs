//! Simulates two peers, and a mesh between them that drops the messages that a test selects.

use std::collections::VecDeque;
use std::net::IpAddr;

use weave_peer::{MeshSecrets, Secrets};
use weave_proto::PeerUid;
use weave_proto::peer::SessionOffer;
use weave_state_files::identity::Identity;

use super::*;

struct End {
    identity: Identity,
    secrets: MeshSecrets,
    handshakes: MeshHandshakes,
    index: u32,
    completed: Vec<CompletedHandshake>,
}

impl End {
    fn new(identity: Identity, secret: &str) -> Self {
        let (secrets, trust) = MeshSecrets::new(&Secrets::from_lines(secret, "a test").unwrap(), &identity);
        let handshakes = MeshHandshakes::new(identity.name(), trust);
        Self { identity, secrets, handshakes, index: 0, completed: Vec::new() }
    }

    fn unlinked(&self) -> UnlinkedPeer {
        let underlay = Some(IpAddr::from([192, 0, 2, 1]));
        UnlinkedPeer {
            awaits_introduction: false,
            name: self.identity.name(),
            key: self.identity.key(),
            underlay,
            relays: Vec::new(),
            distant_uid: None,
        }
    }

    fn change_secret(&self, secret: &str) {
        self.secrets.change(&Secrets::from_lines(secret, "a test").unwrap(), &self.identity);
    }
}

struct World {
    /// The peer with the lower name comes first.
    ends: [End; 2],
    now: Instant,
    in_flight: VecDeque<(usize, MeshHandshake)>,
    /// How many of the next messages are dropped.
    drop_next: usize,
    sent: usize,
}

impl World {
    fn new(secrets: [&str; 2]) -> Self {
        let mut identities = [1, 2].map(|uid| Identity::generate(PeerUid(uid)).unwrap());
        identities.sort_by_key(Identity::name);
        let [low, high] = identities;
        let ends = [End::new(low, secrets[0]), End::new(high, secrets[1])];
        let mut world = Self { ends, now: Instant::now(), in_flight: VecDeque::new(), drop_next: 0, sent: 0 };
        for end in [0, 1] {
            world.add_unlinked(end);
        }
        world
    }

    /// Tells a peer that the other one is in the mesh and has no link.
    fn add_unlinked(&mut self, end: usize) {
        let other = self.ends[1 - end].unlinked();
        self.ends[end].handshakes.set_peers(vec![other], self.now);
    }

    fn send(&mut self, from: usize, sent: impl IntoIterator<Item = MeshMessage>) {
        for (to, body) in sent {
            assert_eq!(to, self.ends[1 - from].identity.name());
            self.sent += 1;
            if self.drop_next > 0 {
                self.drop_next -= 1;
            } else {
                self.in_flight.push_back((1 - from, body));
            }
        }
    }

    fn deliver(&mut self, to: usize, body: &MeshHandshake) {
        let from = self.ends[1 - to].identity.name();
        let (now, end) = (self.now, &mut self.ends[to]);
        end.index += 1;
        let index = end.index;
        let Progress { answer: sent, completed } =
            end.handshakes.handle_message(from, body, |_| offer(index), now);
        if let Some(completed) = completed {
            end.handshakes.on_session_opened(
                from,
                completed.own.records.index,
                completed.verified.certificate.clone(),
            );
            end.completed.push(completed);
        }
        self.send(to, sent);
    }

    fn step(&mut self) {
        while let Some((to, body)) = self.in_flight.pop_front() {
            self.deliver(to, &body);
        }
        for at in [0, 1] {
            let end = &mut self.ends[at];
            let sent = end.handshakes.poll(
                |_| {
                    end.index += 1;
                    offer(end.index)
                },
                self.now,
            );
            self.send(at, sent);
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
            self.now += Duration::from_millis(50);
        }
    }

    fn counts(&self) -> (usize, usize) {
        (self.ends[0].completed.len(), self.ends[1].completed.len())
    }

    /// Checks that both peers have the same keys and have authenticated each other.
    fn assert_agreed(&self) {
        let [one, other] = [0, 1].map(|end| self.ends[end].completed.last().expect("a completed handshake"));
        assert_eq!(one.verified.export(b"x"), other.verified.export(b"x"));
        assert_eq!((&one.own, &other.own), (&other.verified.offer, &one.verified.offer));
        assert_eq!((one.role, other.role), (Role::Initiator, Role::Responder));
        assert_eq!(one.verified.key, self.ends[1].identity.key());
        assert_eq!(other.verified.key, self.ends[0].identity.key());
    }
}

fn offer(index: u32) -> MeshOffer {
    let records = SessionOffer { index, suites: vec![1], queues: 1, port: 6785 };
    MeshOffer { records, vxlan_source: Some(SOURCE) }
}

const SECS: Duration = Duration::from_secs(1);

/// The source address of VXLAN packets in both peers' offers.
const SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 9));

#[test]
fn one_handshake_is_enough() {
    let mut world = World::new(["common"; 2]);
    world.run(SECS / 4);
    assert_eq!(world.counts(), (1, 1));
    world.assert_agreed();
    world.run(SECS * 300);
    assert_eq!((world.counts(), world.sent), ((1, 1), 4));
    assert!(world.ends.iter().all(|end| end.handshakes.next_due().is_none()));
}

#[test]
fn handshake_completes_after_any_lost_messages() {
    for lost in 0..12 {
        for first in 0..4 {
            let mut world = World::new(["common"; 2]);
            while world.sent < first {
                world.step();
            }
            world.drop_next = lost;
            world.run(SECS * 150);
            assert!(world.counts().0 > 0, "{first} and {lost} lost");
            world.assert_agreed();
        }
    }
}

#[test]
fn peer_that_has_lost_its_keys_gets_new_ones_soon() {
    for lost in [0, 1] {
        let mut world = World::new(["common"; 2]);
        world.run(SECS * 5);
        let now = world.now;
        world.ends[lost].handshakes.reset(now);
        world.run(SECS * 2);
        assert_eq!(world.counts(), (2, 2));
        world.assert_agreed();
    }
}

#[test]
fn distant_peers_get_keys_at_once_and_after_a_restart() {
    for first in [0, 1] {
        let mut world = World::new(["common"; 2]);
        let list = |world: &mut World, end: usize, uid| {
            let other = UnlinkedPeer { distant_uid: Some(PeerUid(uid)), ..world.ends[1 - end].unlinked() };
            world.ends[end].handshakes.set_peers(vec![other], world.now).len()
        };
        assert_eq!([list(&mut world, 0, 1), list(&mut world, 1, 1)], [0, 0]);
        world.run(SECS * 5);
        assert_eq!((world.counts(), world.sent), ((1, 1), 5), "four flights and a request");
        assert_eq!([list(&mut world, first, 1), list(&mut world, first, 2)], [0, 1]);
        world.run(SECS / 4);
        assert_eq!(world.counts(), (2, 2));
        world.assert_agreed();
    }
}

#[test]
fn waiting_packets_repeat_the_handshake_at_a_limited_rate() {
    for sender in [0, 1] {
        let mut world = World::new(["common"; 2]);
        let peer = world.ends[1 - sender].identity.name();
        for _ in 0..60 {
            world.ends[sender].handshakes.renew(peer, world.now);
            world.run(SECS);
        }
        assert_eq!(world.counts(), (5, 5));
    }
}

#[test]
fn new_vxlan_source_address_is_sent_in_one_new_handshake() {
    for changed in [0, 1] {
        let mut world = World::new(["common"; 2]);
        world.run(SECS * 5);
        let now = world.now;
        world.ends[changed].handshakes.update_sources(|_| Some(SOURCE), now);
        world.run(SECS);
        assert_eq!(world.counts(), (1, 1), "the address has not changed");
        for _ in 0..2 {
            let now = world.now;
            world.ends[changed].handshakes.update_sources(|_| Some([192, 0, 2, 10].into()), now);
        }
        world.run(SECS * 5);
        assert_eq!(world.counts(), (2, 2));
        world.assert_agreed();
    }
}

#[test]
fn withdrawn_secret_ends_the_session_and_starts_a_new_handshake() {
    for first in [0, 1] {
        let mut world = World::new(["old\nnew"; 2]);
        world.run(SECS);
        world.ends.iter().for_each(|end| end.change_secret("new\nold"));
        let now = world.now;
        assert!(
            world.ends.iter_mut().all(|end| end.handshakes.drop_untrusted(now).is_empty()),
            "both secrets are valid"
        );
        world.run(SECS);
        assert_eq!(world.counts(), (1, 1));
        world.ends[first].change_secret("new");
        let session = world.ends[first].completed[0].own.records.index;
        assert_eq!(world.ends[first].handshakes.drop_untrusted(now), [session]);
        world.run(SECS * 3);
        assert_eq!(world.counts(), (2, 2));
        world.assert_agreed();
    }
}

#[test]
fn different_secrets_fail_the_handshake_with_an_error_on_both_peers() {
    let mut world = World::new(["one", "another"]);
    world.run(SECS * 120);
    assert_eq!(world.counts(), (0, 0));
    let names = [0, 1].map(|end| world.ends[end].identity.name());
    for end in [0, 1] {
        let last_error = world.ends[end].handshakes.last_error(names[1 - end]).unwrap();
        assert!(last_error.contains("another mesh secret"), "{last_error}");
    }
    assert!(world.sent < 50, "{} messages", world.sent);
}

#[test]
fn peer_with_the_name_of_another_is_refused() {
    let mut world = World::new(["common"; 2]);
    // It has the cluster secret and its own key, but uses the lower peer's name.
    let posing = Identity::generate(PeerUid(9)).unwrap();
    let real = std::mem::replace(&mut world.ends[0], End::new(posing, "common"));
    let name = real.identity.name();
    let mut impostor = MeshHandshakes::new(name, world.ends[0].secrets.trust());
    impostor.set_peers(vec![world.ends[1].unlinked()], world.now);
    let mut in_flight: Vec<MeshMessage> = impostor.poll(|_| offer(1), world.now);
    for _ in 0..4 {
        let mut answers = Vec::new();
        for (_, body) in in_flight.drain(..) {
            let Progress { answer: sent, completed } =
                world.ends[1].handshakes.handle_message(name, &body, |_| offer(2), world.now);
            assert!(completed.is_none(), "the impostor is accepted");
            answers.extend(sent);
        }
        for (_, body) in answers {
            let from = world.ends[1].identity.name();
            in_flight.extend(impostor.handle_message(from, &body, |_| offer(3), world.now).answer);
        }
    }
    assert!(world.ends[1].handshakes.last_error(name).unwrap().contains("another key"));
}

#[test]
fn rate_of_answered_handshakes_is_limited_and_unknown_peers_are_ignored() {
    let mut world = World::new(["common"; 2]);
    let name = world.ends[0].identity.name();
    let mut answered = 0;
    for attempt in 0..100 {
        let (now, handshakes) = (world.now, &mut world.ends[0].handshakes);
        handshakes.reset(now);
        let body = handshakes.poll(|_| offer(1), now).remove(0).1;
        answered += usize::from(
            world.ends[1].handshakes.handle_message(name, &body, |_| offer(2), now).answer.is_some(),
        );
        let stranger = PeerName::from_bits([2, 9, 9, 9, 9, attempt]);
        assert!(world.ends[1].handshakes.handle_message(stranger, &body, |_| offer(2), now).answer.is_none());
    }
    assert_eq!(answered, 1);
    assert_eq!(world.ends[1].handshakes.peers.len(), 1);
}
