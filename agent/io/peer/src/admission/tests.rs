use std::net::Ipv4Addr;
use std::time::Duration;

use super::Validation::{Unvalidated, Validated};
use super::*;

#[test]
fn source_over_its_budget_must_prove_its_address() {
    let (mut admission, now) = (Admission::default(), Instant::now());

    let verdicts: Vec<Verdict> =
        (0..100).map(|_| admission.handle_attempt(host(1), Unvalidated, 0, now)).collect();

    assert_eq!(verdicts.iter().filter(|verdict| **verdict == Verdict::Admit).count(), 64);
    assert_eq!(verdicts[64..], [Verdict::Retry; 36]);
}

#[test]
fn forged_attempts_do_not_use_the_budget_of_a_proven_address() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    for _ in 0..10_000 {
        admission.handle_attempt(host(1), Unvalidated, 0, now);
    }

    assert_eq!(admission.handle_attempt(host(1), Validated, 0, now), Verdict::Admit);
}

#[test]
fn proven_source_over_its_budget_is_ignored() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    for _ in 0..64 {
        assert_eq!(admission.handle_attempt(host(1), Validated, 0, now), Verdict::Admit);
    }

    assert_eq!(admission.handle_attempt(host(1), Validated, 0, now), Verdict::Ignore);
    assert_eq!(admission.handle_attempt(host(2), Validated, 0, now), Verdict::Admit);
}

#[test]
fn addresses_of_one_ipv6_network_share_a_budget() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    let host = |network: u16, number| Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, number).into();
    for number in 0..64 {
        assert_eq!(admission.handle_attempt(host(1, number), Validated, 0, now), Verdict::Admit);
    }

    assert_eq!(admission.handle_attempt(host(1, 64), Validated, 0, now), Verdict::Ignore);
    assert_eq!(admission.handle_attempt(host(2, 64), Validated, 0, now), Verdict::Admit);
}

#[test]
fn budget_refills_with_time() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    for _ in 0..64 {
        admission.handle_attempt(host(1), Validated, 0, now);
    }

    let later = now + Duration::from_secs(1);
    let admitted =
        (0..100).filter(|_| admission.handle_attempt(host(1), Validated, 0, later) == Verdict::Admit).count();

    assert_eq!(admitted, 16);
}

#[test]
fn many_pending_handshakes_require_proven_addresses_up_to_a_limit() {
    let (mut admission, now) = (Admission::default(), Instant::now());

    assert_eq!(admission.handle_attempt(host(1), Unvalidated, RETRY_THRESHOLD, now), Verdict::Retry);
    assert_eq!(admission.handle_attempt(host(1), Validated, RETRY_THRESHOLD, now), Verdict::Admit);
    assert_eq!(admission.handle_attempt(host(1), Validated, MAX_HANDSHAKES, now), Verdict::Ignore);
}

#[test]
fn number_of_stored_sources_is_limited() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    for number in 0..10_000 {
        assert_eq!(admission.handle_attempt(host(number), Validated, 0, now), Verdict::Admit);
    }
    assert_eq!(admission.sources.len(), MAX_SOURCES);

    let later = now + Duration::from_secs(60);
    admission.handle_attempt(host(20_000), Validated, 0, later);
    assert_eq!(admission.sources.len(), 1);
}

fn host(number: u32) -> IpAddr {
    Ipv4Addr::from(0x0a00_0000 + number).into()
}
