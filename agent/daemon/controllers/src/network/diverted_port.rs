//! Warns if a rule of DNAT takes the TCP port for control connections, as when a web server is published on
//! 443.
//!
//! The agent can still listen then, and open connections go on. A node without UDP is cut off only at its
//! next start.

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::time::Duration;

use tokio::task::spawn_blocking;
use weave_kernel::Netlink;
use weave_kernel::nftables::generation;
use weave_node::net::own;
use weave_proto::{Cidr, Names};
use weave_reporting::notes::{Notes, ProblemKind};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the warning up to date. Never returns.
pub async fn watch(port: u16, names: &'static Names, notes: Notes) {
    let mut checked_generation = None;
    loop {
        // A kernel without nftables has no generation. The check is only advice, so its errors are not reported.
        let current =
            spawn_blocking(|| generation(&Netlink::open_netfilter().ok()?).ok()).await.unwrap_or_default();
        // The legacy iptables have no generation. The warning must also end when the node's addresses change.
        if current != checked_generation || has_legacy_nat() || notes.has(ProblemKind::DivertedTcpPort) {
            checked_generation = current;
            let rule = spawn_blocking(move || find_rule(port, names)).await.unwrap_or_default();
            let warning = rule.map(|rule| {
                format!(
                    "a rule of DNAT takes TCP port {port}, at which nodes without UDP connect: publish the service on another port or \
                     node, or move --tcp-port and run `weave connect` on those nodes; the rule is {rule}"
                )
            });
            notes.set(ProblemKind::DivertedTcpPort, warning);
        }
        weave_os::tick::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether `iptables-legacy` has a NAT table. The kernel creates it when a program first uses it.
fn has_legacy_nat() -> bool {
    // The file exists only while the module ip_tables is loaded.
    let tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
    tables.lines().any(|table| table == "nat")
}

/// Asks the tools with which an operator writes such rules. A node without one has no rules of it.
fn find_rule(port: u16, names: &Names) -> Option<String> {
    // After an error, only the rules for all destinations are found.
    let own_addresses = own::addresses(names).unwrap_or_default();
    let mut commands = vec![["iptables-save", "-t", "nat"], ["nft", "--terse", "list ruleset"]];
    if has_legacy_nat() {
        commands.push(["iptables-legacy-save", "-t", "nat"]);
    }

    for [program, arguments @ ..] in commands {
        let Ok(output) = Command::new(program).args(arguments).output() else { continue };
        let listing = String::from_utf8_lossy(&output.stdout);
        if let Some(rule) = listing.lines().find(|rule| diverts(rule, port, &own_addresses)) {
            return Some(rule.trim().to_owned());
        }
    }
    None
}

/// Returns whether a line of `iptables-save` or `nft` translates connections of other nodes to this port.
fn diverts(rule: &str, port: u16, own_addresses: &[IpAddr]) -> bool {
    let words = Vec::from_iter(rule.split([' ', '\t', ',']).filter(|word| !word.is_empty()));
    let is_dnat = words.contains(&"dnat") || words.contains(&"DNAT");
    if !is_dnat || !words.contains(&"tcp") || words.contains(&"OUTPUT") {
        return false;
    }

    let after_keyword =
        words.iter().skip_while(|word| !["dport", "--dport", "--dports"].contains(word)).skip(1);
    let mut ports = after_keyword.filter(|&&word| word != "{").map_while(|word| word.parse::<u16>().ok());
    ports.any(|diverted| diverted == port) && takes_own_address(&words, own_addresses)
}

/// Returns whether the rule's destination is an address of this node for which peers have no alternative.
/// Two services can share a port on a node with two such addresses.
fn takes_own_address(words: &[&str], own_addresses: &[IpAddr]) -> bool {
    // `fib daddr type local` matches all of the node's addresses.
    let is_keyword = |pair: &[&str]| pair[0] == "-d" || (pair[0] != "fib" && pair[1] == "daddr");
    let Some(index) = words.windows(2).position(is_keyword) else { return true };
    let (is_negated, values) = match &words[index..] {
        ["-d", values @ ..] => (words[..index].ends_with(&["!"]), values),
        [_, _, "!=", values @ ..] => (true, values),
        [_, _, values @ ..] => (false, values),
        _ => return true,
    };

    let values = values.iter().filter(|&&word| word != "{");
    let networks = Vec::from_iter(values.map_while(|word| parse_network(word)));
    let (taken, free): (Vec<IpAddr>, Vec<IpAddr>) = own_addresses
        .iter()
        .partition(|&&address| networks.iter().any(|network| network.contains(address)) != is_negated);
    taken.iter().any(|&lost| !free.iter().any(|&other| is_alternative(lost, other)))
}

fn parse_network(word: &str) -> Option<Cidr> {
    word.parse().or_else(|_| format!("{word}/32").parse()).ok()
}

/// Returns whether peers that reach `lost` probably reach `other`: it is public, or in the same /24.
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
