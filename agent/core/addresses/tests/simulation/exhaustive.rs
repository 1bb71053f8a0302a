//! Lets stateright try every order of events in the vote on a removal, with the allocators themselves instead of a model of them.
//!
//! Two peers request the removal of the lost founders, each with itself as the heir. Any peer receives any other's state at
//! any time, or never. Each of the two opens one ballot at any time.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use stateright::{Checker, HasDiscoveries, Model, Property};
use weave_ipam::{Config, Ipam, Mode, ReachablePeer, Request, RequestId, Restored};
use weave_proto::PeerName;
use weave_proto::peer::checkpoint::Checkpoint;
use weave_simnet::Named;

use crate::invariants::ring_of;
/// Longer than every timer of the vote.
const LONG_WAIT: Duration = Duration::from_secs(60);

/// A running peer. Each has its own clock, so that their timers expire in any order.
#[derive(Debug, Clone)]
struct Peer {
    name: PeerName,
    ipam: Ipam,
    now: Instant,
    /// How often it may still wait until it opens a ballot.
    ballots: u8,
    adopted: Option<Checkpoint>,
    has_refused: bool,
}

/// What distinguishes two states of a peer. The digest covers its ring and all votes that it knows.
type PeerId = (PeerName, u64, u8, bool);

impl Peer {
    fn id(&self) -> PeerId {
        (self.name, self.ipam.digest(), self.ballots, self.has_refused)
    }

    /// Returns the peer after it has received the state of `sender`, or else after a long wait. `None` if that changes nothing.
    fn after(&self, sender: Option<&Self>) -> Option<Arc<Self>> {
        let mut next = self.clone();
        if let Some(sender) = sender {
            next.has_refused |= next.ipam.handle_gossip(sender.name, sender.ipam.state(), next.now).is_err();
        } else {
            next.ballots = next.ballots.checked_sub(1)?;
            next.now += LONG_WAIT;
            next.ipam.handle_timeout(next.now);
        }
        while next.ipam.poll_output().is_some() {}
        next.adopted = Some(ring_of(&next.ipam.state())?.base().clone()).filter(|base| base.number > 0);
        (next.ipam.digest() != self.ipam.digest() || next.has_refused).then(|| Arc::new(next))
    }
}

impl Hash for Peer {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.id().hash(hasher);
    }
}

impl PartialEq for Peer {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
    }
}

/// Peers are given by their place among the running ones.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    Receive { peer: usize, from: usize },
    OpenBallot { peer: usize },
}

/// The results of [`Peer::after`]. Many states of the mesh have peers in common.
type Successors = BTreeMap<(PeerId, Option<PeerId>), Option<Arc<Peer>>>;

struct Mesh {
    founders: u8,
    lost: &'static [u8],
    successors: Mutex<Successors>,
}

impl Mesh {
    fn running(&self) -> impl Iterator<Item = PeerName> {
        (0..self.founders).filter(|index| !self.lost.contains(index)).map(name)
    }

    /// Returns a founder that has missed the lost ones for long. The first two request their removal.
    fn start(&self, place: usize, me: PeerName) -> Arc<Peer> {
        let (mode, mut now) = (Mode::Seed((0..self.founders).map(name).collect()), start_time());
        let universe = "10.32.0.0/24".parse().unwrap();
        let config = Config { me, signer: Arc::new(Named(me)), range: universe, mode, alone: false };
        let mut ipam = Ipam::new(config, Restored::default(), 0, now).unwrap();
        ipam.handle_peers(self.running().map(|peer| (peer, ReachablePeer::default())).collect(), now);
        now += LONG_WAIT;
        ipam.handle_timeout(now);
        for &index in self.lost.iter().filter(|_| place < 2) {
            ipam.handle_request(RequestId(index.into()), Request::RemovePeer { peer: name(index) }, now);
        }
        Arc::new(Peer { name: me, ipam, now, ballots: (place < 2).into(), adopted: None, has_refused: false })
    }
}

impl Model for Mesh {
    type State = Vec<Arc<Peer>>;
    type Action = Event;

    fn init_states(&self) -> Vec<Self::State> {
        vec![self.running().enumerate().map(|(place, me)| self.start(place, me)).collect()]
    }

    fn actions(&self, peers: &Self::State, events: &mut Vec<Event>) {
        for peer in 0..peers.len() {
            events.push(Event::OpenBallot { peer });
            events.extend(
                (0..peers.len()).filter(|from| *from != peer).map(|from| Event::Receive { peer, from }),
            );
        }
    }

    fn next_state(&self, peers: &Self::State, event: Event) -> Option<Self::State> {
        let (place, sender) = match event {
            Event::Receive { peer, from } => (peer, Some(&*peers[from])),
            Event::OpenBallot { peer } => (peer, None),
        };
        let mut successors = self.successors.lock().ok()?;
        let next = successors.entry((peers[place].id(), sender.map(Peer::id)));
        let next = next.or_insert_with(|| peers[place].after(sender)).clone()?;
        Some([&peers[..place], &[next], &peers[place + 1..]].concat())
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("all adopt the same checkpoint", |_, peers| {
                adopted(peers).all(|checkpoint| Some(checkpoint) == adopted(peers).next())
            }),
            Property::<Self>::always("exactly the lost peers are removed", |mesh, peers| {
                adopted(peers).all(|it| it.owners.iter().map(|owner| owner.name).eq(mesh.running()))
            }),
            Property::<Self>::always("no peer refuses a state", |_, peers| {
                peers.iter().all(|peer| !peer.has_refused)
            }),
            Property::<Self>::sometimes("the first peer inherits", |_, peers| is_heir_for_all(peers, 0)),
            Property::<Self>::sometimes("the second peer inherits", |_, peers| is_heir_for_all(peers, 1)),
        ]
    }
}

fn adopted(peers: &[Arc<Peer>]) -> impl Iterator<Item = &Checkpoint> {
    peers.iter().filter_map(|peer| peer.adopted.as_ref())
}

fn is_heir_for_all(peers: &[Arc<Peer>], place: usize) -> bool {
    adopted(peers).count() == peers.len()
        && adopted(peers).flat_map(|it| &it.removed).all(|(_, heir)| *heir == peers[place].name)
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}

#[test]
fn two_requests_have_one_heir_in_every_order_of_events() {
    // The lost peers are a voter, most voters, a voter that another owner replaces, and no voter.
    for (founders, lost) in [(3, &[0][..]), (4, &[0, 1]), (4, &[1]), (4, &[3]), (5, &[0, 1])] {
        let checker = Mesh { founders, lost, successors: Mutex::default() }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        println!("{lost:?} of {founders} are lost: {} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
fn start_time() -> Instant {
    Instant::now()
}
