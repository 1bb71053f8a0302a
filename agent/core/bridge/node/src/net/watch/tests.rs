use std::net::IpAddr;

use netlink_packet_core::NLM_F_REPLACE;
use weave_kernel::names::{Mac, ROUTE_PROTOCOL, VXLAN};
use weave_kernel::netlink::Header;
use weave_kernel::uapi::*;
use weave_nftables::kind;

use super::firewall::is_foreign_change;
use super::routes::{is_about_neighbour, neighbour_key};
use super::*;
use crate::net::observe::Scope;
use crate::net::step::Step;

impl WatchFilter {
    fn matches(&self, header: Header, payload: &[u8]) -> bool {
        self.scope(header, payload).is_some()
    }
}

fn header(kind: u16) -> Header {
    Header { kind, flags: 0, sequence: 0, sender: 0 }
}

fn filter() -> WatchFilter {
    WatchFilter {
        devices: [7, 8].into(),
        tunnels: [8].into(),
        pod_addresses: [IpAddr::from([10, 32, 0, 2])].into(),
        mesh_range: "10.32.0.0/12".parse().ok(),
        ..WatchFilter::default()
    }
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = u16::try_from(4 + value.len()).unwrap().to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn device_event(index: u32, name: &str) -> Vec<u8> {
    let mut payload = vec![0; 16];
    payload[4..8].copy_from_slice(&index.to_ne_bytes());
    payload.extend(attribute(IFLA_IFNAME, &[name.as_bytes(), &[0]].concat()));
    payload
}

fn neighbour_event(family: u8, index: u32, address: [u8; 4]) -> Vec<u8> {
    let mut payload = vec![0; 12];
    payload[0] = family;
    payload[4..8].copy_from_slice(&index.to_ne_bytes());
    payload.extend(attribute(NDA_DST, &address));
    payload
}

#[test]
fn devices_match_by_index_or_name() {
    let filter = filter();
    assert!(filter.matches(header(RTM_DELLINK), &device_event(7, "renamed")));
    assert!(filter.matches(header(RTM_NEWLINK), &device_event(9, "weave")));
    assert!(filter.matches(header(RTM_NEWLINK), &device_event(9, "vethwepl1")));
    assert!(!filter.matches(header(RTM_NEWLINK), &device_event(9, "eth0")));
}

#[test]
fn pods_are_local_but_tunnel_devices_are_not() {
    let scope = |kind, payload: Vec<u8>| filter().scope(header(kind), &payload);
    assert_eq!(scope(RTM_DELLINK, device_event(7, "vethwepl1")), Some(Scope::Local));
    assert_eq!(scope(RTM_DELNEIGH, neighbour_event(2, 7, [10, 32, 0, 2])), Some(Scope::Local));
    assert_eq!(scope(RTM_NEWLINK, device_event(8, VXLAN)), Some(Scope::Complete));
    assert_eq!(scope(RTM_DELNEIGH, neighbour_event(2, 8, [10, 33, 0, 1])), Some(Scope::Complete));
    assert_eq!(scope(RTM_DELNEIGH, neighbour_event(2, 8, [224, 0, 0, 251])), None);
}

#[test]
fn executed_step_explains_only_its_own_entry() {
    let keys = neighbour_key(&Step::DeleteTunnel { device: VXLAN, mac: Mac([2; 6]) }).into_iter().collect();
    let entry = |mac: [u8; 6]| [neighbour_event(AF_BRIDGE, 8, [1; 4]), attribute(NDA_LLADDR, &mac)].concat();
    assert!(is_about_neighbour(&keys, header(RTM_DELNEIGH), &entry([2; 6])));
    assert!(!is_about_neighbour(&keys, header(RTM_DELNEIGH), &entry([4; 6])));
}

#[test]
fn other_neighbours_do_not_match() {
    let filter = filter();
    assert!(filter.matches(header(RTM_DELNEIGH), &neighbour_event(2, 7, [10, 32, 0, 2])));
    assert!(!filter.matches(header(RTM_NEWNEIGH), &neighbour_event(2, 7, [10, 32, 9, 9])));
    assert!(!filter.matches(header(RTM_NEWNEIGH), &neighbour_event(2, 3, [10, 32, 0, 2])));
    assert!(filter.matches(header(RTM_DELNEIGH), &neighbour_event(AF_BRIDGE, 7, [1, 2, 3, 4])));
}

#[test]
fn a_route_of_the_agent_or_one_that_replaces_another_matches() {
    let filter = filter();
    let mut route = vec![0; 12];
    assert!(!filter.matches(header(RTM_NEWROUTE), &route));
    assert!(filter.matches(Header { flags: NLM_F_REPLACE, ..header(RTM_NEWROUTE) }, &route));
    route[5] = ROUTE_PROTOCOL;
    assert!(filter.matches(header(RTM_DELROUTE), &route));
}

#[test]
fn settings_match_for_the_agents_devices_and_for_all_devices() {
    let filter = filter();
    let event = |index: u32| [vec![2, 0, 0, 0], attribute(NETCONFA_IFINDEX, &index.to_ne_bytes())].concat();
    assert!(filter.matches(header(RTM_NEWNETCONF), &event(7)));
    assert!(filter.matches(header(RTM_NEWNETCONF), &event(NETCONFA_IFINDEX_ALL)));
    assert!(!filter.matches(header(RTM_NEWNETCONF), &event(3)));
}

#[test]
fn an_incomplete_notification_does_not_match() {
    for kind in [RTM_NEWLINK, RTM_NEWADDR, RTM_NEWROUTE, RTM_NEWNEIGH, RTM_NEWNETCONF, 999] {
        assert!(!filter().matches(header(kind), &[]));
    }
}

#[test]
fn only_foreign_changes_of_the_agents_tables_match() {
    let own_port = 77;
    let about = |table: &str, message: u16, sender: u32| {
        let mut payload = vec![1, 0, 0, 0];
        payload.extend(attribute(1, &[table.as_bytes(), &[0]].concat()));
        is_foreign_change("weave", own_port, Header { sender, ..header(kind::SUBSYSTEM | message) }, &payload)
    };
    // A deleted table, a new rule, a deleted element.
    for kind in [2, 6, 14] {
        assert!(about("weave", kind, 5));
        assert!(!about("weave", kind, own_port));
        assert!(!about("kube-proxy", kind, 5) && !about("weave_probe", kind, 5));
    }
    assert!(!is_foreign_change(
        "weave",
        own_port,
        Header { sender: 5, ..header(kind::SUBSYSTEM | 15) },
        &[0, 0, 0, 0, 8, 0, 1, 0, 0, 0, 0, 9]
    ));
}
