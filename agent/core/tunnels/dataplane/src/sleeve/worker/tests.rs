use super::*;

const OUT: Ready = Ready { tun: true, socket: false };
const IN: Ready = Ready { tun: false, socket: true };
const QUICK: Duration = Duration::from_micros(10);

fn is_flood_after(detector: &mut FloodDetector, slept: Duration, ready: Ready) -> bool {
    detector.on_wake(slept, ready);
    detector.is_flood()
}

#[test]
fn one_way_traffic_is_detected_until_a_long_sleep() {
    let mut detector = FloodDetector::default();
    let first = (0..100).position(|_| is_flood_after(&mut detector, QUICK, OUT));
    assert_eq!(first, Some(FLOOD_SLEEPS as usize));
    assert!(is_flood_after(&mut detector, QUICK, OUT));
    assert!(!is_flood_after(&mut detector, SHORT_SLEEP, OUT));
    assert!(!is_flood_after(&mut detector, QUICK, OUT));
}

#[test]
fn answered_traffic_is_never_delayed() {
    let mut detector = FloodDetector::default();
    assert!((0..1000).all(|round| !is_flood_after(
        &mut detector,
        QUICK,
        if round % 8 == 0 { IN } else { OUT }
    )));
}

#[test]
fn packets_in_both_directions_are_not_delayed() {
    let mut detector = FloodDetector::default();
    assert!((0..1000).all(|_| !is_flood_after(&mut detector, QUICK, Ready { tun: true, socket: true })));
}

#[test]
fn empty_device_is_read_once_per_written_packet() {
    assert_eq!(IN.read_limit(5, false), 5);
    assert_eq!(IN.read_limit(0, false), 0);
    assert_eq!(OUT.read_limit(0, false), READS_PER_TURN);
    assert_eq!(Ready::UNKNOWN.read_limit(5, true), READS_PER_TURN);
}

#[test]
fn busy_thread_reads_the_device_in_each_turn() {
    assert_eq!(IN.read_limit(0, true), 1);
    assert_eq!(IN.read_limit(3, true), 3);
}
