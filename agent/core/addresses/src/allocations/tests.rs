use super::*;

#[test]
fn generation_increases_with_each_allocation() {
    let mut allocations = allocations();
    let first = allocations.allocate(key("a"), addr("10.0.0.1"), None).generation;
    let renewed = allocations.renew(&key("a"), None).unwrap().generation;
    allocations.free(|_| true, start());
    let second = allocations.allocate(key("a"), addr("10.0.0.2"), None).generation;

    assert!(first < renewed && renewed < second);
}

#[test]
fn generations_continue_after_a_restart_without_allocations() {
    let mut before = allocations();
    before.allocate(key("a"), addr("10.0.0.1"), None);
    let Some(StoreOp::PutGeneration(stored)) =
        before.take_changes().into_iter().rfind(|op| matches!(op, StoreOp::PutGeneration(_)))
    else {
        panic!("the generation is not stored");
    };

    let mut after = allocations();
    after
        .restore(vec![range().into()], Restored { generation: stored, ..Restored::default() }, start())
        .unwrap();

    assert!(after.allocate(key("b"), addr("10.0.0.1"), None).generation > stored);
}

#[test]
fn repeated_request_keeps_the_address_and_updates_the_port() {
    let mut allocations = allocations();
    allocations.allocate(key("a"), addr("10.0.0.1"), None);

    let renewed = allocations.renew(&key("a"), Some(plan("vethb"))).unwrap();

    assert_eq!(renewed.address, addr("10.0.0.1"));
    assert_eq!(renewed.port.as_ref().map(|port| port.address), Some(addr("10.0.0.1")));
    assert_eq!(allocations.renew(&key("a"), None).unwrap().port, renewed.port, "the port is kept");
    assert_eq!(allocations.renew(&key("b"), None), None);
}

#[test]
fn freed_addresses_are_stored() {
    let mut allocations = allocations();
    allocations.allocate(key("a"), addr("10.0.0.1"), None);
    allocations.take_changes();

    allocations.free(|allocation| allocation.key == key("a"), start());

    assert_eq!(allocations.space.quarantined_count(start()), 1);
    let changes = allocations.take_changes();
    assert!(changes.contains(&StoreOp::DeleteAllocation(key("a"))), "{changes:?}");
    assert!(matches!(changes.last(), Some(StoreOp::PutFreed(freed)) if freed.address == addr("10.0.0.1")));
    allocations.allocate(key("b"), addr("10.0.0.1"), None);
    assert!(allocations.take_changes().contains(&StoreOp::DeleteFreed(addr("10.0.0.1"))));
}

#[test]
fn quarantine_starts_again_after_a_restart() {
    let mut allocations = Allocations::new(range());
    let freed = vec![
        FreedAddress { address: addr("10.0.0.2"), order: 9 },
        FreedAddress { address: addr("10.0.0.1"), order: 5 },
    ];

    allocations
        .restore(vec![AddressRange::from(range())], Restored { freed, ..Restored::default() }, start())
        .unwrap();

    assert_eq!(allocations.space.quarantined_count(start()), 2);
    assert_eq!(allocations.space.oldest_freed(), Some(addr("10.0.0.1")));
    assert_eq!(allocations.allocate(key("a"), addr("10.0.0.3"), None).generation, 10);
}

#[test]
fn store_with_one_address_for_two_containers_is_refused() {
    let allocation =
        |container| Allocation { key: key(container), address: addr("10.0.0.1"), port: None, generation: 1 };
    let own = vec![AddressRange::from(range())];
    let stored = Restored { allocations: vec![allocation("a"), allocation("b")], ..Restored::default() };

    let refused = Allocations::new(range()).restore(own, stored, start());

    assert_eq!(refused, Err(RestoreError::Allocation { address: addr("10.0.0.1"), key: key("b") }));
}

#[test]
fn allocations_of_a_lost_range_are_lost() {
    let mut allocations = allocations();
    let lost = allocations.allocate(key("a"), addr("10.0.0.1"), None);
    let kept = allocations.allocate(key("b"), addr("10.0.0.9"), None);
    let rest = AddressRange::new(addr("10.0.0.8"), addr("10.0.0.15")).unwrap();

    assert_eq!(allocations.set_own(vec![rest], start()), [lost]);

    assert_eq!(allocations.by_key.values().collect::<Vec<_>>(), [&kept]);
    assert_eq!(allocations.space.quarantined_count(start()), 0, "another peer owns the address");
    allocations.check_invariants();
}

#[test]
fn lost_allocation_is_listed_until_the_container_is_deleted_or_gets_an_address() {
    let (mut allocations, now) = (allocations(), start());
    for (container, address) in [("pod", "10.0.0.5"), ("other", "10.0.0.6"), ("weave:expose", "10.0.0.7")] {
        allocations.allocate(key(container), addr(address), None);
    }
    assert_eq!(allocations.set_own(Vec::new(), now).len(), 3);
    let lost = |allocations: &Allocations| {
        allocations.lost.values().map(|lost| lost.key.container.clone()).collect::<Vec<_>>()
    };
    assert_eq!(lost(&allocations), ["other", "pod"]);
    let kept = allocations.lost.values().cloned().collect::<Vec<_>>();
    let changes = allocations.take_changes();
    assert!(kept.iter().all(|lost| changes.contains(&StoreOp::PutLost(lost.clone()))), "{changes:?}");

    let mut after = Allocations::new(range());
    after.restore(Vec::new(), Restored { lost: kept, ..Restored::default() }, now).unwrap();
    after.set_own(vec![range().into()], now);
    assert!(
        after.free(|allocation| allocation.key == key("pod"), now).is_empty(),
        "another peer owns the address"
    );
    after.allocate(key("other"), addr("10.0.0.9"), None);
    assert!(lost(&after).is_empty());
    let changes = after.take_changes();
    for container in ["pod", "other"] {
        assert!(changes.contains(&StoreOp::DeleteLost(key(container))), "{changes:?}");
    }
}

#[test]
fn container_found_without_an_allocation_keeps_an_available_address() {
    let found = |container, address| {
        let port = Some(plan("vethf").at(addr(address)));
        Allocation { key: key(container), address: addr(address), port, generation: 0 }
    };
    let mut allocations = Allocations::new(range());
    let lost = vec![found("a", "10.0.0.1"), found("b", "10.0.0.1"), found("c", "10.0.0.9")];
    allocations.restore(Vec::new(), Restored { lost, ..Restored::default() }, start()).unwrap();
    allocations.set_own(vec![AddressRange::new(addr("10.0.0.0"), addr("10.0.0.7")).unwrap()], start());

    let kept = allocations.by_key.get(&key("a")).unwrap();
    assert_eq!((kept.address, &kept.port), (addr("10.0.0.1"), &found("a", "10.0.0.1").port));
    assert_eq!(allocations.lost.values().map(|lost| &lost.key).collect::<Vec<_>>(), [&key("b"), &key("c")]);
    let changes = allocations.take_changes();
    assert!(changes.contains(&StoreOp::DeleteLost(key("a"))), "{changes:?}");
    allocations.set_own(vec![AddressRange::from(range())], start());
    assert!(allocations.by_key.contains_key(&key("c")) && !allocations.by_key.contains_key(&key("b")));
    allocations.check_invariants();
}

#[test]
fn agents_own_keys_have_a_prefix() {
    assert!(AttachmentKey::expose().is_reserved());
    assert!(!key("weave").is_reserved());
}

fn allocations() -> Allocations {
    let mut allocations = Allocations::new(range());
    allocations.set_own(vec![AddressRange::from(range())], start());
    allocations
}

fn plan(host_interface: &str) -> PortPlan {
    PortPlan {
        host_interface: host_interface.to_owned(),
        mac: [2, 0, 0, 0, 0, 1],
        netns: "/run/netns/a".to_owned(),
        pod: None,
    }
}

fn key(container: &str) -> AttachmentKey {
    AttachmentKey { container: container.to_owned(), interface: "eth0".to_owned() }
}

fn range() -> Cidr {
    "10.0.0.0/28".parse().unwrap()
}

fn addr(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
fn start() -> Instant {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    *START
}
