use super::*;
use crate::net::desired::desired;
use crate::net::lab::{cidr, ip, name, port, route_to, spec};
use crate::net::plan::plan_update;
use crate::spec::Exposure;

/// Returns peers of which some share a name, an address or a range, and some are invalid.
fn candidates() -> Vec<PeerSpec> {
    let underlay = |number, address| PeerSpec { underlay: Some(ip(address)), ..route_to(number) };
    let ranges = |number, range| PeerSpec { ranges: [cidr(range)].into(), ..route_to(number) };
    vec![
        route_to(2),
        PeerSpec { peer: name(2), ..route_to(3) },
        PeerSpec { overlay: route_to(2).overlay, ..route_to(4) },
        underlay(5, "192.168.77.2"),
        underlay(6, "::ffff:192.168.77.2"),
        underlay(7, "fd00::7"),
        underlay(8, "224.0.0.1"),
        ranges(9, "10.34.0.0/16"),
        ranges(10, "10.33.0.2/32"),
        PeerSpec { uses_tun: true, ..ranges(11, "10.33.0.0/16") },
    ]
}

/// Returns the spec with the peers, addresses and own ranges that the bits select.
fn selection(bits: u32) -> NodeSpec {
    fn select<T>(list: impl IntoIterator<Item = T>, bits: u32) -> Vec<T> {
        (0..).zip(list).filter(|(bit, _)| bits >> bit & 1 == 1).map(|(_, item)| item).collect()
    }
    let mut spec = NodeSpec {
        peers: select(candidates(), bits),
        vxlan_from: select([ip("192.168.77.2"), ip("192.168.77.99")], bits >> 10),
        own_ranges: select([cidr("10.33.0.0/16"), cidr("10.34.0.0/16")], bits >> 12),
        has_tun: true,
        pods: vec![port("vethweone", "10.33.0.2")],
        ..spec(1)
    };
    spec.options.no_masquerade = vec![cidr("192.168.77.0/24")];
    spec.options.masqueraded_peers.extend(select([ip("192.168.77.2"), ip("192.168.77.98")], bits >> 11));
    spec.options.exposure = if bits >> 14 & 1 == 1 { Exposure::Hidden } else { Exposure::Exposed };
    spec
}

#[test]
fn excerpts_have_the_same_steps_as_whole_specs() {
    let steps = |before: &NodeSpec, after: &NodeSpec| {
        plan_update(&desired(before).unwrap(), &desired(after).unwrap())
    };
    let mut updates = 0;
    for round in 0..400_u32 {
        let bits = round.wrapping_mul(0x9e37_79b1) >> 17;
        let (before, after) = (selection(bits), selection(bits ^ (1 << (round % 14) | 1 << (round % 13))));
        let [short_before, short_after] = of_change(&before, &after, &after.pods).unwrap();
        let expected = steps(&before, &after);
        assert_eq!(steps(&short_before, &short_after), expected, "{before:#?} {after:#?}");
        updates += usize::from(expected.is_some());
    }
    assert!(updates > 200, "{updates}");
}

#[test]
fn local_excerpt_has_the_same_devices_and_problems() {
    for bits in 0..1 << 7 {
        let spec = selection(bits);
        let (whole, short) = (desired(&spec).unwrap(), desired(&local(&spec, spec.pods.clone())).unwrap());
        assert_eq!((short.devices, short.skipped, short.ports), (whole.devices, whole.skipped, whole.ports));
    }
}

#[test]
fn excerpts_lack_unchanged_peers() {
    let before = NodeSpec { peers: (2..12).map(route_to).collect(), ..spec(1) };
    let mut after = before.clone();
    after.peers[3].mtu = Some(1300);
    let excerpts = of_change(&before, &after, &[]).unwrap();
    assert_eq!(excerpts.map(|spec| spec.peers), [&before, &after].map(|spec| vec![spec.peers[3].clone()]));
    assert_eq!(of_change(&before, &NodeSpec { mtu: 1300, ..after }, &[]), None);
}
