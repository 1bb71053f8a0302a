//! The peer 2 has a UDP target and a TCP target.

use weave_proto::local::status::Obstacle;

use super::*;
use crate::ReasonKind;
use crate::tcp_targets::FALLBACK_DELAY;

const MINUTE: Duration = Duration::from_secs(60);

fn with_both_targets(now: Instant) -> Topology {
    Topology::new(Config { targets: vec![target(2), target(2).with_tcp_port(443)], ..config() }, 1, now)
}

fn tcp_dials(outputs: Vec<(Instant, Output)>) -> Vec<(Instant, DialId)> {
    let dial = |(at, output)| if let Output::DialTcp { dial, .. } = output { Some((at, dial)) } else { None };
    outputs.into_iter().filter_map(dial).collect()
}

fn accept(topology: &mut Topology, up: LinkUp, now: Instant) {
    let link = up.link;
    topology.handle_link_up(up, now);
    topology.handle_message(link, Message::Topology(vec![advertisement(2, 1, 1, &[1])]), now).unwrap();
}

#[test]
fn tcp_is_not_dialled_while_udp_works() {
    let mut now = now();
    let mut topology = with_both_targets(now);
    accept(&mut topology, LinkUp { dial: Some(DialId(1)), ..link_up(1, Direction::Outbound, 2, 1, 2) }, now);
    let end = now + MINUTE;
    assert_eq!(tcp_dials(run_until(&mut topology, &mut now, end)), []);
    assert_eq!(topology.connections(now).len(), 1);
}

#[test]
fn link_falls_back_to_tcp_and_returns_to_udp() {
    let (start, mut now) = (now(), now());
    let mut topology = with_both_targets(start);
    let [(at, dial)] = tcp_dials(run_until(&mut topology, &mut now, start + MINUTE))[..] else {
        panic!("one dial")
    };
    assert_eq!(at, start + FALLBACK_DELAY);

    let proxy =
        LinkUp { addr: addr(99), is_tcp: true, dial: Some(dial), ..link_up(1, Direction::Outbound, 2, 1, 2) };
    accept(&mut topology, proxy, now);
    let outputs = run_until(&mut topology, &mut now, start + 2 * MINUTE);
    assert!(
        outputs.iter().any(|(_, output)| matches!(output, Output::Dial { addr: to, .. } if *to == addr(2)))
    );
    assert_eq!(tcp_dials(outputs), []);
    assert_eq!(topology.obstacle(name(2)), Some(Obstacle::Tcp));
    assert_eq!(topology.known_peer(name(2)).unwrap().underlay, None, "the proxy's address is not the peer's");
    assert_eq!(topology.own_advertisement().links[0].udp_addr(), None);
    assert!(topology.connections(now).iter().all(|connection| connection.peer == Some(name(2))));

    // By its dialer alone, this link would lose against the one by TCP.
    accept(&mut topology, link_up(2, Direction::Inbound, 2, 3, 4), now);
    assert_eq!(tcp_dials(run_until(&mut topology, &mut now, start + 3 * MINUTE)), []);
    assert_eq!((topology.link_to(name(2)), topology.peer_of(LinkId(1))), (Some((LinkId(2), addr(2))), None));
    assert!(!topology.own_advertisement().features.has(Features::USES_TCP));
}

#[test]
fn late_failure_of_a_neighbours_attempt_is_not_shown() {
    for (is_tcp, port, other_secret, is_shown) in [
        (false, 6783, false, false),
        (true, 40_000, false, false),
        (false, 40_000, false, true),
        (false, 6783, true, true),
    ] {
        let now = now();
        let mut topology = Topology::new(config(), 1, now);
        topology.handle_link_up(LinkUp { is_tcp, ..link_up(2, Direction::Inbound, 2, 1, 2) }, now);
        topology.handle_message(LinkId(2), Message::Topology(Vec::new()), now).unwrap();
        let kind = if other_secret { ReasonKind::OtherSecret } else { ReasonKind::Other };
        let reason = Reason::new(kind, "too late");
        topology.handle_inbound_refused(SocketAddr::new(addr(2).ip(), port), reason, now);
        assert_eq!(topology.connections(now).iter().any(|it| it.info.contains("too late")), is_shown);
    }
}

#[test]
fn refused_link_by_tcp_is_dialled_again_with_backoff() {
    let (start, mut now) = (now(), now());
    let mut topology = with_both_targets(start);
    let mut dials = 0;
    while now < start + 5 * MINUTE {
        let next = now + Duration::from_millis(100);
        for (_, dial) in tcp_dials(run_until(&mut topology, &mut now, next)) {
            dials += 1;
            let up =
                LinkUp { is_tcp: true, dial: Some(dial), ..link_up(dials, Direction::Outbound, 2, 1, 2) };
            topology.handle_link_up(up, now);
            topology.handle_link_down(LinkId(dials), Reason::from("another range"), now);
        }
    }
    assert!((10..25).contains(&dials), "{dials} dials");
    assert!(topology.connections(now).iter().any(|it| it.tcp && it.info.ends_with("another range")));
}

#[test]
fn restart_of_either_end_is_followed_by_prompt_dials() {
    let start = now();
    let mut now = start;
    let mut topology = with_both_targets(start);
    topology.resume_tcp(now);
    let (at, dial) = tcp_dials(run_until(&mut topology, &mut now, start + FALLBACK_DELAY))[0];
    assert!(at < start + Duration::from_millis(50));
    let up = LinkUp { is_tcp: true, dial: Some(dial), ..link_up(1, Direction::Outbound, 2, 1, 2) };
    accept(&mut topology, up, now);
    let stopped = start + MINUTE;
    run_until(&mut topology, &mut now, stopped);

    topology.handle_link_down(LinkId(1), Reason::from("the agent stops"), now);
    let mut delays = Vec::new();
    while now < stopped + MINUTE {
        let next = now + Duration::from_millis(10);
        for (at, dial) in tcp_dials(run_until(&mut topology, &mut now, next)) {
            delays.push(at - stopped);
            topology.handle_dial_failed(dial, Reason::from("connection refused"), now);
        }
    }
    assert!(delays[3] < Duration::from_millis(500) && delays.len() < 25, "{delays:?}");
}
