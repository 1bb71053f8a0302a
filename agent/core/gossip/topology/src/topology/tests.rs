mod answers;
mod introductions;
mod reachability;
mod releases;
mod signatures;
mod tcp;
mod vxlan_source;

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use weave_proto::codec::pods_text;
use weave_proto::local::status::ConnectionState;
use weave_proto::peer::{
    Advertisement, AnnouncementNumber, AnnouncementSignature, Features, IpamUnicast, PodAddress,
    PodAnnouncement, SUPPORTED_VERSIONS, Signer as _, UniverseId,
};
use weave_proto::{Nickname, PeerUid};

use super::*;
use crate::ReasonKind;
use crate::gossip;
use crate::sparse::{MAX_UNANSWERED_DIALS, UNANSWERED_PERIOD};
use crate::testing::{Named, addr, advertisement, key, link_up, name, now, signed};
use crate::{Direction, Notice, connector};

/// An event, which may be impossible in practice.
#[derive(Debug, Clone)]
enum Event {
    Up { link: u64, other: u8, inbound: bool, uid: u64 },
    Down { link: u64, code: Option<u32> },
    Advertisements { link: u64, about: u8, uid: u64, version: u64, links: Vec<u8> },
    Digest { link: u64, about: u8, version: u64 },
    Want { link: u64, about: u8 },
    Directed { link: u64, src: u8, dst: u8, hops_left: u8 },
    DialFailed { dial: u64, code: Option<u32> },
    Resolved { works: bool },
    Connect { target: u8, replace: bool },
    Forget { target: u8 },
    Own { free: u64, universe: bool },
    Remove { peer: u8 },
    Later { millis: u64 },
    Timeout,
}

fn event() -> impl Strategy<Value = Event> {
    let (link, peer) = (0_u64..8, 1_u8..7);
    prop_oneof![
        6 => (link.clone(), peer.clone(), any::<bool>(), 0_u64..3)
            .prop_map(|(link, other, inbound, uid)| Event::Up { link, other, inbound, uid }),
        2 => (link.clone(), prop::option::of(0_u32..12)).prop_map(|(link, code)| Event::Down { link, code }),
        6 => (link.clone(), peer.clone(), 0_u64..3, 0_u64..5, prop::collection::vec(1_u8..7, 0..4))
            .prop_map(|(link, about, uid, version, links)| Event::Advertisements { link, about, uid, version, links }),
        2 => (link.clone(), peer.clone(), 0_u64..5)
            .prop_map(|(link, about, version)| Event::Digest { link, about, version }),
        1 => (link.clone(), peer.clone()).prop_map(|(link, about)| Event::Want { link, about }),
        2 => (link, peer.clone(), peer.clone(), 0_u8..4)
            .prop_map(|(link, src, dst, hops_left)| Event::Directed { link, src, dst, hops_left }),
        3 => (0_u64..20, prop::option::of(0_u32..12)).prop_map(|(dial, code)| Event::DialFailed { dial, code }),
        1 => any::<bool>().prop_map(|works| Event::Resolved { works }),
        1 => (peer.clone(), any::<bool>()).prop_map(|(target, replace)| Event::Connect { target, replace }),
        1 => peer.clone().prop_map(|target| Event::Forget { target }),
        1 => (0_u64..3, any::<bool>()).prop_map(|(free, universe)| Event::Own { free, universe }),
        1 => peer.prop_map(|peer| Event::Remove { peer }),
        3 => (0_u64..60_000).prop_map(|millis| Event::Later { millis }),
        5 => Just(Event::Timeout),
    ]
}

proptest! {
    /// After each timeout that is handled, the next one is later. No address is dialled more often than its backoff allows.
    #[test]
    fn no_state_leads_to_a_busy_loop(events in prop::collection::vec(event(), 1..80), seed in any::<u64>()) {
        let start = now();
        let mut now = start;
        let mut config = config();
        config.conn_limit = std::num::NonZeroUsize::new(2);
        config.targets = vec![target(2), "node".parse().unwrap()];
        let mut topology = Topology::new(config, seed, now);
        for event in events {
            apply(&mut topology, event, &mut now);
            while topology.poll_output().is_some() {}
            let mut wakes = 0;
            while let Some((_, reason)) = topology.poll_timeout().filter(|&(at, _)| at <= now) {
                topology.handle_timeout(now);
                wakes += 1;
                prop_assert!(wakes <= 2, "busy loop: {reason}");
            }
            while topology.poll_output().is_some() {}
        }
        let mut dials = BTreeMap::new();
        let end = now + Duration::from_secs(600);
        let mut wakes = 0;
        while let Some((at, _)) = topology.poll_timeout().filter(|&(at, _)| at < end) {
            now = now.max(at);
            topology.handle_timeout(now);
            wakes += 1;
            while let Some(output) = topology.poll_output() {
                if let Output::Dial { dial, addr } = output {
                    *dials.entry(addr).or_insert(0) += 1;
                    topology.handle_dial_failed(dial, Reason::from("no answer"), now);
                }
            }
        }
        prop_assert!(wakes < 2_000, "{wakes} timeouts in ten minutes");
        prop_assert!(dials.values().all(|&count| count <= 40), "{dials:?}");
    }
}

#[test]
fn new_topology_publishes_its_hello_and_dials_its_targets() {
    let mut topology = Topology::new(Config { targets: vec![target(2)], ..config() }, 1, now());
    assert!(matches!(topology.poll_output(), Some(Output::Hello(hello)) if hello.name == name(1)));
    assert!(matches!(topology.poll_output(), Some(Output::Dial { addr: to, .. }) if to == addr(2)));
    assert_eq!(topology.poll_output(), None);
}

#[test]
fn neighbour_has_its_address_if_another_peer_has_sent_its_advertisement() {
    let mut now = now();
    let mut topology = Topology::new(config(), 1, now);
    let advertisement =
        |link, about| Event::Advertisements { link, about, uid: 1, version: 1, links: Vec::new() };
    let up = |link, other| Event::Up { link, other, inbound: false, uid: 1 };
    let events = [up(1, 2), advertisement(1, 2), advertisement(1, 3), up(2, 3), advertisement(2, 3)];
    for event in events.into_iter().chain([Event::Later { millis: 1000 }, Event::Timeout]) {
        apply(&mut topology, event, &mut now);
    }
    assert_eq!(topology.known_peer(name(3)).unwrap().underlay, Some(addr(3)));
}

#[test]
fn many_targets_are_dialled_a_few_at_a_time_in_random_order() {
    let dialled = |topology: &mut Topology| -> Vec<(DialId, SocketAddr)> {
        let dial = |output| {
            if let Output::Dial { dial, addr } = output { Some((dial, addr)) } else { None }
        };
        std::iter::from_fn(|| topology.poll_output()).filter_map(dial).collect()
    };
    let targets: Vec<Target> = (2..22).map(target).collect();
    let (start, mut orders) = (now(), BTreeSet::new());
    for seed in 0..8 {
        let mut topology = Topology::new(Config { targets: targets.clone(), ..config() }, seed, start);
        let first = dialled(&mut topology);
        assert_eq!(first.len(), MAX_UNANSWERED_DIALS);
        orders.insert(first.iter().map(|(_, addr)| *addr).collect::<Vec<_>>());
        // The end of an attempt makes room for the next one.
        topology.handle_dial_failed(first[0].0, Reason::from("no"), start);
        assert_eq!(dialled(&mut topology).len(), 1);
        let (mut count, mut at) = (MAX_UNANSWERED_DIALS + 1, start);
        while count < targets.len() {
            at += UNANSWERED_PERIOD;
            assert!(topology.poll_timeout().is_some_and(|(due, _)| due <= at));
            topology.handle_timeout(at);
            count += dialled(&mut topology).len();
        }
        assert!(at <= start + UNANSWERED_PERIOD * 5, "it took {:?}", at - start);
    }
    assert!(orders.len() > 4, "{orders:?}");
}

#[test]
fn peer_that_dials_while_it_is_dialled_is_shown_once() {
    let start = now();
    let mut topology = Topology::new(Config { targets: vec![target(2)], ..config() }, 1, start);
    drain(&mut topology);
    let states = |topology: &Topology| -> Vec<_> {
        topology.connections(start).into_iter().map(|connection| connection.state).collect()
    };
    assert_eq!(states(&topology), [ConnectionState::Connecting]);
    topology.handle_link_up(link_up(1, Direction::Inbound, 2, 3, 4), start);
    topology.handle_message(LinkId(1), Message::Topology(vec![advertisement(2, 1, 1, &[])]), start).unwrap();
    drain(&mut topology);
    assert_eq!(states(&topology).len(), 1, "{:?}", topology.connections(start));
    assert_ne!(states(&topology), [ConnectionState::Connecting]);
}

#[test]
fn new_link_gets_advertisement_and_digest_and_counts_after_the_first_message() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    drain(&mut topology);
    topology.handle_link_up(link_up(1, Direction::Inbound, 2, 3, 4), start);
    let outputs = drain(&mut topology);
    assert!(
        outputs.iter().any(|output| matches!(output, Output::Send { message: Message::Topology(_), .. }))
    );
    assert!(outputs.iter().any(|output| matches!(output, Output::Send { message: Message::Digest(_), .. })));
    assert!(!outputs.contains(&Output::LinksChanged) && topology.link_to(name(2)).is_none());
    let first = Message::Topology(vec![advertisement(2, 1, 1, &[])]);
    topology.handle_message(LinkId(1), first, start).unwrap();
    let outputs = drain(&mut topology);
    assert!(
        outputs.contains(&Output::LinksChanged) && outputs.contains(&Output::PeersChanged([name(2)].into()))
    );
    assert_eq!(topology.link_to(name(2)), Some((LinkId(1), addr(2))));
    assert!(topology.is_reachable(name(2)));
    assert_eq!(topology.own_advertisement().links.len(), 1);
}

#[test]
fn link_that_the_other_end_refuses_is_never_published() {
    let start = now();
    let mut topology = Topology::new(Config { targets: vec![target(2)], ..config() }, 1, start);
    let before = topology.own_advertisement().clone();
    drain(&mut topology);
    topology
        .handle_link_up(LinkUp { dial: Some(DialId(1)), ..link_up(1, Direction::Outbound, 2, 3, 4) }, start);
    let reason = Reason::new(ReasonKind::Refused(RefusalCode::Limit), "the limit is reached");
    topology.handle_link_down(LinkId(1), reason, start);
    let outputs = drain(&mut topology);
    assert!(!outputs.contains(&Output::LinksChanged), "{outputs:?}");
    assert_eq!(topology.own_advertisement(), &before);
    let connections = topology.connections(start);
    assert!(
        connections[0].info.contains("limit") && connections[0].retry_in_seconds.is_some(),
        "{connections:?}"
    );
}

#[test]
fn status_marks_the_dial_to_a_revoked_peer() {
    let start = now();
    let mut topology = Topology::new(Config { targets: vec![target(2)], ..config() }, 1, start);
    drain(&mut topology);
    let up = LinkUp { dial: Some(DialId(1)), ..link_up(1, Direction::Outbound, 2, 3, 4) };
    topology.note_refused_link(&up, Reason::new(ReasonKind::Revoked(RefusalCode::NotMember), "gone"), start);
    let connections = topology.connections(start);
    assert!(connections[0].outbound && connections[0].revoked, "{connections:?}");
}

#[test]
fn link_is_withdrawn_if_the_restarted_peer_refuses_its_replacement() {
    let mut now = now();
    let mut topology = Topology::new(config(), 1, now);
    let mut advertised_after = |events: [Event; 2]| {
        for event in events.into_iter().chain([Event::Later { millis: 1000 }, Event::Timeout]) {
            apply(&mut topology, event, &mut now);
        }
        topology.own.advertisement().links.len()
    };
    let up = |link, uid| Event::Up { link, other: 2, inbound: false, uid };
    assert_eq!(advertised_after([up(1, 1), Event::Want { link: 1, about: 1 }]), 1);
    assert_eq!(advertised_after([up(2, 2), Event::Down { link: 2, code: None }]), 0);
}

#[test]
fn notice_about_a_full_target_names_the_time_of_the_next_dial() {
    let start = now();
    let mut topology = Topology::new(Config { targets: vec![target(2)], ..config() }, 1, start);
    topology
        .handle_link_up(LinkUp { dial: Some(DialId(1)), ..link_up(1, Direction::Outbound, 2, 3, 4) }, start);
    drain(&mut topology);
    let reason = Reason::new(ReasonKind::Refused(RefusalCode::Limit), "the limit is reached");
    topology.handle_link_down(LinkId(1), reason, start);
    let retry = drain(&mut topology).into_iter().find_map(|output| {
        if let Output::Notify(Notice::DialFailed { retry, .. }) = output { retry } else { None }
    });
    let dials = |topology: &mut Topology, after: Duration| {
        topology.handle_timeout(start + after);
        drain(topology).iter().any(|output| matches!(output, Output::Dial { .. }))
    };
    let retry = retry.expect("the mesh needs the link");
    assert!(!dials(&mut topology, retry - Duration::from_millis(1)));
    assert!(dials(&mut topology, retry));
}

#[test]
fn changed_targets_are_persisted() {
    let start = now();
    let mut topology = Topology::new(Config { targets: vec![target(2)], ..config() }, 1, start);
    drain(&mut topology);
    topology.add_targets(vec![target(3)], start);
    assert!(drain(&mut topology).contains(&Output::PersistTargets(vec![target(2), target(3)])));
    topology.replace_targets(vec![target(4)], start);
    assert!(drain(&mut topology).contains(&Output::PersistTargets(vec![target(4)])));
    topology.remove_targets(&[target(4)], start);
    assert!(drain(&mut topology).contains(&Output::PersistTargets(Vec::new())));
    assert!(topology.targets().is_empty());
}

#[test]
fn connect_resets_the_backoff() {
    let start = now();
    let mut topology = Topology::new(Config { targets: vec![target(2)], ..config() }, 1, start);
    drain(&mut topology);
    topology.handle_dial_failed(DialId(1), Reason::from("no answer"), start);
    assert!(!drain(&mut topology).iter().any(|output| matches!(output, Output::Dial { .. })));
    topology.add_targets(vec![target(2)], start);
    assert!(drain(&mut topology).iter().any(|output| matches!(output, Output::Dial { .. })));
}

#[test]
fn target_of_the_operator_is_dialled_whatever_the_sample_is() {
    let many = (0..2000).map(|it| format!("198.18.{}.{}", it / 250, it % 250 + 1).parse().unwrap()).collect();
    for is_insisted in [false, true] {
        let config = Config {
            features: Features::REQUIRED.with(Features::SPARSE),
            targets: Vec::clone(&many),
            ..config()
        };
        let (mut topology, now) = (Topology::new(config, 1, now()), now());
        topology.exempt_from_sample(&[target(2)][..usize::from(is_insisted)]);
        topology.add_targets(vec![target(2)], now);
        let is_wanted = |(at, _): (SocketAddr, _)| at == addr(2);
        assert_eq!(topology.connector.addresses().entries().any(is_wanted), is_insisted);
    }
}

#[test]
fn peer_with_the_smaller_name_dials_first() {
    for (me, waits) in [(1, false), (9, true)] {
        let start = now();
        let mut topology = Topology::new(Config { name: name(me), key: key(me), ..config() }, 1, start);
        add_link(&mut topology, 2, start);
        drain(&mut topology);
        let third = Message::Topology(vec![advertisement(2, 1, 2, &[me, 5]), advertisement(5, 1, 1, &[2])]);
        topology.handle_message(LinkId(2), third, start).unwrap();
        topology.handle_timeout(start + crate::mesh_snapshot::MIN_INTERVAL);
        let dials = |topology: &mut Topology| {
            drain(topology)
                .iter()
                .filter(|output| matches!(output, Output::Dial { addr: to, .. } if *to == addr(5)))
                .count()
        };
        assert_eq!(dials(&mut topology), usize::from(!waits));
        if waits {
            topology
                .handle_timeout(start + crate::mesh_snapshot::MIN_INTERVAL + connector::SECOND_DIALER_DELAY);
            assert_eq!(dials(&mut topology), 1);
        }
    }
}

#[test]
fn advertisement_with_a_wrong_name_is_refused_and_the_others_are_taken() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    add_link(&mut topology, 2, start);
    let invented = Advertisement { key: key(7), ..advertisement(5, 1, 1, &[2]) };
    let of_us = Advertisement { key: key(7), ..advertisement(1, 9, 9, &[2]) };
    let message = Message::Topology(vec![invented, of_us, advertisement(6, 1, 1, &[2])]);
    let refused = topology.handle_message(LinkId(2), message, start).unwrap_err().to_string();
    assert!(refused.contains("does not follow from its key"), "{refused}");
    assert!(topology.peer(name(5)).is_none() && topology.peer(name(6)).is_some());
    assert_eq!(topology.duplicate_identity(start), None);
}

#[test]
fn changed_peers_are_published_once_per_snapshot() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    add_link(&mut topology, 2, start);
    drain(&mut topology);
    let mut published = 0;
    for version in 1..=1000 {
        let at = start + Duration::from_millis(version);
        let advertisement = signed(Advertisement { free: version, ..advertisement(3, 1, version, &[2]) }, 3);
        topology.handle_message(LinkId(2), Message::Topology(vec![advertisement]), at).unwrap();
        published +=
            drain(&mut topology).iter().filter(|output| matches!(output, Output::PeersChanged(_))).count();
    }
    assert_eq!(published, 20);
}

#[test]
fn digest_is_answered_with_requests_and_newer_advertisements() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    add_link(&mut topology, 2, start);
    topology.set_ipam_digest(7);
    drain(&mut topology);
    let theirs = [advertisement(2, 1, 9, &[]), advertisement(6, 1, 1, &[])];
    let digest = gossip::digest(theirs.iter(), 8);
    topology.handle_message(LinkId(2), Message::Digest(digest), start).unwrap();
    let outputs = drain(&mut topology);
    let wanted = Message::AdvertisementRequest(vec![name(2), name(6)]);
    assert!(outputs.contains(&Output::Send { link: LinkId(2), message: wanted }), "{outputs:?}");
    assert!(outputs.contains(&Output::IpamDiffers { link: LinkId(2) }));
    let own = Message::Topology(vec![topology.own_advertisement().clone()]);
    assert!(outputs.contains(&Output::Send { link: LinkId(2), message: own }), "{outputs:?}");
}

#[test]
fn hello_contains_the_first_split() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    drain(&mut topology);
    let info = LocalInfo { universe: Some(UniverseId(5)), ..LocalInfo::default() };
    topology.set_local_info(info.clone(), start);
    let has_split =
        |output: &Output| matches!(output, Output::Hello(hello) if hello.universe == Some(UniverseId(5)));
    assert!(drain(&mut topology).iter().any(has_split));
    topology.set_local_info(info, start);
    assert!(drain(&mut topology).is_empty(), "nothing has changed");
}

#[test]
fn forwarded_message_loses_a_hop_and_is_dropped_without_one() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    for other in [2, 3] {
        add_link(&mut topology, other, start);
    }
    drain(&mut topology);
    let mut forward = |src: u8, dst: u8, hops_left: u8| {
        let body = weave_proto::peer::SpaceMessage::Denied { token: 0 };
        let directed = IpamUnicast { src: name(src), dst: name(dst), hops_left, body };
        topology.handle_message(LinkId(2), Message::Directed(directed), start).unwrap();
        drain(&mut topology)
    };
    let forwarded = forward(2, 3, 1);
    assert!(
        matches!(&forwarded[..], [Output::Send { link: LinkId(3), message: Message::Directed(d) }] if d.hops_left == 0)
    );
    assert!(forward(2, 3, 0).is_empty());
    assert!(forward(1, 3, 5).is_empty(), "the own message has come back");
    assert!(forward(2, 9, 5).is_empty(), "the destination is unreachable");
    assert!(matches!(&forward(3, 1, 0)[..], [Output::Space(_)]), "this is the destination");
}

#[test]
fn announcement_of_a_linked_peer_is_accepted_only_on_its_link() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    for other in [2, 3] {
        add_link(&mut topology, other, start);
    }
    topology.handle_message(LinkId(2), Message::Topology(vec![advertisement(9, 1, 1, &[2])]), start).unwrap();
    drain(&mut topology);
    for (src, is_accepted) in [(1, false), (2, true), (3, false), (9, true)] {
        let message = Message::PodAddresses(announcement(src, &[1], 1));
        topology.handle_message(LinkId(2), message, start).unwrap();
        let outputs = drain(&mut topology);
        assert_eq!(outputs.len(), usize::from(is_accepted), "peer {src}: {outputs:?}");
    }
}

#[test]
fn announcement_is_divided_among_links_and_ends_without_hops() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    for other in [2, 3, 4] {
        add_link(&mut topology, other, start);
    }
    drain(&mut topology);
    let received = announcement(2, &[1, 3, 4, 3, 9], 1);
    topology.handle_message(LinkId(2), Message::PodAddresses(received.clone()), start).unwrap();
    let forwarded = |other: u8, dst: &[u8]| Output::Send {
        link: LinkId(other.into()),
        message: Message::PodAddresses(PodAnnouncement { hops_left: 0, ..announcement(2, dst, 1) }),
    };
    let own = Output::PodAddresses { src: name(2), pods: received.pods.clone() };
    assert_eq!(drain(&mut topology), [own.clone(), forwarded(3, &[3, 3]), forwarded(4, &[4])]);
    let last = PodAnnouncement { hops_left: 0, ..received };
    topology.handle_message(LinkId(2), Message::PodAddresses(last), start).unwrap();
    assert_eq!(drain(&mut topology), [own]);
}

#[test]
fn flood_of_announcements_is_limited_per_neighbour_and_in_all() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    let neighbours = 2..12;
    for other in neighbours.clone() {
        add_link(&mut topology, other, start);
    }
    drain(&mut topology);
    for second in 0..3 {
        let now = start + Duration::from_secs(second);
        let mut in_all = 0;
        for from in neighbours.clone() {
            let flood = Message::PodAddresses(announcement(from, &[1], 15));
            let send = |_: &usize| topology.handle_message(LinkId(from.into()), flood.clone(), now).is_ok();
            let accepted = (0..1000).filter(send).count();
            assert!(accepted * 16 <= pods::NEIGHBOUR_LIMIT.per_second as usize, "{accepted} messages");
            in_all += accepted;
        }
        assert_eq!(in_all * 16, pods::TOTAL_LIMIT.per_second as usize);
        let outputs = drain(&mut topology);
        let received = outputs.iter().filter(|output| matches!(output, Output::PodAddresses { .. })).count();
        assert_eq!(received, in_all);
    }
}

#[test]
fn peer_with_a_duplicate_link_is_reported_down_once() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    add_link(&mut topology, 2, start);
    topology.handle_link_up(link_up(9, Direction::Inbound, 2, 3, 4), start);
    topology.handle_message(LinkId(9), Message::Topology(Vec::new()), start).unwrap();
    drain(&mut topology);

    topology.remove_peer(name(2), "it was removed", start);
    let outputs = drain(&mut topology);
    let closed = outputs.iter().filter(|output| matches!(output, Output::Close { .. }));
    let reported = outputs.iter().filter(|output| matches!(output, Output::Notify(Notice::LinkDown { .. })));
    assert_eq!((closed.count(), reported.count()), (2, 1));
}

#[test]
fn removed_peer_is_refused_and_forgotten() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    add_link(&mut topology, 2, start);
    drain(&mut topology);
    topology.remove_peer(name(2), "it was removed", start);
    let outputs = drain(&mut topology);
    assert!(outputs.iter().any(
        |output| matches!(output, Output::Close { refusal, .. } if refusal.code == RefusalCode::Removed)
    ));
    assert!(topology.peer(name(2)).is_none());
    assert_eq!(topology.known_peers().count(), 0);
}

#[test]
fn only_the_reply_to_the_probe_refuses_a_contender() {
    let start = now();
    let mut topology = Topology::new(config(), 1, start);
    add_link(&mut topology, 2, start);
    drain(&mut topology);
    let mut up = LinkUp { addr: addr(9), ..link_up(9, Direction::Inbound, 2, 3, 4) };
    up.hello.instance += 1;
    topology.handle_link_up(up, start);
    let probe = Output::Send { link: LinkId(2), message: Message::AdvertisementRequest(vec![name(1)]) };
    assert_eq!(drain(&mut topology), [probe]);
    let is_refusal = |output: &Output| matches!(output, Output::Close { link: LinkId(9), .. });
    for (about, is_reply) in
        [(advertisement(2, 1, 2, &[1]), false), (topology.own_advertisement().clone(), true)]
    {
        topology.handle_message(LinkId(2), Message::Topology(vec![about]), start).unwrap();
        assert_eq!(drain(&mut topology).iter().any(is_refusal), is_reply);
    }
}

fn apply(topology: &mut Topology, event: Event, now: &mut Instant) {
    let refused = |code: Option<u32>| {
        Reason::new(code.map(RefusalCode::from).map_or(ReasonKind::Other, ReasonKind::Refused), "failed")
    };
    match event {
        Event::Up { link, other, inbound, uid } => {
            let direction = if inbound { Direction::Inbound } else { Direction::Outbound };
            let mut up = link_up(link, direction, other, link, link + 1);
            (up.hello.uid, up.hello.instance) = (PeerUid(uid), uid);
            up.addr.set_port(6783 + u16::from(inbound));
            up.dial = (!inbound).then_some(DialId(link));
            if topology.peer_of(LinkId(link)).is_none() {
                topology.handle_link_up(up, *now);
            }
        }
        Event::Down { link, code } => topology.handle_link_down(LinkId(link), refused(code), *now),
        Event::Advertisements { link, about, uid, version, links } => {
            let advertisement: Advertisement = advertisement(about, uid, version, &links);
            let _refused =
                topology.handle_message(LinkId(link), Message::Topology(vec![advertisement]), *now);
        }
        Event::Digest { link, about, version } => {
            let digest = gossip::digest([advertisement(about, 1, version, &[])].iter(), version);
            let _refused = topology.handle_message(LinkId(link), Message::Digest(digest), *now);
        }
        Event::Want { link, about } => {
            let _refused =
                topology.handle_message(LinkId(link), Message::AdvertisementRequest(vec![name(about)]), *now);
        }
        Event::Directed { link, src, dst, hops_left } => {
            let body = weave_proto::peer::SpaceMessage::Denied { token: 0 };
            let directed = IpamUnicast { src: name(src), dst: name(dst), hops_left, body };
            let _refused = topology.handle_message(LinkId(link), Message::Directed(directed), *now);
        }
        Event::DialFailed { dial, code } => topology.handle_dial_failed(DialId(dial), refused(code), *now),
        Event::Resolved { works } => {
            let found =
                if works { Ok(vec![addr(6)]) } else { Err(LookupError::Resolver("no such host".to_owned())) };
            topology.handle_resolved(&"node".parse().unwrap(), found, *now);
        }
        Event::Connect { target: to, replace: true } => topology.replace_targets(vec![target(to)], *now),
        Event::Connect { target: to, replace: false } => topology.add_targets(vec![target(to)], *now),
        Event::Forget { target: to } => topology.remove_targets(&[target(to)], *now),
        Event::Own { free, universe } => {
            let universe = universe.then_some(UniverseId(1));
            topology.set_local_info(LocalInfo { free, universe, ..LocalInfo::default() }, *now);
        }
        Event::Remove { peer } => topology.remove_peer(name(peer), "removed", *now),
        Event::Later { millis } => *now += Duration::from_millis(millis),
        Event::Timeout => {
            *now = topology.poll_timeout().map_or(*now, |(at, _)| at.max(*now));
            topology.handle_timeout(*now);
        }
    }
}

/// Adds a confirmed link with `other`. Its ID is the number of the peer.
fn add_link(topology: &mut Topology, other: u8, now: Instant) {
    let id = u64::from(other);
    topology.handle_link_up(link_up(id, Direction::Inbound, other, 1, 2), now);
    topology
        .handle_message(LinkId(id), Message::Topology(vec![advertisement(other, 1, 1, &[1])]), now)
        .unwrap();
}

fn announcement(src: u8, dst: &[u8], pods: usize) -> PodAnnouncement {
    let (namespace, name_of_pod) = ("shop".to_owned(), "web-0".to_owned());
    let pod = PodAddress { namespace, name: name_of_pod, address: [10, 32, 0, 5].into() };
    let pods = vec![pod; pods];
    let number = AnnouncementNumber { uid: PeerUid(1), count: 1 };
    let signature =
        AnnouncementSignature { number, value: Named(name(src)).sign(&pods_text(&pods, number)).into() };
    PodAnnouncement {
        src: name(src),
        dst: dst.iter().copied().map(name).collect(),
        hops_left: 1,
        pods,
        signature,
    }
}

/// Handles all timeouts until `end`. Returns the outputs with their times. Dials by UDP get no answer.
fn run_until(topology: &mut Topology, now: &mut Instant, end: Instant) -> Vec<(Instant, Output)> {
    let mut outputs = Vec::new();
    loop {
        while let Some(output) = topology.poll_output() {
            if let Output::Dial { dial, .. } = output {
                topology.handle_dial_failed(dial, Reason::from("no answer"), *now);
            }
            outputs.push((*now, output));
        }
        let Some((at, _)) = topology.poll_timeout().filter(|&(at, _)| at <= end) else { break };
        *now = at.max(*now);
        topology.handle_timeout(*now);
    }
    *now = end;
    outputs
}

fn drain(topology: &mut Topology) -> Vec<Output> {
    std::iter::from_fn(|| topology.poll_output()).collect()
}

fn target(number: u8) -> Target {
    addr(number).ip().to_string().parse().unwrap()
}

fn config() -> Config {
    Config {
        name: name(1),
        key: key(1),
        name_of: crate::testing::name_of,
        signer: std::sync::Arc::new(Named(name(1))),
        uid: PeerUid(1),
        nickname: Nickname::lossy("host1"),
        features: Features::REQUIRED,
        wire: SUPPORTED_VERSIONS,
        targets: Vec::new(),
        discovery: true,
        conn_limit: None,
        port: 6783,
        range: None,
        founders: None,
        known: Vec::new(),
    }
}
