//! Masquerades packets from pods to addresses outside the overlay.
//!
//! That includes global IPv6 addresses. A reply must return by the pod's node, and routers do not know which node has which pods.

use weave_nftables::{BaseHook, Chain, Field, Hook, IpFamily, Rule};
use weave_proto::ports::SLEEVE_PORT;

use super::common::{
    SOURCE, SOURCE_PORT, SRCNAT, base_chain, differs_prefix, equals_network, except_devices, rule,
};
use super::inputs::{PodFamily, SkeletonInputs};
use crate::firewall::elements::Set;

/// The bits that are zero in a port below 1024.
const UNPRIVILEGED_MASK: [u8; 2] = [0xfc, 0];

pub(super) fn out_of_overlay(inputs: &SkeletonInputs) -> Chain {
    let rules = inputs.families().iter().flat_map(|family| rules(inputs, family)).collect();
    base_chain("out_of_overlay", BaseHook::nat(Hook::Postrouting, SRCNAT + 10), rules)
}

fn rules(inputs: &SkeletonInputs, family: &PodFamily) -> Vec<Rule> {
    let &PodFamily { ip, multicast: (first_group, group_prefix), peers, .. } = family;
    let masqueraded = if ip == IpFamily::V4 { Set::Masqueraded4 } else { Set::Masqueraded6 };
    // Accepting a packet here exempts it from masquerading.
    let mut rules = vec![family.sent_to_range(rule()).accept()];
    for &network in inputs.no_masquerade.iter().filter(|network| IpFamily::of(network.first()) == ip) {
        let all = rule().ip(ip);
        let exempt = if network.prefix() == 0 { all } else { equals_network(all, ip.destination(), network) };
        // Packets to peers' underlay addresses are never exempt: nodes drop packets from the underlay with a pod's source address.
        let exempt = exempt.outside([ip.destination()], masqueraded.name());
        rules.push(exempt.outside([ip.destination()], peers.name()).accept());
    }
    let (first, last) = udp_ports(inputs.names.vxlan_port, inputs.control_port);
    let external = (ip == IpFamily::V4).then(|| rule().ipv4().within([SOURCE], Set::ExternalPods.name()));
    for from_pod in [family.sent_from_range(rule())].into_iter().chain(external) {
        let unicast = differs_prefix(from_pod, ip.destination(), first_group, group_prefix);
        // Packets to a port or to the bridge are for a pod of this node, possibly an external one.
        let leaving = except_devices(unicast, Field::OUTPUT_NAME, &["lo", inputs.names.bridge])
            .differs(Field::OUTPUT_NAME, inputs.names.port_prefix);
        // Only UDP ports from 1024 on are mapped to `udp_ports`. The kernel keeps lower ones below 1024, as NFS servers require.
        let unprivileged = leaving.clone().udp().differs(SOURCE_PORT.masked(UNPRIVILEGED_MASK), [0, 0]);
        rules.extend([unprivileged.masquerade_to_ports(first, last), leaving.masquerade()]);
    }
    rules
}

/// Returns the first and last source port for UDP: the largest range above the data plane's ports without the control
/// port. Other rules take a packet from or to one of these ports for an agent's, and would drop the flow.
fn udp_ports(vxlan_port: u16, control_port: u16) -> (u16, u16) {
    let first = vxlan_port.max(SLEEVE_PORT) + 1;
    if control_port < first {
        return (first, u16::MAX);
    }
    let (ports_below, ports_above) = (control_port - first, u16::MAX - control_port);
    if ports_below > ports_above { (first, control_port - 1) } else { (control_port + 1, u16::MAX) }
}

#[cfg(test)]
mod tests {
    use super::udp_ports;

    #[test]
    fn udp_ports_leave_out_the_ports_of_agents() {
        assert_eq!(udp_ports(6784, 6783), (6786, 65535));
        assert_eq!(udp_ports(6784, 6786), (6787, 65535));
        assert_eq!(udp_ports(6784, 65535), (6786, 65534));
    }
}
