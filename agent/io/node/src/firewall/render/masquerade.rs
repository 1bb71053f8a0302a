//! Masquerades packets from pods to addresses outside the overlay.

use weave_kernel::names::{BRIDGE, PORT_PREFIX};
use weave_nftables::{BaseHook, Chain, Field, Hook};
use weave_proto::ports::{SLEEVE_PORT, VXLAN_PORT};

use super::{
    DESTINATION, SOURCE, SOURCE_PORT, SRCNAT, SkeletonInputs, base, by_none, differs_network, equals_network,
    rule,
};
use crate::firewall::Set;

/// Multicast addresses. Packets from pods to these are not masqueraded.
const MULTICAST: ([u8; 4], u8) = ([224, 0, 0, 0], 4);
/// The bits that are zero in a port below 1024.
const UNPRIVILEGED_MASK: [u8; 2] = [0xfc, 0];

pub(super) fn out_of_overlay(inputs: &SkeletonInputs) -> Chain {
    let mut rules = Vec::new();
    for &network in &inputs.no_masquerade {
        let ipv4 = rule().ipv4();
        let exempt = if network.prefix() == 0 { ipv4 } else { equals_network(ipv4, DESTINATION, network) };
        // Nodes drop packets from the underlay that have a pod's address.
        rules.push(exempt.outside([DESTINATION], Set::Peers4.name()).accept());
    }
    let (first, last) = udp_ports(inputs.control_port);
    for from_pod in [
        equals_network(rule().ipv4(), SOURCE, inputs.universe),
        rule().ipv4().within([SOURCE], Set::ExternalPods.name()),
    ] {
        let (group, value) = DESTINATION.leading(&MULTICAST.0, MULTICAST.1);
        let unicast = differs_network(from_pod, DESTINATION, inputs.universe).differs(group, value);
        // Packets to a port or to the bridge are for a pod of this node, possibly an external one.
        let leaving =
            by_none(unicast, Field::OUTPUT_NAME, &["lo", BRIDGE]).differs(Field::OUTPUT_NAME, PORT_PREFIX);
        // The kernel maps a port below 1024 to another such port. NFS servers require that.
        let unprivileged = leaving.clone().udp().differs(SOURCE_PORT.masked(UNPRIVILEGED_MASK), [0, 0]);
        rules.extend([unprivileged.masquerade_to_ports(first, last), leaving.masquerade()]);
    }
    base("out_of_overlay", BaseHook::nat(Hook::Postrouting, SRCNAT + 10), rules)
}

/// Returns the first and last source port for UDP: the largest range above the data plane's ports without the control
/// port. Other rules take a packet from or to one of these ports for an agent's, and would drop the flow.
fn udp_ports(control_port: u16) -> (u16, u16) {
    let first = VXLAN_PORT.max(SLEEVE_PORT) + 1;
    match control_port.checked_sub(first) {
        None => (first, u16::MAX),
        Some(below) if below > u16::MAX - control_port => (first, control_port - 1),
        Some(_) => (control_port + 1, u16::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::udp_ports;

    #[test]
    fn udp_ports_leave_out_the_ports_of_agents() {
        assert_eq!(udp_ports(6783), (6786, 65535));
        assert_eq!(udp_ports(6786), (6787, 65535));
        assert_eq!(udp_ports(65535), (6786, 65534));
    }
}
