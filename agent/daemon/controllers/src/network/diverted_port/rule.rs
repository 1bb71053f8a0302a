//! Decides whether a rule takes connections away from this node's TCP port.
//!
//! A rule is one line in the output of `iptables-save` or of `nft list ruleset`:
//!
//! ```text
//! -A PREROUTING -d 192.0.2.1/32 -p tcp --dport 443 -j DNAT --to-destination 10.32.0.2
//! ip daddr 192.0.2.1 tcp dport { 80, 443 } dnat to 10.32.0.2
//! ```
//!
//! Only the protocol, the ports and the destination are read. Negated ports, port ranges and named sets are
//! not recognised. The result causes no more than a warning.

use std::net::{IpAddr, Ipv4Addr};

use weave_proto::Cidr;

/// The words that the destination ports follow.
const PORT_KEYWORDS: [&str; 3] = ["dport", "--dport", "--dports"];

/// Returns whether a rule translates connections of other nodes to this port.
pub(super) fn diverts(rule: &str, port: u16, own_addresses: &[IpAddr]) -> bool {
    let words = Vec::from_iter(rule.split([' ', '\t', ',']).filter(|word| !word.is_empty()));
    let is_dnat = words.contains(&"dnat") || words.contains(&"DNAT");
    // The chain OUTPUT sees only this node's own connections.
    if !is_dnat || !words.contains(&"tcp") || words.contains(&"OUTPUT") {
        return false;
    }
    if !destination_ports(&words).contains(&port) {
        return false;
    }
    match Destination::parse(&words) {
        Some(destination) => destination.takes_needed_address(own_addresses),
        None => true,
    }
}

fn destination_ports(words: &[&str]) -> Vec<u16> {
    let Some(keyword) = words.iter().position(|word| PORT_KEYWORDS.contains(word)) else { return Vec::new() };
    if words[..keyword].ends_with(&["!"]) {
        return Vec::new();
    }
    parse_values(&words[keyword + 1..], |word| word.parse().ok())
}

/// Parses a value or a set of values. It ends at the first word that `parse` refuses.
fn parse_values<T>(words: &[&str], parse: impl FnMut(&str) -> Option<T>) -> Vec<T> {
    words.iter().copied().filter(|&word| word != "{").map_while(parse).collect()
}

/// A rule's condition on the destination address.
struct Destination {
    networks: Vec<Cidr>,
    /// The rule matches the addresses outside of `networks`.
    is_negated: bool,
}

impl Destination {
    /// Returns `None` if the rule names no destination address.
    fn parse(words: &[&str]) -> Option<Self> {
        for start in 0..words.len() {
            let (is_negated, values) = match &words[start..] {
                // `fib daddr type local` names no address.
                ["fib", "daddr", ..] => continue,
                ["!", "-d", values @ ..] | [_, "daddr", "!=", values @ ..] => (true, values),
                ["-d", values @ ..] | [_, "daddr", values @ ..] => (false, values),
                _ => continue,
            };
            return Some(Self { networks: parse_values(values, parse_network), is_negated });
        }
        None
    }

    fn matches(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|network| network.contains(address)) != self.is_negated
    }

    /// Returns whether this matches an address of the node for which peers have no alternative. Two services
    /// can share a port on a node with two such addresses.
    fn takes_needed_address(&self, own_addresses: &[IpAddr]) -> bool {
        let (taken, free): (Vec<IpAddr>, Vec<IpAddr>) =
            own_addresses.iter().partition(|&&own| self.matches(own));
        let has_alternative = |&lost: &IpAddr| free.iter().any(|&other| is_alternative(lost, other));
        !taken.iter().all(has_alternative)
    }
}

/// Parses a CIDR, or a single IPv4 address.
fn parse_network(word: &str) -> Option<Cidr> {
    match word.parse::<Ipv4Addr>() {
        Ok(address) => format!("{address}/32").parse().ok(),
        Err(_) => word.parse().ok(),
    }
}

/// Returns whether peers that reach `lost` probably reach `other`: it is public, or in the same /24. Only IPv4
/// addresses count as alternatives.
fn is_alternative(lost: IpAddr, other: IpAddr) -> bool {
    let (IpAddr::V4(lost), IpAddr::V4(other)) = (lost, other) else { return false };
    is_public(other) || lost.octets()[..3] == other.octets()[..3]
}

fn is_public(address: Ipv4Addr) -> bool {
    // Carrier-grade NAT and Tailscale use 100.64.0.0/10 (RFC 6598).
    let is_shared = matches!(address.octets(), [100, 64..=127, ..]);
    !(address.is_private() || address.is_link_local() || address.is_loopback() || is_shared)
}

#[cfg(test)]
mod tests {
    use super::diverts;

    #[test]
    fn only_dnat_of_the_port_at_an_own_address_diverts() {
        let own = [[192, 0, 2, 1].into(), [172, 17, 0, 1].into()];
        for (rule, expected) in [
            ("-A PREROUTING -i eth0 -p tcp -m tcp --dport 443 -j DNAT --to-destination 10.32.0.2", true),
            ("-A DOCKER -d 192.0.2.1/32 ! -i docker0 -p tcp --dport 443 -j DNAT --to 10.32.0.2", true),
            ("-A DOCKER -d 127.0.0.1/32 -p tcp --dport 443 -j DNAT --to 10.32.0.2", false),
            ("-A PREROUTING ! -d 127.0.0.0/8 -p tcp --dport 443 -j DNAT --to 10.32.0.2", true),
            ("\t\ttcp dport { 80, 443 } dnat to 10.32.0.2", true),
            ("fib daddr type local tcp dport 443 dnat to 10.32.0.2", true),
            ("ip daddr { 192.0.2.1, 192.0.2.9 } tcp dport 443 dnat to 10.32.0.2", true),
            ("ip daddr != 192.0.2.9 tcp dport 443 dnat to 10.32.0.2", true),
            ("tcp dport 8443 dnat to 10.32.0.2:443", false),
            ("ip daddr 192.0.2.9 tcp dport 443 dnat to 10.32.0.2", false),
            ("udp dport 443 dnat to 10.32.0.2", false),
            ("tcp dport 443 accept", false),
            ("-A PREROUTING -p tcp ! --dport 443 -j DNAT --to 10.32.0.2", false),
            ("tcp dport != 443 dnat to 10.32.0.2", false),
        ] {
            assert_eq!(diverts(rule, 443, &own), expected, "{rule}");
        }
    }

    #[test]
    fn second_public_address_lets_two_services_share_the_port() {
        let own = [[192, 0, 2, 1].into(), [198, 51, 100, 1].into()];
        assert!(!diverts("ip daddr 192.0.2.1 tcp dport 443 dnat to 10.32.0.2", 443, &own));
    }

    #[test]
    fn only_a_public_address_replaces_one_of_another_network() {
        let own = [[192, 0, 2, 1].into(), [172, 17, 0, 1].into(), [100, 101, 0, 1].into()];
        assert!(!diverts("ip daddr 172.17.0.1 tcp dport 443 dnat to 10.32.0.2", 443, &own));
        assert!(diverts("ip daddr 192.0.2.1 tcp dport 443 dnat to 10.32.0.2", 443, &own));
    }
}
