//! Tests the limits of waiting packets.

use super::*;

fn peer(number: u16) -> PeerName {
    let [high, low] = number.to_be_bytes();
    PeerName::from_bits([2, 0, 0, 0, high, low])
}

fn frame(pod: u8, bytes: &[u8]) -> Frame<'_> {
    Frame { source: IpAddr::from([10, 32, 0, pod]), bytes }
}

/// Releases all frames, and returns their first bytes.
fn release_all(waiting: &mut WaitingPackets, now: Instant) -> Vec<u8> {
    let mut sent = Vec::new();
    let send = |frame: &mut [u8]| {
        sent.push(frame[0]);
        Release::Done
    };
    waiting.release(send, now);
    sent
}

#[test]
fn first_packets_are_kept_in_order_and_reported_once() {
    for (len, kept) in [(100, 64), (60_000, 2)] {
        let (mut waiting, count, now) = (WaitingPackets::default(), Arc::default(), Instant::now());
        let reports = (0..200)
            .filter(|&number| waiting.push(peer(1), &count, &frame(1, &vec![number; len]), now))
            .count();
        assert_eq!((reports, count.no_route.get()), (1, 200 - u64::from(kept)));
        waiting.release(|_| Release::KeepWaiting, now);
        assert_eq!(release_all(&mut waiting, now), (0..kept).collect::<Vec<_>>());
        assert!(!waiting.push(peer(1), &count, &frame(1, &[0]), now));
        assert!(waiting.push(peer(1), &count, &frame(1, &[0]), now + DEMAND_INTERVAL));
    }
}

#[test]
fn packets_to_all_peers_are_limited_but_all_reported() {
    let (mut waiting, count, now) = (WaitingPackets::default(), Arc::default(), Instant::now());
    let reports =
        (0..10_000).filter(|number| waiting.push(peer(number % 5000), &count, &frame(1, &[0]), now)).count();
    assert_eq!((reports, release_all(&mut waiting, now).len()), (5000, 2048));
    assert_eq!((count.no_route.get(), waiting.bytes), (10_000 - 2048, 0));
}

#[test]
fn flooding_source_leaves_half_of_the_space_to_others() {
    for (peers, shares) in [(1, [64, 32, 16]), (1000, [2048, 1024, 512])] {
        let (mut waiting, count, now) = (WaitingPackets::default(), Arc::default(), Instant::now());
        for pod in 0..3 {
            for number in 0..5000 {
                waiting.push(peer(number % peers), &count, &frame(pod, &[pod]), now);
            }
        }
        let sent = release_all(&mut waiting, now);
        assert_eq!([0, 1, 2].map(|pod| sent.iter().filter(|&&first| first == pod).count()), shares);
        assert!(waiting.bytes_by_source.is_empty());
    }
}

#[test]
fn many_sources_do_not_exceed_the_limit() {
    let (mut waiting, count, now) = (WaitingPackets::default(), Arc::default(), Instant::now());
    for number in 0..50_000 {
        waiting.push(peer(number % 997), &count, &frame(number.to_be_bytes()[1], &[0]), now);
    }
    assert!((MAX_TOTAL_BYTES / 10 * 9..=MAX_TOTAL_BYTES).contains(&waiting.bytes), "{}", waiting.bytes);
}

#[test]
fn old_packets_are_dropped_and_counted() {
    let (mut waiting, count, now) = (WaitingPackets::default(), Arc::default(), Instant::now());
    waiting.push(peer(1), &count, &frame(1, &[1]), now);
    waiting.push(peer(1), &count, &frame(1, &[2]), now + DEMAND_INTERVAL);
    assert_eq!(release_all(&mut waiting, now + PACKET_LIFETIME), [2]);
    assert_eq!((count.no_route.get(), waiting.bytes, waiting.peers.len()), (1, 0, 0));
}
