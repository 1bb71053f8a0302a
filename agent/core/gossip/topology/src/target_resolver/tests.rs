use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;
use crate::testing::{addr, now};

#[test]
fn address_needs_no_lookup() {
    let mut resolver = TargetResolver::new(6783);
    resolver.add("192.0.2.1".parse().unwrap(), now());
    assert_eq!(resolver.next_timeout(), None);
    assert_eq!(resolver.addresses().collect::<Vec<_>>(), [addr(1)]);
}

#[test]
fn name_is_resolved_at_once_and_again() {
    let (mut resolver, mut rng, start, target) = resolver_with_one_name();
    assert_eq!(resolver.on_timeout(&mut rng, start), [Output::Resolve(target.clone())]);
    assert!(resolver.on_timeout(&mut rng, start).is_empty(), "one lookup at a time");
    assert_eq!(resolver.on_resolved(&target, Ok(vec![addr(1), addr(1)]), &mut rng, start), None);
    assert_eq!(resolver.addresses().collect::<Vec<_>>(), [addr(1)]);
    let next = resolver.next_timeout().unwrap();
    assert!(next > start + REFRESH_INTERVAL / 2);
    assert_eq!(resolver.on_timeout(&mut rng, next), [Output::Resolve(target.clone())]);
    resolver.on_resolved(&target, Ok(vec![addr(2)]), &mut rng, next);
    assert_eq!(resolver.addresses().collect::<Vec<_>>(), [addr(2)], "the node has moved");
}

#[test]
fn failed_lookup_keeps_the_addresses_and_is_reported_once() {
    let (mut resolver, mut rng, start, target) = resolver_with_one_name();
    resolver.on_resolved(&target, Ok(vec![addr(1)]), &mut rng, start);
    let failed = |resolver: &mut TargetResolver, rng: &mut StdRng| {
        resolver.on_resolved(&target, Err(LookupError::Resolver("no such host".to_owned())), rng, start)
    };
    assert!(failed(&mut resolver, &mut rng).is_some());
    assert!(failed(&mut resolver, &mut rng).is_none());
    assert_eq!(resolver.addresses().count(), 1);
    assert!(resolver.next_timeout().unwrap() > start);
    assert_eq!(resolver.errors().count(), 1);
    resolver.on_resolved(&target, Ok(Vec::new()), &mut rng, start);
    assert_eq!(resolver.addresses().count(), 1, "no address is a failure too");
}

#[test]
fn lookup_without_result_times_out_and_is_repeated() {
    let (mut resolver, mut rng, start, target) = resolver_with_one_name();
    resolver.on_timeout(&mut rng, start);
    assert_eq!(resolver.next_timeout(), Some(start + LOOKUP_TIMEOUT));
    let notices = resolver.on_timeout(&mut rng, start + LOOKUP_TIMEOUT);
    assert!(matches!(notices[..], [Output::Notify(Notice::Unresolved { .. })]));
    let next = resolver.next_timeout().unwrap();
    assert_eq!(resolver.on_timeout(&mut rng, next), [Output::Resolve(target)]);
}

#[test]
fn result_for_a_removed_target_is_ignored() {
    let (mut resolver, mut rng, start, target) = resolver_with_one_name();
    resolver.retain(|_| false);
    assert_eq!(resolver.on_resolved(&target, Ok(vec![addr(1)]), &mut rng, start), None);
    assert_eq!(resolver.addresses().count(), 0);
}

fn resolver_with_one_name() -> (TargetResolver, StdRng, Instant, Target) {
    let (start, target) = (now(), "node".parse::<Target>().unwrap());
    let mut resolver = TargetResolver::new(6783);
    resolver.add(target.clone(), start);
    (resolver, StdRng::seed_from_u64(1), start, target)
}
