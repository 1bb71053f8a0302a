//! The member 2 passes on, changes and invents what the peer 3 says.

use super::*;

/// Returns a topology that reaches the peer 3 through its neighbour 2, and has the version 1 of its advertisement.
fn chain(start: Instant) -> Topology {
    let mut topology = Topology::new(config(), 1, start);
    topology.handle_link_up(link_up(2, Direction::Inbound, 2, 1, 2), start);
    let advertisements = vec![advertisement(2, 1, 2, &[1, 3]), advertisement(3, 1, 1, &[2])];
    topology.handle_message(LinkId(2), Message::Topology(advertisements), start).unwrap();
    topology.handle_timeout(start + Duration::from_secs(1));
    assert!(topology.is_reachable(name(3)));
    drain(&mut topology);
    topology
}

/// Passes on an advertisement of the peer 3. Returns whether it is rejected, and the known version afterwards.
fn pass_on(topology: &mut Topology, advertisement: Advertisement, now: Instant) -> (bool, Option<u64>) {
    let result = topology.handle_message(LinkId(2), Message::Topology(vec![advertisement]), now);
    (result.is_err(), topology.peer(name(3)).map(|peer| peer.advertisement.version.0))
}

#[test]
fn advertisement_counts_only_with_the_signature_of_its_peer() {
    let later = now() + Duration::from_secs(2);
    let mut topology = chain(now());
    let genuine = advertisement(3, 1, 2, &[2]);

    assert_eq!(
        pass_on(&mut topology, Advertisement { signature: None, ..genuine.clone() }, later),
        (false, Some(1))
    );
    assert_eq!(pass_on(&mut topology, signed(advertisement(3, 1, 2, &[]), 2), later), (true, Some(1)));
    assert_eq!(
        pass_on(&mut topology, Advertisement { links: vec![], ..genuine.clone() }, later),
        (true, Some(1))
    );
    assert_eq!(pass_on(&mut topology, genuine, later), (false, Some(2)));
}

#[test]
fn replaced_advertisement_is_ignored_whatever_its_signature() {
    let later = now() + Duration::from_secs(2);
    let mut topology = chain(now());
    assert_eq!(pass_on(&mut topology, advertisement(3, 1, 5, &[2]), later), (false, Some(5)));
    assert_eq!(pass_on(&mut topology, signed(advertisement(3, 1, 4, &[]), 2), later), (false, Some(5)));
    assert_eq!(pass_on(&mut topology, signed(advertisement(3, 1, 5, &[]), 2), later), (true, Some(5)));
}

#[test]
fn next_announcer_is_asked_if_the_first_sends_a_replaced_advertisement() {
    let later = now() + Duration::from_secs(2);
    let mut topology = chain(now());
    topology.handle_link_up(link_up(4, Direction::Inbound, 4, 1, 4), later);
    pass_on(&mut topology, advertisement(3, 1, 5, &[2]), later);
    for link in [2, 4] {
        let news = Message::News(vec![advertisement(3, 1, 6, &[2]).stamp()]);
        topology.handle_message(LinkId(link), news, later).unwrap();
    }
    drain(&mut topology);

    pass_on(&mut topology, advertisement(3, 1, 4, &[2]), later);
    let request = Output::Send { link: LinkId(4), message: Message::AdvertisementRequest(vec![name(3)]) };
    assert!(drain(&mut topology).contains(&request));
}

#[test]
fn announcement_of_a_peer_without_a_link_cannot_be_invented_changed_or_repeated() {
    let later = now() + Duration::from_secs(2);
    let mut topology = chain(now());
    let plain = announcement(3, &[1], 1);
    let signed = |uid, count, signer| {
        let number = AnnouncementNumber { uid: PeerUid(uid), count };
        let signature = Named(name(signer)).sign(&pods_text(&plain.pods, number)).into();
        PodAnnouncement { signature: AnnouncementSignature { number, value: signature }, ..plain.clone() }
    };
    let changed = PodAnnouncement { pods: announcement(3, &[1], 2).pods, ..signed(1, 5, 3) };
    for (what, message, counts) in [
        ("the member's signature", signed(1, 5, 2), false),
        ("other pods", changed, false),
        ("an earlier start", signed(0, 9, 3), false),
        ("the genuine one", signed(1, 5, 3), true),
        ("the same again", signed(1, 5, 3), false),
        ("the next one", signed(1, 6, 3), true),
    ] {
        let _ = topology.handle_message(LinkId(2), Message::PodAddresses(message), later);
        let outputs = drain(&mut topology);
        assert_eq!(outputs.iter().any(|it| matches!(it, Output::PodAddresses { .. })), counts, "{what}");
    }
}
