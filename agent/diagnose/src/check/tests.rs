use tokio::sync::{mpsc, watch};
use weave_node::net::NodeSettings;
use weave_proto::AddressRange;
use weave_proto::local::status::{MethodName, MethodStatus, RejectedMethod, RingEntryStatus};
use weave_proto::names::USUAL;
use weave_status::samples::{peer, sample};

use super::*;
use crate::check::loss::LossSample;
use crate::check::outcome::ConnectionError;
use crate::check::ping::Pinger;

/// Returns peers that never answer, and the queries that they receive.
fn silent_peers() -> (AskPeer, mpsc::Receiver<Query>) {
    let (sender, queries) = mpsc::channel(8);
    let ask: AskPeer = Box::new(move |_, query, _| {
        sender.try_send(query).unwrap();
        Box::pin(std::future::pending())
    });
    (ask, queries)
}

#[test]
fn check_of_500_nodes_ends_within_40_seconds_and_tests_each_node_once_at_a_time() {
    let number =
        |number: u16| PeerName::from_bits([2, 0, 0, 0, number.to_be_bytes()[0], number.to_be_bytes()[1]]);
    let peers: BTreeSet<PeerName> = (0..500).map(number).collect();
    for (only, paths) in [(BTreeSet::new(), 500 * 499), (BTreeSet::from([number(7)]), 2 * 499)] {
        let tests: BTreeSet<_> =
            peers.iter().flat_map(|&own| schedule::start_delays(own, &peers, &only)).collect();
        assert_eq!(tests.len(), paths, "no two agents test a peer at the same time");
    }
    assert_eq!(schedule::delay(20), Duration::from_secs(1), "20 tests per second");
    assert!(schedule::longest_check(500) <= Duration::from_secs(40));
}

fn target_by(name: MethodName, silent: &[&str]) -> Target {
    let path = MethodStatus {
        name,
        reason: "no reply for 9 s".to_owned(),
        mtu: Some(1450),
        measuring_mtu: false,
        encrypted: false,
        encryption_required: false,
        encryption_cause: None,
        via: None,
        by: None,
        blocked: Vec::new(),
        obstacle: None,
        round_trip_us: None,
        loss: None,
        rejected: ["fastdp", "sleeve", "quic"]
            .map(|name| RejectedMethod {
                name: name.to_owned(),
                reason: String::new(),
                is_silent: silent.contains(&name),
            })
            .into(),
        session: None,
    };
    Target { peer: peer(2), address: Some(Ipv4Addr::new(10, 32, 0, 2)), path: Some(path) }
}

fn tested(size: u32, mtu: u32, result: Result<(), ConnectionError>) -> Outcome {
    Outcome::Tested {
        pings: Pings::Answered,
        loss: PathLoss::default(),
        size,
        connection: Connection::Tried { mtu: Some(mtu), result },
        ipv6_loss: None,
    }
}

#[test]
fn each_result_has_its_problem() {
    let target = target_by(MethodName::FastDp, &[]);
    let problems = |target: &Target, outcome: &Outcome| -> Vec<PathProblem> {
        outcome::evaluate(&USUAL, target, 1450, outcome).into_iter().map(|finding| finding.problem).collect()
    };
    let refused = Err(ConnectionError::NotConnected("refused".to_owned()));
    let stalled = Err(ConnectionError::NoData("late".to_owned()));
    let not_tried = || Connection::NotTried("too old".to_owned());
    let loss = PathLoss::default();
    let outcome =
        |pings, connection| Outcome::Tested { pings, loss, size: 1450, connection, ipv6_loss: None };

    assert_eq!(problems(&target, &tested(1450, 1450, Ok(()))), []);
    assert_eq!(problems(&target, &Outcome::NoAddress), [PathProblem::NotTested]);
    assert_eq!(problems(&target, &Outcome::Failed("no route".to_owned())), [PathProblem::NotTested]);
    assert_eq!(problems(&target, &outcome(Pings::AllLost, not_tried())), [PathProblem::NoReply]);
    // This node ignores pings.
    let returned = Connection::Tried { mtu: Some(1450), result: Ok(()) };
    assert_eq!(problems(&target, &outcome(Pings::AllLost, returned.clone())), []);
    assert_eq!(problems(&target, &outcome(Pings::LargeLost, returned)), [PathProblem::LargePacketsLost]);
    assert_eq!(
        problems(&target, &outcome(Pings::LargeLost, not_tried())),
        [PathProblem::LargePacketsLost, PathProblem::NotTested]
    );
    assert_eq!(problems(&target, &tested(1450, 1450, refused)), [PathProblem::NodeFirewall]);
    assert_eq!(problems(&target, &tested(1450, 1450, stalled)), [PathProblem::NoData]);
    // The network between the nodes carries less than their devices, unlike that of a node with a smaller
    // device.
    assert_eq!(problems(&target, &tested(1340, 1450, Ok(()))), [PathProblem::SmallPackets]);
    assert_eq!(problems(&target, &tested(1340, 1340, Ok(()))), []);
}

#[test]
fn packet_loss_is_not_taken_for_a_firewall_or_an_mtu() {
    let target = target_by(MethodName::Sleeve, &["fastdp"]);
    let mut outcome = tested(1100, 1450, Err(ConnectionError::NotConnected("no answer".to_owned())));
    outcome.loss_mut().unwrap().small = LossSample { pings: 300, lost: 59 };
    let loss = outcome::finding(&target, PathProblem::PacketLoss, "20 % of the pings are lost (59 of 300)");
    assert_eq!(outcome::evaluate(&USUAL, &target, 1450, &outcome), [loss]);
}

#[test]
fn loss_of_some_large_packets_is_not_taken_for_an_mtu() {
    let target = target_by(MethodName::FastDp, &[]);
    let findings = |small, large| {
        let mut outcome = tested(1300, 1450, Err(ConnectionError::NoData("late".to_owned())));
        *outcome.loss_mut().unwrap() = PathLoss {
            small: LossSample { pings: 300, lost: small },
            large: LossSample { pings: 150, lost: large },
            large_size: 1300,
        };
        outcome::evaluate(&USUAL, &target, 1450, &outcome)
    };
    let loss = |reason| [outcome::finding(&target, PathProblem::PacketLoss, reason)];
    assert_eq!(
        findings(0, 30),
        loss("20 % of the pings of 1300 bytes are lost (30 of 150), and 0 % of the small ones")
    );
    assert_eq!(
        findings(9, 30),
        loss("20 % of the pings of 1300 bytes are lost (30 of 150), and 3 % of the small ones")
    );
    assert_eq!(findings(54, 30), loss("18 % of the pings are lost (54 of 300)"));
}

#[test]
fn silence_points_at_the_network_only_if_probes_are_lost() {
    let connection = Connection::NotTried(String::new());
    let loss = PathLoss::default();
    let silence = Outcome::Tested { pings: Pings::AllLost, loss, size: 1450, connection, ipv6_loss: None };
    let probes_lost =
        |method, silent| outcome::evaluate(&USUAL, &target_by(method, silent), 1450, &silence)[0].probes_lost;
    assert!(probes_lost(MethodName::None, &["fastdp", "sleeve"]));
    assert!(!probes_lost(MethodName::Sleeve, &["fastdp"]));
    assert!(!probes_lost(MethodName::None, &[]));

    let findings = outcome::evaluate(&USUAL, &target_by(MethodName::None, &[]), 1450, &silence);
    assert_eq!(findings[0].reason, "there is no path (no reply for 9 s)");
}

#[test]
fn method_is_slow_only_if_a_better_one_gets_no_reply() {
    let reasons = |target: &Target| -> Vec<String> {
        let outcome = tested(1450, 1450, Ok(()));
        outcome::evaluate(&USUAL, target, 1450, &outcome).into_iter().map(|finding| finding.reason).collect()
    };
    assert_eq!(
        reasons(&target_by(MethodName::Quic, &["fastdp", "sleeve"])),
        ["packets take quic; no reply by fastdp (UDP 6784) and sleeve (UDP 6785)"]
    );
    assert_eq!(
        reasons(&target_by(MethodName::Relay, &["quic"])),
        ["packets take relay; no reply by quic (UDP 6783)"]
    );
    assert_eq!(reasons(&target_by(MethodName::Sleeve, &[])), [""; 0]);
    assert_eq!(reasons(&target_by(MethodName::FastDp, &["sleeve", "quic"])), [""; 0]);
}

/// Returns the status of a node with 10.32.0.0 to 10.39.255.255. Its peer has the rest of 10.32.0.0/12, and
/// this address.
fn status_with_peer_at(overlay: &str) -> Status {
    let mut status = sample();
    status.router.peers[1].overlay = Some(overlay.parse().unwrap());
    let entry = |first: &str, last: &str, owner| RingEntryStatus {
        span: AddressRange::new(first.parse().unwrap(), last.parse().unwrap()).unwrap(),
        owner,
        version: 0,
    };
    status.ipam.as_mut().unwrap().entries =
        vec![entry("10.32.0.0", "10.39.255.255", peer(1)), entry("10.40.0.0", "10.47.255.255", peer(2))];
    status
}

#[test]
fn only_addresses_that_the_peer_owns_are_tested() {
    let address = |overlay: &str| peer_address(&status_with_peer_at(overlay), peer(2));
    assert_eq!(address("10.40.0.1"), Some(Ipv4Addr::new(10, 40, 0, 1)));
    for other in ["127.0.0.1", "192.0.2.1", "10.32.0.1", "10.39.0.1", "10.48.0.1", "::1", "::ffff:10.40.0.1"]
    {
        assert_eq!(address(other), None, "{other}");
    }

    let mut status = status_with_peer_at("127.0.0.1");
    let everything = AddressRange::new([0, 0, 0, 0].into(), [255; 4].into()).unwrap();
    let ipam = status.ipam.as_mut().unwrap();
    ipam.entries[1].span = everything;
    assert_eq!(peer_address(&status, peer(2)), None, "the ring has addresses outside of the range");
    status.router.peers[1].overlay = status.node.address;
    assert_eq!(peer_address(&status, peer(2)), None, "this node has the address");
    status.ipam = None;
    assert_eq!(peer_address(&status, peer(2)), None);
}

#[test]
fn token_is_a_fixed_number_of_hexadecimal_digits() {
    assert!(ProbeToken::parse("0123456789abcdef0123456789abcdef").is_some());
    for other in
        ["", "0123456789abcdef", "0123456789abcdef0123456789abcdef0", "GET / HTTP/1.1\r\nHost: a\r\n\r\n123"]
    {
        assert!(ProbeToken::parse(other).is_none(), "{other}");
    }
}

#[tokio::test]
#[ignore = "needs root: make test"]
async fn tests_keep_their_interval_although_they_belong_to_different_checks() {
    let (_status, receiver) = watch::channel(status_with_peer_at("10.40.0.1").into());
    let (ask, mut questions) = silent_peers();
    let node = NodeNetwork::start(NodeSettings::default()).unwrap();
    let checker = Checker::new(&USUAL, receiver, ask, node);
    let (all, begun) = (BTreeSet::new(), Instant::now());
    for _ in 0..5 {
        tokio::select! {
            report = checker.check([peer(2)].into(), &all) => panic!("{report:?}"),
            question = questions.recv() => assert!(question.is_some()),
        }
    }
    assert!(begun.elapsed() >= schedule::delay(4), "{:?}", begun.elapsed());
}

#[tokio::test]
#[ignore = "needs root: make test"]
async fn second_check_is_refused_while_one_runs() {
    let (_status, receiver) = watch::channel(status_with_peer_at("10.40.0.1").into());
    // Nobody answers the query for a port, so the first check does not end.
    let (ask, _questions) = silent_peers();
    let node = NodeNetwork::start(NodeSettings::default()).unwrap();
    let checker = Checker::new(&USUAL, receiver, ask, node);
    let (peers, all) = (BTreeSet::from([peer(1), peer(2)]), BTreeSet::new());
    tokio::select! {
        biased;
        report = checker.check(peers.clone(), &all) => panic!("{report:?}"),
        second = checker.check(peers, &all) => assert_eq!(second.unwrap_err().code, FailureCode::Refused),
    }
}

#[tokio::test]
async fn test_port_serves_one_connection_of_the_asking_node_with_the_token() {
    let ports = ProbePorts::default();
    let OpenPort { port, token } = ports.open(Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST).unwrap();
    let connect_from = |from: Ipv4Addr, token: ProbeToken| async move {
        connection::test(from, (Ipv4Addr::LOCALHOST, port).into(), &token).await
    };
    let connect = |token| connect_from(Ipv4Addr::LOCALHOST, token);
    assert!(connect_from(Ipv4Addr::new(127, 0, 0, 2), token.clone()).await.is_err());
    assert!(connect(ProbeToken::parse(&"0".repeat(32)).unwrap()).await.is_err());
    connect(token.clone()).await.unwrap();
    assert!(connect(token).await.is_err(), "the port is closed");

    let opened: Vec<_> =
        (0..=listener::MAX_PORTS).map(|_| ports.open(Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST)).collect();
    assert_eq!(opened.iter().filter(|port| port.is_err()).count(), 1);
}

#[test]
#[ignore = "needs root: make test"]
fn readable_packet_is_found_on_outer_devices_only() {
    let host = weave_lab::TempNetns::new();
    host.ip("link add out type veth peer name far");
    host.ip("addr add 192.0.2.1/24 dev out");
    host.ip("link set out up");
    host.ip("link set far up");
    host.wait_for_links();
    host.ip("neigh add 192.0.2.2 lladdr 02:00:00:00:00:02 dev out");
    host.inside(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let packet = TestPacket::random();
            let watch = WireWatch::open(&USUAL, packet).unwrap();
            let local = Pinger::open(Ipv4Addr::LOCALHOST, Ipv4Addr::LOCALHOST).unwrap();
            assert!(local.ping(&packet, 1, 9000).await);
            let other = Pinger::open(Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)).unwrap();
            tokio::select! {
                number = wire::next(Some(&watch)) => assert_eq!(number, 2),
                is_answered = other.ping(&packet, 2, 1499) => panic!("nobody has this address: {is_answered}"),
            }
        });
    });
}
