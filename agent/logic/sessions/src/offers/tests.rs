//! Simulates two peers whose links, devices, offers and records fail at random. Afterwards both peers must soon send
//! with a session that the other one can decrypt.
//!
//! Offers and records can be lost or late. Records can overtake each other. Offers of one link cannot, because a link
//! sends its messages on one QUIC stream.

#![expect(clippy::disallowed_methods, reason = "the simulated time needs a start")]

use std::collections::{BTreeMap, VecDeque};

use weave_sleeve::keys::Suite;
use weave_sleeve::session::{Output, Session};

use super::*;
use crate::{Channel, LinkEnd};

const PEERS: [PeerName; 2] =
    [PeerName::from_bits([2, 0, 0, 0, 0, 7]), PeerName::from_bits([2, 0, 0, 0, 0, 8])];
const TICK: Duration = Duration::from_millis(50);
const PARAMS: OfferParams = OfferParams { suites: Suite::offered(true), queues: 1, port: Some(6785) };

/// One peer. `engine` has the keys of its open sessions, in place of the real engine.
#[derive(Default)]
struct End {
    links: LinkOffers,
    sessions: Sessions,
    engine: BTreeMap<u32, Open>,
}

struct Open {
    remote: u32,
    keys: [u8; 32],
    received: u64,
}

/// A record or an offer that is in flight.
enum Packet {
    Offer(LinkId, SessionOffer),
    Record { index: u32, keys: [u8; 32] },
}

struct World {
    ends: [End; 2],
    up: [BTreeSet<LinkId>; 2],
    in_flight: [VecDeque<(Instant, Packet)>; 2],
    now: Instant,
    rng_state: u64,
    /// Percentage of offers and records that are lost.
    lost: u64,
    links: u64,
}

/// Returns the next number of a linear congruential generator.
fn random_index(state: &mut u64) -> u32 {
    *state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
    (*state >> 32) as u32
}

impl World {
    fn new(seed: u64) -> Self {
        let now = Instant::now();
        let (ends, up, in_flight) = Default::default();
        Self { ends, up, in_flight, now, rng_state: seed, lost: 30, links: 0 }
    }

    fn draw(&mut self, below: u64) -> u64 {
        u64::from(random_index(&mut self.rng_state)) % below
    }

    fn send(&mut self, to: usize, packet: Packet) {
        if self.draw(100) >= self.lost {
            let mut at = self.now + Duration::from_millis(self.draw(400));
            if let Packet::Offer(link, _) = packet {
                let of_link = |earlier: &Packet| matches!(earlier, Packet::Offer(other, _) if *other == link);
                let earlier = self.in_flight[to].iter().filter(|(_, earlier)| of_link(earlier));
                at = earlier.map(|&(earlier, _)| earlier).fold(at, Instant::max);
            }
            self.in_flight[to].push_back((at, packet));
        }
    }

    fn link_up(&mut self, end: usize, link: LinkId) {
        let End { links, sessions, .. } = &mut self.ends[end];
        let role = if end == 0 { Role::Initiator } else { Role::Responder };
        links.link_up(link, key_link(PEERS[1 - end], role));
        links.assign_index(link, sessions, || random_index(&mut self.rng_state), self.now);
        self.up[end].insert(link);
    }

    fn link_down(&mut self, end: usize, link: LinkId) {
        self.up[end].remove(&link);
        let withdrawn = self.draw(3) == 0;
        let End { links, sessions, .. } = &mut self.ends[end];
        links.link_down(link);
        let reason = if withdrawn { LinkEnd::SecretWithdrawn } else { LinkEnd::Closed };
        sessions.channel_down(Channel::Link(link), reason, self.now);
    }

    fn device_lost(&mut self, end: usize) {
        let End { links, sessions, engine } = &mut self.ends[end];
        sessions.clear();
        engine.clear();
        let ids = links.ids();
        ids.iter().for_each(|&link| {
            links.assign_index(link, sessions, || random_index(&mut self.rng_state), self.now);
        });
        ids.into_iter().for_each(|link| self.negotiate(end, link));
    }

    fn negotiate(&mut self, end: usize, link: LinkId) {
        let now = self.now;
        let export = |context: &[u8]| {
            let mut keys = [0; 32];
            keys[..8].copy_from_slice(context);
            keys[8..16].copy_from_slice(&link.0.to_be_bytes());
            Some(keys)
        };
        let End { links, sessions, engine } = &mut self.ends[end];
        let inputs = SessionInputs { params: PARAMS, export };
        if let Some(NegotiatedSession { settings, secret }) = links.negotiate(link, inputs, sessions, now) {
            let remote = settings.config.remote_index;
            engine.insert(settings.index, Open { remote, keys: **secret, received: 0 });
            sessions.open(settings, Channel::Link(link), now);
        }
    }

    fn record(&mut self, end: usize, index: u32) {
        if let Some(&Open { remote, keys, .. }) = self.ends[end].engine.get(&index) {
            self.send(1 - end, Packet::Record { index: remote, keys });
        }
    }

    /// Does the periodic work of the driver, in the driver's order.
    fn tick(&mut self, end: usize) {
        let now = self.now;
        let End { links, sessions, engine } = &mut self.ends[end];
        for closed in sessions.expire(|index| engine.get(&index).map(|open| open.received), now) {
            engine.remove(&closed);
        }
        let confirmations = sessions.take_due_confirmations(now);
        let offers = links.take_due_offers(PARAMS, sessions, now);
        confirmations.into_iter().for_each(|index| self.record(end, index));
        offers.into_iter().for_each(|(link, offer)| self.send(1 - end, Packet::Offer(link, offer)));
    }

    fn receive(&mut self, end: usize, packet: Packet) {
        match packet {
            Packet::Offer(link, offer) => {
                match self.ends[end].links.on_peer_offer(link, PEERS[1 - end], offer) {
                    OfferAction::Confirm(index) => self.record(end, index),
                    OfferAction::Negotiate => self.negotiate(end, link),
                    OfferAction::Ignore => {}
                }
                self.tick(end);
            }
            Packet::Record { index, keys } => {
                if let Some(open) = self.ends[end].engine.get_mut(&index).filter(|open| open.keys == keys) {
                    open.received += 1;
                }
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end_of_run = self.now + time;
        while self.now < end_of_run {
            self.now += TICK;
            for end in 0..2 {
                let now = self.now;
                let (due, later): (Vec<_>, Vec<_>) =
                    self.in_flight[end].drain(..).partition(|(at, _)| *at <= now);
                self.in_flight[end].extend(later);
                due.into_iter().for_each(|(_, packet)| self.receive(end, packet));
                self.tick(end);
            }
        }
    }

    /// Brings a link up or down, or removes a peer's device.
    fn event(&mut self) {
        let end = usize::from(self.draw(2) == 0);
        let one_of = |links: &BTreeSet<LinkId>, drawn: u64| {
            links.iter().nth(usize::try_from(drawn).unwrap() % links.len().max(1)).copied()
        };
        match self.draw(6) {
            0..3 => {
                // The peers notice it at different times.
                self.links += 1;
                let link = LinkId(self.links);
                self.link_up(end, link);
                let pause = Duration::from_millis(self.draw(1500));
                self.run(pause);
                self.link_up(1 - end, link);
            }
            3..5 => {
                let drawn = self.draw(100);
                if let Some(link) = one_of(&self.up[end], drawn) {
                    self.link_down(end, link);
                    let pause = Duration::from_millis(self.draw(1500));
                    self.run(pause);
                    self.link_down(1 - end, link);
                }
            }
            _ => self.device_lost(end),
        }
        let pause = Duration::from_millis(self.draw(3000));
        self.run(pause);
    }

    fn sends_what_is_opened(&self, end: usize) -> bool {
        let (here, there) = (&self.ends[end], &self.ends[1 - end]);
        let Some((index, session)) = here.sessions.session_for(PEERS[1 - end]) else { return false };
        let Some(own) = here.engine.get(&index) else { return false };
        let opened = there.engine.get(&own.remote).is_some_and(|open| open.keys == own.keys);
        opened && here.sessions.is_confirmed(index) && session.channel().is_some()
    }
}

#[test]
fn both_peers_have_a_confirmed_session_after_random_failures() {
    // With seed 272 an offer is replaced while it is on its way.
    for seed in (0..100).chain([272]) {
        let mut world = World::new(seed);
        for _ in 0..12 {
            world.event();
        }
        if world.up[0].is_empty() {
            world.links += 1;
            let link = LinkId(world.links);
            (0..2).for_each(|end| world.link_up(end, link));
        }
        world.run(Duration::from_secs(60));
        for end in 0..2 {
            assert!(world.sends_what_is_opened(end), "seed {seed}: end {end} has no confirmed session");
        }
    }
}

#[test]
fn without_loss_each_peer_sends_one_offer() {
    let mut world = World::new(1);
    world.lost = 0;
    (0..2).for_each(|end| world.link_up(end, LinkId(1)));
    let mut sent = 0;
    for _ in 0..40 {
        world.run(TICK);
        sent += world
            .in_flight
            .iter()
            .flatten()
            .filter(|(_, packet)| matches!(packet, Packet::Offer(..)))
            .count();
        world.in_flight.iter_mut().flatten().for_each(|(at, _)| *at = world.now);
    }
    assert_eq!(sent, 2);
    assert!((0..2).all(|end| world.sends_what_is_opened(end)));
}

#[test]
fn repeated_offer_causes_no_endless_exchange() {
    let mut world = World::new(1);
    world.lost = 0;
    (0..2).for_each(|end| world.link_up(end, LinkId(1)));
    world.tick(0);
    let offer = world.in_flight[1].iter().find_map(|(_, packet)| match packet {
        Packet::Offer(_, offer) => Some(offer.clone()),
        Packet::Record { .. } => None,
    });
    world.run(Duration::from_secs(5));
    assert!((0..2).all(|end| world.sends_what_is_opened(end)));
    world.send(1, Packet::Offer(LinkId(1), offer.unwrap()));
    world.run(Duration::from_secs(5));
    assert!(world.in_flight.iter().all(VecDeque::is_empty), "the peers still send");
}

fn key_link(peer: PeerName, role: Role) -> KeyLink {
    KeyLink { peer, role, address: IpAddr::from([192, 0, 2, 1]), udp_port: Some(6783) }
}

#[test]
fn unanswered_offer_is_repeated_at_growing_intervals() {
    let (mut links, sessions, now) = (LinkOffers::default(), Sessions::default(), Instant::now());
    links.link_up(LinkId(1), key_link(PEERS[0], Role::Initiator));
    links.assign_index(LinkId(1), &sessions, || 1, now);
    let mut sent = |from: u64, to: u64| {
        let seconds = (from..to).map(|second| now + Duration::from_secs(second));
        seconds.filter(|&at| !links.take_due_offers(PARAMS, &sessions, at).is_empty()).count()
    };
    assert_eq!(sent(0, 3), 3);
    assert_eq!(sent(1000, 1300), 10);
}

#[test]
fn aes_key_stops_at_the_limit_for_records_of_any_length() {
    let remote = RemoteAddress::UNKNOWN;
    let ends = SessionEnds { peer: PEERS[1], remote, role: Role::Initiator, own_index: 1 };
    let inputs = SessionInputs { params: PARAMS, export: |_: &[u8]| Some([7; 32]) };
    let NegotiatedSession { settings, secret } = ends.session(&PARAMS.offer(2), inputs).unwrap();
    assert_eq!(settings.config.suite, Suite::Aes128Gcm);

    let mut session = Session::new(settings.config, &secret[..], Instant::now());
    let Some(Output::Seal(epoch)) = std::iter::from_fn(|| session.poll_output()).last() else {
        panic!("no keys for sending")
    };

    // RFC 9001, section 6.6.
    assert_eq!(epoch.keys[0].reserve(1 << 23), Ok(0));
    assert!(epoch.keys[0].reserve(1).is_err());
}

/// Passes an offer with `index` to the first peer. Returns the keys that it then sends with.
fn keys_after_offer(world: &mut World, link: LinkId, index: u32) -> [u8; 32] {
    world.receive(0, Packet::Offer(link, PARAMS.offer(index)));
    let End { sessions, engine, .. } = &world.ends[0];
    engine[&sessions.session_for(PEERS[1]).unwrap().0].keys
}

#[test]
fn offer_with_an_earlier_index_does_not_restore_its_keys() {
    let mut world = World::new(1);
    world.link_up(0, LinkId(1));

    let [first, second, third] = [10, 11, 10].map(|index| keys_after_offer(&mut world, LinkId(1), index));

    assert_ne!(first, second);
    assert_eq!(third, second);
    assert_eq!(world.ends[0].links.last_error(PEERS[1]), Some(NegotiationError::UsedIndex));
}

#[test]
fn restarted_peer_may_offer_an_earlier_index() {
    let mut world = World::new(1);
    world.link_up(0, LinkId(1));
    let before = [10, 11].map(|index| keys_after_offer(&mut world, LinkId(1), index));

    world.link_down(0, LinkId(1));
    world.link_up(0, LinkId(2));

    assert!(!before.contains(&keys_after_offer(&mut world, LinkId(2), 10)));
}

#[test]
fn peer_that_often_loses_its_device_needs_bounded_memory() {
    let mut world = World::new(1);
    world.lost = 0;
    (0..2).for_each(|end| world.link_up(end, LinkId(1)));
    for round in 0..3 * MAX_USED_INDICES {
        world.device_lost(1);
        world.run(Duration::from_secs(5));
        assert!((0..2).all(|end| world.sends_what_is_opened(end)), "no session in round {round}");
        assert!(world.ends[0].links.all[&LinkId(1)].used_indices.len() <= MAX_USED_INDICES);
    }

    world.run(Duration::from_secs(60));
    assert_eq!(world.ends[0].engine.len(), 1);
}
