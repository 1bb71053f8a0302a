//! Masquerades packets from pods to addresses outside the overlay.
//!
//! That includes global IPv6 addresses. A reply must return by the pod's node, and routers do not know which
//! node has which pods.
//!
//! A connection keeps its source port if that is free, which NAT traversal needs. Otherwise an ephemeral port
//! stays ephemeral, because stateless firewalls accept replies only to those ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_nftables::uapi::NF_CT_STATE_INVALID_BIT;
use weave_nftables::{Chain, Field, IpFamily, Rule, SourcePorts, packet_path};

use super::common::{SOURCE, SOURCE_PORT, chain, differs_prefix, equals_network, except_devices, rule};
use super::flow_log::FIRST_CLIENT_PORT;
use super::inputs::{PodFamily, SkeletonInputs};
use crate::firewall::elements::Set;

const CHOOSE_PORT: &str = "choose_port";
const INVALID_OUT: &str = "invalid_out";
/// Lower source ports get no range: the kernel maps them to privileged ports, as NFS servers require.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Returns the chains that select the packets to masquerade, choose their source port, and drop those that
/// [`check_invalid`] has found.
pub(super) fn chains(inputs: &SkeletonInputs) -> [Chain; 3] {
    let mut masquerade = Vec::new();
    let mut invalid = Vec::new();
    // Packets between the two networks of a migration take another way back, so each node tracks only one
    // direction.
    if let Some(old) = inputs.old_network {
        invalid.push(equals_network(rule().ipv4(), IpFamily::V4.destination(), old.range).accept());
    }
    for family in inputs.families() {
        masquerade.extend(exemptions(inputs, &family));
        invalid.extend(exemptions(inputs, &family));
        for leaving in leaving_packets(inputs, &family) {
            masquerade.push(leaving.clone().goto(CHOOSE_PORT));
            invalid.push(leaving.drop());
        }
    }
    [
        packet_path::MASQUERADE.chain(masquerade),
        chain(CHOOSE_PORT, port_rules(inputs, None)),
        chain(INVALID_OUT, invalid),
    ]
}

/// Returns the rule for packets that conntrack calls invalid, such as a late FIN. NAT skips them, so they
/// would leak a pod's address.
pub(super) fn check_invalid() -> Rule {
    rule()
        .differs(Field::CONNECTION_STATE.masked(NF_CT_STATE_INVALID_BIT.to_ne_bytes()), [0; 4])
        .goto(INVALID_OUT)
}

/// Returns the rules that accept packets which keep their pod's address.
fn exemptions(inputs: &SkeletonInputs, family: &PodFamily) -> Vec<Rule> {
    let &PodFamily { ip, peers, .. } = family;
    let masqueraded = if ip == IpFamily::V4 { Set::Masqueraded4 } else { Set::Masqueraded6 };
    let mut rules = vec![family.sent_to_range(rule()).accept()];
    for &network in inputs.no_masquerade.iter().filter(|network| IpFamily::of(network.first()) == ip) {
        let all = rule().ip(ip);
        let exempt = if network.prefix() == 0 { all } else { equals_network(all, ip.destination(), network) };
        // Packets to peers' underlay addresses are never exempt: nodes drop packets from the underlay with a
        // pod's source address.
        let exempt = exempt.outside([ip.destination()], masqueraded.name());
        rules.push(exempt.outside([ip.destination()], peers.name()).accept());
    }
    rules
}

/// Matches the packets of pods that leave the node.
fn leaving_packets(inputs: &SkeletonInputs, family: &PodFamily) -> Vec<Rule> {
    let &PodFamily { ip, multicast, .. } = family;
    let mut senders = vec![family.sent_from_range(rule())];
    if ip == IpFamily::V4 {
        senders.push(rule().ipv4().within([SOURCE], Set::ExternalPods.name()));
    }

    let mut rules = Vec::new();
    for from_pod in senders {
        let unicast = differs_prefix(from_pod, ip.destination(), multicast.first, multicast.bits);
        // Packets to a port or to the bridge are for a pod of this node, possibly an external one.
        let leaving = except_devices(unicast, Field::OUTPUT_NAME, &["lo", inputs.names.bridge]);
        rules.push(leaving.lacks_prefix(Field::OUTPUT_NAME, inputs.names.port_prefix));
    }
    rules
}

/// Returns the rules that translate to `source`, or without it to the address of the output device.
pub(super) fn port_rules(inputs: &SkeletonInputs, source: Option<IpAddr>) -> Vec<Rule> {
    let choice = inputs.source_ports;
    let to_ports = |rule: Rule, first, last| match source {
        Some(address) => rule.source_nat_to_ports(address, choice, first, last),
        None => rule.masquerade_to_ports(choice, first, last),
    };
    let mut rules = Vec::new();
    // A flow must not get an agent's UDP port as its source, because the rules that protect these ports would
    // drop it. The highest range comes first, so each rule needs only a lower bound.
    for (first, last) in port_ranges(&inputs.agent_ports()) {
        let from_range = rule().udp().at_least(SOURCE_PORT, first.to_be_bytes());
        rules.push(to_ports(from_range, first, last));
    }
    // Keep an ephemeral TCP port ephemeral if it is taken.
    if choice == SourcePorts::Keep {
        let from_client = rule().tcp().at_least(SOURCE_PORT, FIRST_CLIENT_PORT.to_be_bytes());
        rules.push(to_ports(from_client, FIRST_CLIENT_PORT, u16::MAX));
    }
    rules.push(
        source.map_or_else(|| rule().masquerade(choice), |address| rule().source_nat_with(address, choice)),
    );
    rules
}

/// Splits the unprivileged ports at the `reserved` ones, and where the ephemeral ones begin. Returns the
/// first and last port of each range, highest first.
fn port_ranges(reserved: &BTreeSet<u16>) -> Vec<(u16, u16)> {
    let mut ranges = Vec::new();
    let ephemeral = (FIRST_CLIENT_PORT, u16::MAX);
    let below_ephemeral = (FIRST_UNPRIVILEGED_PORT, FIRST_CLIENT_PORT - 1);
    for (lowest, highest) in [ephemeral, below_ephemeral] {
        // The highest port that is neither in a range yet nor known to be reserved.
        let mut last = highest;
        for &port in reserved.range(lowest..=highest).rev() {
            if port < last {
                ranges.push((port + 1, last));
            }
            last = port - 1;
        }
        if lowest <= last {
            ranges.push((lowest, last));
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::port_ranges;

    #[test]
    fn port_ranges_leave_out_the_ports_of_agents() {
        assert_eq!(port_ranges(&[6783, 6784, 6785].into()), [(32768, 65535), (6786, 32767), (1024, 6782)]);
        assert_eq!(port_ranges(&[443, 32768, 65535].into()), [(32769, 65534), (1024, 32767)]);
        assert_eq!(port_ranges(&[51820].into()), [(51821, 65535), (32768, 51819), (1024, 32767)]);
    }
}
