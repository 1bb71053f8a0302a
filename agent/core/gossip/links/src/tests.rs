//! Tests of links between peers in one process, on the loopback interface.

mod data;
mod idle_traffic;
mod lab;
mod relay;
mod tcp;

use std::net::Ipv4Addr;
use std::time::Instant;

use lab::{MisbehavingPeer, Peer, advertisement, connect, digest, hello_of, secrets};
use quinn::VarInt;
use relay::Relay;
use tokio::time::timeout;
use weave_lab::wait::{deadline, ensure_at_most};
use weave_proto::codec;
use weave_proto::peer::topology::GossipVersion;
use weave_proto::peer::{Advertisement, Digest, Features, SUPPORTED_VERSIONS, VersionStamp, WireVersion};
use weave_proto::{Nickname, PeerKey, PeerName, PeerUid};
use weave_topology::Direction;

use super::*;

/// Time within which both peers must detect a dead link.
const DETECTION_TIMEOUT: Duration = Duration::from_millis(3500);

#[tokio::test]
async fn dial_makes_a_link_that_both_peers_report() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);

    a.net.dial(DialId(7), b.addr());
    let (at_a, at_b) = (a.link_up().await, b.link_up().await);

    assert_eq!(at_a.dial, Some(DialId(7)));
    assert_eq!((at_a.direction, at_b.direction), (Direction::Outbound, Direction::Inbound));
    assert_eq!((at_a.key, at_b.key), (b.identity.key(), a.identity.key()));
    assert_eq!((at_a.hello.name, at_b.hello.name), (b.identity.name(), a.identity.name()));
    assert_eq!((at_a.hello.nonce, at_b.hello.nonce), (at_b.nonce, at_a.nonce), "both peers know both nonces");
    assert_eq!(at_b.addr, a.addr(), "a peer dials from the port it listens on");
    assert_eq!(at_a.addr, b.addr());
}

#[tokio::test]
async fn messages_arrive_in_both_directions() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let (at_a, at_b) = connect(&mut a, &mut b).await;

    a.net.send(at_a, Message::Topology(vec![advertisement(1, 1)]));
    b.net.send(at_b, Message::Digest(digest(5)));

    assert_eq!(b.message().await, Message::Topology(vec![advertisement(1, 1)]));
    assert_eq!(a.message().await, Message::Digest(digest(5)));
}

#[tokio::test]
async fn handshake_fits_through_the_narrowest_path() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let relay = Relay::start(b.addr()).await;

    a.net.dial(DialId(1), relay.addr());

    assert_eq!((a.link_up().await.key, b.link_up().await.key), (b.identity.key(), a.identity.key()));
}

#[tokio::test]
async fn different_secrets_are_reported_by_both_peers() {
    let (mut a, mut b) = (Peer::start("secret one").await, Peer::start("secret two").await);

    a.net.dial(DialId(1), b.addr());
    let (failed, refused) = (a.dial_failed().await, b.refused().await);

    for reason in [failed, refused] {
        assert!(reason.is_other_secret() && reason.text.contains("another mesh secret"), "{reason}");
    }
}

#[tokio::test]
async fn certificate_rejected_by_the_listener_only_is_reported_by_both() {
    // The dialer trusts the listener's certificate, but signs its own with a secret that the listener does not know. In
    // TLS 1.3 the dialer completes the handshake before it receives the listener's alert.
    let (mut a, mut b) = (Peer::start("new\nold").await, Peer::start("old").await);

    a.net.dial(DialId(1), b.addr());
    let (failed, refused) = (a.dial_failed().await, b.refused().await);

    assert!(failed.text.contains("another mesh secret: it does not accept our certificate"), "{failed}");
    assert!(refused.text.contains("another mesh secret: its certificate"), "{refused}");
}

#[tokio::test]
async fn peers_with_one_common_secret_connect() {
    let (mut a, mut b) = (Peer::start("old\nnew").await, Peer::start("new\nold").await);

    connect(&mut a, &mut b).await;
    connect(&mut b, &mut a).await;
}

#[tokio::test]
async fn changed_secrets_apply_without_a_restart() {
    let (mut a, mut b) = (Peer::start("old").await, Peer::start("old").await);
    let (at_a, _) = connect(&mut a, &mut b).await;

    b.net.set_secrets(secrets("old\nnew")).await.unwrap();
    a.net.set_secrets(secrets("old\nnew")).await.unwrap();
    a.net.send(at_a, Message::Digest(digest(1)));
    assert_eq!(b.message().await, Message::Digest(digest(1)), "the link stays up");

    b.net.set_secrets(secrets("new")).await.unwrap();
    let reason = a.link_down().await;
    assert!(reason.text.contains("no longer valid"), "{reason}");
    b.link_down().await;
    a.net.set_secrets(secrets("new\nold")).await.unwrap();
    connect(&mut a, &mut b).await;
}

#[tokio::test]
async fn secret_withdrawn_before_the_hello_makes_no_link() {
    let mut a = Peer::start("old").await;
    let mut slow = MisbehavingPeer::connect(&a, "old").await;

    a.net.set_secrets(secrets("new")).await.unwrap();
    slow.send(&slow.hello()).await;

    assert_eq!(a.refused().await.refusal_code(), Some(RefusalCode::SecretWithdrawn));
    assert_eq!(slow.closed_with().await, u32::from(RefusalCode::SecretWithdrawn));
}

#[tokio::test]
async fn simultaneous_dials_make_two_links_with_different_nonces() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);

    a.net.dial(DialId(1), b.addr());
    b.net.dial(DialId(2), a.addr());
    let at_a = [a.link_up().await, a.link_up().await];
    let at_b = [b.link_up().await, b.link_up().await];

    for mine in &at_a {
        let its = at_b.iter().find(|its| its.nonce == mine.hello.nonce).unwrap();
        assert_eq!(mine.nonce, its.hello.nonce);
        assert_ne!(mine.direction, its.direction);
        assert_ne!(mine.dial.is_some(), its.dial.is_some());
    }
}

#[tokio::test]
async fn timed_both_peers_detect_a_dead_link_in_time() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let relay = Relay::start(b.addr()).await;
    a.net.dial(DialId(1), relay.addr());
    a.link_up().await;
    b.link_up().await;

    let silent_since = Instant::now();
    relay.block();
    let (at_a, at_b) = (a.link_down().await, b.link_down().await);

    ensure_at_most(DETECTION_TIMEOUT, "detecting the dead link", silent_since.elapsed()).unwrap();
    assert!(at_a.text.contains("silent"), "{at_a}");
    assert!(at_b.text.contains("silent"), "{at_b}");
}

#[tokio::test]
async fn idle_link_stays_up() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let (at_a, _) = connect(&mut a, &mut b).await;

    let event = timeout(DETECTION_TIMEOUT * 2, a.events.recv()).await;
    assert!(event.is_err(), "{event:?}");
    a.net.send(at_a, Message::Digest(digest(1)));

    assert_eq!(b.message().await, Message::Digest(digest(1)));
}

#[tokio::test]
async fn dial_without_an_answer_fails_with_a_hint() {
    let mut a = Peer::start("secret").await;
    let silent = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();

    a.net.dial(DialId(1), silent.local_addr().unwrap());
    let failed = a.dial_failed().await;

    assert!(failed.text.contains("no answer"), "{failed}");
}

#[tokio::test]
async fn dialling_ipv6_from_an_ipv4_socket_fails_with_a_hint() {
    let mut a = Peer::start("secret").await;

    a.net.dial(DialId(1), "[::1]:6783".parse().unwrap());
    let failed = a.dial_failed().await;

    assert!(failed.text.contains("uses IPv4 only"), "{failed}");
}

#[tokio::test]
async fn dual_stack_socket_reports_ipv4_addresses_as_ipv4() {
    let mut a = Peer::listening("secret", "[::]:0".parse().unwrap()).await;
    let mut b = Peer::start("secret").await;
    let port = a.addr().port();

    a.net.dial(DialId(1), b.addr());
    let (at_a, at_b) = (a.link_up().await, b.link_up().await);
    assert_eq!(at_a.addr, b.addr());
    assert_eq!(at_b.addr, SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port));
    b.net.dial(DialId(2), SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port));

    assert_eq!(a.link_up().await.addr, b.addr());
}

#[tokio::test]
async fn missing_common_version_is_reported_by_both_peers() {
    let mut a = Peer::start("secret").await;
    let mut b = Peer::start("secret").await;
    b.hello.send_modify(|hello| (hello.lowest, hello.highest) = (WireVersion(2), WireVersion(3)));

    a.net.dial(DialId(1), b.addr());
    let (failed, refused) = (a.dial_failed().await, b.refused().await);

    for reason in [failed, refused] {
        assert!(reason.text.contains("no common wire version"), "{reason}");
        assert!(reason.text.contains("speaks 1 to 1") && reason.text.contains("speaks 2 to 3"), "{reason}");
    }
}

#[tokio::test]
async fn newer_peer_uses_the_older_common_version() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    b.hello.send_modify(|hello| hello.highest = WireVersion(2));

    let (at_a, at_b) = connect(&mut a, &mut b).await;
    a.net.send(at_a, Message::Digest(digest(1)));
    b.net.send(at_b, Message::Digest(digest(2)));

    assert_eq!(b.message().await, Message::Digest(digest(1)));
    assert_eq!(a.message().await, Message::Digest(digest(2)));
}

#[tokio::test]
async fn refusal_arrives_with_its_text_and_code() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let (at_a, _) = connect(&mut a, &mut b).await;

    let refusal = Refusal { code: RefusalCode::Universe, text: "two universes".to_owned() };
    a.net.close(at_a, refusal);
    let (here, there) = (a.link_down().await, b.link_down().await);

    assert_eq!(here.refusal_code(), None);
    assert_eq!(here.text, "closed by this agent: two universes");
    assert_eq!(there.refusal_code(), Some(RefusalCode::Universe));
    assert_eq!(there.text, "the other side refused: two universes");
}

#[tokio::test]
async fn name_that_does_not_match_the_key_is_refused() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    b.hello.send_modify(|hello| hello.name = PeerName::from_bits([2, 0, 0, 0, 0, 1]));

    a.net.dial(DialId(1), b.addr());
    let failed = a.dial_failed().await;
    // b accepts a's hello, so b reports a link until it receives a's refusal.
    b.link_up().await;
    let closed = b.link_down().await;

    assert!(failed.text.contains("02:00:00:00:00:01 with the key of"), "{failed}");
    assert_eq!(closed.refusal_code(), Some(RefusalCode::Malformed));
}

#[tokio::test]
async fn malformed_frame_closes_the_link() {
    let mut a = Peer::start("secret").await;
    let mut other = MisbehavingPeer::connect(&a, "secret").await;
    other.send(&other.hello()).await;
    a.link_up().await;

    other.stream.write_all(&[0xff; 64]).await.unwrap();
    let reason = a.link_down().await;

    assert!(reason.text.contains("cannot be read"), "{reason}");
    assert_eq!(other.closed_with().await, u32::from(RefusalCode::Malformed));
}

#[tokio::test]
async fn message_before_hello_and_second_hello_are_refused() {
    let mut a = Peer::start("secret").await;

    let mut early = MisbehavingPeer::connect(&a, "secret").await;
    early.send(&Message::AdvertisementRequest(Vec::new())).await;
    assert!(a.refused().await.text.contains("want message before the hello"));
    assert_eq!(early.closed_with().await, u32::from(RefusalCode::Malformed));

    let mut repeating = MisbehavingPeer::connect(&a, "secret").await;
    repeating.send(&repeating.hello()).await;
    a.link_up().await;
    repeating.send(&repeating.hello()).await;
    assert!(a.link_down().await.text.contains("a second hello"));
}

#[tokio::test]
async fn frame_of_an_unknown_kind_is_skipped() {
    let mut a = Peer::start("secret").await;
    let mut newer = MisbehavingPeer::connect(&a, "secret").await;
    newer.send(&newer.hello()).await;
    a.link_up().await;

    newer.stream.write_all(&[0, 0, 0, 3, 0x7f, 0xff, 1, 2, 3]).await.unwrap();
    newer.send(&Message::Digest(digest(9))).await;

    assert_eq!(a.message().await, Message::Digest(digest(9)));
}

#[tokio::test]
async fn connection_without_a_hello_is_closed() {
    let mut a = Peer::start("secret").await;
    let silent = MisbehavingPeer::connect(&a, "secret").await;

    let reason = a.refused().await;

    assert!(reason.text.contains("sent no hello"), "{reason}");
    assert!(silent.connection.close_reason().is_some() || silent.closed_with().await == 0);
}

#[tokio::test]
async fn random_datagrams_do_not_disturb_a_link() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let (at_a, _) = connect(&mut a, &mut b).await;
    let sender = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();

    let mut random: u64 = 42;
    for round in 0..2000_usize {
        let len = [0, 1, 8, 21, 64, 1200, 1400][round % 7];
        let bytes: Vec<u8> = (0..len)
            .map(|index| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let header = if index == 0 { [0xc0, 0x40, 0xff][round % 3] } else { 0 };
                (random >> 33).to_le_bytes()[0] | header
            })
            .collect();
        sender.send_to(&bytes, b.addr()).unwrap();
    }
    a.net.send(at_a, Message::Digest(digest(1)));

    assert_eq!(b.message().await, Message::Digest(digest(1)));
}

#[tokio::test]
async fn slow_reader_blocks_no_other_link_and_receives_the_newest_advertisements() {
    let mut slow = Peer::start("secret").await;
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    a.net.dial(DialId(1), slow.addr());
    let to_slow = a.link_up().await.link;
    let (to_b, _) = connect(&mut a, &mut b).await;

    // This is more than all buffers and windows can hold while the slow peer handles no events.
    let last = 3000;
    for version in 1..=last {
        a.net.send(to_slow, Message::Topology((0..20).map(|peer| advertisement(peer, version)).collect()));
        if version % 100 == 0 {
            // Let the link's task send.
            tokio::task::yield_now().await;
        }
    }
    a.net.send(to_b, Message::Digest(digest(1)));
    assert_eq!(b.message().await, Message::Digest(digest(1)), "other links still work");

    slow.link_up().await;
    let mut newest = 0;
    while newest < last {
        let Message::Topology(advertisements) = slow.message().await else {
            panic!("only topology was sent")
        };
        newest = advertisements.iter().map(|advertisement| advertisement.version.0).max().unwrap();
    }
}

#[tokio::test]
async fn shutdown_sends_goodbye_to_peers() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    connect(&mut a, &mut b).await;

    a.net.shutdown().await;
    let reason = b.link_down().await;

    assert_eq!(reason.refusal_code(), Some(RefusalCode::Goodbye));
    assert!(reason.text.contains("stopping"), "{reason}");
}

#[tokio::test]
async fn timed_shutdown_does_not_wait_for_pending_dials() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    connect(&mut a, &mut b).await;
    let silent = tokio::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    a.net.dial(DialId(7), silent.local_addr().unwrap());
    silent.recv(&mut [0; 1500]).await.unwrap();

    let began = Instant::now();
    a.net.shutdown().await;

    assert!(began.elapsed() < SHUTDOWN_TIMEOUT, "{:?}", began.elapsed());
    assert_eq!(b.link_down().await.refusal_code(), Some(RefusalCode::Goodbye));
}

#[tokio::test]
async fn restarted_peer_resets_old_links_before_the_timeout() {
    let mut a = Peer::start("secret").await;
    let b = Peer::start("secret").await;
    let (identity, addr) = (b.identity.clone(), b.addr());
    a.net.dial(DialId(1), addr);
    a.link_up().await;

    // The relay drops the closing packets that b sends when it is dropped, as if b had been killed.
    let relay = Relay::start(addr).await;
    a.net.dial(DialId(2), relay.addr());
    let through_relay = a.link_up().await;
    relay.block();
    drop(b);
    let restarted = Peer::restart(identity, "secret", addr).await;
    relay.unblock();
    let reason = a.link_down_of(through_relay.link).await;

    assert!(reason.text.contains("restarted"), "{reason}");
    drop(restarted);
}

#[tokio::test]
async fn peer_that_dials_itself_reports_two_links() {
    let mut a = Peer::start("secret").await;

    a.net.dial(DialId(1), a.addr());
    let (one, other) = (a.link_up().await, a.link_up().await);

    assert_eq!((one.key, other.key), (a.identity.key(), a.identity.key()));
    assert_ne!(one.direction, other.direction);
}

#[tokio::test]
async fn hundred_simultaneous_dials_succeed_after_address_validation() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);

    (0..100).for_each(|number| a.net.dial(DialId(number), b.addr()));
    let (at_a, at_b) = (a.link_ups(100).await, b.link_ups(100).await);

    assert_eq!((at_a, at_b), (100, 100));
}

#[tokio::test]
async fn changed_secret_file_is_applied() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");
    std::fs::write(&path, "old\n").unwrap();
    let (mut a, mut b) = (Peer::start("old").await, Peer::start("new").await);
    let _watch = a.net.watch_secrets(path.clone(), Secrets::from_file(&path).unwrap(), Default::default());

    b.net.dial(DialId(1), a.addr());
    assert!(b.dial_failed().await.text.contains("another mesh secret"));
    a.refused().await;
    // An empty file must not change the secrets in use.
    std::fs::write(&path, "").unwrap();
    std::fs::write(&path, "new\nold\n").unwrap();

    let end = Instant::now() + deadline();
    loop {
        b.net.dial(DialId(2), a.addr());
        let event = b.event().await;
        if matches!(event, PeerEvent::LinkUp(_)) {
            break;
        }
        assert!(Instant::now() < end, "{event:?}");
        a.event().await;
    }
}

#[tokio::test]
async fn port_in_use_is_an_error_with_a_hint() {
    let a = Peer::start("secret").await;
    let identity = Identity::generate(PeerUid(1)).unwrap();
    let (_hello, hello) = watch::channel(hello_of(&identity));
    let (events, _receiver) = mpsc::channel(1);

    let settings = Settings { listen: a.addr(), data: None };
    let error = PeerNet::bind(settings, identity, secrets("secret"), hello, events).await.err().unwrap();

    assert!(error.to_string().contains("is another agent running"), "{error}");
}

#[tokio::test]
async fn first_packet_that_cannot_be_decrypted_is_not_reported() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    // About one in four passes the check of the header's reserved bits.
    for number in 0..32 {
        // The header of an Initial packet: version 1, a connection ID of 8 bytes, no source ID, no token, and 1,200 bytes.
        let header = [&[0xc0, 0, 0, 0, 1, 8][..], &[number; 8], &[0, 0, 0x44, 0xb0]].concat();
        socket.send_to(&[header, vec![number; 1200]].concat(), b.addr()).unwrap();
    }
    connect(&mut a, &mut b).await;
    assert!(b.events.try_recv().is_err());
}
