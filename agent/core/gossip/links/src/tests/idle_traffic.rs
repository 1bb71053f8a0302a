//! Measures the traffic of idle links.

use super::lab::*;
use super::*;

/// Number of links of one node, as in a mesh of 24.
const LINKS: u64 = 24;

/// Duration of the measurement.
const DURATION: Duration = Duration::from_secs(10);

/// Maximum number of bytes per second and idle link, in UDP payload: probes and acknowledgements. About 90 are normal (docs/adr/0009).
const MAX_BYTES: u64 = 150;

/// Maximum number of datagrams per second and idle link.
const MAX_DATAGRAMS: u64 = 4;

#[tokio::test]
async fn timed_idle_links_stay_within_their_traffic_limit() {
    let mut hub = Peer::start("secret").await;
    let mut others = Vec::new();
    for _ in 0..LINKS {
        let mut other = Peer::start("secret").await;
        connect(&mut hub, &mut other).await;
        others.push(other);
    }
    // A new connection sends more than probes for some seconds.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let (before, cpu_before) = (sent(&hub), cpu_time());
    tokio::time::sleep(DURATION).await;
    let (after, cpu) = (sent(&hub), cpu_time() - cpu_before);
    let seconds = DURATION.as_secs() * LINKS;
    let (bytes, datagrams) = (after.0 - before.0, after.1 - before.1);
    let result = format!(
        "{LINKS} links sent {bytes} bytes in {datagrams} datagrams within {DURATION:?}; both ends used {cpu:?} of CPU time"
    );
    assert!(bytes <= MAX_BYTES * seconds && datagrams <= MAX_DATAGRAMS * seconds, "{result}");
    assert!(after.1 > before.1, "idle links send probes");
    for other in &mut others {
        assert!(other.events.try_recv().is_err(), "all links stay up");
    }
}

#[tokio::test]
async fn timed_only_the_dialer_probes_and_both_ends_notice_a_failure() {
    let mut dialer = Peer::start("secret").await;
    let mut listener = Peer::start("secret").await;
    let relay = Relay::start(listener.addr()).await;
    dialer.net.dial(DialId(1), relay.addr());
    dialer.link_up().await;
    let link = listener.link_up().await.link;
    tokio::time::sleep(2 * DETECTION_TIMEOUT).await;
    let stats = lock(&listener.net.handle.shared.links)[&link].connection().stats();
    // A busy machine delays some probes.
    assert!(stats.frame_tx.max_data + 2 < stats.frame_rx.datagram, "{stats:?}");

    relay.block();
    for reason in both_down(&mut dialer, &mut listener).await {
        assert!(reason.text.contains("silent"), "{reason}");
    }
}

#[tokio::test]
async fn timed_quiet_link_is_silent_until_use_finds_it_dead() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let relay = Relay::start(b.addr()).await;
    a.net.dial(DialId(1), relay.addr());
    let (at_a, at_b) = (a.link_up().await.link, b.link_up().await.link);
    a.net.watch_link(at_a, Watch::Quietly);
    b.net.watch_link(at_b, Watch::Quietly);
    // The search for the path's MTU ends first.
    let mut before = None;
    for _ in 0..5 {
        if before.replace((sent(&a), sent(&b))) == Some((sent(&a), sent(&b))) {
            break;
        }
        tokio::time::sleep(DETECTION_TIMEOUT).await;
    }
    assert_eq!(before, Some((sent(&a), sent(&b))));
    assert!(a.net.has(at_a) && b.net.has(at_b));

    relay.block();
    a.net.watch_link(at_a, Watch::ProbeNow);
    b.net.send(at_b, Message::Digest(digest(1)));
    for reason in both_down(&mut a, &mut b).await {
        assert!(reason.text.contains("silent"), "{reason}");
    }
}

/// Waits until both peers report the end of their link. They must not need the slow probes of a quiet link for that.
async fn both_down(a: &mut Peer, b: &mut Peer) -> [weave_topology::Reason; 2] {
    let began = Instant::now();
    let reasons = [a.link_down().await, b.link_down().await];
    ensure_at_most(2 * DETECTION_TIMEOUT, "detecting the dead link", began.elapsed()).unwrap();
    reasons
}

/// Returns the number of bytes and datagrams that all links of a peer have sent.
fn sent(peer: &Peer) -> (u64, u64) {
    let links = lock(&peer.net.handle.shared.links);
    let stats = links.values().map(|link| link.connection().stats().udp_tx);
    stats.fold((0, 0), |(bytes, datagrams), udp| (bytes + udp.bytes, datagrams + udp.datagrams))
}

/// Returns the CPU time of this thread, on which all peers run.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(stat.split(' ').next().unwrap().parse().unwrap())
}
