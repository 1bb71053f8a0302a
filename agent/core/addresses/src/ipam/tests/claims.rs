//! Tests requests for a certain address.

use weave_proto::addr::{address_at, position};

use super::*;
use crate::donation::DONOR_TIMEOUT;
use crate::ipam::claims::MAX_MOVED_ADDRESSES;

/// An address of the last founder.
const FOREIGN: &str = "10.32.15.1";

#[test]
fn claim_gets_the_requested_address_or_an_error() {
    let now = start();
    let mut mesh = Mesh::founders(2, now);
    mesh.deliver_all(now);
    let ipam = &mut mesh.peers[0];

    let taken = reply_to(ipam, claim("a", "10.32.0.77"), now);
    assert!(matches!(taken, Ok(Answer::Allocated { fresh: true, .. })), "{taken:?}");
    let again = reply_to(ipam, claim("a", "10.32.0.77"), now);
    assert!(matches!(again, Ok(Answer::Allocated { fresh: false, .. })), "{again:?}");
    for (container, address, reason) in [
        ("b", "10.32.0.77", "a/eth0 has it"),
        ("a", "10.32.0.78", "the interface has 10.32.0.77 already"),
        ("b", "10.32.0.0", "are reserved"),
        ("b", "192.0.2.1", "it is not in 10.32.0.0/20"),
    ] {
        let error = reply_to(ipam, claim(container, address), now).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn claimed_address_moves_between_peers_only_while_it_is_free() {
    let now = start();
    let mut mesh = founded(now);

    claim_in(&mut mesh, 0, now).unwrap();
    assert!(mesh.peers.iter().all(|peer| peer.owner_of(FOREIGN.parse().unwrap()) == Some(name(1))));
    let error = claim_in(&mut mesh, 1, now).unwrap_err().to_string();
    assert!(error.contains("its owner 02:00:00:00:00:01 keeps it"), "{error}");

    reply_to(&mut mesh.peers[0], Request::Free { key: key("a"), generation: None }, now).unwrap();
    claim_in(&mut mesh, 1, now).unwrap();
}

#[test]
fn peer_with_an_old_ring_is_sent_to_the_new_owner() {
    let now = start();
    let mut mesh = founded(now);
    let mut late = mesh.peers.remove(1);
    claim_in(&mut mesh, 0, now).unwrap();

    late.handle_request(RequestId(1), claim("b", FOREIGN), now);
    let (former, request) = directed(&mut late).unwrap();
    mesh.peer(former).handle_directed(late.name(), request, now).unwrap();
    late.handle_directed(former, directed(mesh.peer(former)).unwrap().1, now).unwrap();

    assert_eq!((former, directed(&mut late).unwrap().0), (name(3), name(1)));
}

#[test]
fn lost_request_is_repeated_and_unreachable_owner_is_named() {
    let now = start();
    let ipam = &mut founded(now).peers[0];
    ipam.handle_request(RequestId(1), claim("a", FOREIGN), now);
    let lost = directed(ipam).unwrap();
    ipam.handle_timeout(now + DONOR_TIMEOUT / 2);
    assert_eq!(directed(ipam), None);

    let (deadline, _) = ipam.poll_timeout().unwrap();
    ipam.handle_timeout(deadline);
    assert_eq!((deadline, directed(ipam)), (now + DONOR_TIMEOUT, Some(lost)));

    ipam.handle_peers(BTreeMap::new(), deadline);
    ipam.handle_timeout(now + REQUEST_TIMEOUT);
    let error = replies(ipam).remove(&RequestId(1)).unwrap().unwrap_err().to_string();
    assert!(error.contains("02:00:00:00:00:03 owns the address and cannot be reached"), "{error}");
}

#[test]
fn claims_cannot_fill_the_ring() {
    let now = start();
    let mut mesh = founded(now);
    let giver = &mesh.peers[1];
    let (notary, first) = (&giver.founded().unwrap().notary, giver.own_ranges()[0].first());
    let mut state = giver.state();
    let IpamPhase::Founded(universe) = &mut state.phase else { panic!() };
    let addresses = (position(first)..).take(MAX_MOVED_ADDRESSES).map(|at| address_at(at, first));
    universe.donations.extend(addresses.map(|address| notary.donate(1, Cidr::host(address), name(3))));
    let ipam = &mut mesh.peers[0];
    ipam.handle_gossip(name(2), state, now).unwrap();

    let error = reply_to(ipam, claim("a", FOREIGN), now).unwrap_err().to_string();

    assert!(error.contains("which is the limit"), "{error}");
    reply_to(ipam, claim("a", "10.32.0.77"), now).unwrap();
    ipam.handle_request(RequestId(1), claim("b", &first.to_string()), now);
    assert_eq!(directed(ipam).unwrap().0, name(3), "an address that has moved can move again");

    // A member may ignore the limit.
    let (universe, want) = (ipam.universe_id().unwrap(), SpaceNeed::Address([10, 32, 0, 78].into()));
    ipam.handle_directed(name(2), SpaceMessage::Request { token: 7, universe, want }, now).unwrap();
    assert_eq!(directed(ipam), Some((name(2), SpaceMessage::Denied { token: 7 })));
}

fn founded(now: Instant) -> Mesh {
    let mut mesh = Mesh::founders(3, now);
    mesh.deliver_all(now);
    mesh
}

fn claim(container: &str, address: &str) -> Request {
    Request::Claim { key: key(container), address: address.parse().unwrap(), port: None }
}

/// Claims [`FOREIGN`] on one peer, and delivers all messages.
fn claim_in(mesh: &mut Mesh, index: usize, now: Instant) -> Result<Answer, RequestError> {
    mesh.peers[index].handle_request(RequestId(1), claim("a", FOREIGN), now);
    mesh.deliver_all(now);
    mesh.replies.remove(&RequestId(1)).unwrap()
}

/// Returns the first message to a single peer, with its receiver.
fn directed(ipam: &mut Ipam) -> Option<(PeerName, SpaceMessage)> {
    let message = |output| if let Output::Directed { to, body } = output { Some((to, body)) } else { None };
    drain(ipam).into_iter().find_map(message)
}
