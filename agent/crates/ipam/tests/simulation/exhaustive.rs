//! Tries every order of events in the vote on a checkpoint, with the allocators themselves instead of a model of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_ipam::{Config, Ipam, Mode, ReachablePeer, Request, RequestId, Restored};
use weave_proto::PeerName;

use crate::invariants::ring_of;
use crate::signer::Named;
use crate::world::start_time;

/// A running peer. Each has its own clock, so that their timers expire in any order.
#[derive(Clone)]
struct Peer {
    name: PeerName,
    ipam: Ipam,
    now: Instant,
    /// How often it may still wait until it opens a ballot.
    ballots: u8,
}

impl Peer {
    /// Returns a founder that has missed the `lost` ones for long.
    fn new(index: u8, founders: u8, lost: &[u8]) -> Self {
        let (me, mut now) = (name(index), start_time());
        let (mode, universe) =
            (Mode::Seed((0..founders).map(name).collect()), "10.32.0.0/24".parse().unwrap());
        let config = Config { me, signer: Arc::new(Named(me)), universe, mode, alone: false };
        let mut ipam = Ipam::new(config, Restored::default(), 0, now).unwrap();
        let reachable =
            (0..founders).filter(|it| !lost.contains(it)).map(|it| (name(it), ReachablePeer::default()));
        ipam.handle_peers(reachable.collect(), now);
        now += Duration::from_secs(60);
        ipam.handle_timeout(now);
        Self { name: me, ipam, now, ballots: 0 }
    }

    /// Returns the peer after an event, unless the event changes nothing.
    fn after(&self, event: impl FnOnce(&mut Self)) -> Option<Self> {
        let mut next = self.clone();
        event(&mut next);
        while next.ipam.poll_output().is_some() {}
        (next.ipam.digest() != self.ipam.digest()).then_some(next)
    }

    fn open_ballot(&mut self) {
        if self.ballots > 0 {
            self.ballots -= 1;
            self.now += Duration::from_secs(60);
            self.ipam.handle_timeout(self.now);
        }
    }
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}

/// Two peers request the removal of the `lost` ones, and each opens one ballot. Any peer receives any other's state at any time.
/// Returns the heirs that can result.
fn explore(founders: u8, lost: &[u8]) -> BTreeSet<PeerName> {
    let running = (0..founders).filter(|index| !lost.contains(index));
    let mut first: Vec<Peer> = running.map(|index| Peer::new(index, founders, lost)).collect();
    for peer in &mut first[..2] {
        peer.ballots = 1;
        for &index in lost {
            peer.ipam.handle_request(
                RequestId(index.into()),
                Request::RemovePeer { peer: name(index) },
                peer.now,
            );
        }
    }
    let (mut open, mut seen, mut heirs) = (vec![first], BTreeSet::new(), BTreeSet::new());
    while let Some(peers) = open.pop() {
        let states: Vec<_> = peers.iter().map(|peer| peer.ipam.state()).collect();
        let bases = states.iter().map(|state| ring_of(state).unwrap().base().clone());
        let adopted: BTreeMap<_, _> =
            bases.filter(|base| base.epoch > 0).map(|it| (it.entries, it.removed)).collect();
        assert!(adopted.len() <= 1, "two checkpoints are adopted: {states:#?}");
        heirs.extend(adopted.values().flatten().map(|(_, heir)| *heir));
        for (at, peer) in peers.iter().enumerate() {
            let others = peers.iter().zip(&states).filter(|(other, _)| other.name != peer.name);
            let received = others.filter_map(|(other, state)| {
                peer.after(|peer| peer.ipam.handle_gossip(other.name, state.clone(), peer.now).unwrap())
            });
            for next in received.chain(peer.after(Peer::open_ballot)) {
                let key = |(index, it): (usize, &Peer)| {
                    let it = if index == at { &next } else { it };
                    (it.ipam.digest(), it.ballots)
                };
                if seen.insert(peers.iter().enumerate().map(key).collect::<Vec<_>>()) {
                    open.push([&peers[..at], &[next], &peers[at + 1..]].concat());
                }
            }
        }
    }
    heirs
}

#[test]
fn two_requests_have_one_heir_in_every_order_of_events() {
    // The lost peers are a voter, most voters, and no voter.
    for (founders, lost) in [(3, &[0][..]), (4, &[0, 1]), (4, &[1]), (4, &[3])] {
        assert!(!explore(founders, lost).is_empty(), "{lost:?} of {founders} are never removed");
    }
}
