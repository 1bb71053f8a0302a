use weave_kernel::names::{Mac, VXLAN, VXLAN6};
use weave_nftables::IpFamily;
use weave_proto::local::cni::PodPort;
use weave_proto::names::USUAL;

use super::*;
use crate::net::desired::desired;
use crate::net::lab::{self, cidr, ip, name};
use crate::net::observe::ObservedDevice;
use crate::spec::{NodeSpec, PeerSpec};

fn key(text: &str) -> RouteKey {
    RouteKey::range(cidr(text))
}

fn bridge_key(family: IpFamily, name: &'static str) -> SysctlKey {
    SysctlKey::for_device(family, USUAL.bridge, name)
}

fn peer(number: u8) -> PeerSpec {
    PeerSpec {
        peer: name(number),
        underlay: Some(ip(&format!("192.168.0.{number}"))),
        overlay: ip(&format!("10.{}.0.1", 32 + number)),
        ranges: [cidr(&format!("10.{}.0.0/16", 32 + number))].into(),
        uses_tun: false,
        mtu: None,
    }
}

fn wanted() -> DesiredState {
    let spec = NodeSpec {
        peers: vec![peer(2)],
        pods: vec![PodPort {
            host_interface: "vethweone".to_owned(),
            mac: [2, 0, 0, 0, 0, 9],
            address: ip("10.33.0.2"),
            netns: String::new(),
            pod: None,
        }],
        ..lab::spec(1)
    };
    desired(&spec).unwrap()
}

/// Returns a kernel state that matches `desired`.
fn satisfied(desired: &DesiredState) -> ObservedState {
    let mut observed = ObservedState {
        routes: desired.routes.clone(),
        neighbours: desired.neighbours.iter().map(|(&key, &mac)| (key, Some(mac))).collect(),
        tunnels: desired.tunnels.clone(),
        sysctls: desired
            .sysctls
            .iter()
            .map(|(key, wanted)| (key.clone(), wanted.value(Some("0")).to_owned()))
            .chain([(SysctlKey::all_reverse_path(), "0".to_owned())])
            .collect(),
        kernel_has_ipv6: true,
        firewall: desired.firewall.as_observed(),
        ..ObservedState::default()
    };
    for &(device, address) in &desired.addresses {
        observed.addresses.push(ObservedAddress { device, address, prefix: 32, no_prefix_route: true });
    }
    for (index, (name, device)) in (10..).zip(&desired.devices) {
        let shape = match device.kind {
            DeviceKind::Bridge => Shape::Bridge { plain: true, filters_vlans: false },
            DeviceKind::Vxlan | DeviceKind::Vxlan6 => {
                Shape::Vxlan { port: USUAL.vxlan_port, difference: None, inherits_tos: true }
            }
            DeviceKind::Tun => Shape::Tun,
        };
        let found = ObservedDevice {
            index,
            mac: device.mac,
            mtu: device.mtu,
            group: device.kind.group(),
            up: true,
            shape,
            ..ObservedDevice::default()
        };
        observed.devices.insert((*name).to_owned(), found);
    }
    let bridge = observed.devices[USUAL.bridge].index;
    for (index, (port, &PodAddresses { mac, address })) in (20..).zip(&desired.ports) {
        let found = ObservedDevice {
            index,
            up: true,
            master: Some(bridge),
            group: PORT_GROUP,
            port_flags: PortFlags::Unicast,
            ..ObservedDevice::default()
        };
        observed.devices.insert(port.clone(), found);
        observed.port_macs.insert((port.clone(), mac), EntryKind::Local);
        observed.port_neighbours.insert(PortNeighbour { port: port.clone(), address, mac });
    }
    observed
}

fn steps(desired: &DesiredState, observed: &ObservedState) -> Vec<String> {
    plan(desired, observed).steps.iter().map(ToString::to_string).collect()
}

#[test]
fn a_matching_kernel_needs_no_step() {
    let desired = wanted();
    assert_eq!(plan(&desired, &satisfied(&desired)), Plan::default());
}

#[test]
fn an_empty_kernel_is_configured_in_a_safe_order() {
    let desired = wanted();
    let mut observed = ObservedState { kernel_has_ipv6: true, ..ObservedState::default() };
    observed.devices.insert("vethweone".to_owned(), ObservedDevice { index: 5, ..ObservedDevice::default() });
    let steps = steps(&desired, &observed);
    let position = |text: &str| steps.iter().position(|step| step.starts_with(text)).unwrap();
    let order = [
        "add route 10.32.0.0/12 metric 4278198272 unreachable",
        "replace the nftables tables (they do not exist)",
        "create the device weave (MTU 1450)",
        "create the device weave-vx",
        "set net/ipv4/conf/weave/rp_filter to 2",
        "add the gate to weave",
        "add address 10.33.0.1 to weave",
        "set neighbour 10.34.0.1",
        "send frames for 7a:00:00:00:00:02 to 192.168.0.2",
        "add route 10.34.0.0/16 metric 1 via 10.34.0.1",
        "make vethweone a port of weave",
        "set the port flags of vethweone",
        "bind 02:00:00:00:00:09 to port vethweone",
        "set neighbour 10.33.0.2 to 02:00:00:00:00:09 on vethweone",
        "add route 10.33.0.2/32 dev vethweone src 10.33.0.1",
    ];
    assert!(order.windows(2).all(|pair| position(pair[0]) < position(pair[1])), "{steps:#?}");
    assert_eq!(position(order[0]), 0);
}

#[test]
fn a_missing_or_changed_object_is_one_step() {
    let desired = wanted();
    type Damage = fn(&mut ObservedState);
    let damage: [(Damage, &str); 18] = [
        (|kernel| drop(kernel.routes.remove(&key("10.34.0.0/16"))), "add route 10.34.0.0/16 metric 1 via"),
        (
            |kernel| drop(kernel.routes.insert(key("10.34.0.0/16"), Route::Other("x".to_owned()))),
            "change route 10.34.0.0/16 metric 1 from x to via",
        ),
        (|kernel| kernel.neighbours.retain(|&(device, _), _| device != VXLAN), "set neighbour 10.34.0.1"),
        (
            |kernel| *kernel.neighbours.get_mut(&(USUAL.bridge, ip("10.33.0.2"))).unwrap() = None,
            "set neighbour 10.33.0.2",
        ),
        (
            |kernel| kernel.tunnels.retain(|&(_, mac), _| mac.0[0] != 0x7a),
            "send frames for 7a:00:00:00:00:02",
        ),
        (
            |kernel| kernel.addresses.retain(|address| address.device != VXLAN),
            "add address 10.33.0.1 to weave-vx",
        ),
        (|kernel| kernel.devices.get_mut(USUAL.bridge).unwrap().up = false, "adjust the device weave (up)"),
        (
            |kernel| kernel.devices.get_mut(VXLAN).unwrap().mtu = 9,
            "adjust the device weave-vx (up, MTU 1450)",
        ),
        (
            |kernel| kernel.devices.get_mut("vethweone").unwrap().port_flags = PortFlags::Other,
            "set the port flags of vethweone",
        ),
        (|kernel| kernel.devices.get_mut("vethweone").unwrap().group = 0, "make vethweone a port of weave"),
        (
            |kernel| kernel.port_neighbours.clear(),
            "set neighbour 10.33.0.2 to 02:00:00:00:00:09 on vethweone",
        ),
        (
            |kernel| drop(kernel.routes.remove(&RouteKey::host(ip("10.33.0.2")))),
            "add route 10.33.0.2/32 dev vethweone src 10.33.0.1",
        ),
        (|kernel| kernel.port_macs.clear(), "bind 02:00:00:00:00:09 to port vethweone"),
        (
            |kernel| kernel.port_macs.values_mut().for_each(|kind| *kind = EntryKind::Static),
            "bind 02:00:00:00:00:09 to port vethweone",
        ),
        (|kernel| kernel.lacks_gate = true, "add the gate to weave"),
        (
            |kernel| drop(kernel.sysctls.insert(SysctlKey::ipv4_forwarding(), "0".to_owned())),
            "set net/ipv4/ip_forward to 1",
        ),
        (
            |kernel| drop(kernel.sysctls.insert(bridge_key(IpFamily::V4, "rp_filter"), "1".to_owned())),
            "set net/ipv4/conf/weave/rp_filter to 0",
        ),
        (
            |kernel| drop(kernel.firewall.objects.pop()),
            "replace the nftables tables (changed: rule in chain bridge weave forward)",
        ),
    ];
    for (damage, remedy) in damage {
        let mut observed = satisfied(&desired);
        damage(&mut observed);
        let steps = steps(&desired, &observed);
        assert!(steps.len() == 1 && steps[0].starts_with(remedy), "{remedy}: {steps:#?}");
    }
}

#[test]
fn a_rebuilt_device_gets_all_its_entries_again() {
    let desired = wanted();
    let mut observed = satisfied(&desired);
    observed.devices.get_mut(VXLAN).unwrap().shape =
        Shape::Vxlan { port: USUAL.vxlan_port, difference: Some("it learns".to_owned()), inherits_tos: true };
    let steps = steps(&desired, &observed);
    assert!(steps[0].starts_with("remove the device weave-vx (it learns)"), "{steps:#?}");
    for again in [
        "create the device weave-vx",
        "add address 10.33.0.1 to weave-vx",
        "set neighbour 10.34.0.1",
        "send frames for 78:00:00:00:00:02",
        "send frames for 7a:00:00:00:00:02",
        "add route 10.34.0.0/16",
    ] {
        assert_eq!(steps.iter().filter(|step| step.starts_with(again)).count(), 1, "{again} in {steps:#?}");
    }
    assert!(!steps.iter().any(|step| step.contains("vethweone") || step.contains("to weave ")), "{steps:#?}");
}

#[test]
fn parts_of_a_split_range_are_added_before_the_whole_is_removed() {
    let mut desired = wanted();
    let observed = satisfied(&desired);
    let route = desired.routes.remove(&key("10.34.0.0/16")).unwrap();
    desired.routes.insert(key("10.34.0.0/17"), route.clone());
    desired.routes.insert(key("10.34.128.0/17"), route);
    let steps = steps(&desired, &observed);
    assert_eq!(steps.len(), 3);
    assert!(steps[2].starts_with("remove route 10.34.0.0/16"), "{steps:#?}");
}

#[test]
fn a_route_to_another_device_is_replaced_in_one_step() {
    let mut desired = wanted();
    let observed = satisfied(&desired);
    let route = Route::Direct { device: USUAL.bridge.to_owned(), source: Some(ip("10.33.0.1")), mtu: None };
    desired.routes.insert(key("10.34.0.0/16"), route);
    let steps = plan(&desired, &observed).steps;
    assert!(matches!(&steps[..], [Step::ReplaceRoute { .. }]), "{steps:?}");
}

#[test]
fn set_elements_are_added_first_and_removed_last() {
    let before = wanted();
    let observed = satisfied(&before);
    let mut after = before;
    for elements in after.firewall.sets.values_mut() {
        elements.clear();
    }
    after
        .firewall
        .sets
        .get_mut(&firewall::elements::Set::Peers4)
        .unwrap()
        .insert(firewall::elements::Element::peer(ip("192.168.0.9")));
    after.tunnels.clear();
    let steps = plan(&after, &observed).steps;
    assert!(
        matches!(&steps[0], Step::Firewall(firewall::Change::Elements { add, remove }) if add.len() == 1 && remove.is_empty())
    );
    assert!(
        matches!(steps.last(), Some(Step::Firewall(firewall::Change::Elements { add, .. })) if add.is_empty())
    );
}

#[test]
fn objects_of_other_programs_are_kept() {
    let desired = wanted();
    let mut observed = satisfied(&desired);
    observed.addresses.push(ObservedAddress {
        device: USUAL.bridge,
        address: ip("172.16.0.1"),
        prefix: 24,
        no_prefix_route: false,
    });
    observed.neighbours.insert((USUAL.bridge, ip("10.33.0.77")), None);
    observed.neighbours.insert((USUAL.bridge, ip("224.0.0.22")), Some(Mac([1, 0, 0x5e, 0, 0, 0x16])));
    observed.port_macs.insert(("eth7".to_owned(), Mac([4; 6])), EntryKind::Local);
    observed
        .devices
        .insert("eth7".to_owned(), ObservedDevice { master: Some(10), ..ObservedDevice::default() });
    assert_eq!(plan(&desired, &observed), Plan::default());
}

#[test]
fn obsolete_objects_of_the_agent_are_removed() {
    let desired = wanted();
    let mut observed = satisfied(&desired);
    let old =
        Route::Via { device: VXLAN.to_owned(), gateway: ip("10.35.0.1"), source: ip("10.33.0.1"), mtu: None };
    observed.routes.insert(key("10.35.0.0/16"), old);
    observed.neighbours.insert((VXLAN, ip("10.35.0.1")), Some(Mac([6; 6])));
    observed.tunnels.insert((VXLAN, Mac([6; 6])), ip("192.168.0.3"));
    observed.port_macs.insert(("vethwegone".to_owned(), Mac([4; 6])), EntryKind::Local);
    observed.addresses.push(ObservedAddress {
        device: USUAL.bridge,
        address: ip("10.32.0.1"),
        prefix: 12,
        no_prefix_route: false,
    });
    let spare = ObservedDevice {
        index: 30,
        shape: Shape::Vxlan { port: USUAL.vxlan_port, difference: None, inherits_tos: true },
        ..ObservedDevice::default()
    };
    observed.devices.insert(VXLAN6.to_owned(), spare);
    assert_eq!(
        steps(&desired, &observed),
        [
            "remove route 10.35.0.0/16 metric 1 via 10.35.0.1 dev weave-vx src 10.33.0.1",
            "remove neighbour 10.35.0.1 from weave-vx",
            "remove the forwarding entry of 06:06:06:06:06:06 from weave-vx",
            "unbind 04:04:04:04:04:04 from port vethwegone",
            "remove address 10.32.0.1/12 from weave",
            "remove the device weave-vx6 (no peer needs it)",
        ]
    );
}

#[test]
fn a_foreign_device_with_the_bridges_name_is_a_conflict() {
    let desired = wanted();
    let mut observed = satisfied(&desired);
    let foreign = ObservedDevice { index: 10, kind: "veth".to_owned(), ..ObservedDevice::default() };
    observed.devices.insert(USUAL.bridge.to_owned(), foreign);
    observed.addresses.clear();
    observed.routes.clear();
    let plan = plan(&desired, &observed);
    assert_eq!(plan.conflicts[0].device, "weave");
    assert!(plan.conflicts[0].reason.contains("veth"));
    let steps: Vec<String> = plan.steps.iter().map(ToString::to_string).collect();
    assert!(!steps.iter().any(|step| step.contains("weave ") || step.contains("vethweone")), "{steps:#?}");
    assert!(steps.iter().any(|step| step.starts_with("add route 10.34.0.0/16")), "{steps:#?}");
}

#[test]
fn reverse_path_check_is_off_or_loose_depending_on_the_global_setting() {
    let desired = wanted();
    for (all_reverse_path, value) in [("1", "2"), ("2", "2"), ("0", "0")] {
        let mut observed = satisfied(&desired);
        observed.sysctls.insert(SysctlKey::all_reverse_path(), all_reverse_path.to_owned());
        let steps = steps(&desired, &observed);
        let expected: Vec<String> = ["weave-vx", "weave"]
            .into_iter()
            .filter(|_| value != "0")
            .map(|device| format!("set net/ipv4/conf/{device}/rp_filter to {value}"))
            .collect();
        assert_eq!(steps, expected, "all {all_reverse_path}");
    }
}

#[test]
fn a_kernel_without_ipv6_needs_no_ipv6_settings() {
    let desired = wanted();
    let mut observed = satisfied(&desired);
    observed.kernel_has_ipv6 = false;
    observed.sysctls.retain(|key, _| key.family() == IpFamily::V4);
    assert_eq!(plan(&desired, &observed), Plan::default());
    observed.devices.remove(VXLAN);
    assert!(!steps(&desired, &observed).iter().any(|step| step.contains("ipv6")));
}

#[test]
fn ipv6_is_disabled_before_a_device_is_set_up() {
    let desired = wanted();
    let mut observed = satisfied(&desired);
    observed.devices.get_mut(USUAL.bridge).unwrap().up = false;
    *observed.sysctls.get_mut(&bridge_key(IpFamily::V6, "disable_ipv6")).unwrap() = "0".to_owned();
    let steps = plan(&desired, &observed).steps;
    assert!(matches!(steps[..], [Step::Sysctl { .. }, Step::AdjustDevice { .. }]), "{steps:?}");
}
