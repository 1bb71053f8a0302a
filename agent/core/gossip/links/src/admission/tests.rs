use std::net::Ipv4Addr;
use std::time::Duration;

use super::Validation::{Unvalidated, Validated};
use super::*;

#[test]
fn source_over_its_budget_must_prove_its_address() {
    let (mut admission, now) = (Admission::default(), Instant::now());

    let verdicts: Vec<Verdict> =
        (0..100).map(|_| admission.handle_attempt(host(1), Unvalidated, now)).collect();

    assert_eq!(verdicts.iter().filter(|verdict| **verdict == Verdict::Admit).count(), 64);
    assert_eq!(verdicts[64..], [Verdict::Retry; 36]);
}

#[test]
fn forged_attempts_do_not_use_the_budget_of_a_proven_address() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    for _ in 0..10_000 {
        admission.handle_attempt(host(1), Unvalidated, now);
    }

    assert_eq!(admission.handle_attempt(host(1), Validated, now), Verdict::Admit);
}

#[test]
fn proven_source_over_its_budget_is_ignored() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    for _ in 0..64 {
        assert_eq!(admission.handle_attempt(host(1), Validated, now), Verdict::Admit);
    }

    assert_eq!(admission.handle_attempt(host(1), Validated, now), Verdict::Ignore);
    assert_eq!(admission.handle_attempt(host(2), Validated, now), Verdict::Admit);
}

#[test]
fn addresses_of_one_ipv6_network_share_a_budget() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    let host = |network: u16, number| Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, number).into();
    for number in 0..64 {
        assert_eq!(admission.handle_attempt(host(1, number), Validated, now), Verdict::Admit);
    }

    assert_eq!(admission.handle_attempt(host(1, 64), Validated, now), Verdict::Ignore);
    assert_eq!(admission.handle_attempt(host(2, 64), Validated, now), Verdict::Admit);
}

#[test]
fn budget_refills_with_time() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    for _ in 0..64 {
        admission.handle_attempt(host(1), Validated, now);
    }

    let later = now + Duration::from_secs(1);
    let admitted =
        (0..100).filter(|_| admission.handle_attempt(host(1), Validated, later) == Verdict::Admit).count();

    assert_eq!(admitted, 16);
}

#[test]
fn many_pending_handshakes_require_proven_addresses_up_to_a_limit() {
    let (mut admission, now) = (Admission::default(), Instant::now());

    let _first = stall(&mut admission, (100..).map(host).take(RETRY_THRESHOLD), now);
    assert_eq!(admission.handle_attempt(host(1), Unvalidated, now), Verdict::Retry);
    assert_eq!(admission.handle_attempt(host(1), Validated, now), Verdict::Admit);

    let rest = stall(&mut admission, (1000..2000).map(host), now);
    assert_eq!(rest.len(), MAX_HANDSHAKES - RETRY_THRESHOLD);
    assert_eq!(admission.handle_attempt(host(1), Validated, now), Verdict::Ignore);

    drop(rest);
    assert_eq!(admission.handle_attempt(host(1), Validated, now), Verdict::Admit);
}

#[test]
fn few_sources_cannot_take_all_handshake_slots() {
    let ipv6 = |network, number| IpAddr::from(Ipv6Addr::new(0x2001, 0xdb8, 0, network, 0, 0, 0, number));
    let ipv4_hosts: Vec<IpAddr> = (0..20).flat_map(|number| [host(number); 64]).collect();
    let ipv6_networks =
        (0..20).flat_map(|network| (0..64).map(move |number| ipv6(network, number))).collect();

    for sources in [ipv4_hosts, ipv6_networks] {
        let (mut admission, now) = (Admission::default(), Instant::now());
        let _stalled = stall(&mut admission, sources, now);

        assert_eq!(admission.handle_attempt(host(100), Validated, now), Verdict::Admit);
    }
}

#[test]
fn peers_behind_one_address_connect_together_while_there_is_room() {
    let (mut admission, now) = (Admission::default(), Instant::now());

    assert_eq!(stall(&mut admission, [host(1); 64], now).len(), 64);
}

#[test]
fn peers_behind_one_address_take_turns_while_slots_are_scarce() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    let _stalled = stall(&mut admission, (100..).map(host).take(FAIR_SHARE_THRESHOLD), now);

    for _ in 0..10 {
        assert_eq!(stall(&mut admission, [host(1); 64], now).len(), FAIR_SHARE);
    }
}

#[test]
fn forged_handshakes_do_not_use_the_share_of_a_proven_address() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    let _forged = [host(1); FAIR_SHARE].map(|source| admission.start_handshake(source, Unvalidated));
    let _stalled = stall(&mut admission, (100..).map(host).take(FAIR_SHARE_THRESHOLD), now);

    assert_eq!(admission.handle_attempt(host(1), Validated, now), Verdict::Admit);
}

#[test]
fn number_of_stored_sources_is_limited() {
    let (mut admission, now) = (Admission::default(), Instant::now());
    for number in 0..10_000 {
        assert_eq!(admission.handle_attempt(host(number), Validated, now), Verdict::Admit);
    }
    assert_eq!(admission.sources.len(), MAX_SOURCES);

    let later = now + Duration::from_secs(60);
    admission.handle_attempt(host(20_000), Validated, later);
    assert_eq!(admission.sources.len(), 1);
}

/// Makes one attempt from each proven address. Returns the admitted handshakes, which last until they are dropped.
fn stall(
    admission: &mut Admission,
    sources: impl IntoIterator<Item = IpAddr>,
    now: Instant,
) -> Vec<HandshakeGuard> {
    let mut admitted = Vec::new();
    for source in sources {
        if admission.handle_attempt(source, Validated, now) == Verdict::Admit {
            admitted.push(admission.start_handshake(source, Validated));
        }
    }
    admitted
}

fn host(number: u32) -> IpAddr {
    Ipv4Addr::from(0x0a00_0000 + number).into()
}
