use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use weave_kernel::names::Mac;
use weave_nftables::{Object, Table, TableFamily};
use weave_proto::local::cni::PodPort;
use weave_proto::{AddressRange, Cidr};

use super::desired::pod_elements;
use super::elements::{Element, Set};
use super::render::SkeletonInputs;
use super::ruleset::*;
use super::sources::*;
use crate::spec::KeptClients;

fn range(first: &str, last: &str) -> AddressRange {
    AddressRange::new(first.parse().unwrap(), last.parse().unwrap()).unwrap()
}

fn source(first: [u8; 4], last: [u8; 4]) -> Element {
    Element::Source { mac: Mac([2, 0, 0, 0, 0, 1]), first: first.into(), last: last.into() }
}

fn applied(sources: &[Element]) -> (Ruleset, ObservedRuleset) {
    let inputs = SkeletonInputs {
        dns_server: None,
        has_translations: false,
        names: &weave_proto::names::USUAL,
        mac: Mac([2, 0, 0, 0, 0, 9]),
        mesh_range: "10.32.0.0/12".parse().unwrap(),
        address: None,
        ipv6: None,
        no_masquerade: Vec::new(),
        kept_clients: KeptClients::All,
        source_ports: weave_nftables::SourcePorts::Keep,
        is_gateway: true,
        gateway_clients: Vec::new(),
        filters_own_programs: false,
        control_port: 6783,
        tcp_port: None,
        http_ports: BTreeSet::new(),
        multicast_rate: None,
        old_network: None,
        has_flow_log: false,
        has_routes: false,
    };
    let sets: BTreeMap<Set, BTreeSet<Element>> = [(Set::Sources, sources.iter().cloned().collect())].into();
    let observed = ObservedRuleset {
        objects: inputs.tables().iter().flat_map(Table::objects).collect(),
        sets: sets.iter().map(|(&set, list)| (set, list.iter().map(Element::encode).collect())).collect(),
    };
    (Ruleset { inputs, sets }, observed)
}

#[test]
fn translation_with_new_target_is_replaced_and_then_kept() {
    let translating_to = |host: u8| {
        let (mut ruleset, _) = applied(&[]);
        let element = Element::Translation { from: [10, 32, 0, 9].into(), to: [10, 32, 0, host].into() };
        ruleset.sets.insert(Set::Translations, [element].into());
        ruleset
    };
    let observed = translating_to(2).as_observed();
    let desired = translating_to(3);
    let replacement = element_additions(&desired, &observed).unwrap();
    assert_eq!(replacement.to_string(), "change nftables set elements (add 1, remove 1)");
    assert_eq!(element_removals(&desired, &observed), None);
}

#[test]
fn adjacent_and_overlapping_ranges_are_merged() {
    let merged = merged(vec![
        range("10.34.0.0", "10.34.0.255"),
        range("10.33.0.0", "10.33.255.255"),
        range("10.34.0.7", "10.34.0.7"),
        range("10.40.0.1", "10.40.0.1"),
    ]);
    assert_eq!(merged, [range("10.33.0.0", "10.34.0.255"), range("10.40.0.1", "10.40.0.1")]);
}

#[test]
fn tables_are_replaced_if_an_object_differs() {
    let (desired, good) = applied(&[]);
    assert_eq!(reason_to_replace(&desired, &good), None);
    let bad: [fn(&mut Vec<Object>); 6] = [
        Vec::clear,
        |objects| drop(objects.pop()),
        |objects| objects.retain(|object| object.table_family != TableFamily::Bridge.number()),
        |objects| objects.push(objects[objects.len() - 1].clone()),
        // The last byte is part of the last rule's verdict.
        |objects| *objects.last_mut().unwrap().attributes.last_mut().unwrap() ^= 1,
        |objects| {
            let rules = objects.iter().rposition(|object| object.name() == "pod").unwrap();
            objects.swap(rules - 1, rules);
        },
    ];
    for spoil in bad {
        let mut observed = good.clone();
        spoil(&mut observed.objects);
        let change = replacement_or_additions(&desired, &observed);
        assert!(matches!(change, Some(Change::Replace { .. })), "{change:?}");
        assert_eq!(removals_unless_replaced(&desired, &observed), None);
    }
}

#[test]
fn new_elements_are_added_before_old_ones_are_removed() {
    let (old, kept) = (source([10, 33, 0, 0], [10, 33, 255, 255]), source([10, 40, 0, 0], [10, 40, 0, 3]));
    let (_, observed) = applied(&[old.clone(), kept.clone()]);
    let quarter = source([10, 33, 0, 0], [10, 33, 63, 255]);
    let (desired, _) = applied(&[quarter.clone(), kept]);
    let expected = |add: &[&Element], remove: &[&Element]| {
        let raw = |list: &[&Element]| list.iter().map(|element| (Set::Sources, element.encode())).collect();
        Some(Change::Elements { add: raw(add), remove: raw(remove) })
    };
    assert_eq!(replacement_or_additions(&desired, &observed), expected(&[&quarter], &[]));
    assert_eq!(removals_unless_replaced(&desired, &observed), expected(&[], &[&old]));
}

#[test]
fn elements_cover_each_network_exactly_and_have_a_rule() {
    let network = |prefix| Cidr::new([10, 0, 0, 0].into(), prefix).unwrap();
    for (mesh_range, prefix) in
        (8..=29).flat_map(|mesh_range| (mesh_range..=32).map(move |it| (mesh_range, it)))
    {
        let mut next = 0x0a00_0000;
        for element in source_elements(Mac([2, 0, 0, 0, 0, 1]), network(prefix)) {
            let Element::Source { first, last, .. } = element else { panic!("{element:?}") };
            let mut rules = source_prefixes(network(mesh_range)).map(host_mask);
            assert!(rules.any(|hosts| (last & !hosts, first | hosts) == (first, last)), "{element:?}");
            assert_eq!(first.to_bits(), next);
            next = last.to_bits() + 1;
        }
        assert_eq!(u128::from(next - 0x0a00_0000), network(prefix).len());
    }
}

#[test]
fn a_pod_has_an_element_in_each_set_of_the_guard() {
    let pod = PodPort {
        host_interface: "vethweone".to_owned(),
        mac: [2, 0, 0, 0, 0, 1],
        address: Ipv4Addr::new(10, 33, 0, 2).into(),
        netns: String::new(),
        pod: None,
    };
    let sets: Vec<Set> =
        pod_elements(&pod, Mac([2, 0, 0, 0, 0, 9])).into_iter().map(|element| element.set()).collect();
    assert_eq!(sets, [Set::Frames, Set::Pods, Set::PortMacs, Set::PortAddresses, Set::Ports, Set::OwnQuotes]);
}

#[test]
fn only_blocks_completely_in_a_range_count() {
    let mesh_range: Cidr = "10.32.0.0/12".parse().unwrap();
    assert_eq!(block_netmask(mesh_range), Ipv4Addr::new(255, 255, 240, 0));
    let blocks = |first, last| whole_blocks(mesh_range, range(first, last));
    let block = |third| Ipv4Addr::new(10, 33, third, 0);
    assert_eq!(blocks("10.33.0.0", "10.33.47.255"), [block(0), block(16), block(32)]);
    assert_eq!(blocks("10.33.0.1", "10.33.47.254"), [block(16)]);
    assert_eq!(blocks("10.33.1.0", "10.33.16.0"), Vec::<Ipv4Addr>::new());
    assert_eq!(blocks("10.33.0.1", "10.33.0.1"), Vec::<Ipv4Addr>::new());
    assert_eq!(blocks("10.32.0.0", "10.47.255.255").len(), 256);
}

#[test]
fn blocks_of_a_small_range_are_single_addresses() {
    let mesh_range: Cidr = "10.32.0.0/24".parse().unwrap();
    assert_eq!(block_netmask(mesh_range), Ipv4Addr::new(255, 255, 255, 255));
    assert_eq!(whole_blocks(mesh_range, range("10.32.0.0", "10.32.0.255")).len(), 256);
    assert_eq!(whole_blocks("0.0.0.0/0".parse().unwrap(), range("0.0.0.0", "255.255.255.255")).len(), 256);
}
