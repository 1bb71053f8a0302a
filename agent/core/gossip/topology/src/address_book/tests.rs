use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;
use crate::ReasonKind;
use crate::testing::{addr, name, now};

#[test]
fn delay_after_a_failure_depends_on_the_reason() {
    let start = now();
    for (refused, min_ms, max_ms) in [
        (None, 300, 700),
        (Some(RefusalCode::Goodbye), 300, 700),
        (Some(RefusalCode::Range), 22_000, 38_000),
        (Some(RefusalCode::Version), 22_000, 38_000),
        (Some(RefusalCode::Universe), 22_000, 38_000),
        (Some(RefusalCode::FounderCount), 22_000, 38_000),
        (Some(RefusalCode::NameCollision), 22_000, 38_000),
        (Some(RefusalCode::Removed), 22_000, 38_000),
        (Some(RefusalCode::NotMember), 22_000, 38_000),
        (Some(RefusalCode::Limit), 300_000, 300_000),
    ] {
        let mut addresses = addresses(DialPriority::Optional);
        addresses.on_failure(addr(1), reason(refused), &mut rng(), start);
        let delay = addresses.entry(addr(1)).unwrap().due().unwrap() - start;
        let range = Duration::from_millis(min_ms)..=Duration::from_millis(max_ms);
        assert!(range.contains(&delay), "{refused:?}: {delay:?}");
    }
}

#[test]
fn required_peer_that_is_full_is_dialled_sooner() {
    let mut addresses = addresses(DialPriority::Required);
    let start = now();
    addresses.on_failure(addr(1), reason(Some(RefusalCode::Limit)), &mut rng(), start);
    let entry = addresses.entry(addr(1)).unwrap();
    assert!(entry.is_peer_full());
    assert!(entry.due().unwrap() < start + FULL_PEER_BACKOFF / 2);
}

#[test]
fn own_address_is_dialled_again_only_after_a_reset() {
    let mut addresses = addresses(DialPriority::Required);
    let start = now();
    addresses.on_failure(addr(1), reason(Some(RefusalCode::SelfConnection)), &mut rng(), start);
    assert_eq!(addresses.entry(addr(1)).unwrap().due(), None);
    addresses.reset_backoff(addr(1), start);
    assert_eq!(addresses.entry(addr(1)).unwrap().due(), Some(start));
}

#[test]
fn attempt_without_result_times_out_and_a_late_result_is_ignored() {
    let mut addresses = addresses(DialPriority::Required);
    let start = now();
    let dial = addresses.dial(addr(1), start).unwrap();
    assert_eq!(addresses.entry(addr(1)).unwrap().due(), None, "one attempt at a time");
    assert!(addresses.overdue(start).is_empty());
    assert_eq!(addresses.overdue(start + DIAL_TIMEOUT), [dial]);
    assert_eq!(addresses.take_dial(dial), Some(addr(1)));
    assert!(addresses.is_new_error(addr(1), &reason(None)));
    addresses.on_failure(addr(1), reason(None), &mut rng(), start + DIAL_TIMEOUT);
    assert_eq!(addresses.take_dial(dial), None);
    assert!(!addresses.is_new_error(addr(1), &reason(None)), "the reason is the same");
    addresses.on_failure(addr(1), reason(None), &mut rng(), start + DIAL_TIMEOUT);
    assert_eq!(addresses.next_overdue(), None);
}

#[test]
fn address_without_intent_is_dropped_after_its_attempt() {
    let mut addresses = addresses(DialPriority::Required);
    let start = now();
    let dial = addresses.dial(addr(1), start).unwrap();
    addresses.set_intents(&BTreeMap::new(), start);
    assert_eq!(addresses.entries().count(), 1);
    addresses.take_dial(dial);
    addresses.on_failure(addr(1), reason(None), &mut rng(), start);
    addresses.set_intents(&BTreeMap::new(), start);
    assert_eq!(addresses.entries().count(), 0);
}

#[test]
fn address_keeps_the_peer_that_it_led_to() {
    let mut addresses = addresses(DialPriority::Required);
    addresses.on_link(addr(1), name(7), now());
    assert_eq!(addresses.entry(addr(1)).unwrap().peer, Some(name(7)));
}

fn addresses(priority: DialPriority) -> AddressBook {
    let mut addresses = AddressBook::default();
    let intent = DialIntent { source: AddressSource::Target, ..DialIntent::new(priority, None) };
    addresses.set_intents(&BTreeMap::from([(addr(1), intent)]), now());
    addresses
}

fn reason(refused: Option<RefusalCode>) -> Reason {
    Reason::new(refused.map_or(ReasonKind::Other, ReasonKind::Refused), "refused")
}

fn rng() -> StdRng {
    StdRng::seed_from_u64(7)
}
