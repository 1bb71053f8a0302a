//! Tests the allocator in small meshes that deliver every message at once.

mod claims;
mod hostile;
mod returning;
mod stored_removals;

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use weave_proto::Cidr;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::ipam::SpaceNeed;
use weave_proto::peer::{MAX_PEERS, SpaceMessage};
use weave_simnet::Named;

use super::*;
use crate::{Answer, Notary, Rejection, Request, RequestError, RequestId};

const RANGE: &str = "10.32.0.0/20";

#[test]
fn peer_launched_alone_owns_the_whole_range_at_once() {
    let now = start();
    let mut ipam = alone(1, now);

    let address = allocate(&mut ipam, "pod", now).unwrap();

    assert_eq!(address, "10.32.0.1".parse::<IpAddr>().unwrap());
    assert_eq!(ipam.ranges(), BTreeMap::from([(name(1), vec![AddressRange::from(range())])]));
    assert!(ipam.status(now).ready);
}

#[test]
fn allocation_is_persisted_before_the_reply() {
    let now = start();
    let mut ipam = alone(1, now);
    drain(&mut ipam);

    ipam.handle_request(RequestId(1), add("pod"), now);

    let outputs = drain(&mut ipam);
    let persisted = outputs.iter().position(|output| matches!(output, Output::Persist(_))).unwrap();
    let answered = outputs.iter().position(|output| matches!(output, Output::Reply { .. })).unwrap();
    assert!(persisted < answered);
}

#[test]
fn three_founders_get_equal_shares() {
    let now = start();
    let mut mesh = Mesh::founders(3, now);

    mesh.deliver_all(now);

    let sizes: Vec<u128> = mesh.peers[0].ranges().values().map(|spans| spans[0].len()).collect();
    assert_eq!(sizes.iter().sum::<u128>(), range().len());
    assert!(sizes.iter().all(|size| size.abs_diff(range().len() / 3) <= 64), "{sizes:?}");
    let id = mesh.peers[0].universe_id();
    assert!(id.is_some() && mesh.peers.iter().all(|peer| peer.universe_id() == id));
    assert!(mesh.peers.iter().all(|peer| peer.digest() == mesh.peers[0].digest()));
}

/// Returns the first of three founders, which reaches `reachable`.
fn founder_among_outside_machines(outside: &[u8], reachable: &[u8], now: Instant) -> Ipam {
    let mode = Mode::Seed([1, 2, 3].map(name).into());
    let mut ipam = Ipam::new(config(1, mode), Restored::default(), 0, now).unwrap();
    ipam.handle_outside_peers(outside.iter().copied().map(name).collect(), now);
    ipam.handle_peers(reachable.iter().map(|&peer| (name(peer), ReachablePeer { free: 9 })).collect(), now);
    ipam
}

#[test]
fn outside_machine_inherits_only_from_another_that_has_no_choice() {
    let heir = |outside: &[u8], reachable: &[u8]| {
        founder_among_outside_machines(outside, reachable, start()).choose_heir().ok()
    };
    assert_eq!(heir(&[2], &[2, 3]), Some(name(3)));
    assert_eq!(heir(&[3], &[2, 3]), Some(name(2)));
    assert_eq!(heir(&[1, 2], &[2, 4]), Some(name(4)), "a Node that owns nothing");
    assert_eq!(heir(&[2], &[2]), None);
    assert_eq!(heir(&[1, 2], &[2]), Some(name(2)));
}

#[test]
fn offline_outside_machines_do_not_count_as_absent() {
    let absent = |outside: &[u8], reachable: &[u8]| {
        founder_among_outside_machines(outside, reachable, start()).mesh_counts().absent
    };
    assert_eq!(absent(&[2, 3], &[]), 0);
    assert_eq!(absent(&[2], &[]), 1);
    assert_eq!(absent(&[1, 2, 4], &[2]), 1);
}

#[test]
fn peer_with_a_token_joins_only_the_universe_of_the_token() {
    let now = start();
    let (right, wrong) = (alone(1, now), alone(2, now));
    let wanted = right.universe_id().unwrap();
    let mut joiner = Ipam::new(config(3, Mode::Join(wanted)), Restored::default(), 0, now).unwrap();

    let refused = joiner.handle_gossip(name(2), wrong.state(), now).unwrap_err();

    let theirs = wrong.universe_id().unwrap();
    assert_eq!(refused.reason, Rejection::Unwanted { theirs, wanted });
    assert_eq!(joiner.universe_id(), None);
    joiner.handle_gossip(name(1), right.state(), now).unwrap();
    assert_eq!(joiner.universe_id(), Some(wanted));
}

#[test]
fn store_with_signatures_of_another_universe_is_refused() {
    let now = start();
    let mut state = alone(1, now).state();
    let IpamPhase::Founded(founded) = &mut state.phase else { panic!() };
    let other = Notary { me: name(1), universe: UniverseId(1), signer: Arc::new(Named(name(1))) };
    founded.donations.push(other.donate(1, state.range, name(2)));
    let restored = Restored { state: Some(state), ..Restored::default() };

    let refused = Ipam::new(config(1, Mode::Observer), restored, 0, now);

    assert_eq!(refused.err(), Some(RestoreError::Signatures));
}

#[test]
fn gossip_names_its_source_unless_this_peer_changed_something() {
    let now = start();
    let mut mesh = Mesh::founders(3, now);
    let sources = |ipam: &mut Ipam| -> Vec<Option<PeerName>> {
        let received_from = |output| {
            let Output::Gossip { received_from, digest, state } = output else { return None };
            assert_eq!(digest, hash::digest(&state));
            Some(received_from)
        };
        drain(ipam).into_iter().filter_map(received_from).collect()
    };
    mesh.peers.iter_mut().for_each(|peer| drop(drain(peer)));
    let reachable: BTreeMap<PeerName, ReachablePeer> =
        mesh.peers.iter().map(|peer| (peer.name(), ReachablePeer { free: 1 })).collect();
    let [second, third] = [1, 2].map(|at: usize| (mesh.peers[at].name(), mesh.peers[at].state()));
    let first = &mut mesh.peers[0];
    first.handle_peers(reachable, now);
    assert_eq!(sources(first), []);

    first.handle_gossip(second.0, second.1.clone(), now).unwrap();
    assert_eq!(sources(first), [Some(second.0)]);
    first.handle_gossip(second.0, second.1, now).unwrap();
    assert_eq!(sources(first), [], "nothing new");
    // The first peer locks on the three candidates. This changes its own state.
    first.handle_gossip(third.0, third.1, now).unwrap();
    assert_eq!(sources(first), [None]);
}

#[test]
fn node_beyond_the_largest_mesh_asks_nobody_and_says_why() {
    let now = start();
    for (owners, has_room) in [(MAX_PEERS - 1, true), (MAX_PEERS, false)] {
        let founder =
            |number: usize| PeerName::from_bits([2, 1, 0, 0, (number / 256) as u8, (number % 256) as u8]);
        let founders: BTreeSet<_> = (0..owners).map(founder).collect();
        let config =
            Config { range: "10.32.0.0/12".parse().unwrap(), ..config(1, Mode::Seed(founders.clone())) };
        let mut ipam = Ipam::new(config, Restored::default(), 0, now).unwrap();
        ipam.handle_peers(founders.iter().map(|&peer| (peer, ReachablePeer { free: 9 })).collect(), now);
        ipam.handle_request(RequestId(1), add("pod"), now);

        assert_eq!(drain(&mut ipam).iter().any(|output| matches!(output, Output::Directed { .. })), has_room);
        assert_eq!(ipam.status(now).state.contains("the most nodes possible, 5000"), !has_room);
    }
}

#[test]
fn two_of_three_founders_wait_for_the_third() {
    let now = start();
    let mut mesh = Mesh::founders(3, now);
    mesh.peers.pop();
    mesh.deliver_all(now);

    let error = allocate(&mut mesh.peers[0], "pod", now).unwrap_err().to_string();

    assert!(error.contains("2 of 3 are connected"), "{error}");
    assert!(!mesh.peers[0].status(now).ready);
}

#[test]
fn new_peer_gets_a_range_when_it_first_needs_an_address() {
    let now = start();
    let mut mesh = Mesh::founders(1, now);
    mesh.deliver_all(now);
    mesh.peers.push(peer(9, Mode::Consensus { founders: None }, now));

    let request = add("pod");
    mesh.peers[1].handle_request(RequestId(7), request, now);
    mesh.deliver_all(now);

    let Some(Ok(Answer::Allocated { allocation, .. })) = mesh.replies.remove(&RequestId(7)) else {
        panic!("no address: {:?}", mesh.replies);
    };
    assert!(mesh.peers[1].ranges()[&name(9)].iter().any(|span| span.contains(allocation.address)));
    assert_eq!(mesh.peers[0].ranges(), mesh.peers[1].ranges());
}

#[test]
fn repeated_add_gets_the_same_address_with_a_new_generation() {
    let now = start();
    let mut ipam = alone(1, now);
    let Ok(Answer::Allocated { allocation: first, fresh: true }) = reply_to(&mut ipam, add("pod"), now)
    else {
        panic!()
    };

    let Ok(Answer::Allocated { allocation: second, fresh: false }) = reply_to(&mut ipam, add("pod"), now)
    else {
        panic!()
    };

    assert_eq!(first.address, second.address);
    assert!(first.generation < second.generation);
}

#[test]
fn late_delete_does_not_free_a_newer_allocation() {
    let now = start();
    let mut ipam = alone(1, now);
    let Ok(Answer::Allocated { allocation: old, .. }) = reply_to(&mut ipam, add("pod"), now) else {
        panic!()
    };
    reply_to(&mut ipam, Request::Free { key: key("pod"), generation: None }, now).unwrap();
    let Ok(Answer::Allocated { allocation: new, .. }) = reply_to(&mut ipam, add("pod"), now) else {
        panic!()
    };

    let late = Request::Free { key: key("pod"), generation: Some(old.generation) };
    assert_eq!(reply_to(&mut ipam, late, now), Ok(Answer::Freed(Vec::new())));
    let due = Request::Free { key: key("pod"), generation: Some(new.generation) };
    assert_eq!(reply_to(&mut ipam, due, now), Ok(Answer::Freed(vec![new])));
}

#[test]
fn freeing_an_unknown_key_succeeds() {
    let now = start();
    let mut ipam = alone(1, now);

    for request in [
        Request::Free { key: key("pod"), generation: None },
        Request::FreeContainer { container: "pod".to_owned() },
        Request::KeepOnly { valid: BTreeSet::new() },
    ] {
        assert_eq!(reply_to(&mut ipam, request, now), Ok(Answer::Freed(Vec::new())));
    }
    assert_eq!(reply_to(&mut ipam, Request::Lookup { key: key("pod") }, now), Ok(Answer::Found(None)));
}

#[test]
fn keep_only_frees_all_but_valid_and_reserved_keys() {
    let now = start();
    let mut ipam = alone(1, now);
    reply_to(&mut ipam, Request::Allocate { key: AttachmentKey::expose(), port: None }, now).unwrap();
    for container in ["living", "dead"] {
        reply_to(&mut ipam, add(container), now).unwrap();
    }

    let sweep = Request::KeepOnly { valid: BTreeSet::from([key("living")]) };
    let Ok(Answer::Freed(freed)) = reply_to(&mut ipam, sweep, now) else { panic!() };

    assert_eq!(freed.iter().map(|allocation| &allocation.key).collect::<Vec<_>>(), [&key("dead")]);
    assert_eq!(ipam.allocations().len(), 2);
}

#[test]
fn delete_cancels_a_waiting_add() {
    let now = start();
    let mut waiting = peer(1, Mode::Observer, now);
    waiting.handle_request(RequestId(1), add("pod"), now);

    waiting.handle_request(RequestId(2), Request::Free { key: key("pod"), generation: None }, now);

    let replies = replies(&mut waiting);
    assert_eq!(replies[&RequestId(1)], Err(RequestError::Cancelled(key("pod"))));
    assert_eq!(replies[&RequestId(2)], Ok(Answer::Freed(Vec::new())));
}

#[test]
fn cancelled_request_is_not_answered() {
    let now = start();
    let mut waiting = peer(1, Mode::Observer, now);
    waiting.handle_request(RequestId(1), add("pod"), now);

    waiting.handle_cancel(RequestId(1), now);

    waiting.handle_timeout(now + Duration::from_secs(60));
    assert_eq!(replies(&mut waiting), BTreeMap::new());
    assert_eq!(waiting.poll_timeout(), None);
}

#[test]
fn repeated_waiting_request_gets_one_address() {
    let now = start();
    let mut mesh = Mesh::founders(1, now);
    mesh.peers.push(peer(9, Mode::Observer, now));
    for id in [1, 2] {
        mesh.peers[1].handle_request(RequestId(id), add("pod"), now);
    }

    mesh.deliver_all(now);

    let address = |id| {
        let Ok(Answer::Allocated { allocation, fresh }) = &mesh.replies[&RequestId(id)] else { panic!() };
        (allocation.address, *fresh)
    };
    assert_eq!(address(1).0, address(2).0);
    assert!(address(1).1 && !address(2).1);
}

#[test]
fn restart_restores_allocations_from_the_store() {
    let now = start();
    let mut before = alone(1, now);
    let address = allocate(&mut before, "pod", now).unwrap();
    let restored = Restored {
        state: Some(before.state()),
        allocations: before.allocations().cloned().collect(),
        ..Restored::default()
    };

    let mut after = Ipam::new(config(1, Mode::Observer), restored, 7, now).unwrap();

    assert_eq!(after.universe_id(), before.universe_id());
    assert_eq!(allocate(&mut after, "pod", now).unwrap(), address);
    assert_ne!(allocate(&mut after, "other", now).unwrap(), address);
}

#[test]
fn store_of_another_range_is_refused() {
    let now = start();
    let restored = Restored { state: Some(alone(1, now).state()), ..Restored::default() };
    let config = Config { range: "10.48.0.0/16".parse().unwrap(), ..config(1, Mode::Observer) };

    let error = Ipam::new(config, restored, 0, now).unwrap_err().to_string();

    assert!(error.contains("10.32.0.0/20") && error.contains("10.48.0.0/16"), "{error}");
}

#[test]
fn too_small_and_too_large_ranges_are_refused() {
    let now = start();
    for range in ["10.0.0.0/31", "10.0.0.1/32", "fd00::/63", "::/0"] {
        let config = Config { range: range.parse().unwrap(), ..config(1, Mode::Observer) };
        let refused = Ipam::new(config, Restored::default(), 0, now).unwrap_err();
        assert!(matches!(refused, RestoreError::Size(_)), "{range}");
    }
    let nobody = config(1, Mode::Seed(BTreeSet::new()));
    assert_eq!(Ipam::new(nobody, Restored::default(), 0, now).unwrap_err(), RestoreError::NoSeeds);
}

#[test]
fn states_of_another_range_or_universe_are_rejected_on_both_sides() {
    let now = start();
    let (mut one, mut other) = (alone(1, now), alone(2, now));
    let elsewhere = Config { range: "10.64.0.0/20".parse().unwrap(), ..config(3, Mode::Observer) };
    let third = Ipam::new(elsewhere, Restored::default(), 0, now).unwrap();
    let before = one.state();

    let refused = one.handle_gossip(name(2), other.state(), now).unwrap_err();
    assert!(matches!(refused.reason, Rejection::Universe { .. }), "{refused}");
    one.handle_gossip(name(2), other.state(), now).unwrap_err();
    other.handle_gossip(name(1), one.state(), now).unwrap_err();
    let refused = one.handle_gossip(name(3), third.state(), now).unwrap_err();
    assert!(matches!(refused.reason, Rejection::Range { .. }), "{refused}");

    assert_eq!(one.state(), before);
    let lines = one.status(now).refused;
    assert!(
        lines.iter().any(|line| line.contains("02:00:00:00:00:02") && line.contains("(2 times)")),
        "{lines:?}"
    );
    assert!(other.status(now).refused[0].contains("02:00:00:00:00:01"));
}

#[test]
fn space_request_of_another_universe_is_denied() {
    let now = start();
    let mut ipam = alone(1, now);
    drain(&mut ipam);
    let body = SpaceMessage::Request { token: 5, universe: UniverseId(1), want: SpaceNeed::Share };

    ipam.handle_directed(name(2), body, now).unwrap_err();

    let denied = Output::Directed { to: name(2), body: SpaceMessage::Denied { token: 5 } };
    assert_eq!(drain(&mut ipam), [denied]);
}

#[test]
fn repeated_space_request_is_answered_again_without_a_second_donation() {
    let now = start();
    let mut ipam = alone(1, now);
    let universe = ipam.universe_id().unwrap();
    drain(&mut ipam);
    let body = SpaceMessage::Request { token: 5, universe, want: SpaceNeed::Share };

    ipam.handle_directed(name(2), body.clone(), now).unwrap();
    let ranges = ipam.ranges();
    ipam.handle_directed(name(2), body, now).unwrap();

    assert_eq!(ipam.ranges(), ranges);
    let granted =
        |output: &&Output| matches!(output, Output::Directed { body: SpaceMessage::Granted { .. }, .. });
    let outputs = drain(&mut ipam);
    assert_eq!(outputs.iter().filter(granted).count(), 2);
    assert!(matches!(outputs[0], Output::Persist(_)), "a donation is written to the disk before it is sent");
}

#[test]
fn free_hint_is_sent_after_a_large_change() {
    let now = start();
    let mut ipam = alone(1, now);
    let hints =
        |ipam: &mut Ipam| drain(ipam).into_iter().filter(|o| matches!(o, Output::FreeHint(_))).count();
    assert_eq!(hints(&mut ipam), 1);
    (0..100).for_each(|number| ipam.handle_request(RequestId(number), add(&number.to_string()), now));
    assert_eq!(hints(&mut ipam), 0, "a few allocations are not reported");
    (100..1000).for_each(|number| ipam.handle_request(RequestId(number), add(&number.to_string()), now));
    assert_eq!(hints(&mut ipam), 2);
}

#[test]
fn share_has_free_count_only_while_owner_is_reachable() {
    let now = start();
    let mut mesh = Mesh::founders(2, now);
    mesh.deliver_all(now);
    let ipam = &mut mesh.peers[0];

    ipam.handle_peers([(name(2), ReachablePeer { free: 7 })].into(), now);
    let shares = ipam.status(now).shares;
    assert_eq!(shares[0].free, Some(shares[0].addresses - 1), "one address is reserved");
    assert_eq!(shares[1].free, Some(7));

    ipam.handle_peers([].into(), now);
    assert_eq!(ipam.status(now).shares[1].free, None);
}

#[test]
fn status_lists_shares_entries_and_pending_requests() {
    let now = start();
    let mut mesh = Mesh::founders(2, now);
    mesh.deliver_all(now);
    reply_to(&mut mesh.peers[1], add("pod"), now).unwrap();

    let status = mesh.peers[1].status(now);

    assert_eq!(status.state, "ready");
    assert_eq!(status.shares.iter().map(|share| share.peer).collect::<Vec<_>>(), [name(2), name(1)]);
    assert_eq!(status.shares[0].active, Some(1));
    assert_eq!(status.entries.len(), 2);
    assert_eq!(status.allocations[0].container, "pod");
    let mut waiting = peer(9, Mode::Observer, now);
    waiting.handle_request(RequestId(1), add("pod"), now);
    let claim = Request::Claim { key: key("other"), address: "10.32.0.9".parse().unwrap(), port: None };
    waiting.handle_request(RequestId(2), claim, now);
    let pending = waiting.status(now).pending;
    assert!(pending[0].starts_with("address for pod/eth0: waiting for"), "{pending:?}");
    assert!(pending[1].starts_with("claim 10.32.0.9 for other/eth0: waiting for"), "{pending:?}");
}

#[test]
fn requests_are_answered_in_the_order_of_arrival() {
    let now = start();
    let mut waiting = peer(1, Mode::Observer, now);
    waiting.handle_request(RequestId(7), add("b"), now);
    waiting.handle_request(RequestId(3), add("a"), now);

    waiting.handle_gossip(name(1), alone(1, now).state(), now).unwrap();

    let addresses: Vec<_> = waiting.allocations().map(|it| it.address.to_string()).collect();
    assert_eq!(addresses, ["10.32.0.2", "10.32.0.1"]);
}

#[test]
fn claims_and_removals_do_not_count_as_requests_for_any_address() {
    let now = start();
    let mut mesh = Mesh::founders(2, now);
    mesh.deliver_all(now);
    let ipam = &mut mesh.peers[0];
    ipam.handle_peers(BTreeMap::new(), now);

    let claim = Request::Claim { key: key("pod"), address: [10, 32, 15, 1].into(), port: None };
    ipam.handle_request(RequestId(1), claim, now);
    ipam.handle_request(RequestId(2), Request::RemovePeer { peer: name(2) }, now);

    assert_eq!((ipam.pending.len(), ipam.wants_address(), ipam.allocations().len()), (2, false, 0));
}

#[test]
fn requests_time_out() {
    let now = start();
    let mut waiting = peer(1, Mode::Observer, now);
    waiting.handle_request(RequestId(1), add("a"), now);
    waiting.handle_request(RequestId(2), add("b"), now + REQUEST_TIMEOUT / 2);

    for (id, due) in [(1, now + REQUEST_TIMEOUT), (2, now + REQUEST_TIMEOUT + REQUEST_TIMEOUT / 2)] {
        assert_eq!(waiting.poll_timeout().unwrap().0, due);
        waiting.handle_timeout(due);
        assert_eq!(replies(&mut waiting).into_keys().collect::<Vec<_>>(), [RequestId(id)]);
    }
}

impl Ipam {
    fn name(&self) -> PeerName {
        self.config.me
    }
}

/// A mesh in which all peers are neighbours.
struct Mesh {
    peers: Vec<Ipam>,
    replies: BTreeMap<RequestId, Result<Answer, RequestError>>,
}

impl Mesh {
    fn founders(count: u16, now: Instant) -> Self {
        let mode = Mode::Consensus { founders: NonZeroU16::new(count) };
        let peers = (1..=count).map(|index| peer(index.try_into().unwrap(), mode.clone(), now)).collect();
        Self { peers, replies: BTreeMap::new() }
    }

    /// Sends each peer's state to all others, then delivers messages until there are no more.
    fn deliver_all(&mut self, now: Instant) {
        let names: Vec<PeerName> = self.peers.iter().map(Ipam::name).collect();
        let hints: BTreeMap<PeerName, ReachablePeer> =
            names.iter().map(|name| (*name, ReachablePeer { free: 1 })).collect();
        self.peers.iter_mut().for_each(|peer| peer.handle_peers(hints.clone(), now));
        for (index, name) in names.iter().enumerate() {
            let state = Box::new(self.peers[index].state());
            self.deliver(*name, Output::Gossip { state, digest: 0, received_from: None }, now);
        }
        for _ in 0..200 {
            let mut is_idle = true;
            for (index, name) in names.iter().enumerate() {
                for output in drain(&mut self.peers[index]) {
                    is_idle = false;
                    self.deliver(*name, output, now);
                }
            }
            if is_idle {
                return;
            }
        }
        panic!("the peers still send messages after 200 rounds");
    }

    fn deliver(&mut self, from: PeerName, output: Output, now: Instant) {
        match output {
            Output::Gossip { state, .. } => {
                self.peers.iter_mut().filter(|peer| peer.name() != from).for_each(|peer| {
                    peer.handle_gossip(from, (*state).clone(), now).unwrap();
                })
            }
            Output::GossipTo { peer, state, .. } => self.peer(peer).handle_gossip(from, *state, now).unwrap(),
            Output::Directed { to, body } => self.peer(to).handle_directed(from, body, now).unwrap(),
            Output::Reply { request, result } => {
                self.replies.insert(request, result);
            }
            Output::Persist(_)
            | Output::RangesChanged
            | Output::Lost(_)
            | Output::FreeHint(_)
            | Output::Notify(_) => {}
        }
    }

    fn peer(&mut self, name: PeerName) -> &mut Ipam {
        self.peers.iter_mut().find(|peer| peer.name() == name).unwrap()
    }
}

fn alone(index: u8, now: Instant) -> Ipam {
    let mode = Mode::Consensus { founders: None };
    Ipam::new(Config { alone: true, ..config(index, mode) }, Restored::default(), 0, now).unwrap()
}

fn peer(index: u8, mode: Mode, now: Instant) -> Ipam {
    Ipam::new(config(index, mode), Restored::default(), u64::from(index), now).unwrap()
}

fn config(index: u8, mode: Mode) -> Config {
    let signer = Arc::new(Named(name(index)));
    Config { me: name(index), signer, range: range(), mode, alone: false }
}

fn allocate(ipam: &mut Ipam, container: &str, now: Instant) -> Result<IpAddr, RequestError> {
    ipam.handle_request(RequestId(99), add(container), now);
    ipam.handle_timeout(now + Duration::from_secs(60));
    let mine = |output| {
        if let Output::Reply { request: RequestId(99), result } = output { Some(result) } else { None }
    };
    let reply = drain(ipam).into_iter().find_map(mine).expect("a request is answered in time")?;
    let Answer::Allocated { allocation, .. } = reply else { panic!("not the answer to Allocate: {reply:?}") };
    Ok(allocation.address)
}

fn reply_to(ipam: &mut Ipam, request: Request, now: Instant) -> Result<Answer, RequestError> {
    ipam.handle_request(RequestId(99), request, now);
    replies(ipam).remove(&RequestId(99)).expect("answered at once")
}

fn replies(ipam: &mut Ipam) -> BTreeMap<RequestId, Result<Answer, RequestError>> {
    let reply =
        |output| if let Output::Reply { request, result } = output { Some((request, result)) } else { None };
    drain(ipam).into_iter().filter_map(reply).collect()
}

fn add(container: &str) -> Request {
    Request::Allocate { key: key(container), port: None }
}

#[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
fn start() -> Instant {
    Instant::now()
}

fn drain(ipam: &mut Ipam) -> Vec<Output> {
    std::iter::from_fn(|| ipam.poll_output()).collect()
}

fn key(container: &str) -> AttachmentKey {
    AttachmentKey { container: container.to_owned(), interface: "eth0".to_owned() }
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}

fn range() -> Cidr {
    RANGE.parse().unwrap()
}
